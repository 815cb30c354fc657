"""Load a model file and rebuild its network from the metadata."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pftl.core import codes
from p2pftl.core.errors import (
    CheckpointError,
    P2pftlError,
    ScenarioError,
    UsageError,
    describe_os_error,
    suggest_name,
)
from p2pftl.core.params import Vector
from p2pftl.core.plugins.given_objects import make_placeholders, provide_objects
from p2pftl.core.plugins.policy_files import CODE_FOLDER, PolicyFile, find_policy_file
from p2pftl.core.plugins.trust import grant_trust, withhold_trust
from p2pftl.core.utils.logs import notices
from p2pftl.data.bags import Pooling, Unit
from p2pftl.experiments.inference.card_checks import (
    validate_model_card,
    validate_model_card_for_task,
)
from p2pftl.experiments.runner.code_identity import list_changed_modules
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER, PUBLIC_MODEL_FILE
from p2pftl.learning.config import CustomModelSpec, Device, DeviceChoice
from p2pftl.learning.math_settings import FULL_FLOAT32, use_math
from p2pftl.learning.networks.model_file import read_card, read_model_file
from p2pftl.learning.tasks.interfaces import DataShape, TaskPolicy
from p2pftl.learning.tasks.probes import (
    PROBE_COUNT,
    TOLERANCE,
    make_probe_images,
    measure_output_difference,
    summarize_probe_outputs,
)
from p2pftl.learning.thresholds import DEFAULT_THRESHOLD, find_negative_class
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.reporting.results.summary import SUMMARY_FILE
from p2pftl.scenario.load import iterate_strings
from p2pftl.scenario.model_section import read_architecture

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.learning.model_card import ModelCard
    from p2pftl.learning.networks.flat_module import FlatModule


@dataclass(frozen=True)
class TrainedModel:
    """A model that a twin has trained.

    Attributes:
        card: the model card stored in the file; see docs/reference/model-files.md
        device: where `forward` computes. `network` stays on the CPU for exports, saliency maps
            and the self-check.
    """

    path: Path
    card: ModelCard = field(repr=False)
    task: TaskPolicy = field(repr=False)
    data: DataShape = field(repr=False)
    tensors: Mapping[str, Vector] = field(repr=False)
    device: Device = "cpu"

    def forward(self, inputs: Tensor) -> Tensor:
        """Run the network on `device` for a batch, and return the outputs on the batch's device."""
        # Full precision, so that a prediction does not depend on the device.
        with use_math(FULL_FLOAT32):
            outputs: Tensor = self._device_network(inputs.to(self.device))
        return outputs.to(inputs.device)

    @cached_property
    def _device_network(self) -> nn.Module:
        if self.device == "cpu":
            return self.network
        prepare_torch()
        return self._build_network().to_module().to(self.device)

    @cached_property
    def network(self) -> nn.Module:
        """The network in evaluation mode. It takes images from 0 to 1, and normalises them itself.

        Raises:
            P2pftlError: E620 if the task has no standalone inference network, E502 if parameters
                are missing
        """
        return self._build_network().to_module()

    @cached_property
    def users_network(self) -> nn.Module:
        """A copy of the network that the user gave, with the trained values, or else `network`."""
        spec = self.data.model
        is_given = isinstance(spec, CustomModelSpec) and spec.file is not None
        if not is_given or self.task.builds_on_backbone(spec):
            return self.network
        return self._build_network().to_users_module()

    def _build_network(self) -> FlatModule:
        network = self.task.build_inference_network(self.data, self.card["seed"])
        if network is None:
            problem = f"a model of task {self.card['task']['use']} cannot be used outside a run"
            fix = "add build_inference_network to the task, or read the file with safetensors"
            raise UsageError(codes.CANNOT_USE_MODEL, problem, where=str(self.path), fix=fix)
        # Constants are the saved tensors outside the flat parameter vector, such as frozen layers.
        layout = network.layout
        state = network.module.state_dict()
        constants = (self.tensors.keys() & state.keys()) - set(layout.names)
        shapes = dict(zip(layout.names, layout.shapes, strict=True))
        tensors = dict(self.tensors)
        if self.task.has_private_heads:
            last = tensors.keys() & layout.names[-2:]
            tensors |= {name: tensors[name][: len(self.data.classes)] for name in last}
        self._check_shapes(tensors, shapes | {name: tuple(state[name].shape) for name in constants})
        network.load(layout.flatten(tensors))
        for name in constants:
            state[name].copy_(state[name].new_tensor(self.tensors[name]))
        return network

    @cached_property
    def self_check_difference(self) -> float | None:
        """How far predictions differ from those in the model card; None if it stores none."""
        return self.measure_output_difference(self.network) if self.card.get("answers") else None

    @property
    def is_classifier(self) -> bool:
        """Whether the model predicts one class for each image or volume."""
        return self.task.is_classifier

    @property
    def label_unit(self) -> Unit:
        """What one training label describes, such as an image or a whole study."""
        pooling = self.card.get("pooling")
        return (pooling["unit"] or "image") if pooling else "image"

    @property
    def is_label_unit_known(self) -> bool:
        """Whether `label_unit` is the one used in training. A private model does not store it."""
        pooling = self.card.get("pooling")
        return not pooling or pooling["unit"] is not None

    @property
    def pooling(self) -> Pooling | None:
        """The rule that pools per-image outputs over a series or study, or None."""
        if stored := self.card.get("pooling"):
            averaged = tuple(stored.get("averaged", ()))
            return Pooling(stored["share"], stored["negative"], tuple(stored["offsets"]), averaged)
        return self.task.choose_pooling(find_negative_class(self.data.classes, None, guess=False))

    @property
    def threshold(self) -> float:
        """The decision threshold on the positive class probability or on a box's score."""
        stored = self.card.get("threshold")
        return float(stored["value"]) if stored else DEFAULT_THRESHOLD

    def list_notes(self) -> list[str]:
        """Return notes for the model's user on its limitations and its decision threshold."""
        notes = list(self.card["caveats"])
        threshold = self.card.get("threshold")
        if self.task.is_detector:
            rule = threshold["rule"] if threshold else "default"
            notes.append(
                f"the model reports boxes that score above {self.threshold:.3g} (threshold: {rule})"
            )
        elif threshold and threshold["value"] != DEFAULT_THRESHOLD:
            positive = self.data.classes[threshold["positive"]]
            notes.append(
                f"the model predicts {positive} if its probability is above"
                f" {threshold['value']:.3g} (threshold: {threshold['rule']})"
            )
        return notes

    @contextmanager
    def record_embeddings(self) -> Iterator[list[Any]]:
        """Yield a list that collects the embeddings [B, features] of each forward pass."""
        from p2pftl.learning.networks.embedding_hook import pool_embeddings

        batches: list[Any] = []
        last: dict[str, Tensor] = {}  # if the layer runs several times, keep its last input
        with (
            self._last_layer.register_forward_pre_hook(lambda _, args: last.update(input=args[0])),
            self._device_network.register_forward_hook(
                lambda *_: batches.append(pool_embeddings(last["input"]).double().cpu().numpy())
            ),
        ):
            yield batches

    @cached_property
    def _last_layer(self) -> nn.Module:
        """The last layer with parameters, whose input is the image embedding.

        This is the layer that `EmbeddingHook` observes during a run.
        """
        from p2pftl.learning.networks.structure import list_used_modules

        used = list_used_modules(self.network, lambda: self._probe(self.network))
        layers = map(self._device_network.get_submodule, reversed(used))
        return next(layer for layer in layers if [*layer.parameters(recurse=False)])

    def measure_output_difference(self, predict: Callable[[Tensor], object]) -> float:
        """Return how much `predict` differs from the model's saved outputs on fixed inputs.

        If the run recorded no predictions, the outputs of `network` are the reference.
        """
        recorded = self.card.get("answers") or summarize_probe_outputs(
            self.task, self._probe(self.network)
        )
        return measure_output_difference(self.task, self.data, recorded, self._probe(predict))

    def describe_self_check(self, difference: float | None) -> str:
        """Describe the result of the model's self-check, given the measured `difference`."""
        if difference is None:
            return "not checked: its run recorded no predictions"
        against = "its run" if self.card.get("answers") else "the saved network (none recorded)"
        figures = f"differs by {difference:.1g}, allowed {TOLERANCE:g}"
        return f"predictions for {PROBE_COUNT} probe images match those of {against}: {figures}"

    def _probe(self, predict: Callable[[Tensor], object]) -> list[Tensor]:
        import torch

        from p2pftl.learning.networks.structure import iterate_tensors

        with torch.no_grad():
            return list(iterate_tensors(predict(make_probe_images(self.task, self.data))))

    def _check_shapes(
        self, tensors: Mapping[str, Vector], shapes: Mapping[str, tuple[int, ...]]
    ) -> None:
        if shapes != {name: tensors[name].shape for name in shapes if name in tensors}:
            problem = "the model file does not hold all parameters of its network"
            fix = "use the network of the run, and run with models: all"
            raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(self.path), fix=fix)


def load_model(
    path: Path,
    trust: bool = False,
    network: Mapping[str, object] | None = None,
    device: DeviceChoice = "cpu",
    task_keys: Mapping[str, object] | None = None,
) -> TrainedModel:
    """Load and verify a model file.

    Custom network or task code is looked up in the run's `code` folder or next to the file, and
    must have the SHA-256 stored in the model card. Each Python file is announced before it is
    executed. The network must reproduce the predictions that its run recorded for the probe images.

    Args:
        trust: allow the model to run its Python files, and to call any installed package
        network: `use` and arguments that replace those of the file's section `model`
        device: where the model predicts. `auto` is the GPU if there is one that works
        task_keys: keys that replace those of the file's section `task`

    Raises:
        P2pftlError: E501 if the path is not a model file, E502 if the file is damaged or fails the
            self-check, E505 if it is from another version, E139 if its code is missing or untrusted
    """
    card, tensors = read_model_file(path)
    validate_model_card(card, str(path))
    if network:
        kept = card["model"].keys() & {"layers", "mean", "std", "output", "windows", "crop", "blur"}
        card["model"] = {**{key: card["model"][key] for key in kept}, **network}
    card["task"] = {**card["task"], **(task_keys or {})}
    # Predictions need the task's class, but not its functions, such as those that train.
    placeholders = make_placeholders(
        text for key, text in iterate_strings(card["task"]) if key[-1] != "use"
    )
    size = card["input"]["size"] or 0
    folder = _find_code_folder(path)
    try:
        with grant_trust(trust), withhold_trust(), provide_objects(placeholders):
            for file in find_code_files(card, folder):
                digest = file.sha256[:12]
                notices.info(f"this model runs code from {file.path} (SHA-256 {digest}...)")
            task, model = read_architecture(card, size, card["input"]["slices"] or 0, folder)
    except P2pftlError as error:
        # Model cards are generated, so an unknown key means another version rather than a typo.
        if error.code == codes.UNKNOWN_KEY and not network:
            problem = f"the model file is from another version of p2pftl ({error.problem})"
            fix = "train the model again, or use the version of p2pftl that wrote it"
            code = codes.INCOMPATIBLE_VERSION
            raise CheckpointError(code, problem, where=str(path), fix=fix) from None
        raise type(error)(error.code, error.problem, where=str(path), fix=error.fix) from None
    validate_model_card_for_task(card, task, str(path))
    from p2pftl.learning.networks.device import choose_device, explain_cpu_fallback  # imports torch

    if note := explain_cpu_fallback(device):
        notices.info(f"note {note}")
    # Without recorded predictions, nothing else would notice that the network is another one.
    if not card.get("answers") and (changed := list_changed_modules(folder)):
        notices.warning(
            "warning: your code has changed since the run, so the model may compute something"
            f" else: {', '.join(changed)}"
        )
    data = DataShape(tuple(card["classes"]), size, model)
    loaded = TrainedModel(path, card, task, data, tensors, choose_device(device, "device"))
    _check_probe_predictions(loaded, has_given_code=bool(network or task_keys))
    return loaded


def _check_probe_predictions(model: TrainedModel, *, has_given_code: bool) -> None:
    """Raise E502 if the network does not reproduce the predictions recorded in its run."""
    try:
        if model.self_check_difference is None or model.self_check_difference <= TOLERANCE:
            return
        difference = model.self_check_difference
        problem = f"the model's predictions differ from those in its run by {difference:.2g}"
        problem += f" for the probe images, allowed {TOLERANCE:g}"
    except (RuntimeError, ValueError) as error:
        problem = f"the model fails on the probe images of its run ({type(error).__name__})"
    fix = "copy the model file again, or install the versions listed in its run's summary.json"
    if has_given_code:
        fix = "pass the network and the task that the run used"
    raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(model.path), fix=fix)


def _find_code_folder(path: Path) -> Path:
    """Return where to look for a model's custom code: its run folder or its parent folder."""
    folder = path.absolute().parent
    models = folder.parent if folder.name in ("best", PUBLIC_MODEL_FILE.parent.name) else folder
    in_run = models.name == MODELS_FOLDER and not (folder / CODE_FOLDER).is_dir()
    return models.parent if in_run and (models.parent / CODE_FOLDER).is_dir() else folder


def find_code_files(card: Mapping[str, object], folder: Path) -> list[PolicyFile]:
    """Find the Python files that a model card refers to, in `folder` or `folder/code`."""
    files = {}
    for _, text in iterate_strings([card["task"], card["model"]]):
        with suppress(ScenarioError):  # not a file reference, or a missing file (reported later)
            file = find_policy_file(text, folder)[0]
            files[file.path] = file
    return [*files.values()]


def list_model_files(run: Path, best: bool = False) -> dict[str, Path]:
    """Map each twin of a run to its final model file, or with `best` to its best one.

    Raises:
        CheckpointError: E501 if the folder has no such models
    """
    folder = run / MODELS_FOLDER / ("best" if best else "")
    files = {file.stem: file for file in sorted(folder.glob("*.safetensors"))}
    if not files:
        is_run = (run / SUMMARY_FILE).exists()
        fix = "run with models: all" if is_run else "give the folder of a run, or a model file"
        problem = "the folder has no best models" if best else "the folder has no models"
        raise CheckpointError(codes.RUN_NOT_FOUND, problem, where=str(run), fix=fix)
    return files


def find_model_file(run: Path, twin: str, best: bool = False) -> Path:
    """Return the model file of a twin.

    Raises:
        CheckpointError: E501 if the run has no model for this twin
    """
    files = list_model_files(run, best)
    if twin not in files:
        fix = suggest_name(twin, files)
        raise CheckpointError(
            codes.RUN_NOT_FOUND,
            f"the run has no model of a twin named {twin}",
            where=str(run),
            fix=fix,
        )
    return files[twin]


def find_public_model_file(run: Path) -> Path:
    """Return the file of the public model, which was fitted only to summed noisy statistics.

    Raises:
        CheckpointError: E501 if the run has no such model, or one whose noise is not secret
    """
    file = run / MODELS_FOLDER / PUBLIC_MODEL_FILE
    if not file.is_file():
        fix = (
            "give the folder of a run with method: gossip_lda, privacy with randomness: system and"
            " models: all, after its twins have finished with a valid total"
        )
        raise CheckpointError(codes.RUN_NOT_FOUND, "found no public model", where=str(run), fix=fix)
    card = read_card(file)
    if card and card["privacy"]["randomness"] == "seed":
        problem = "found no model that may be published: its noise follows from the seed"
        fix = "start a new run with privacy.randomness: system"
        raise CheckpointError(codes.RUN_NOT_FOUND, problem, where=str(run), fix=fix)
    return file


def make_write_error(path: Path, error: OSError) -> CheckpointError:
    """Return the error for a table, mask or exported model that cannot be written."""
    problem = f"the output cannot be written ({describe_os_error(error)})"
    return CheckpointError(
        codes.OUTPUT_NOT_WRITABLE, problem, where=str(path), fix="choose another output path"
    )

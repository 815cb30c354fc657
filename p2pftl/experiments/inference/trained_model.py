"""Load a model file and rebuild its network from the metadata."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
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
from p2pftl.core.plugins.policy_files import (
    CODE_FOLDER,
    PolicyFile,
    find_policy_file,
    provide_policy_file,
)
from p2pftl.core.utils.logs import notices
from p2pftl.data.bags import Pooling, Unit
from p2pftl.experiments.inference.card_checks import check_card, check_card_for_task
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER
from p2pftl.learning.config import GIVEN_NETWORK, CustomModelSpec, Device, DeviceChoice
from p2pftl.learning.networks.model_file import read_model_file
from p2pftl.learning.tasks.interfaces import DataShape, TaskPolicy
from p2pftl.learning.tasks.probes import (
    PROBE_COUNT,
    TOLERANCE,
    draw_probes,
    measure_difference,
    select_answers,
)
from p2pftl.learning.tasks.thresholds import DEFAULT_THRESHOLD, find_negative_class
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.reporting.results.summary import SUMMARY_FILE
from p2pftl.scenario.load import iterate_texts
from p2pftl.scenario.model_section import read_architecture

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.learning.model_card import ModelCard

NETWORK_PACKAGES = ("torchvision.models", "monai.networks.nets")  # they only build networks
_NETWORKS_THAT_FETCH = ("Transchex", "MultiModal", "get_model")


@dataclass(frozen=True)
class TrainedModel:
    """A model that a twin has trained.

    Attributes:
        card: what the file says of itself, see docs/how-to/predict.md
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
        """Run the network on `device` for a batch of inputs, and return the outputs on the CPU."""
        outputs: Tensor = self._device_network(inputs.to(self.device))
        return outputs.cpu()

    @cached_property
    def _device_network(self) -> nn.Module:
        if self.device == "cpu":
            return self.network
        prepare_torch()  # turns off TensorFloat-32, as in training
        return self._build_network().to(self.device)

    @cached_property
    def network(self) -> nn.Module:
        """The network in evaluation mode. It takes images from 0 to 1, and normalises them itself.

        Raises:
            P2pftlError: E620 if its task has no network that answers alone, E502 if parameters lack
        """
        return self._build_network()

    def _build_network(self) -> nn.Module:
        network = self.task.build_inference_network(self.data, self.card["seed"])
        if network is None:
            problem = f"a model of task {self.card['task']['use']} cannot be used outside a run"
            fix = "give the task a method build_inference_network, or read it with safetensors"
            raise UsageError(codes.CANNOT_USE_MODEL, problem, where=str(self.path), fix=fix)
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
        return network.to_module()

    @cached_property
    def difference(self) -> float | None:
        """How far the network is from the answers that its run recorded; None without any."""
        return self.measure_difference(self.network) if self.card.get("answers") else None

    @property
    def is_classifier(self) -> bool:
        """Whether it answers with one class for each image or volume."""
        return self.task.is_classifier

    @property
    def label_unit(self) -> Unit:
        """What the labels that it has learnt from, and its threshold, belong to."""
        pooling = self.card.get("pooling")
        return pooling["unit"] if pooling else "image"

    @property
    def pooling(self) -> Pooling | None:
        """How its outputs for the images of a series or study become one; None for no way."""
        if stored := self.card.get("pooling"):
            return Pooling(stored["share"], stored["negative"], tuple(stored["offsets"]))
        return self.task.choose_pooling(find_negative_class(self.data.classes, None, guess=False))

    @property
    def threshold(self) -> float:
        """The probability of the positive class, or the score of a box, above which it answers."""
        stored = self.card.get("threshold")
        return float(stored["value"]) if stored else DEFAULT_THRESHOLD

    def list_notes(self) -> list[str]:
        """Return its caveats, and a note on a threshold other than 0.5."""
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
                f"the model answers {positive} if its probability is above"
                f" {threshold['value']:.3g} (threshold: {threshold['rule']})"
            )
        return notes

    @contextmanager
    def record_embeddings(self) -> Iterator[list[Any]]:
        """Yield a list that gets the embeddings [B, features] of each batch that is answered."""
        from p2pftl.learning.distillation.losses import pool_embeddings

        batches: list[Any] = []
        last: dict[str, Tensor] = {}  # of a layer that runs repeatedly, the last call counts
        with (
            self._last_layer.register_forward_pre_hook(lambda _, args: last.update(input=args[0])),
            self._device_network.register_forward_hook(
                lambda *_: batches.append(pool_embeddings(last["input"]).double().cpu().numpy())
            ),
        ):
            yield batches

    @cached_property
    def _last_layer(self) -> nn.Module:
        """The layer whose input `EmbeddingHook` records in a run."""
        from p2pftl.learning.networks.structure import list_used_modules

        used = list_used_modules(self.network, lambda: self._probe(self.network))
        layers = map(self._device_network.get_submodule, reversed(used))
        return next(layer for layer in layers if [*layer.parameters(recurse=False)])

    def measure_difference(self, answer: Callable[[Tensor], object]) -> float:
        """Return how far a function is from the run's answers for the probe images.

        If the run recorded none, it is compared with the network.
        """
        recorded = self.card.get("answers") or select_answers(self.task, self._probe(self.network))
        return measure_difference(self.task, self.data, recorded, self._probe(answer))

    def describe_check(self, difference: float | None) -> str:
        """Return in words what `difference` or `measure_difference` has shown."""
        if difference is None:
            return "not checked: its run recorded no answers"
        against = "its run" if self.card.get("answers") else "the saved network, its run has none"
        figures = f"differs by {difference:.1g}, allowed {TOLERANCE:g}"
        return f"answers for {PROBE_COUNT} probe images are those of {against}: {figures}"

    def _probe(self, answer: Callable[[Tensor], object]) -> list[Tensor]:
        import torch

        from p2pftl.learning.networks.structure import iterate_tensors

        with torch.no_grad():
            return list(iterate_tensors(answer(draw_probes(self.task, self.data))))

    def _check_shapes(
        self, tensors: Mapping[str, Vector], shapes: Mapping[str, tuple[int, ...]]
    ) -> None:
        if shapes != {name: tensors[name].shape for name in shapes if name in tensors}:
            problem = "does not hold all parameters of its network"
            fix = "run with models: all"
            raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(self.path), fix=fix)


def load_model(
    path: Path,
    trust: bool = False,
    network: Mapping[str, object] | None = None,
    device: DeviceChoice = "cpu",
) -> TrainedModel:
    """Read a model file of a run, and print which Python files it runs before they do.

    A network or task of one's own is looked for in the run's folder `code`, or beside the file; it
    must have the SHA-256 that the file names. The network must give the answers that its run
    recorded for the probe images.

    Args:
        trust: let it call a function of any installed package, with arguments of its choice
        network: `use` and arguments that replace those of the file's section `model`
        device: where the model predicts. `auto` is the GPU if there is one

    Raises:
        P2pftlError: E501 if it is no model file, E502 if it is damaged or answers otherwise than in
            its run, E505 if it is of another version, E139 if its code is missing or not trusted
    """
    card, tensors = read_model_file(path)
    check_card(card, str(path))
    if network:
        kept = card["model"].keys() & {"layers", "mean", "std", "output", "windows", "crop"}
        card["model"] = {**{key: card["model"][key] for key in kept}, **network}
    size = card["input"]["size"] or 0
    folder = _find_code_folder(path)
    try:
        with ExitStack() as provided:
            for file in find_code_files(card, folder):
                digest = file.sha256[:12]
                notices.info(f"this model runs code from {file.path} (SHA-256 {digest}...)")
                provided.enter_context(provide_policy_file(file))
            task, model = read_architecture(card, size, card["input"]["slices"] or 0, folder)
    except P2pftlError as error:
        if error.code == codes.UNKNOWN_KEY and not network:  # nobody can correct a key of a card
            problem = f"is of another version ({error.problem})"
            fix = "train it anew, or use the version of p2pftl that wrote it"
            code = codes.INCOMPATIBLE_VERSION
            raise CheckpointError(code, problem, where=str(path), fix=fix) from None
        raise type(error)(error.code, error.problem, where=str(path), fix=error.fix) from None
    trust = trust or model.backbone == GIVEN_NETWORK  # it calls only what the user has passed
    if isinstance(model, CustomModelSpec) and not trust and _needs_trust(model):
        problem = f"it would call {model.backbone} with arguments of its choice"
        fix = "if you trust who made it, add --trust (in Python: trust=True)"
        raise UsageError(codes.USER_CODE_NOT_LOADED, problem, where=str(path), fix=fix)
    check_card_for_task(card, task, str(path))
    from p2pftl.learning.networks.precision import choose_device  # imports torch

    data = DataShape(tuple(card["classes"]), size, model)
    loaded = TrainedModel(path, card, task, data, tensors, choose_device(device, "device"))
    _check_answers(loaded)
    return loaded


def _needs_trust(model: CustomModelSpec) -> bool:
    """Return whether building a network of a package might run, fetch or read anything."""
    package, _, name = model.backbone.partition(":")
    texts = (text for _, text in iterate_texts(json.loads(model.arguments)))
    return model.file is None and (
        package not in NETWORK_PACKAGES
        or name in _NETWORKS_THAT_FETCH
        or any(re.search(r"[/:.\\]", text) for text in texts)  # a path or an address
    )


def _check_answers(model: TrainedModel) -> None:
    """Raise E502 unless the network gives the answers that its run recorded, if there are any."""
    try:
        if model.difference is None or model.difference <= TOLERANCE:
            return
        problem = f"it answers otherwise than in its run: by {model.difference:.2g}"
        problem += f" for the probe images, allowed {TOLERANCE:g}"
    except (RuntimeError, ValueError) as error:
        problem = f"it fails on the probe images of its run ({type(error).__name__})"
    fix = "copy it again; or install the versions that summary.json of its run names"
    raise CheckpointError(codes.DAMAGED_STATE, problem, where=str(model.path), fix=fix)


def _find_code_folder(path: Path) -> Path:
    """Return the folder of the run if the file lies in one, else the file's own."""
    folder = path.absolute().parent
    models = folder.parent if folder.name == "best" else folder
    in_run = models.name == MODELS_FOLDER and not (folder / CODE_FOLDER).is_dir()
    return models.parent if in_run and (models.parent / CODE_FOLDER).is_dir() else folder


def find_code_files(card: Mapping[str, object], folder: Path) -> list[PolicyFile]:
    """Return the Python files that a card names, from `folder` or its folder `code`."""
    files = {}
    for _, text in iterate_texts([card["task"], card["model"]]):
        with suppress(ScenarioError):  # it names no file; or a missing one, which is refused later
            file = find_policy_file(text, folder)[0]
            files[file.path] = file
    return [*files.values()]


def list_model_files(run: Path, best: bool = False) -> dict[str, Path]:
    """Return twin -> its last model in the folder of a run, or its best one.

    Raises:
        CheckpointError: E501 if there is none
    """
    folder = run / MODELS_FOLDER / ("best" if best else "")
    files = {file.stem: file for file in sorted(folder.glob("*.safetensors"))}
    if not files:
        is_run = (run / SUMMARY_FILE).exists()
        fix = "run with models: all" if is_run else "give the folder of a run, or a model file"
        raise CheckpointError(
            codes.RUN_NOT_FOUND, f"no {'best ' * best}models here", where=str(run), fix=fix
        )
    return files


def find_model_file(run: Path, twin: str, best: bool = False) -> Path:
    """Return the model file of a twin.

    Raises:
        CheckpointError: E501 if there is none
    """
    files = list_model_files(run, best)
    if twin not in files:
        fix = suggest_name(twin, files)
        raise CheckpointError(
            codes.RUN_NOT_FOUND, f"no model of a twin {twin}", where=str(run), fix=fix
        )
    return files[twin]


def make_write_error(path: Path, error: OSError) -> CheckpointError:
    """Return the error for a table, mask or exported model that cannot be written."""
    problem = f"cannot be written ({describe_os_error(error)})"
    return CheckpointError(
        codes.OUTPUT_NOT_WRITABLE, problem, where=str(path), fix="choose another place for it"
    )

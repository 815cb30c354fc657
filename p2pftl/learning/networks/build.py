"""Build the scenario's network, test that it runs, and wrap it as a `FlatModule`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.rng import derive_seed
from p2pftl.learning.config import ComputeSettings, CustomModelSpec, ModelSpec, PretrainedSpec
from p2pftl.learning.networks.backbones import build_seeded_backbone
from p2pftl.learning.networks.compilation import run_uncompiled
from p2pftl.learning.networks.covariates import widen_head
from p2pftl.learning.networks.custom_model import (
    build_custom_module,
    choose_normalisation,
    describe_input,
    translate_user_code_errors,
)
from p2pftl.learning.networks.deep_supervision import select_and_upsample_outputs
from p2pftl.learning.networks.flat_module import CPU_FP32, FlatModule
from p2pftl.learning.networks.inputs import CentreCrop, CtWindowChannels, GaussianBlur, Normalise
from p2pftl.learning.networks.number_types import convert_to_float32
from p2pftl.learning.networks.precision import resolve_compute
from p2pftl.learning.networks.pretrained.network import build_pretrained_network
from p2pftl.learning.networks.standardised_head import standardise_head
from p2pftl.learning.networks.structure import (
    GroupedNetwork,
    NetworkStructure,
    SelectOutputs,
    iterate_tensors,
    read_structure,
    trace_structure,
)
from p2pftl.learning.networks.trial import (
    dry_run_training_step,
    find_head_layers,
    returns_probabilities,
)
from p2pftl.learning.networks.weights import load_module_weights
from p2pftl.learning.transfer import Full, PartialTransfer, Transfer

FULL_TRANSFER = Full()


def build_model(
    spec: ModelSpec,
    classes: int,
    seed: int,
    compute: ComputeSettings = CPU_FP32,
    transfer: Transfer = FULL_TRANSFER,
) -> FlatModule:
    """Return a classifier: logits [B, classes] for images [B, C, ...] in [0, 1].

    Its initial values depend on `seed` and `spec.weights` alone.

    Raises:
        ScenarioError: E127 for unusable weights, E138 without a GPU, E118, E126, E139 or E140 for a
            network that cannot be built or used
    """
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(derive_seed(seed, "init"))
        example = torch.zeros(2, *spec.get_input_shape(spec.image_size))
        builder = NetworkBuilder(spec, example, compute, transfer, needs_logits=True)
        if isinstance(spec, PretrainedSpec):
            return builder.build_pretrained(classes)
        if not isinstance(spec, CustomModelSpec):
            return builder.wrap_as_flat_module(build_seeded_backbone(spec, classes, seed))
        choose = partial(_choose_logits, spec, classes)
        return builder.build_custom(classes, choose, "data.size sets the image size")


def build_untraced_model(
    spec: ModelSpec, seed: int, compute: ComputeSettings, transfer: Transfer
) -> FlatModule:
    """Build a custom network without running it, for a task whose inputs are unknown.

    See `build_model` for the initial values and the errors.
    """
    assert isinstance(spec, CustomModelSpec)
    with torch.random.fork_rng(devices=[]), translate_user_code_errors(spec, "correct the error"):
        torch.default_generator.manual_seed(derive_seed(seed, "init"))
        module = build_custom_module(spec, None)
        number_types = convert_to_float32(module)
        structure = trace_structure(module, None, spec.layers, lambda outputs: outputs)
    layout = replace(structure.layout, channels_last=False)  # the user's code may call `view`
    if spec.weights is not None:
        load_module_weights(module, layout, spec, "")
    is_partial = isinstance(transfer, PartialTransfer)
    trained = transfer.plan(0, layout).phase.trained if is_partial else layout.names
    structure = replace(structure, layout=layout, trained=trained)
    network = FlatModule(module, structure, resolve_compute(compute, spec.backbone))
    network.number_types = number_types
    return network


def describe_normalisation(network: FlatModule) -> dict[str, list[float]]:
    """Return `mean` and `std` per channel of a network's input; empty if it normalises itself."""
    parts = nn.ModuleList([network.preprocess or nn.Identity(), network.module]).modules()
    return next((part.describe() for part in parts if isinstance(part, Normalise)), {})


@dataclass(frozen=True)
class NetworkBuilder:
    """Builds and checks networks, and wraps them as `FlatModule`.

    It consumes torch's global random state.

    Attributes:
        spec: the section `model`
        example: an input with two samples, from 0 to 1
        transfer: the transfer policy. Parameters that a `PartialTransfer` does not train are frozen
            and left out of the parameter vector.
        needs_logits: whether the task applies a softmax or a sigmoid to the output
    """

    spec: ModelSpec
    example: Tensor
    compute: ComputeSettings = CPU_FP32
    transfer: Transfer = FULL_TRANSFER
    needs_logits: bool = False

    def build_for_task(self, expected: Tensor) -> FlatModule:
        """Build the network of `spec` for a task with a specific output shape, such as masks.

        If several outputs fit, the extra ones are auxiliary outputs, see `deep_supervision`.

        Args:
            expected: the output of the task's default network for `example`

        Raises:
            ScenarioError: as for `build_model`, and if the output has another shape
        """
        if isinstance(self.spec, PretrainedSpec):
            if expected.dim() != 2:
                raise ScenarioError(
                    codes.CONFLICTING_SETTINGS,
                    "the network makes one prediction per image, but the task needs one per pixel",
                    where=f"model.use = {self.spec.backbone}",
                    fix="leave `model` out, or name a network for this task as MODULE:NAME",
                )
            return self.build_pretrained(expected.shape[1])
        assert isinstance(self.spec, CustomModelSpec)
        choose = partial(_choose_predictions, self.spec, expected)
        return self.build_custom(expected.shape[1], choose, "try a larger or different input size")

    def build_pretrained(self, outputs: int) -> FlatModule:
        """Build a pretrained backbone with a new head. See `build_model` for the errors."""
        assert isinstance(self.spec, PretrainedSpec)
        with translate_user_code_errors(self.spec, "choose another model.size, or another model"):
            module, lacks_weights = build_pretrained_network(self.spec, outputs)
        builder = self if lacks_weights else replace(self, spec=replace(self.spec, weights=None))
        return builder.wrap_as_flat_module(module)

    @run_uncompiled()
    def build_custom(
        self, outputs: int, choose: Callable[[nn.Module, Tensor], SelectOutputs], advice: str
    ) -> FlatModule:
        """Build the user's custom network, with input normalisation in front of it.

        Args:
            choose: checks the module's outputs for an input, and returns a function that selects
                the prediction from them
            advice: how to fix a failing forward pass
        """
        assert isinstance(self.spec, CustomModelSpec)
        with translate_user_code_errors(self.spec, "correct the error"):
            module = build_custom_module(self.spec, outputs)
            number_types = convert_to_float32(module)
        noise = replace(self, example=torch.rand(self.example.shape, generator=torch.Generator()))
        inputs = noise.example
        normalise = None
        if self.spec.item_shape is not None:
            advice = (
                "they are the datasets' inputs as float32; for other types pass train and evaluate"
            )
        else:
            normalise = choose_normalisation(self.spec, module)
            inputs = normalise(inputs)
            if self.spec.image_channels > 1:
                advice += ", and data.colour: false gives one channel"
        with translate_user_code_errors(self.spec, describe_input(module, inputs, advice)):
            module.eval()
            with torch.no_grad():
                select = choose(module, inputs)
            network = noise.wrap_as_flat_module(module, normalise, select)
            network.number_types = number_types
            if self.needs_logits and returns_probabilities(network, noise.example):
                raise ScenarioError(
                    codes.USER_CODE_FAILED,
                    "the network returns probabilities, but the loss and metrics need logits: a"
                    " softmax or sigmoid would be applied twice",
                    fix="remove the softmax or sigmoid at the end of the network",
                )
        return network

    @run_uncompiled()
    def wrap_as_flat_module(
        self,
        module: nn.Module,
        preprocess: nn.Module | None = None,
        select: SelectOutputs | None = None,
        name: str = "",
    ) -> FlatModule:
        """Load `spec.weights` into a module, and wrap the module as a `FlatModule`.

        Args:
            name: the network's name in error messages. The default is `spec.backbone`.

        Raises:
            ScenarioError: E118, E127 or E138
            Exception: whatever a forward or a backward pass raises
        """
        compute = resolve_compute(self.compute, self.spec.backbone)
        preprocess = self._add_windows(module.float(), preprocess)
        if margin := self.spec.compute_crop_margin(self.example.shape[-1]):
            preprocess = nn.Sequential(CentreCrop(margin), preprocess or nn.Identity())
        if self.spec.blur:
            preprocess = nn.Sequential(GaussianBlur(self.spec.blur), preprocess or nn.Identity())
        if self.spec.covariates:
            widen_head(module, self.spec.covariate_width, self.spec.image_channels)
        structure = self._prepare_module(module, preprocess, select, name)
        network = FlatModule(module, structure, compute, preprocess, select)
        if isinstance(module, GroupedNetwork):
            return network
        # The structure of any other network was traced, so verify it with a trial step.
        if compute.precision == "bf16":
            _keep_in_32_bits(network.head, network.device)
        try:
            dry_run_training_step(network, self.example)
        except RuntimeError:
            if not network.layout.channels_last:
                raise
            # `view` cannot flatten channels-last features.
            structure = replace(structure, layout=replace(structure.layout, channels_last=False))
            network = FlatModule(module, structure, compute, preprocess, select)
            dry_run_training_step(network, self.example)
        network.tail = find_head_layers(network, self.example)
        return network

    def _add_windows(self, module: nn.Module, preprocess: nn.Module | None) -> nn.Module | None:
        """Prepend the CT windows of `spec` to the preprocessing layers."""
        if not self.spec.windows:
            return preprocess
        layers = [] if preprocess is None else [preprocess]
        parts = nn.ModuleList([*layers, module]).modules()
        channels = next((len(part.mean) for part in parts if isinstance(part, Normalise)), 1)
        if channels != len(self.spec.windows):
            raise ScenarioError(
                codes.CONFLICTING_SETTINGS,
                f"the number of CT windows is {len(self.spec.windows)}, but the network takes"
                f" {channels} channels",
                where="model.windows",
                fix="give one window for each channel; a pretrained network has three",
            )
        return nn.Sequential(CtWindowChannels(self.spec.window_ranges), *layers)

    def _prepare_module(
        self,
        module: nn.Module,
        preprocess: nn.Module | None,
        select: SelectOutputs | None,
        name: str,
    ) -> NetworkStructure:
        """Load a network's weights, add any adapter layers, and return its layer structure."""
        inputs = self.example if preprocess is None else preprocess(self.example)
        layers = self.spec.layers if isinstance(self.spec, CustomModelSpec) else ()

        def find_structure() -> NetworkStructure:
            if isinstance(module, GroupedNetwork):
                return read_structure(module)
            return trace_structure(module, inputs, layers, select or (lambda outputs: outputs))

        structure = find_structure()
        transfer = self.transfer
        if self.spec.weights is not None:
            load_module_weights(module, structure.layout, self.spec, name)
        if isinstance(transfer, PartialTransfer):
            # Reseed, because libraries consume different amounts of random numbers.
            torch.default_generator.manual_seed(derive_seed(torch.initial_seed(), "added layers"))
            if transfer.add_layers(module, structure.layout, inputs):
                structure = find_structure()
            if transfer.is_standardised and standardise_head(module, structure.layout, inputs):
                structure = find_structure()
            phase = transfer.plan(0, structure.layout).phase
            return replace(structure, trained=phase.trained)
        return replace(structure, trained=structure.layout.names)


def _choose_logits(
    spec: CustomModelSpec, classes: int, module: nn.Module, inputs: Tensor
) -> SelectOutputs:
    """Return a function that selects the logits [B, classes] from a classifier's outputs.

    Raises:
        ScenarioError: E140 if the output has the wrong shape, or if there are several outputs and
            `spec.output` is not set
    """

    def select(outputs: Any) -> Any:
        # A network that returns several in training only (inception_v3) has the logits first.
        if isinstance(outputs, Tensor) or spec.output is None:
            return next(iter(iterate_tensors(outputs)))
        return outputs[spec.output]

    outputs = module(inputs)
    if not isinstance(outputs, Tensor) and spec.output is None:
        first = next(iter(outputs)) if isinstance(outputs, Mapping) else 0
        raise ScenarioError(
            codes.USER_CODE_FAILED,
            f"the network returns several outputs: {_list_shapes(outputs)}",
            fix=f"choose the output with the class logits, for example output: {first}",
        )
    shape = list(select(outputs).shape)
    expected = [len(inputs), classes]
    if shape != expected:
        raise ScenarioError(
            codes.USER_CODE_FAILED,
            f"the network returns {shape} for {len(inputs)} images, but the data have {classes}"
            f" classes, so the shape must be {expected}",
            fix=f"give the network {classes} outputs",
        )
    return select


def _choose_predictions(
    spec: CustomModelSpec, expected: Tensor, module: nn.Module, inputs: Tensor
) -> SelectOutputs:
    """Return a function that selects the network outputs shaped like `expected`.

    The function returns all matching outputs in training mode, and otherwise only the main one.

    Raises:
        ScenarioError: E140 if no output matches
    """

    def select(outputs: object) -> object:
        found = select_and_upsample_outputs(outputs, expected, spec.output)
        if not found:
            return outputs
        return found if module.training else found[0]

    output = select(module(inputs))
    if not isinstance(output, Tensor) or output.shape != expected.shape:
        fix = f"give the network {expected.shape[1]} outputs"
        if isinstance(output, Tensor) and output.dim() != expected.dim():
            unit = "image" if expected.dim() == 2 else "pixel"
            fix = f"choose a network that makes one prediction per {unit}"
        raise ScenarioError(
            codes.USER_CODE_FAILED,
            f"the network returns {_list_shapes(output) or type(output).__name__} for images"
            f" {list(inputs.shape)}, but the task needs {list(expected.shape)}",
            fix=fix,
        )
    return select


def _list_shapes(outputs: object) -> str:
    return ", ".join(str(list(part.shape)) for part in iterate_tensors(outputs))


def _keep_in_32_bits(head: nn.Module, device: torch.device) -> None:
    """Force a module to compute in float32, even under autocast.

    bfloat16 logits have only 8 bits of precision, and their ties would distort the AUROC.
    """
    forward = head.forward

    def forward_in_32_bits(*inputs: object, **options: object) -> object:
        inputs = tuple(part.float() if isinstance(part, Tensor) else part for part in inputs)
        with torch.autocast(device.type, enabled=False):
            return forward(*inputs, **options)

    head.forward = forward_in_32_bits

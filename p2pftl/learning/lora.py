"""Low-rank adaptation (LoRA), implemented with peft.

Fine-tuning a large backbone makes every message as large as the backbone. LoRA freezes each weight
W [out, in] and trains two small matrices, A [rank, in] and B [out, rank]. The layer then uses W +
(alpha / rank) B A. For a 768 x 768 layer and rank 8, twins send 12,288 values instead of 589,824.

B starts at 0, so training starts from the pretrained network. Loading a saved model merges the
update into W, so only layers for which merging preserves the output are adapted.

See Hu et al. 2022, https://arxiv.org/abs/2106.09685. This module imports no torch until a network
is changed.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

from annotated_types import Ge, Gt, Interval, Lt

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.core.params import ParameterLayout
from p2pftl.core.utils.optional import require_packages
from p2pftl.learning.networks.model_file import LORA_SCALE
from p2pftl.learning.transfer import PartialTransfer

if TYPE_CHECKING:
    from torch import Tensor, nn


@dataclass(frozen=True)
class Lora(PartialTransfer):
    """Train and share the head, and a low-rank update W + (alpha / rank) B A of each frozen layer.

    Twins average A and B, not their product. Norm layers and their statistics stay frozen.

    Attributes:
        rank: rank of each update
        alpha: scale of the updates, null for twice the rank
        dropout: probability of dropout on the input of each update
        targets: names or name suffixes of the layers to adapt, such as q_proj. If empty, all linear
            and convolutional layers between the first layer and the head are adapted
    """

    rank: Annotated[int, Interval(ge=1, le=1024)] = 8
    alpha: Annotated[float, Gt(0)] | None = None
    dropout: Annotated[float, Ge(0), Lt(1)] = 0.0
    targets: tuple[str, ...] = ()

    def select(self, layout: ParameterLayout) -> Iterable[str]:
        names = [name for name in layout.names if ".lora_A." in name or ".lora_B." in name]
        if not names:
            raise _make_error(
                "the network of this task does not support LoRA", "use transfer: full"
            )
        return names

    def add_layers(self, module: nn.Module, layout: ParameterLayout, example: Tensor) -> bool:
        require_packages("pretrained", "transfer: lora", code=codes.USER_CODE_NOT_LOADED)
        import peft

        targets = self._choose_targets(module, layout, example)
        alpha = self.alpha or 2 * self.rank
        trainable = [parameter for parameter in module.parameters() if parameter.requires_grad]
        config = peft.LoraConfig(
            r=self.rank,
            lora_alpha=alpha,  # type: ignore[arg-type]
            lora_dropout=self.dropout,
            target_modules="|".join(map(re.escape, targets)),  # a list would match endings
        )
        peft.inject_adapter_in_model(config, module)
        for parameter in trainable:  # peft froze them, but `select` decides what is trained
            parameter.requires_grad_()
        for path in targets:
            _patch_wrapped_layer(module.get_submodule(path), alpha / self.rank)
        _check_updates(module, targets, example)
        return True

    def _choose_targets(
        self, module: nn.Module, layout: ParameterLayout, example: Tensor
    ) -> list[str]:
        paths = _list_adaptable_layers(module, layout, example)
        for target in self.targets:
            if not any(f".{path}".endswith(f".{target}") for path in paths):
                endings = sorted({path.rpartition(".")[2] for path in paths})
                problem = (
                    f"the LoRA target {target} matches no adaptable linear or convolutional layer"
                )
                raise _make_error(problem, suggest_name(target, endings))
        if self.targets:
            wanted = tuple(f".{target}" for target in self.targets)
            return [path for path in paths if f".{path}".endswith(wanted)]
        if not paths:
            problem = "the network has no linear or convolutional layer below its head"
            raise _make_error(problem, "use transfer: full")
        return paths[1:] or paths


def _list_adaptable_layers(
    module: nn.Module, layout: ParameterLayout, example: Tensor
) -> list[str]:
    """Return the paths of the backbone layers that LoRA can adapt, in execution order.

    This excludes subclasses of torch's layers, and layers whose weight is tied or is used without
    calling the layer. Their updates might have no effect, or could not be merged.
    """
    import torch
    from torch import nn

    from p2pftl.learning.networks.structure import list_used_modules

    owners = Counter(id(part) for _, part in module.named_parameters(remove_duplicate=False))
    head = layout.names_in_groups(layout.depth - 1)

    def is_adaptable(path: str) -> bool:
        layer = module.get_submodule(path)
        if type(layer) in (nn.Conv2d, nn.Conv3d):
            assert isinstance(layer, nn.Conv2d | nn.Conv3d)
            is_plain = layer.groups == max(layer.dilation) == 1 and layer.padding_mode == "zeros"
        else:
            is_plain = type(layer) is nn.Linear
        return is_plain and owners[id(layer.weight)] == 1 and f"{path}.weight" not in head

    module.eval()
    with torch.no_grad():
        return list(filter(is_adaptable, list_used_modules(module, lambda: module(example))))


def _patch_wrapped_layer(layer: Any, scale: float) -> None:
    """Make a layer wrapped by peft a drop-in replacement for the original layer."""
    import torch

    layer.register_buffer(LORA_SCALE, torch.tensor([scale]))  # a saved model merges without peft
    for name in ("kernel_size", "stride", "padding", "dilation"):  # read to pad by hand
        if hasattr(layer.base_layer, name) and not hasattr(layer, name):
            setattr(layer, name, getattr(layer.base_layer, name))
    # The fast path of nn.TransformerEncoderLayer would read the frozen weight, unless it has hooks.
    layer.register_forward_pre_hook(lambda *_: None)


def _check_updates(module: nn.Module, targets: Sequence[str], example: Tensor) -> None:
    """Raise E118 if merging the LoRA updates into the weights changes the network's output."""
    import torch

    from p2pftl.learning.networks.structure import iterate_tensors
    from p2pftl.learning.networks.trial import draw_noise

    layers: list[Any] = [module.get_submodule(path) for path in targets]
    updates = [layer.lora_B["default"].weight for layer in layers]
    weights = [layer.base_layer.weight.data for layer in layers]
    inputs = draw_noise(example[:1]) if example.is_floating_point() else example

    def predict() -> Tensor:
        with torch.random.fork_rng(devices=[]):
            return torch.cat([part.flatten() for part in iterate_tensors(module.eval()(inputs))])

    with torch.no_grad():
        try:
            # Compare the outputs without updates, with random updates, and with these merged.
            plain = predict()
            for update in updates:
                update.copy_(0.01 * (draw_noise(update) - 0.5))
            adapted = predict()
            for layer, weight, update in zip(layers, weights, updates, strict=True):
                layer.base_layer.weight.data = weight + layer.get_delta_weight("default")
                update.zero_()
            merged = predict()
        except (AttributeError, TypeError) as error:
            problem = f"the network fails with LoRA in its layers: {error}"
            raise _make_error(problem, "name other layers in targets") from None
    for layer, weight in zip(layers, weights, strict=True):
        layer.base_layer.weight.data = weight
    if (adapted - merged).norm() > 0.1 * (merged - plain).norm() + 1e-4 * plain.norm():
        problem = "the network uses the weight of an adapted layer without calling it"
        raise _make_error(problem, "name the other layers in targets")


def _make_error(problem: str, fix: str) -> ScenarioError:
    return ScenarioError(codes.OUT_OF_RANGE, problem, where="transfer: lora", fix=fix)

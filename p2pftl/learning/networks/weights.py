"""Load pretrained weights from a safetensors file, or by name from p2pftl or torchvision."""

import re
from collections.abc import Mapping, Sequence, Set
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.hub import get_dir

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.core.params import ParameterLayout
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.bundled_weights import resolve_bundled_weights
from p2pftl.learning.networks.model_file import read_card, read_model_file

_OLD_DENSENET_NAME = r"(denselayer\d+\.(?:norm|conv))\.([12])"
_COMPACT_STEM = "stem.0.weight"
_FILE_HINT = "give the path of a .safetensors file, or null"
_MAX_NAMES = 3  # names listed in one error message


class WeightsSource(Protocol):
    """A network description with a source of initial weights."""

    @property
    def weights(self) -> str | None: ...

    @property
    def backbone(self) -> str: ...


def load_module_weights(
    module: nn.Module, layout: ParameterLayout, spec: ModelSpec, name: str = ""
) -> None:
    """Load `spec.weights` into a module. The file may omit tied weights and constants.

    Args:
        name: the network's name in error messages. The default is `spec.backbone`.

    Raises:
        ScenarioError: E127
    """
    state = module.state_dict()
    ignored = {name for name in state if not state[name].is_floating_point()}
    new_head = () if spec.head else layout.names_in_groups(layout.depth - 1)
    ignored.update(new_head, getattr(module, "removed_tensors", ()))
    shapes = {name: tuple(state[name].shape) for name in state if name not in ignored}
    # Unread layers are needed too, or the run would pass random ones on to a task that reads them.
    unread = tuple(f"{path}." for path in getattr(module, "unread", ()))
    optional = {key for key in shapes.keys() - set(layout.names) if not key.startswith(unread)}
    tensors = load_pretrained_weights(spec, shapes, frozenset(ignored), optional, name)
    if counters := dict(layout.integer_buffers).keys() - new_head:
        saved = read_weights(spec)
        for key in counters & saved.keys() & state.keys():
            if saved[key].shape == state[key].shape:
                tensors[key] = saved[key]
    module.load_state_dict(tensors, strict=False)


def load_pretrained_weights(
    spec: WeightsSource,
    body: Mapping[str, tuple[int, ...]],
    head: frozenset[str],
    optional: Set[str] = frozenset(),
    network: str = "",
) -> dict[str, Tensor]:
    """Load the pretrained weights of a backbone as float32 tensors, ignoring the head.

    Args:
        spec: the network; `spec.weights` is the source
        body: name -> shape of the tensors to read
        head: names of the head's tensors, which are ignored in the source whatever their shape
        optional: names in `body` that the source may lack
        network: the network's name in error messages. The default is `spec.backbone`.

    Raises:
        ScenarioError: E127 if the source is missing, unreadable, not finite, or belongs to another
            backbone
    """
    where = f"model.weights = {spec.weights}"
    tensors = {name: tensor for name, tensor in read_weights(spec).items() if name not in head}
    body = {name: body[name] for name in body if name in tensors or name not in optional}
    return check_weights(tensors, body, network or spec.backbone, where)


def read_weights(spec: WeightsSource) -> dict[str, Tensor]:
    """Read the tensors of `spec.weights` from a file or from torchvision, or raise E127."""
    assert spec.weights is not None
    where = f"model.weights = {spec.weights}"
    weights = resolve_bundled_weights(spec.weights)
    if isinstance(spec, ModelSpec) and not weights.endswith(".safetensors"):
        return download_torchvision_weights(spec, where)
    tensors = read_weights_file(Path(weights), where)
    if isinstance(spec, ModelSpec) and spec.backbone == "compact":
        for name, tensor in tensors.items():
            if name.endswith(_COMPACT_STEM) and tensor.dim() == 4:
                tensors[name] = _adapt_input_channels(tensor, spec.image_channels)
    return tensors


def _adapt_input_channels(weight: Tensor, channels: int) -> Tensor:
    """Convert a first convolution [O, 1 or 3, H, W] between grey and colour input.

    The output for a grey image stays the same.
    """
    if (weight.shape[1], channels) == (3, 1):
        return weight.sum(1, keepdim=True)
    if (weight.shape[1], channels) == (1, 3):
        # The filters read red, green and blue in turn. If each filter read the mean of the
        # channels, a frozen network could not tell colours apart.
        is_read = nn.functional.one_hot(torch.arange(len(weight)) % channels, channels)
        return weight * is_read[:, :, None, None]
    return weight


def check_weights(
    tensors: Mapping[str, Tensor], body: Mapping[str, tuple[int, ...]], network: str, where: str
) -> dict[str, Tensor]:
    """Validate the names, shapes and finiteness of loaded weights, and return them as float32.

    Raises:
        ScenarioError: E127 otherwise
    """
    tensors = {name: t for name, t in tensors.items() if not name.endswith(".num_batches_tracked")}
    _check_weights_match(tensors, body, network, where)
    values = {name: tensor.to(torch.float32) for name, tensor in tensors.items()}
    broken = [name for name, tensor in values.items() if not bool(torch.isfinite(tensor).all())]
    if broken:
        raise ScenarioError(
            codes.INVALID_WEIGHTS,
            f"the weights contain values that are not finite: {shorten_names(broken)}",
            where=where,
            fix="use an intact file",
        )
    return values


def read_weights_file(path: Path, where: str) -> dict[str, Tensor]:
    """Read a safetensors file. For a p2pftl model file, the frozen layers are added.

    Raises:
        P2pftlError: E127 if it cannot be read; E501 if the frozen layers are missing
    """
    from safetensors import SafetensorError, safe_open

    if not path.is_file():
        others = [other.name for other in path.parent.glob("*.safetensors")]
        fix = suggest_name(path.name, others) if others else "give the path of a .safetensors file"
        raise ScenarioError(
            codes.INVALID_WEIGHTS, "the weights file does not exist", where=where, fix=fix
        )
    if read_card(path) is not None:
        return {name: torch.from_numpy(part) for name, part in read_model_file(path)[1].items()}
    try:
        with safe_open(path, framework="pt") as file:
            return {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 (not a mapping)
    except OSError, SafetensorError:
        raise ScenarioError(
            codes.INVALID_WEIGHTS,
            "the weights file is not a readable safetensors file",
            where=where,
            fix="save it again with safetensors",
        ) from None


def find_torchvision_weights(name: str, weights: str, where: str) -> Any:
    """Look up a torchvision network's pretrained weights by name, such as IMAGENET1K_V1.

    Raises:
        ScenarioError: E127 if there is none
    """
    from torchvision.models import get_model_weights, list_models

    if name not in list_models():
        problem = f"torchvision has no weights for the backbone {name}"
        raise ScenarioError(codes.INVALID_WEIGHTS, problem, where=where, fix=_FILE_HINT)
    members = get_model_weights(name).__members__
    if weights not in members:
        raise ScenarioError(
            codes.INVALID_WEIGHTS,
            f"model.weights is neither a .safetensors file nor torchvision weights of {name}",
            where=where,
            fix=f"{suggest_name(weights, members)}; or {_FILE_HINT}",
        )
    return members[weights]


def download_torchvision_weights(spec: ModelSpec, where: str) -> dict[str, Tensor]:
    """Return the torchvision weights that `spec` names, from its cache if they are there."""
    weights = find_torchvision_weights(
        spec.base_architecture.rpartition(":")[2], str(spec.weights), where
    )
    try:
        state = weights.get_state_dict(progress=True, check_hash=True, weights_only=True)
    except OSError, RuntimeError:
        raise ScenarioError(
            codes.INVALID_WEIGHTS,
            "the download of the torchvision weights failed; is this machine offline?",
            where=where,
            fix=f"copy {weights.url} to {get_dir()}/checkpoints, or {_FILE_HINT}",
        ) from None
    # torchvision's DenseNet files use outdated layer names, such as norm.1 for norm1.
    return {re.sub(_OLD_DENSENET_NAME, r"\1\2", name): state[name] for name in state}


def pack_torchvision_weights(spec: ModelSpec) -> bytes:
    """Return the torchvision weights that `spec` names as the content of a safetensors file."""
    from safetensors.torch import save

    tensors = download_torchvision_weights(spec, "model.weights")
    return save({name: tensor.contiguous() for name, tensor in tensors.items()})


def _check_weights_match(
    tensors: Mapping[str, Tensor], body: Mapping[str, tuple[int, ...]], network: str, where: str
) -> None:
    complaints = []
    if missing := [name for name in body if name not in tensors]:
        complaints.append(f"missing {shorten_names(missing)}")
    if extra := [name for name in tensors if name not in body]:
        complaints.append(f"extra {shorten_names(extra)}")
    shapes = [
        f"{name} {list(tensors[name].shape)} instead of {list(shape)}"
        for name, shape in body.items()
        if name in tensors and tuple(tensors[name].shape) != shape
    ]
    if shapes:
        complaints.append(f"wrong shape {shorten_names(shapes)}")
    if integers := [
        name for name, tensor in tensors.items() if name in body and not tensor.is_floating_point()
    ]:
        complaints.append(f"not floating point {shorten_names(integers)}")
    if complaints:
        raise ScenarioError(
            codes.INVALID_WEIGHTS,
            f"the weights do not fit {network}: {'; '.join(complaints)}",
            where=where,
            fix="choose the network that the weights belong to, or other weights",
        )


def shorten_names(names: Sequence[str]) -> str:
    """Format a list of names for a message, shortening a long one with "and N more"."""
    more = len(names) - _MAX_NAMES
    return ", ".join(names[:_MAX_NAMES]) + (f" and {more} more" if more > 0 else "")

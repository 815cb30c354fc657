"""A detector whose parameters are one flat vector.

A process builds it once, and loads the parameters of its twins in turn.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import cast

import numpy as np
import torch
from torch import Tensor, nn

from p2pftl.learning.config import Backbone, ModelSpec
from p2pftl.learning.networks.weights import load_pretrained_weights
from p2pftl.params import ParameterLayout, TensorKind, Vector
from p2pftl.rng import make_generator
from p2pftl.tasks.detection.cascade import Detections
from p2pftl.tasks.detection.config import DetectorSpec
from p2pftl.tasks.detection.geometry import GroundTruth
from p2pftl.tasks.detection.network import DetectorNetwork, build_detector_network

BODY_PREFIX = "body.layers."  # in front of torchvision's own names
# Standard deviation of the initial weights of the classifying layers and the box deltas.
_CLASSIFIER_STD, _BOX_DELTA_STD = 0.01, 0.001


class Detector:
    """A detector whose parameters and gradients are views of flat tensors.

    It runs on the CPU: on a GPU the gradient of RoIAlign is not reproducible.

    Attributes:
        layout: layout of the vector; its layer groups are the parts of the backbone, the feature
            pyramid, the region proposals and, as the head, the cascade
        flat: all parameters, [layout.size] float32
        grad: their gradients, [layout.size] float32
        parameters: the parameters that can be trained, by name
        statistics: empty, because norm statistics never change
        device: the CPU
    """

    statistics: frozenset[str] = frozenset()
    device = torch.device("cpu")

    def __init__(
        self, spec: DetectorSpec, classes: int, seed: int, start: Vector | None = None
    ) -> None:
        """Build the network and set its initial parameters.

        Args:
            classes: number of classes, with the background
            start: initial parameters; None: as `init_detector_vector` returns them

        Raises:
            ScenarioError: E127, if the file `spec.weights` does not fit
        """
        self.spec, self.classes = spec, classes
        self.network = build_detector_network(spec, classes)
        self.layout = get_detector_layout(self.network)
        self._numbers = np.zeros(self.layout.size, np.float32)
        self.flat = torch.from_numpy(self._numbers)
        self.grad = torch.zeros_like(self.flat)
        self.parameters = self._bind()
        if start is None:
            start = self.layout.flatten(_init_tensors(self.layout, spec, seed))
        self.load(start)
        self.set_trainable(())

    def losses(self, images: Tensor, truth: Sequence[GroundTruth]) -> dict[str, Tensor]:
        """Return the losses by name; uses torch's random state.

        Args:
            images: grey images in [0, 1], [B, 1, n, n]
            truth: findings of each image
        """
        return self.network.losses(images, truth)

    @torch.no_grad()
    def detect(self, images: Tensor) -> list[Detections]:
        """Return the detections in grey images [B, 1, n, n] in [0, 1]."""
        return self.network.detect(images)

    def load(self, vector: Vector) -> None:
        """Set all parameters."""
        np.copyto(self._numbers, vector)

    def to_vector(self) -> Vector:
        """Return a copy of all parameters."""
        return self._numbers.copy()

    def set_trainable(self, trained: Iterable[str]) -> None:
        """Make exactly the parameters `trained` trainable."""
        chosen = frozenset(trained)
        for name, parameter in self.parameters.items():
            parameter.requires_grad_(name in chosen)

    def _bind(self) -> dict[str, nn.Parameter]:
        parameters: dict[str, nn.Parameter] = {}
        trainable = {name for name, _ in self.network.named_parameters()}
        for name, shape, (start, stop) in zip(
            self.layout.names, self.layout.shapes, self.layout.spans, strict=True
        ):
            path, _, attribute = name.rpartition(".")
            module = self.network.get_submodule(path)
            values = self.flat[start:stop].view(shape)
            if name in trainable:
                parameters[name] = nn.Parameter(values)
                parameters[name].grad = self.grad[start:stop].view(shape)
                setattr(module, attribute, parameters[name])
            else:
                setattr(module, attribute, values)
        return parameters


def init_detector_vector(spec: DetectorSpec, classes: int, seed: int) -> Vector:
    """Return the initial parameters, which are the same for every twin.

    The backbone comes from `spec.weights` if given, everything else is drawn from `seed`: weights
    from N(0, 2 / fan_in) (He et al. 2015), those of classifying layers from N(0, 0.01^2) and of box
    deltas from N(0, 0.001^2); biases are 0. Parameters of the same name get the same values with
    any number of stages.

    Raises:
        ScenarioError: E127, if the file `spec.weights` does not fit
    """
    return Detector(spec, classes, seed).to_vector()


def get_detector_layout(network: DetectorNetwork) -> ParameterLayout:
    """Return the layout of the parameters of `network`."""
    entries = {
        name: tensor for name, tensor in network.state_dict().items() if tensor.is_floating_point()
    }
    return ParameterLayout(
        names=tuple(entries),
        shapes=tuple(tuple(tensor.shape) for tensor in entries.values()),
        kinds=tuple(_get_entry_kind(network, name) for name in entries),
        groups=tuple(_get_entry_group(network, name) for name in entries),
    )


def _get_entry_kind(network: DetectorNetwork, name: str) -> TensorKind:
    path, _, attribute = name.rpartition(".")
    if attribute in ("running_mean", "running_var"):
        return "statistic"
    module = network.get_submodule(path)
    if isinstance(module, nn.GroupNorm) or type(module).__name__ == "FrozenBatchNorm2d":
        return "norm"
    return "weight"


def _get_entry_group(network: DetectorNetwork, name: str) -> int:
    cuts = network.body.backbone.cuts
    if name.startswith(BODY_PREFIX):
        within = name.removeprefix(BODY_PREFIX)
        return next(
            number
            for number, cut in enumerate(cuts)
            if any(within.startswith(path + ".") for path in cut)
        )
    group = {"pyramid": 0, "fine": 0, "proposals": 1, "cascade": 2}[name.partition(".")[0]]
    return len(cuts) + group


def _init_tensors(layout: ParameterLayout, spec: DetectorSpec, seed: int) -> dict[str, Vector]:
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    tensors = {name: _init_values(name, shape, seed) for name, shape in shapes.items()}
    if spec.weights is not None:
        body = {
            name.removeprefix(BODY_PREFIX): shape
            for name, shape in shapes.items()
            if name.startswith(BODY_PREFIX)
        }
        source = ModelSpec(cast(Backbone, spec.backbone), spec.weights)
        weights = load_pretrained_weights(source, body, _list_classifier_entries(spec))
        tensors |= {BODY_PREFIX + name: tensor.numpy() for name, tensor in weights.items()}
    return tensors


def _list_classifier_entries(spec: DetectorSpec) -> frozenset[str]:
    """Return the names in a file of classifier weights that a detector does not use."""
    paths = {
        "resnet": ("fc",),
        "mobilenet": ("classifier.0", "classifier.3"),
        "squeezenet": ("classifier.1",),
    }
    unused = next(names for prefix, names in paths.items() if spec.backbone.startswith(prefix))
    return frozenset(f"{path}.{kind}" for path in unused for kind in ("weight", "bias"))


def _init_values(name: str, shape: tuple[int, ...], seed: int) -> Vector:
    if len(shape) == 1:
        value = 1.0 if name.endswith((".weight", ".running_var")) else 0.0
        return np.full(shape, value, np.float32)
    std = math.sqrt(2 / math.prod(shape[1:]))
    if name.startswith("proposals.") or name.endswith(".kind.weight"):
        std = _CLASSIFIER_STD
    elif name.endswith(".delta.weight"):
        std = _BOX_DELTA_STD
    generator = make_generator(seed, "init", name)
    values: Vector = generator.standard_normal(math.prod(shape), np.float32) * np.float32(std)
    return values.reshape(shape)

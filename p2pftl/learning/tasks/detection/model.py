"""A detector whose parameters are one flat vector.

A process builds it once, and loads the parameters of its twins in turn.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor, nn

from p2pftl.core.params import ParameterLayout, TensorKind, Vector
from p2pftl.learning.config import Backbone, ModelSpec
from p2pftl.learning.networks.backbones import draw_initial_values
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.structure import Structure
from p2pftl.learning.networks.weights import load_pretrained_weights
from p2pftl.learning.tasks.detection.cascade import Detections
from p2pftl.learning.tasks.detection.config import DetectorSpec
from p2pftl.learning.tasks.detection.geometry import GroundTruth
from p2pftl.learning.tasks.detection.network import DetectorNetwork, build_detector_network

BODY_PREFIX = "body.layers."  # in front of torchvision's own names
# Standard deviation of the initial weights of the classifying layers and the box deltas.
_CLASSIFIER_STD, _BOX_DELTA_STD = 0.01, 0.001


class Detector(FlatModule):
    """A detector, on the CPU: on a GPU the gradient of RoIAlign is not reproducible.

    Its layer groups are the parts of the backbone, the feature pyramid, the region proposals and,
    as the head, the cascade. Its norm statistics never change.
    """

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
        super().__init__(self.network, Structure(get_detector_layout(self.network)))
        if start is None:
            start = self.layout.flatten(_init_tensors(self.layout, spec, seed))
        self.load(start)

    def losses(self, images: Tensor, truth: Sequence[GroundTruth]) -> dict[str, Tensor]:
        """Return the losses by name; uses torch's random state.

        Args:
            images: grey images in [0, 1], [B, 1, n, n]
        """
        return self.network.losses(images, truth)

    @torch.no_grad()
    def detect(self, images: Tensor) -> list[Detections]:
        """Return the detections in grey images [B, 1, n, n] in [0, 1]."""
        return self.network.detect(images)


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
    tensors = {
        name: draw_initial_values(name, shape, seed, _choose_std) for name, shape in shapes.items()
    }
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


def _choose_std(name: str, he_std: float) -> float:
    if name.startswith("proposals.") or name.endswith(".kind.weight"):
        return _CLASSIFIER_STD
    return _BOX_DELTA_STD if name.endswith(".delta.weight") else he_std

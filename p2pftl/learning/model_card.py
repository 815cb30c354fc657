"""The types of a model card, the JSON metadata in a saved model file.

mypy checks the code that reads a card against these types, and pydantic checks an untrusted file
against them. The keys are explained in docs/reference/model-files.md.
"""

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from annotated_types import Interval, Len
from pydantic import ConfigDict, Strict, with_config

from p2pftl.data.bags import Unit
from p2pftl.data.dicom.series_choice import Phase, SeriesChoice
from p2pftl.data.kernel_table import BuiltInKernel
from p2pftl.data.volumes.mask_style import MaskStyle
from p2pftl.data.volumes.normalisation import PER_IMAGE, resolve_window
from p2pftl.learning.thresholds import RuleName

_Count = Annotated[int, Interval(ge=1, le=4096)]
_Length = Annotated[float, Interval(gt=0)]


_STRICT = ConfigDict(strict=True, allow_inf_nan=False)


@with_config(ConfigDict(strict=True, allow_inf_nan=False, extra="forbid"))
class SeriesSelectionRules(TypedDict):
    """The rules that selected the DICOM series for training."""

    kernel: str | list[str] | None
    thickness: float | str | None
    phase: Phase | None
    plane: Literal["axial", "coronal", "sagittal"] | None
    description: str | None
    body_part: str | list[str] | None
    pick: Literal["all", "thinnest", "best"]


@with_config(_STRICT)
class InputPreprocessingInfo(TypedDict):
    """How images are preprocessed for the network.

    Sizes are in pixels. Spacing is in mm, or in pixels if the unit is grey. A model that was
    trained on a user's datasets takes their items unchanged. It has their `shape`, which is empty
    unless the model is a classifier, and then also the `range` of their values.
    """

    unit: Literal["HU", "grey"]
    window: Annotated[tuple[float, _Length], Strict(False)] | Literal["per_image"] | None
    hu_window: NotRequired[Annotated[tuple[float, _Length], Strict(False)]]
    size: _Count | None
    read_size: NotRequired[_Count | None]
    channels: NotRequired[Literal[1, 3]]
    read_channels: NotRequired[Literal[1, 3]]
    slices: _Count | None
    spacing: Annotated[tuple[_Length, _Length, _Length], Strict(False)] | None
    stretch: bool
    scale: NotRequired[Literal["HU", "HU without air", "HU + 1024", "other", "normalised"]]
    assume_hu: NotRequired[bool]
    series: NotRequired[SeriesSelectionRules | None]
    kernels: NotRequired[dict[str, BuiltInKernel]]
    channel: NotRequired[Annotated[int, Interval(ge=0, le=9999)] | None]
    nested: NotRequired[dict[str, list[str]]]
    masks: NotRequired[MaskStyle]
    mean: NotRequired[list[float] | None]
    std: NotRequired[list[_Length] | None]
    deep_range: Annotated[tuple[float, float], Strict(False)] | None
    shape: NotRequired[Annotated[list[Annotated[int, Interval(ge=1, le=10**7)]], Len(0, 8)]]
    range: NotRequired[Annotated[tuple[float, float], Strict(False)]]


@with_config(_STRICT)
class DecisionThresholdInfo(TypedDict):
    """A binary classifier's decision threshold, and the rule that chose it.

    The class `positive` is predicted if its probability is above `value`.
    """

    value: Annotated[float, Interval(ge=0, le=1)]
    positive: Literal[0, 1]
    rule: RuleName
    positives: NotRequired[int]
    negatives: NotRequired[int]


@with_config(_STRICT)
class SlicePoolingInfo(TypedDict):
    """How the outputs for the slices of a series or study are pooled into one prediction.

    A public model has no `unit`, because each site infers the unit from its own labels.
    """

    unit: Unit | None
    share: Annotated[float, Interval(gt=0, le=1)]
    negative: Annotated[int, Interval(ge=0)] | None
    offsets: list[float]
    averaged: NotRequired[list[Annotated[int, Interval(ge=0)]]]


@with_config(_STRICT)
class TrainingFeatureStatistics(TypedDict):
    """Statistics of the training features, used to flag out-of-distribution inputs."""

    mean: list[float]
    std: list[_Length]
    limit: _Length


@with_config(_STRICT)
class ModelCard(TypedDict):
    """The metadata that is needed to rebuild a saved model and to predict with it."""

    format: int
    version: str
    digest: str
    run: str
    twin: str
    seed: Annotated[int, Interval(ge=0)]
    synthetic: bool
    classes: list[str]
    task: dict[str, Any]
    model: dict[str, Any]
    architecture: NotRequired[dict[str, Any] | None]
    input: InputPreprocessingInfo
    outputs: dict[str, float]
    caveats: list[str]
    threshold: NotRequired[DecisionThresholdInfo | None]
    pooling: NotRequired[SlicePoolingInfo | None]
    familiar: NotRequired[TrainingFeatureStatistics | None]
    answers: NotRequired[list[list[float]] | None]
    network: NotRequired[str]
    torchvision: NotRequired[dict[str, Any] | None]
    head_tensors: NotRequired[list[str]]
    backbone: NotRequired[str | None]
    run_digest: NotRequired[str | None]
    privacy: NotRequired[dict[str, Any]]
    evaluation: NotRequired[dict[str, Any] | None]
    source_omits: NotRequired[list[str] | None]


def adapt_input_to_dicom(images: InputPreprocessingInfo) -> InputPreprocessingInfo:
    """Adapt the preprocessing of a model trained on CT pictures (such as PNG) to DICOM input.

    The preprocessing of any other model is returned unchanged.
    """
    if "hu_window" not in images:
        return images
    return images | {"unit": "HU", "window": images["hu_window"], "stretch": False}


# The next three values are optional in general. Loading a model checks that its task has them.


def get_image_size(images: InputPreprocessingInfo) -> int:
    """Return the side length of the network's input, in pixels."""
    assert images["size"] is not None
    return images["size"]


def is_read_in_colour(images: InputPreprocessingInfo) -> bool:
    """Return whether the training files were decoded as RGB."""
    return images.get("read_channels", images.get("channels", 1)) > 1


def is_normalised(images: InputPreprocessingInfo) -> bool:
    """Return whether each image is converted to grey levels by its own values."""
    return images["window"] == PER_IMAGE


def get_window(images: InputPreprocessingInfo) -> tuple[float, float]:
    """Return the window as (centre, width): in HU, or in grey levels if `is_normalised`."""
    assert images["window"] is not None
    return resolve_window(images["window"])


def get_spacing(images: InputPreprocessingInfo) -> tuple[float, float, float]:
    """Return the voxel spacing between slices, rows and columns, in mm."""
    assert images["spacing"] is not None
    slices, rows, columns = images["spacing"]
    return slices, rows, columns


def get_series_choice(images: InputPreprocessingInfo) -> SeriesChoice:
    """Return the rules that selected the training series. Without rules, every series is used."""
    rules: dict[str, Any] = dict(images.get("series") or {})
    return SeriesChoice(**rules)

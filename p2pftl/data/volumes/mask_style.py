"""Describe how the training masks were stored, so that predictions can be stored alike."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, TypedDict, get_args

from annotated_types import Interval, Len

from p2pftl.data.volumes.picture_masks import list_written_labels, parse_label

Suffix = Literal[
    ".nii", ".nii.gz", ".mha", ".mhd", ".nrrd", ".nhdr", ".png", ".tif", ".tiff", ".bmp", ".pgm"
]
SUFFIXES = get_args(Suffix)
"""The formats in which a mask can be written without loss."""


class MaskStyle(TypedDict, total=False):
    """The form of the training masks, as the model card stores it.

    Attributes:
        labels: the label of each structure, if it is known
        colours: whether the labels are colours 0xRRGGBB
        palette: the colour of each label from 0, if the masks had a palette
        suffixes: the suffix of the masks, for each suffix of the training images
        separate: whether each structure had its own file
    """

    labels: dict[str, Annotated[int, Interval(ge=-(2**31), lt=2**31)]]
    colours: bool
    palette: Annotated[list[Annotated[int, Interval(ge=0, lt=2**24)]], Len(0, 256)]
    suffixes: dict[str, Suffix]
    separate: bool


def declare_mask_style(patterns: Mapping[str, str]) -> MaskStyle:
    """Return what the scenario says about the masks.

    A structure with several values gets the first that the fewest others have. With liver 1 or 2
    and tumour 2, the liver therefore gets 1.
    """
    options = {
        name: [*map(parse_label, list_written_labels([pattern]))]
        for name, pattern in patterns.items()
    }
    counts = Counter(value for own in options.values() for value in own)
    return {
        "labels": {name: min(own, key=counts.__getitem__) for name, own in options.items() if own},
        "colours": any(name.startswith("#") for name in list_written_labels(patterns.values())),
    }


def list_label_values(
    style: MaskStyle, structures: Sequence[str], *, is_picture: bool
) -> list[int]:
    """Return the value to write for the background and for each structure in a label map.

    The structures are numbered from 1 unless each has a value of its own.
    """
    unknown = 255 if is_picture and len(structures) == 1 else 0
    values = [0, *(style.get("labels", {}).get(name, unknown) for name in structures)]
    return values if len({*values}) == len(values) else [*range(len(values))]

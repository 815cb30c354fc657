"""Map DICOM manufacturer and reconstruction kernel names to a fixed vocabulary."""

import re
from collections.abc import Mapping
from typing import Literal

Vendor = Literal["SIEMENS", "GE", "PHILIPS", "TOSHIBA", "OTHER"]
KernelGroup = Literal["soft", "standard", "lung", "bone", "unknown"]

_VENDORS: tuple[tuple[Vendor, tuple[str, ...]], ...] = (
    ("SIEMENS", ("siemens",)),
    ("GE", ("ge medical", "ge healthcare", "general electric")),
    ("PHILIPS", ("philips", "marconi", "picker")),
    ("TOSHIBA", ("toshiba", "canon")),
)
# vendors whose ExposureTime is that of one rotation
ROTATION_TIME_VENDORS = frozenset({"SIEMENS", "GE", "TOSHIBA"})
# vendors whose Exposure is the tube load per rotation, divided by the pitch
EFFECTIVE_EXPOSURE_VENDORS = frozenset({"SIEMENS", "PHILIPS"})

_KERNEL_GROUPS: dict[Vendor, dict[str, KernelGroup]] = {
    "GE": {
        "SOFT": "soft",
        "STANDARD": "standard",
        "STND": "standard",
        "CHEST": "standard",
        "CHST": "standard",
        "DETAIL": "standard",
        "LUNG": "lung",
        "BONE": "bone",
        "BONEPLUS": "bone",
        "EDGE": "bone",
        "ULTRA": "bone",
    },
    "PHILIPS": {
        "A": "soft",
        "B": "standard",
        "C": "standard",
        "D": "bone",
        "E": "bone",
        "L": "lung",
        "YB": "lung",
        "YC": "lung",
    },
}

_SIEMENS = re.compile(r"([BHQUTDIJ])([a-z]?)(\d{2})([a-z]?)")  # B70f, Br40d, Hr36, I50f
_TOSHIBA = re.compile(r"FC(\d{2})")

UNKNOWN_KERNEL = "unknown"


def parse_vendor(manufacturer: str) -> Vendor:
    """Return the vendor of a Manufacturer (0008,0070) text."""
    text = manufacturer.strip().lower()
    if text == "ge":
        return "GE"
    for vendor, names in _VENDORS:
        if any(name in text for name in names):
            return vendor
    return "OTHER"


def parse_kernel(vendor: Vendor, text: str) -> tuple[str, KernelGroup]:
    """Return (name, group) of a ConvolutionKernel (0018,1210) text.

    A name that does not follow the published naming of the vendor becomes "unknown", so that free
    text never leaves the reader. Siemens: the two digits are the sharpness (B30 and B40 are the
    standards for the body, B50..B80 for thorax and bone; SOMATOM Sensation manual). Toshiba: the
    tens are the body region (FC0x, FC1x body, FC3x bone, FC5x and FC8x lung and high resolution).
    The group is a convention, not a measured MTF.
    """
    name = text.strip()
    if vendor == "SIEMENS" and (match := _SIEMENS.fullmatch(name)):
        return name, _siemens_group(int(match[3]))
    name = name.upper().replace(" ", "")
    if vendor == "TOSHIBA" and (match := _TOSHIBA.fullmatch(name)):
        group = _toshiba_group(int(match[1]))
    else:
        group = _KERNEL_GROUPS.get(vendor, {}).get(name, "unknown")
    return (UNKNOWN_KERNEL if group == "unknown" else name), group


def find_kernel_group(name: str) -> KernelGroup:
    """Return the group of a kernel whose vendor is not given, as in a table of labels."""
    groups = (parse_kernel(vendor, name)[1] for vendor, _ in _VENDORS)
    return next((group for group in groups if group != "unknown"), "unknown")


def find_user_defined_kernel(
    text: str, added: Mapping[str, KernelGroup]
) -> tuple[str, KernelGroup] | None:
    """Return the (name, group) of the user-defined kernel named in a header, or None.

    The name is returned in the user's spelling, so that no header text leaves the reader.

    Args:
        text: first value of ConvolutionKernel (0018,1210)
        added: group of each user-defined kernel, by name
    """
    return next((entry for entry in added.items() if is_same_kernel(entry[0], text)), None)


def is_same_kernel(name: str, text: str) -> bool:
    """Return whether two kernel names are equal, ignoring case and spaces."""
    return bool(text) and name.replace(" ", "").lower() == text.replace(" ", "").lower()


def _siemens_group(sharpness: int) -> KernelGroup:
    if sharpness < 35:
        return "soft"
    if sharpness < 50:
        return "standard"
    return "lung" if sharpness < 70 else "bone"


def _toshiba_group(number: int) -> KernelGroup:
    tens: dict[int, KernelGroup] = {0: "soft", 1: "standard", 3: "bone", 5: "lung", 8: "lung"}
    return tens.get(number // 10, "unknown")

"""How a stored image was acquired, and the interface through which readers rescan it."""

from collections.abc import Hashable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated, Protocol

from annotated_types import Interval

if TYPE_CHECKING:
    from p2pftl.data.slice_geometry import Image

COARSE_PIXEL_MM = 1.5

PixelSize = Annotated[float, Interval(ge=0.05, le=20)]


@dataclass(frozen=True)
class StoredScan:
    """The settings with which a stored image was acquired. None means unknown.

    Attributes:
        spacing: distance between rows and between columns in mm
        kernels: names of the reconstruction kernel, the most specific first, such as
            ("B70f", "bone"). They can hold header text, which no message may show.
        kvp: tube voltage in kV
        mas: tube current-time product per rotation in mA s, divided by the pitch
        slice_mm: slice thickness in mm
        hu_window: for a picture, the window (centre, width) in HU from black to white
    """

    spacing: tuple[float, float] | None = None
    kernels: tuple[str, ...] = field(default=(), repr=False)
    kvp: float | None = None
    mas: float | None = None
    slice_mm: float | None = None
    hu_window: tuple[float, float] | None = None

    @classmethod
    def declare(
        cls,
        kernel: str | None,
        pixel_mm: float | None = None,
        hu_window: tuple[float, float] | None = None,
    ) -> StoredScan:
        """Return the settings that a user gives for files that do not record them."""
        spacing = (pixel_mm, pixel_mm) if pixel_mm else None
        kernels = (kernel,) if kernel else ()
        return cls(spacing, kernels, hu_window=hu_window)

    @property
    def is_coarse(self) -> bool:
        """Whether the pixels are too large to tell the image's noise from its anatomy."""
        return self.spacing is not None and max(self.spacing) > COARSE_PIXEL_MM

    def fill_from(self, other: StoredScan) -> StoredScan:
        """Return these settings, with the unknown ones taken from `other`."""
        known = {name: value for name, value in vars(self).items() if value}
        known["kernels"] = self.kernels + other.kernels
        return replace(other, **known)


class Rescanner(Hashable, Protocol):
    """A change of scan settings, which a reader applies before it resamples an image."""

    def apply(self, hu: Image, scan: StoredScan) -> Image:
        """Return a slice [rows, columns] in HU as the new settings would show it."""
        ...

    def apply_to_picture(self, levels: Image) -> Image:
        """Do the same for a picture [rows, columns] in which 0 is black and 255 is white."""
        ...

    def describe(self) -> str:
        """Describe the change, such as "kernel bone, dose 0.5"."""
        ...

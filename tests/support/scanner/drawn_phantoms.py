"""Synthetic images of water, CatPhan and ACR phantoms with what surrounds them in a hospital."""

from pathlib import Path

import numpy as np
import numpy.typing as npt
from scipy import ndimage

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.synthetic.dicom_write import DicomStudy, create_ct_slice

# material -> degrees clockwise from the right, HU; places as in pylinac
CTP404_INSERTS = {
    "air": (-90, -1000),
    "pmp": (-120, -190),
    "ldpe": (180, -100),
    "polystyrene": (120, -40),
    "acrylic": (60, 122),
    "delrin": (0, 355),
    "teflon": (-60, 970),
}
BONE_INSERTS = {"bone_20": (30, 240), "bone_50": (-150, 700)}
ACR_INSERTS = {
    "air": (45, -990),
    "polyethylene": (225, -95),
    "water": (180, 3),
    "acrylic": (135, 120),
    "bone": (-45, 900),
}


class Drawing:
    """An image of air to draw in; `x`, `y` (down) and `r` are mm from the phantom's centre."""

    def __init__(
        self, size: int = 192, fov: float = 250, centre: tuple[float, float] = (0, 0)
    ) -> None:
        self.pixel_mm = fov / size
        y, x = (np.mgrid[:size, :size] - (size - 1) / 2) * self.pixel_mm
        self.corners = np.hypot(x, y) > fov / 2
        self.x, self.y = x - centre[0], y - centre[1]
        self.r = np.hypot(self.x, self.y)
        self.hu = np.full((size, size), -1000.0)

    def disc(self, radius: float, hu: float, distance: float = 0, degrees: float = 0) -> Drawing:
        at = distance * np.exp(1j * np.radians(degrees))
        outside = np.hypot(self.x - at.real, self.y - at.imag) - radius
        self.hu += np.clip(0.5 - outside / self.pixel_mm, 0, 1) * (hu - self.hu)
        return self

    def fill(self, where: npt.NDArray[np.bool_], hu: float) -> Drawing:
        self.hu[where] = hu
        return self

    def water(self, radius: float = 100, wall: float = 6) -> Drawing:
        return self.disc(radius + wall, 120).disc(radius, 0)

    def couch(self, top: float = 105) -> Drawing:
        wide, depth = np.abs(self.x) < 200, self.y - top
        self.fill(wide & (depth > 0) & (depth < 50), 200)
        return self.fill(wide & (depth > 3) & (depth < 47), -900)

    def catphan(self, module_hu: float, housing_hu: float = 25) -> Drawing:
        return self.disc(100, housing_hu).disc(75, module_hu)

    def ctp404(self, roll: float = 0, bones: bool = False) -> Drawing:
        self.catphan(95).disc(6.1, -1000, 58.5, 90 + roll)
        for degrees, hu in (CTP404_INSERTS | (BONE_INSERTS if bones else {})).values():
            self.disc(6.1, hu, 58.5, degrees + roll)
        for degrees, hu in ((45, 970), (135, -1000), (225, -1000), (315, -1000)):
            self.disc(1.5, hu, 35.36, degrees + roll)
        near, far = np.sort(np.abs([self.x, self.y]), axis=0)
        return self.fill((near < 6) & (np.abs(far - 38) < 0.6), 400)  # wire ramps

    def acr(self, roll: float = 0) -> Drawing:
        self.disc(100, 0)
        for degrees, hu in ACR_INSERTS.values():
            self.disc(12.5, hu, 63, degrees + roll)
        for degrees in range(0, 360, 90):  # the steel balls for alignment
            self.disc(0.5, 3000, 99, degrees + roll)
        return self

    def scan(
        self, noise: float = 4, offset: float = 0, padding: float | None = None, seed: int = 0
    ) -> npt.NDArray[np.float64]:
        """Return the image with blur and noise, HU; `padding` is the value of the corners."""
        grain = np.random.default_rng(seed).normal(0, noise, self.hu.shape)
        hu = np.maximum(np.rint(ndimage.gaussian_filter(self.hu, 0.7) + grain + offset), -1024)
        return hu if padding is None else np.where(self.corners, padding, hu)

    def write(
        self, path: Path, number: int = 1, offset: float = 0, z: float = 0, **header: object
    ) -> None:
        """Write a scan as DICOM; all files are of one study and series."""
        study = DicomStudy("QA", ("drawn",), "O", 0, "phantom")
        hu = self.scan(offset=offset, seed=number).astype(np.int16)
        data = create_ct_slice(
            hu, AcquisitionSettings(), study, number, z, self.pixel_mm, quality_control=True
        )
        for keyword, value in header.items():
            setattr(data, keyword, value)
        path.parent.mkdir(exist_ok=True)
        data.save_as(path, enforce_file_format=True)

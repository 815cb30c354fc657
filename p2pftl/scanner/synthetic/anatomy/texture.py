"""Random textures as continuous fields in the space of the patient, for any image size."""

from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import numpy.typing as npt
from scipy import fft

from p2pftl.core.utils.rng import make_generator
from p2pftl.scanner.synthetic.anatomy.shapes import Plane, pixel_centres


@dataclass(frozen=True)
class TextureSpectrum:
    """The settings of a random 3-D tissue texture.

    The texture is a periodic cube with the power spectrum f^-exponent between two wavelengths.

    Attributes:
        name: name of the texture, which seeds it
        side: side of the cube in voxels
        voxel: side of a voxel in mm
        shortest, longest: wavelengths in mm
    """

    name: str
    side: int
    voxel: float
    exponent: float
    shortest: float
    longest: float


# fine texture of lung, fat and muscle
GRAIN = TextureSpectrum("grain", 128, 1.5, 2.6, 3.0, 90.0)
# distortion of outlines
RELIEF = TextureSpectrum("relief", 64, 4.0, 5.0, 32.0, 250.0)
# shape and density of opacities and emphysema
PATCHES = TextureSpectrum("patches", 64, 4.0, 4.2, 8.0, 130.0)
# septa between the lobules of the lung, where the field is zero
SEPTA = TextureSpectrum("septa", 128, 1.5, 1.4, 4.5, 13.0)


class Texture:
    """A patient's random texture, made by shifting and flipping a shared noise cube."""

    def __init__(self, spectrum: TextureSpectrum, seed: int, *name: str | int) -> None:
        self.spectrum = spectrum
        generator = make_generator(seed, "texture", spectrum.name, *name)
        self.shift = generator.uniform(0, spectrum.side * spectrum.voxel, 3)
        self.sign = generator.choice([-1.0, 1.0], 3)

    def sample_plane(self, z: float, n: int, fov_mm: float) -> Plane:
        """Return the texture [n, n] of the axial plane at `z` mm, averaged over each pixel.

        The texture has mean 0 and variance 1 before the averaging.
        """
        cube = _make_noise_cube(self.spectrum)
        voxel = self._to_voxels(z, 2)
        below = int(np.floor(voxel))
        weight = np.float32(voxel - below)
        plane = (1 - weight) * cube[below % len(cube)] + weight * cube[(below + 1) % len(cube)]
        rows, columns = (
            _make_resampling_matrix(
                self.spectrum, n, fov_mm, float(self.shift[axis]), float(self.sign[axis])
            )
            for axis in (0, 1)
        )
        texture: Plane = rows @ plane @ columns.T
        return texture

    def _to_voxels(self, mm: float | Plane, axis: int) -> npt.NDArray[np.float64]:
        shifted = np.asarray(mm, float) * self.sign[axis] + self.shift[axis]
        voxels: npt.NDArray[np.float64] = shifted / self.spectrum.voxel
        return voxels


@lru_cache(maxsize=8)
def _make_noise_cube(spectrum: TextureSpectrum) -> Plane:
    """Return the texture that all patients share, [side, side, side], mean 0, variance 1."""
    side = spectrum.side
    voxel = spectrum.voxel
    full = fft.fftfreq(side, voxel) ** 2
    half = fft.rfftfreq(side, voxel) ** 2
    f_squared = full[:, None, None] + full[None, :, None] + half
    passed = (f_squared >= spectrum.longest**-2) & (f_squared <= spectrum.shortest**-2)
    amplitude = np.where(passed, f_squared, 1.0) ** (-spectrum.exponent / 4)
    amplitude = np.where(passed, amplitude, 0).astype(np.float32)
    white = make_generator(0, "texture", spectrum.name).standard_normal((side,) * 3, np.float32)
    cube: Plane = fft.irfftn(fft.rfftn(white) * amplitude, s=(side,) * 3)
    cube = (cube - cube.mean()) / cube.std()
    cube.setflags(write=False)
    return cube


@lru_cache(maxsize=64)
def _make_resampling_matrix(
    spectrum: TextureSpectrum, n: int, fov_mm: float, shift: float, sign: float
) -> Plane:
    """Return the [n, side] matrix that resamples one axis of a tiling texture to `n` pixels.

    Each pixel is the mean of a few points across its width, with linear interpolation.
    """
    points = max(1, round(fov_mm / n / spectrum.voxel * 2))
    offsets = ((np.arange(points) + 0.5) / points - 0.5) * (fov_mm / n)
    voxel = ((pixel_centres(n, fov_mm)[:, None] + offsets) * sign + shift) / spectrum.voxel
    below = np.floor(voxel).astype(int)
    weight = voxel - below
    matrix = np.zeros((n, spectrum.side), np.float32)
    rows = np.repeat(np.arange(n), points).reshape(n, points)
    np.add.at(matrix, (rows, below % spectrum.side), (1 - weight) / points)
    np.add.at(matrix, (rows, (below + 1) % spectrum.side), weight / points)
    return matrix

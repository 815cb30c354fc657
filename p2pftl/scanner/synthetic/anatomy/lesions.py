"""Lung lesions: opacities and nodules.

An opacity has a few ellipsoidal foci with irregular margins: ground glass (vessels stay visible),
consolidation (with air bronchograms), or both. A nodule is a ball with lobes or spicules: solid,
part-solid, ground-glass or calcified.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pftl.core.utils.rng import make_generator
from p2pftl.scanner.synthetic.anatomy.build import BodyMeasurements
from p2pftl.scanner.synthetic.anatomy.outlines import outline_organs
from p2pftl.scanner.synthetic.anatomy.shapes import Plane, find_pixel_region
from p2pftl.scanner.synthetic.anatomy.texture import PATCHES, SEPTA, Texture

Pathology = Literal["normal", "ggo", "consolidation", "mixed", "nodule"]
NoduleKind = Literal["solid", "spiculated", "part_solid", "ground_glass", "calcified"]

NODULE_KIND_SHARES: tuple[tuple[NoduleKind, float], ...] = (
    ("solid", 0.5),
    ("spiculated", 0.25),
    ("part_solid", 0.1),
    ("ground_glass", 0.1),
    ("calcified", 0.05),
)
NODULE_HU = {
    "solid": 38.0,
    "spiculated": 34.0,
    "part_solid": -560.0,
    "ground_glass": -590.0,
    "calcified": 420.0,
}
CONSOLIDATION_HU = 32.0
BRONCHOGRAM_HU = -930.0
LESION_LEVELS = (0.18, 0.82)  # range of lesions from lung apex (0) to base (1)
# ranges of the half axes of a focus in mm, its density in HU, and Opacity.core
FOCUS_MM = {"ggo": (24.0, 46.0), "consolidation": (32.0, 56.0), "mixed": (28.0, 50.0)}
GROUND_GLASS_HU = {
    "ggo": (-755.0, -585.0),
    "consolidation": (-640.0, -460.0),
    "mixed": (-700.0, -500.0),
}
CORE_DEPTH = {"ggo": (2.0, 2.0), "consolidation": (0.2, 0.4), "mixed": (0.4, 0.6)}


@dataclass(frozen=True)
class LungSlice:
    """Lung tissue in one slice; arrays are [n, n].

    Attributes:
        x, y: pixel centres in mm
        z: position of the slice in mm
        pixel: side of a pixel in mm
        parenchyma: tissue without vessels in HU
        hu: tissue with vessels and bronchi in HU
        bronchi: fraction of each pixel that is air in a bronchus
        grain: fine random texture
    """

    x: Plane
    y: Plane
    z: float
    pixel: float
    parenchyma: Plane
    hu: Plane
    bronchi: Plane
    grain: Plane


@dataclass(frozen=True)
class Nodule:
    """A nodule: a ball with lobes and spicules.

    Attributes:
        centre: (x, y, z) in mm
        diameter: diameter in mm
        lobes: directions of the lobes, [k, 3]
        lobe_size: size of the lobes relative to the radius, [k]
        spikes: directions of the spicules, [m, 3]
        calcium: contrast of calcium relative to that at 120 kV
    """

    centre: tuple[float, float, float]
    diameter: float
    kind: NoduleKind
    lobes: npt.NDArray[np.float32]
    lobe_size: npt.NDArray[np.float32]
    spikes: npt.NDArray[np.float32]
    calcium: float = 1.0

    @property
    def z_extent(self) -> tuple[float, float]:
        """The z position of the nodule's centre and its half height, in mm."""
        return self.centre[2], self.diameter / 2

    def add_to_slice(self, lung: LungSlice) -> tuple[Plane, Plane]:
        """Add the nodule to a lung slice. Return the HU image and the per-pixel coverage."""
        hu = lung.hu.copy()
        share = np.zeros_like(lung.hu)
        if abs(lung.z - self.centre[2]) > 1.1 * self.diameter + 2:
            return hu, share
        reach = 1.2 * self.diameter + 3 * lung.pixel
        near = find_pixel_region(len(lung.x), lung.pixel, self.centre[0], self.centre[1], reach)
        distance, core = self._surfaces(lung.x[near], lung.y[near], lung.z)
        value = NODULE_HU[self.kind] * (self.calcium if self.kind == "calcified" else 1.0)
        if self.kind in ("part_solid", "ground_glass"):
            cover = _sigmoid(-distance / max(1.4, 0.5 * lung.pixel))
            hazy = lung.hu[near] + cover * (value + 40 * lung.grain[near] - lung.hu[near])
            hu[near] = np.maximum(lung.hu[near], hazy)  # vessels stay visible
        else:
            cover = np.clip(0.5 - distance / max(1.3 * lung.pixel, 0.9), 0, 1)
            hu[near] += cover * (value + 14 * lung.grain[near] - hu[near])
        if self.kind == "part_solid":
            hu[near] += np.clip(0.5 - core / lung.pixel, 0, 1) * (30 - hu[near])
        share[near] = cover
        return hu, share

    def _surfaces(self, x: Plane, y: Plane, z: float) -> tuple[Plane, Plane]:
        """Return each pixel's signed distance in mm to the nodule and to its solid core."""
        offset = np.stack(
            [x - self.centre[0], y - self.centre[1], np.full_like(x, z - self.centre[2])], -1
        )
        distance = np.sqrt((offset**2).sum(-1)) + np.float32(1e-3)
        direction = offset / distance[..., None]
        waves = np.sin(2.2 * (direction @ self.lobes.T))
        # For five float32 columns, the AVX-512 kernel of OpenBLAS 0.3.31 (sgemv_t) also adds
        # uninitialised values and discards their sum, which can set the "invalid" flag.
        with np.errstate(invalid="ignore"):
            lobes = waves @ self.lobe_size
        radius = self.diameter / 2 * (1 + lobes)
        if len(self.spikes):
            cosine = (direction @ self.spikes.T).max(-1)  # to the nearest spicule
            radius = radius + 0.45 * self.diameter * np.exp((cosine - 1) / 0.012)
        return (distance - radius).astype(np.float32), (distance - 0.45 * radius).astype(np.float32)


@dataclass(frozen=True)
class Opacity:
    """An opacity with one or more ellipsoidal foci.

    Attributes:
        centres: centres of the foci in mm, [k, 3]
        axes: half axes of the foci in mm, [k, 3]
        hu: density of the ground glass in HU
        core: depth in a focus at which consolidation starts: 0 = margin, 1 = centre, 2 = nowhere
        crazy_paving: whether septa between the lobules are visible
        edge: texture of the margins
        network: texture of the septa
        margin_roughness: amplitude of `edge` on the depth
    """

    centres: npt.NDArray[np.float32]
    axes: npt.NDArray[np.float32]
    hu: float
    core: float
    crazy_paving: bool
    edge: Texture
    network: Texture
    margin_roughness: float

    @property
    def z_extent(self) -> tuple[float, float]:
        """The z position and half height of the largest focus, in mm."""
        largest = int(np.argmax(self.axes.prod(1)))
        return float(self.centres[largest, 2]), float(self.axes[largest, 2])

    def add_to_slice(self, lung: LungSlice) -> tuple[Plane, Plane]:
        """Add the opacity to a lung slice. Return the HU image and the per-pixel coverage."""
        n = len(lung.x)
        smooth_depth = self._compute_depth(lung)
        if smooth_depth.max() < -1.5:
            return lung.hu, np.zeros_like(lung.hu)
        # Roughen the margins, and fill the foci with ground glass that leaves vessels visible.
        edge = self.edge.sample_plane(lung.z, n, n * lung.pixel)
        depth = smooth_depth + self.margin_roughness * (edge + 0.35 * lung.grain)
        share = _sigmoid(11 * depth)
        density = self.hu + 28 * edge + 34 * lung.grain
        if self.crazy_paving:
            density = density + self._render_septa(lung)
        glass = np.maximum(lung.parenchyma + share * (density - lung.parenchyma), lung.parenchyma)
        hu = np.where(lung.bronchi > 0.3, 0.9 * lung.hu + 0.1 * glass, np.maximum(glass, lung.hu))
        # Beyond depth `core` the tissue is consolidated, except for the air in the bronchi.
        solid_share = _sigmoid(22 * (depth - self.core))
        solid = CONSOLIDATION_HU + 14 * lung.grain
        solid = solid + lung.bronchi * (BRONCHOGRAM_HU - solid)
        return (hu + solid_share * (solid - hu)).astype(np.float32), share

    def _render_septa(self, lung: LungSlice) -> Plane:
        """Return the additional density of thickened septa in HU."""
        field = self.network.sample_plane(lung.z, len(lung.x), len(lung.x) * lung.pixel)
        septa: Plane = (130 * np.exp(-((field / 0.3) ** 2))).astype(np.float32)
        return septa

    def _compute_depth(self, lung: LungSlice) -> Plane:
        """Return each pixel's depth in the opacity: 1 at a centre, 0 at the margin.

        Pixels outside the opacity have a negative depth.
        """
        depth = np.full_like(lung.x, -9)
        for (cx, cy, cz), (a, b, c) in zip(self.centres.tolist(), self.axes.tolist(), strict=True):
            distance = np.sqrt(
                ((lung.x - cx) / a) ** 2 + ((lung.y - cy) / b) ** 2 + ((lung.z - cz) / c) ** 2
            )
            np.maximum(depth, 1 - distance, out=depth)
        return depth


Lesion = Nodule | Opacity


def sample_lesions(build: BodyMeasurements, seed: int, pathology: Pathology) -> tuple[Lesion, ...]:
    """Sample the lesions of a patient, largest first. A "normal" patient has none."""
    if pathology == "normal":
        return ()
    if pathology == "nodule":
        return _draw_nodules(build, seed)
    return (_draw_opacity(build, seed, pathology),)


def choose_lesion_slice_positions(lesions: Sequence[Lesion], count: int) -> list[float]:
    """Return the positions in mm of `count` slices, spread over the height of the first lesion."""
    centre, half = lesions[0].z_extent
    return [centre + half * share for share in ((np.arange(count) + 0.5) / count - 0.5) * 0.9]


def _draw_nodules(build: BodyMeasurements, seed: int) -> tuple[Nodule, ...]:
    """Sample two to seven nodules of 8 to 34 mm at similar heights in the lungs."""
    generator = make_generator(seed, "nodules")
    count = int(generator.integers(2, 8))
    level = float(generator.uniform(*LESION_LEVELS))
    nodules = [
        _draw_nodule(build, make_generator(seed, "nodule", i), level, 18 if i == 0 else 8)
        for i in range(count)
    ]
    return tuple(sorted(nodules, key=lambda nodule: -nodule.diameter))


def _draw_nodule(
    build: BodyMeasurements, generator: np.random.Generator, level: float, min_diameter: float
) -> Nodule:
    kinds, shares = zip(*NODULE_KIND_SHARES, strict=True)
    kind = generator.choice(kinds, p=shares)
    diameter = float(np.clip(generator.lognormal(np.log(22), 0.3), min_diameter, 34))
    spiculated = kind == "spiculated"
    lobe_scale = 0.085 if spiculated else 0.055
    margin = max(3.0, 0.38 * diameter)
    # the order of the arguments is the order of the random draws
    return Nodule(
        centre=_draw_lung_position(build, generator, level, 0.08, margin=margin, depth=60.0),
        diameter=min(diameter, 12.0) if kind == "calcified" else diameter,
        kind=kind,
        lobes=_draw_directions(generator, 5),
        lobe_size=(generator.normal(0, 1, 5) * lobe_scale).astype(np.float32),
        spikes=_draw_directions(generator, 26 if spiculated else 0),
        calcium=build.bone,
    )


def _draw_opacity(build: BodyMeasurements, seed: int, pathology: Pathology) -> Opacity:
    """Sample an opacity of two to six foci, mostly near the ribs and the back."""
    generator = make_generator(seed, "opacity")
    count = int(generator.integers(2, 7))
    side = float(generator.choice([0, 0, -1, 1]))
    level = float(generator.uniform(*LESION_LEVELS))
    centres = []
    axes = []
    for i in range(count):
        focus = make_generator(seed, "focus", i)
        size = focus.uniform(*FOCUS_MM[pathology]) * build.scale
        centre = _draw_lung_position(
            build, focus, level, 0.15, margin=4.0, depth=16.0, rear=1.2, side=side
        )
        centres.append(centre)
        axes.append(size * focus.uniform(0.75, 1.3, 3))
    return Opacity(
        centres=np.array(centres, np.float32),
        axes=np.array(axes, np.float32),
        hu=float(generator.uniform(*GROUND_GLASS_HU[pathology])),
        core=float(generator.uniform(*CORE_DEPTH[pathology])),
        crazy_paving=bool(generator.random() < 0.3) and pathology != "consolidation",
        edge=Texture(PATCHES, seed, "edge"),
        network=Texture(SEPTA, seed),
        margin_roughness=float(generator.uniform(0.16, 0.3)),
    )


def _draw_lung_position(
    build: BodyMeasurements,
    generator: np.random.Generator,
    level: float,
    spread: float,
    *,
    margin: float,
    depth: float,
    rear: float = 0.0,
    side: float = 0.0,
) -> tuple[float, float, float]:
    """Sample a random position inside the lungs.

    Args:
        level: mean level from lung apex (0) to base (1)
        spread: standard deviation of the level
        margin: minimum distance from the surface of the lung in mm
        depth: typical distance from the ribs in mm
        rear: preference for the back of the lung, 0 for none
        side: -1 for the right lung, 1 for the left, 0 for both

    Returns:
        (x, y, z) in mm
    """
    while True:
        u = np.clip(generator.normal(level, spread, 600), *LESION_LEVELS)
        x = generator.uniform(-build.chest_width, build.chest_width, u.size)
        y = generator.uniform(-build.chest_depth, build.chest_depth, u.size)
        shapes = outline_organs(build, x.astype(np.float32), y.astype(np.float32), u)
        allowed = (-shapes.lung_distance > margin) & (x * side >= 0)
        weight = allowed * np.exp(shapes.cavity / depth + rear * y / build.chest_depth)
        if weight.sum() > 0:
            i = generator.choice(u.size, p=weight / weight.sum())
            return float(x[i]), float(y[i]), float(u[i] * build.lung_mm)


def _draw_directions(generator: np.random.Generator, count: int) -> npt.NDArray[np.float32]:
    """Sample `count` random unit vectors, with shape [count, 3]."""
    vectors = generator.normal(0, 1, (count, 3))
    vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
    return vectors.astype(np.float32)


def _sigmoid(value: npt.NDArray[np.floating]) -> Plane:
    share: Plane = (1 / (1 + np.exp(-np.clip(value, -30, 30)))).astype(np.float32)
    return share

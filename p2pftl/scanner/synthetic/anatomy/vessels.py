"""Vessel and airway trees of the lungs, and their cross sections.

A tree grows into a cloud of random points in the lung. Each branch grows towards the centroid of
its points. The points are then split into two equal halves, one for each child branch: 2,048 points
for the root, 1,024 for each of its children, and so on for 11 levels. For rendering, the branches
are represented as chains of overlapping spheres, called *beads*.

Reference: Tawhai et al., J Appl Physiol 2004.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pftl.core.utils.rng import make_generator
from p2pftl.scanner.synthetic.anatomy.build import BodyMeasurements
from p2pftl.scanner.synthetic.anatomy.outlines import outline_organs
from p2pftl.scanner.synthetic.anatomy.shapes import Plane

Points = npt.NDArray[np.float64]

BRANCH_LEVELS = 11
SEED_POINTS = 2048
# length of a branch as a fraction of the distance to the centre of its points, per level
BRANCH_REACH = (0.34, 0.34, 0.42, 0.42, 0.42, 0.44, 0.46, 0.5, 0.6, 0.75, 0.95)
MIN_RADIUS_MM = 0.45
BEAD_STEP_MM = 0.8
BRONCHIAL_LEVELS = 6
# half widths in pixels of the patches in which discs are drawn
STAMP_HALF_WIDTHS = (1, 2, 3, 5, 8, 13)


@dataclass(frozen=True)
class VesselSpheres:
    """A vessel tree as overlapping spheres sorted by z: centres [N, 3] and radii [N] in mm."""

    centre: Plane
    radius: Plane


@dataclass(frozen=True)
class VesselBranches:
    """The straight segments of a vessel tree.

    Attributes:
        start, end: [B, 3] in mm
        radius: [B] in mm
        level: [B], 0 for the first branch
    """

    start: Points
    end: Points
    radius: Points
    level: npt.NDArray[np.int64]


@dataclass(frozen=True)
class LungTrees:
    """Pulmonary vessels, and the bronchi beside the arteries."""

    vessels: VesselSpheres
    bronchi: VesselSpheres


def grow_lung_trees(build: BodyMeasurements, seed: int) -> LungTrees:
    """Grow arteries, veins and bronchi in both lungs of a patient."""
    vessels = []
    bronchi = []
    for side, lung in ((-1, "right"), (1, "left")):
        points = _scatter_points(build, side, seed, lung)
        s = build.scale
        z = build.lung_mm
        arteries = _grow_branches(
            points, (side * 26 * s, 8 * s, 0.46 * z), 7.4 * s, make_generator(seed, "artery", lung)
        )
        veins = _grow_branches(
            points, (side * 22 * s, 0.0, 0.56 * z), 6.4 * s, make_generator(seed, "vein", lung)
        )
        artery_beads, level = _place_beads(arteries, make_generator(seed, "bends", "artery", lung))
        vein_beads, _ = _place_beads(veins, make_generator(seed, "bends", "vein", lung))
        vessels += [artery_beads, vein_beads]
        bronchi.append(_shift_to_bronchus(artery_beads[level < BRONCHIAL_LEVELS], side))
    return LungTrees(_sort_beads(np.concatenate(vessels)), _sort_beads(np.concatenate(bronchi)))


def rasterize_vessels(
    beads: VesselSpheres, z: float, thickness: float, n: int, pixel: float, widening: float = 1.0
) -> Plane:
    """Return the fraction of each pixel of an axial slice covered by a vessel tree, [n, n].

    Args:
        z: position of the slice in mm
        thickness: slice thickness in mm
        n: side of the image in pixels
        pixel: side of a pixel in mm
        widening: factor on the radius of the beads
    """
    half = thickness / 2
    reach = float(beads.radius.max()) * widening + half
    first, last = np.searchsorted(beads.centre[:, 2], (z - reach, z + reach))
    centre = beads.centre[first:last]
    radius = beads.radius[first:last] * widening
    distance = np.maximum(np.abs(centre[:, 2] - z) - half, 0)
    squared = radius**2 - distance**2  # of the radius of the disc in the slice
    row = centre[:, 1] / pixel + (n / 2 - 0.5)
    column = centre[:, 0] / pixel + (n / 2 - 0.5)
    visible = (squared > 0.04) & (row > 0) & (row < n - 1) & (column > 0) & (column < n - 1)
    size = np.sqrt(squared[visible])
    # less than 1 if the bead is thinner than the slice or the pixel
    share = np.minimum(1, 2 * size / thickness) ** 0.5 * np.minimum(1, 2 * size / pixel)
    return _draw_discs(row[visible], column[visible], size / pixel, share, n)


def _draw_discs(row: Plane, column: Plane, radius: Plane, share: Plane, n: int) -> Plane:
    """Draw vessel cross sections as filled circles on a new [n, n] image.

    `share` is each disc's intensity. Where discs overlap, the highest value is kept.

    Discs of similar size are drawn together, in patches of one size.
    """
    margin = STAMP_HALF_WIDTHS[-1]
    width = n + 2 * margin
    image = np.zeros(width * width, np.float32)
    lower = -1.0
    for half_width in STAMP_HALF_WIDTHS:
        upper = half_width - 0.5 if half_width < STAMP_HALF_WIDTHS[-1] else np.inf
        fits = (radius > lower) & (radius <= upper)
        lower = upper
        if not fits.any():
            continue
        y = row[fits, None, None]
        x = column[fits, None, None]
        r = radius[fits, None, None]
        offset = np.arange(-half_width, half_width + 1)
        rows = np.rint(y).astype(int) + offset[:, None]
        columns = np.rint(x).astype(int) + offset
        cover = np.clip(r + 0.5 - np.hypot(rows - y, columns - x), 0, 1) * share[fits, None, None]
        pixels = (rows + margin) * width + columns + margin
        np.maximum.at(image, pixels.ravel(), cover.ravel().astype(np.float32))
    return image.reshape(width, width)[margin:-margin, margin:-margin]


def _scatter_points(build: BodyMeasurements, side: int, seed: int, lung: str) -> Points:
    """Sample [SEED_POINTS, 3] points in one lung, in mm, at least 2 mm from its surface."""
    generator = make_generator(seed, "seeds", lung)
    points: list[Points] = []
    while sum(map(len, points)) < SEED_POINTS:
        u = generator.uniform(0.02, 1.0, 2 * SEED_POINTS)
        x = generator.uniform(4, build.chest_width, u.size) * side
        y = generator.uniform(-build.chest_depth, build.chest_depth, u.size)
        inside = (
            outline_organs(build, x.astype(np.float32), y.astype(np.float32), u).lung_distance < -2
        )
        points.append(np.stack([x, y, u * build.lung_mm], 1)[inside])
    return np.concatenate(points)[:SEED_POINTS]


def _grow_branches(
    points: Points, root: tuple[float, float, float], radius: float, generator: np.random.Generator
) -> VesselBranches:
    """Grow a vessel tree from `root` towards `points`, starting with `radius` mm."""
    groups = points[None]
    start = np.array([root])
    levels: list[VesselBranches] = []
    for level in range(BRANCH_LEVELS):
        centre = groups.mean(1)
        to_centre = centre - start
        distance = np.linalg.norm(to_centre, axis=1, keepdims=True)
        deviation = generator.normal(0, 0.06, to_centre.shape) * distance
        end = start + BRANCH_REACH[level] * to_centre + deviation
        radii = radius * 2 ** (-level / 2.9) * np.exp(generator.normal(0, 0.1, len(start)))
        levels.append(
            VesselBranches(start, end, np.maximum(radii, MIN_RADIUS_MM), np.full(len(start), level))
        )
        groups = _halve_groups(groups, centre, end - start)
        start = np.repeat(end, 2, 0)
    return VesselBranches(
        start=np.concatenate([branches.start for branches in levels]),
        end=np.concatenate([branches.end for branches in levels]),
        radius=np.concatenate([branches.radius for branches in levels]),
        level=np.concatenate([branches.level for branches in levels]),
    )


def _halve_groups(groups: Points, centre: Points, branch: Points) -> Points:
    """Divide every group of points [G, N, 3] into two halves.

    The groups are divided across their widest direction at right angles to the branch.
    """
    direction = branch / (np.linalg.norm(branch, axis=1, keepdims=True) + 1e-9)
    offset = groups - centre[:, None]
    offset = offset - (offset @ direction[:, :, None]) * direction[:, None]
    covariance = offset.transpose(0, 2, 1) @ offset
    for _ in range(3):  # the columns of its powers approach the largest eigenvector
        covariance = covariance / (np.trace(covariance, axis1=1, axis2=2)[:, None, None] + 1e-9)
        covariance = covariance @ covariance
    column = np.argmax(np.diagonal(covariance, axis1=1, axis2=2), 1)
    widest = np.take_along_axis(covariance, column[:, None, None], 2)
    order = np.argsort((offset @ widest)[:, :, 0], 1)
    count, size, _ = groups.shape
    return groups[np.arange(count)[:, None], order].reshape(2 * count, size // 2, 3)


def _place_beads(
    tree: VesselBranches, generator: np.random.Generator
) -> tuple[Points, npt.NDArray[np.int64]]:
    """Convert the branches of a vessel tree to slightly curved chains of spheres.

    Returns:
        (x, y, z, radius) of the beads in mm, [N, 4], and the level of their branch, [N]
    """
    length = np.linalg.norm(tree.end - tree.start, axis=1)
    count = np.maximum(2, (length / BEAD_STEP_MM).astype(int) + 1)
    branch = np.repeat(np.arange(len(count)), count)
    index = np.arange(len(branch)) - np.repeat(np.cumsum(count) - count, count)
    along = (index / (count[branch] - 1))[:, None]  # 0 at the start of the branch, 1 at its end
    bend = generator.normal(0, 0.045, tree.start.shape) * length[:, None]
    straight = tree.start[branch] + (tree.end - tree.start)[branch] * along
    position = straight + bend[branch] * (4 * along * (1 - along))
    radius = tree.radius[branch, None] * (1 - 0.18 * along)
    return np.concatenate([position, radius], 1), tree.level[branch]


def _shift_to_bronchus(beads: Points, side: int) -> Points:
    """Shift and narrow the spheres of an artery to form the bronchus beside it."""
    radius = beads[:, 3]
    shift = np.stack([-0.2 * side * radius, 1.7 * radius, 0 * radius, 0 * radius], 1)
    shifted: Points = beads + shift
    shifted[:, 3] = np.maximum(0.62 * radius, 0.5)
    return shifted


def _sort_beads(beads: Points) -> VesselSpheres:
    ordered = beads[np.argsort(beads[:, 2])].astype(np.float32)
    return VesselSpheres(ordered[:, :3], ordered[:, 3])

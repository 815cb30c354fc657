"""A synthetic patient, from which axial slices can be rendered at any level."""

import math

import numpy as np
import numpy.typing as npt

from p2pftl.core.utils.rng import make_generator
from p2pftl.data.contrast import REFERENCE_KV
from p2pftl.scanner.synthetic.anatomy.abdomen import outline_upper_abdomen, paint_upper_abdomen
from p2pftl.scanner.synthetic.anatomy.build import BodyMeasurements, sample_body_measurements
from p2pftl.scanner.synthetic.anatomy.lesions import (
    LungSlice,
    Pathology,
    choose_lesion_slice_positions,
    sample_lesions,
)
from p2pftl.scanner.synthetic.anatomy.mediastinum import paint_mediastinum
from p2pftl.scanner.synthetic.anatomy.outlines import outline_organs
from p2pftl.scanner.synthetic.anatomy.shapes import Canvas, Plane, interpolate_along_z
from p2pftl.scanner.synthetic.anatomy.texture import GRAIN, PATCHES, RELIEF, Texture
from p2pftl.scanner.synthetic.anatomy.vessels import grow_lung_trees, rasterize_vessels
from p2pftl.scanner.synthetic.anatomy.wall import TissueTextures, paint_chest_wall

# Tissue values in HU.
PARENCHYMA = -872.0
BRONCHUS_WALL = -250.0
BRONCHUS = -985.0
EMPHYSEMA = -975.0
# a thick slice is the mean of at most this many thin ones, to save time
SUBSLICES = 3
IMAGINED_LESIONS: tuple[Pathology, ...] = ("ggo", "consolidation", "nodule")
# Emphysema lies where a texture of variance 1 exceeds this threshold.
SMOKER_THRESHOLD = 1.3

Mask = npt.NDArray[np.bool_]
StructureMask = npt.NDArray[np.uint8]


class SyntheticPatient:
    """A synthetic thorax whose shape is fully determined by `seed` and `pathology`.

    Coordinates are in mm: x to the right of the image (left of the patient), y to the back, z from
    the apex of the lung (0) to its base (`build.lung_mm`). CT numbers are those at `kvp` kV.

    Attributes:
        size: side of the slices in pixels
    """

    def __init__(
        self,
        seed: int,
        pathology: Pathology = "normal",
        size: int = 128,
        fov_mm: float = 0.0,
        *,
        kvp: float = REFERENCE_KV,
    ) -> None:
        self.seed = seed
        self.pathology = pathology
        self.size = size
        self.build: BodyMeasurements = sample_body_measurements(seed, kvp)
        self.fov_mm = fov_mm or self.build.fov_mm
        self.trees = grow_lung_trees(self.build, seed)
        self.lesions = sample_lesions(self.build, seed, pathology)
        self.grain = Texture(GRAIN, seed)
        self.patches = Texture(PATCHES, seed)
        self.relief = Texture(RELIEF, seed)
        self.second_relief = Texture(RELIEF, seed, "second")

    @property
    def pixel_mm(self) -> float:
        """Side of a pixel in mm."""
        return self.fov_mm / self.size

    def choose_slice_positions(self, count: int) -> list[float]:
        """Return the positions in mm of `count` slices through the largest lesion.

        In a patient without lesions the slices go through a place where one could be, so that the
        level does not reveal the class.
        """
        lesions = self.lesions
        if not lesions:
            generator = make_generator(self.seed, "imagined")
            imagined = IMAGINED_LESIONS[int(generator.integers(len(IMAGINED_LESIONS)))]
            lesions = sample_lesions(self.build, self.seed, imagined)
        return choose_lesion_slice_positions(lesions, count)

    def render_slice(self, z_mm: float, thickness: float) -> tuple[Plane, Mask, Mask]:
        """Render an axial slice of `thickness` mm as the mean of up to three thinner ones.

        Returns:
            HU [n, n] float32, lung mask and lesion mask
        """
        hu, lung, lesion, *_ = self._average_subslices(z_mm, thickness)
        return hu, lung > 0.5, (lesion > 0.5) & (lung > 0.5)

    def render_structures(self, z_mm: float, thickness: float) -> tuple[Plane, StructureMask]:
        """Render an axial slice of `thickness` mm together with its segmentation mask.

        Returns:
            HU [n, n] float32, and [n, n] uint8: 0, or the number of a structure in STRUCTURES,
            from 1. A structure covers those before it.
        """
        hu, *shares = self._average_subslices(z_mm, thickness)
        mask = np.zeros(hu.shape, np.uint8)
        for number, share in enumerate(shares, 1):
            mask[share > 0.5] = number
        return hu, mask

    def _average_subslices(self, z_mm: float, thickness: float) -> npt.NDArray[np.float32]:
        """Render a thick slice by averaging several thin ones.

        Returns HU followed by each structure's coverage, [1 + structures, n, n].
        """
        count = min(SUBSLICES, max(1, math.ceil(thickness)))
        step = thickness / count
        subslices = [
            self._render_subslice(z_mm + (k - (count - 1) / 2) * step, step) for k in range(count)
        ]
        average: npt.NDArray[np.float32] = np.array(subslices, np.float32).mean(axis=0)
        return average

    def _render_subslice(self, z: float, thickness: float) -> tuple[Plane, ...]:
        """Render one thin slice as HU and the fraction of each pixel in each structure."""
        build = self.build
        u = z / self.build.lung_mm
        grain, patches, relief, second = (
            t.sample_plane(z, self.size, self.fov_mm)
            for t in (self.grain, self.patches, self.relief, self.second_relief)
        )
        tissue = TissueTextures(grain, patches, relief)
        canvas = Canvas(self.size, self.fov_mm, (2.4 * relief, 2.4 * second))
        shapes = outline_organs(build, canvas.x, canvas.y, u)
        abdomen = outline_upper_abdomen(build, canvas.x, canvas.y, u, shapes)
        # Paint everything outside the lungs first.
        paint_chest_wall(canvas, build, u, tissue, shapes.cavity)
        paint_mediastinum(canvas, build, u, tissue, shapes.heart)
        paint_upper_abdomen(canvas, build, tissue, abdomen)
        # Render the lungs and their lesions separately, then blend them in.
        inside = canvas.compute_pixel_coverage(shapes.lung_distance)
        vessels = rasterize_vessels(self.trees.vessels, z, thickness, self.size, self.pixel_mm)
        lung = self._render_lung(canvas, z, thickness, tissue, vessels)
        hu = lung.hu
        lesion_share = np.zeros_like(inside)
        for lesion in self.lesions:
            with_lesion, share = lesion.add_to_slice(lung)
            hu = np.maximum(hu, with_lesion) if lesion is not self.lesions[0] else with_lesion
            lesion_share = np.maximum(lesion_share, share)
        canvas.alpha_blend(inside, hu)
        # Continue the vessels into the hila, where they enter the lungs.
        hila = (shapes.mediastinum > -14) & (shapes.cavity < -6) & (shapes.diaphragm > 0)
        canvas.alpha_blend((1 - inside) * vessels * hila, build.blood_hu)
        organs = shapes.heart, abdomen.liver, abdomen.spleen
        return canvas.hu, inside, lesion_share * inside, *map(canvas.compute_pixel_coverage, organs)

    def _render_lung(
        self, canvas: Canvas, z: float, thickness: float, tissue: TissueTextures, vessels: Plane
    ) -> LungSlice:
        """Return the lung with vessels and bronchi, without lesions."""
        parenchyma = self._render_parenchyma(canvas, z / self.build.lung_mm, tissue)
        hu = parenchyma + vessels * (self.build.blood_hu - parenchyma)
        with_wall, lumen = (
            rasterize_vessels(self.trees.bronchi, z, thickness, self.size, self.pixel_mm, widening)
            for widening in (1.45, 1.0)
        )
        hu = hu + 0.7 * np.clip(with_wall - lumen, 0, 1) * (BRONCHUS_WALL - hu)
        hu = hu + lumen * (BRONCHUS - hu)
        x = canvas.straight_x
        y = canvas.straight_y
        return LungSlice(x, y, z, self.pixel_mm, parenchyma, hu, lumen, tissue.grain)

    def _render_parenchyma(self, canvas: Canvas, u: float, tissue: TissueTextures) -> Plane:
        """Return lung tissue without vessels in HU: denser towards the back, with fissures."""
        build = self.build
        s = self.build.scale
        back = canvas.straight_y / build.chest_depth
        dependent = build.dependent_hu * np.clip(back - 0.5, 0, 1) ** 2 * 4
        hu = PARENCHYMA + build.inspiration_hu + 26 * back + dependent
        hu = hu + 22 * tissue.grain + 10 * tissue.patches
        if build.emphysema:
            upper = interpolate_along_z(u, (0.2, 0.9), (1, 0.3)) * build.emphysema
            excess = tissue.patches - SMOKER_THRESHOLD + 0.5 * tissue.grain
            holes = 1 / (1 + np.exp(-6 * excess))
            hu = hu + upper * holes * (EMPHYSEMA - hu)
        visibility = interpolate_along_z(u, (0.12, 0.18, 0.86, 0.92), (0, 1, 1, 0))
        fissure_hu = visibility * 85 * min(1.0, 1.3 / self.pixel_mm)
        for side in (-1, 1):  # the oblique fissures
            course = interpolate_along_z(u, (0.15, 0.9), (42, -62)) * s + 3 * side
            fissure_y = course + 0.16 * np.abs(canvas.straight_x) + 3 * tissue.relief
            width = max(0.75 * self.pixel_mm, 0.9)
            near = np.exp(-(((canvas.straight_y - fissure_y) / width) ** 2))
            hu = hu + fissure_hu * near * (canvas.x * side > 34 * s)
        parenchyma: Plane = hu.astype(np.float32)
        return parenchyma

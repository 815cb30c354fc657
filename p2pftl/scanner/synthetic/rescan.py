"""Rescan a stored CT image: show it as another kernel, a lower dose or a faulty scanner would.

`Rescan.apply` serves the scanners of a scenario, their incidents and `p2pftl what-if`. It works in
HU on the stored pixels, before they are windowed or resampled.

The result depends only on the image, its own settings and the `Rescan`. Even the noise is seeded by
the pixels. So one patient never changes another's images, as differential privacy requires, and
every process computes the same image. Rescanned images are not cached.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from zlib import crc32

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Cohort, DataSource, Sample
from p2pftl.data.dicom.kernels import find_kernel_group, is_same_kernel
from p2pftl.data.kernel_table import BUILT_IN_KERNELS, Kernel, find_kernel
from p2pftl.data.slice_geometry import PADDING_HU, Image
from p2pftl.data.stored_scan import StoredScan
from p2pftl.scanner.synthetic.hardware_condition import NO_FAULTS, HardwareCondition
from p2pftl.scanner.synthetic.kernel_conversion import Curve, Spacing, apply_gain, find_gain

DOSE_TOLERANCE = 1e-9  # rounding error of a dose that was changed and changed back
AIR_HU = -1000
HIGHEST_HU = 2**15 - 1 + PADDING_HU  # fits into int16, also as HU + 1024
WHITE = 255


@dataclass
class RescanTally:
    """How many of the rescanned slices rest on a measurement.

    Attributes:
        slices: number of rescanned slices
        unfitted: number of slices whose change of kernel was not fitted on that pair of kernels
        noise: number of slices by the source of their noise level; see `draw_added_noise`
    """

    slices: int = 0
    unfitted: int = 0
    noise: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True)
class Rescan:
    """A change of scan settings for stored images. The defaults change nothing.

    Attributes:
        kernel: the new reconstruction kernel, or None to keep each image's
        dose: the new dose as a share of each image's
        hu_offset: added to all CT numbers
        condition: faults of the scanner
        kernels: the custom kernels, by name
        declared: the original settings, for images that do not record them
        seed: selects the noise
        earlier: a rescan that this one includes, and whose noise it keeps
        tally: counts the slices that this rescan and its copies change in this process

    Raises:
        ScenarioError: E118 for an unknown kernel, or a dose that is not in (0, 1]
    """

    kernel: str | None = None
    dose: float = 1.0
    hu_offset: float = 0.0
    condition: HardwareCondition = NO_FAULTS
    kernels: Mapping[str, Kernel] = field(default_factory=dict, hash=False)
    declared: StoredScan = field(default_factory=StoredScan)
    seed: int = 0
    earlier: Rescan | None = None
    tally: RescanTally | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        if self.kernel is not None:
            find_kernel(self.kernel, self.kernels)
        if self._photons > 1 + DOSE_TOLERANCE:
            problem = (
                f"the dose of stored images cannot be raised to {self._photons:g} times its value,"
                " because their noise cannot be removed"
            )
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix="use a dose of at most 1")
        if not self._photons > 0:
            problem = f"the dose {self.dose:g} is out of range"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix="allowed: above 0, at most 1")

    def apply(self, hu: Image, scan: StoredScan) -> Image:
        """Return a slice [rows, columns] in HU as the new settings would show it.

        Raises:
            ScenarioError: see `check`
        """
        scan = self._complete(scan)
        if self.tally:
            self.tally.slices += 1
            self.tally.unfitted += not self._is_fitted(scan)
        image = np.maximum(hu, PADDING_HU, dtype=np.float32)
        if (gain := self._find_gain(scan)) is not None:
            image = apply_gain(image, _require_spacing(scan), gain)
        if self._degrades:
            image = self._degrade(image, scan, crc32(hu.tobytes()))
        return (image + np.float32(self.hu_offset)).clip(PADDING_HU, HIGHEST_HU)

    def apply_to_picture(self, levels: Image) -> Image:
        """Rescan a picture [rows, columns] that shows the declared window from 0 to 255.

        Raises:
            ScenarioError: E336 for colours or an unknown window; see also `check`
        """
        if self.declared.hu_window is None or levels.ndim != 2:
            problem = (
                "pictures cannot be rescanned unless they are grey and their CT window is known"
            )
            fix = "declare it as data.hu_window, or with --hu-window of what-if"
            raise ScenarioError(codes.NEEDS_HU_AND_SPACING, problem, fix=fix)
        centre, width = self.declared.hu_window
        black = centre - width / 2
        hu = (black + levels * (width / WHITE)).astype(np.float32)
        rescanned = self.apply(hu, StoredScan())
        # A saturated pixel may lie far outside the window, where noise or an offset would not show.
        is_saturated = (levels == WHITE) | ((levels == 0) & (black > AIR_HU))
        filter_only = replace(self, dose=1.0, hu_offset=0.0, condition=NO_FAULTS, tally=None)
        if is_saturated.any() and filter_only != self:
            rescanned[is_saturated] = filter_only.apply(hu, StoredScan())[is_saturated]
        change = rescanned - np.maximum(hu, PADDING_HU)  # a border darker than air stays so
        return np.asarray(levels + change * (WHITE / width), np.float32)

    def check(self, scan: StoredScan) -> bool:
        """Check that an image with these settings can be rescanned; return whether it changes.

        Raises:
            ScenarioError: E118 for an unknown original kernel or an extreme sharpening, E336 for
                an unknown pixel size
        """
        scan = self._complete(scan)
        if self._degrades:
            _require_spacing(scan)
        return self._find_gain(scan) is not None or self._degrades or bool(self.hu_offset)

    def describe(self) -> str:
        """Describe the new settings, such as "kernel bone, dose 0.5"; "" if there are none."""
        parts = [f"kernel {self.kernel}"] if self.kernel else []
        if self.dose != 1:
            parts.append(f"dose {self.dose:g}")
        if self.hu_offset:
            parts.append(f"{self.hu_offset:+g} HU")
        return ", ".join(parts)

    def add_change(self, change: Rescan) -> Rescan:
        """Return the rescan that makes this change and then another, in one step."""
        return replace(
            change,
            kernel=change.kernel or self.kernel,
            dose=self.dose * change.dose,
            hu_offset=self.hu_offset + change.hu_offset,
            kernels={**self.kernels, **change.kernels},
            declared=change.declared.fill_from(self.declared),
            earlier=self,
        )

    @property
    def _photons(self) -> float:
        return self.dose * self.condition.output

    @property
    def _adds_noise(self) -> bool:
        return self._photons < 1 - DOSE_TOLERANCE

    @property
    def _degrades(self) -> bool:
        return self._adds_noise or not self.condition.is_artefact_free

    def _complete(self, scan: StoredScan) -> StoredScan:
        """Add the declared settings, and the group of each declared kernel name such as B30f."""
        names = [one for name in self.declared.kernels for one in (name, find_kernel_group(name))]
        return scan.fill_from(replace(self.declared, kernels=tuple(names)))

    def _list_noise_draws(self) -> list[tuple[float, int]]:
        """Return the dose and seed of independent draws whose variances add up to the new noise."""
        earlier = self.earlier
        if earlier is None or not earlier._adds_noise:
            return [(self._photons, self.seed)]
        further_variance = max(0.0, 1 / self._photons - 1 / earlier._photons)
        return [*earlier._list_noise_draws(), (1 / (1 + further_variance), self.seed)]

    def _find_original_kernel(self, scan: StoredScan) -> str | None:
        for name in scan.kernels:
            if name in BUILT_IN_KERNELS:  # the group lung is not GE's kernel LUNG
                return name
            for custom in self.kernels:
                if is_same_kernel(custom, name):
                    return custom
        return None

    def _is_fitted(self, scan: StoredScan) -> bool:
        """Return whether each change of kernel, if any, was measured on that very pair."""
        if self.kernel is None:
            return True
        # A built-in kernel stands for a group, whose members differ.
        if self.kernel not in self.kernels or (self.earlier and not self.earlier._is_fitted(scan)):
            return False
        measured = (self.kernel, *self.kernels[self.kernel].gain_from)
        return self._find_original_kernel(scan) in measured

    def _find_gain(self, scan: StoredScan) -> Curve | None:
        """Return the filter to the new kernel, or None if the image already has that kernel."""
        if self.kernel is None:
            return None
        original = self._find_original_kernel(scan)
        if original is None:
            problem = "images whose original kernel is unknown cannot be given another"
            fix = (
                "declare it as data.original_kernel, or with --original-kernel of what-if:"
                f" {', '.join((*BUILT_IN_KERNELS, *self.kernels))}"
            )
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)
        if self.kernel in (original, find_kernel(original, self.kernels).group):
            return None
        gain = find_gain(original, self.kernel, self.kernels, _require_spacing(scan))
        return None if (gain == 1).all() else gain

    def _degrade(self, image: Image, scan: StoredScan, noise_key: int) -> Image:
        """Add the noise of the lower dose, and the artefacts of the scanner."""
        import torch

        from p2pftl.scanner.synthetic.acquisition import TYPICAL_GEOMETRY
        from p2pftl.scanner.synthetic.artefacts import apply_artefacts
        from p2pftl.scanner.synthetic.dose_reduction import draw_added_noise

        pixel_mm = math.sqrt(math.prod(_require_spacing(scan)))
        side = max(image.shape)
        inside = tuple(slice((side - n) // 2, (side - n) // 2 + n) for n in image.shape)
        square = np.full((side, side), PADDING_HU, np.float32)
        square[inside] = image
        if self._adds_noise:
            kernel = self.kernel or self._find_original_kernel(scan) or AcquisitionSettings.kernel
            reconstruction = AcquisitionSettings(kernel=kernel, kernels=self.kernels)
            draws = [
                draw_added_noise(
                    square,
                    scan,
                    reconstruction,
                    dose,
                    make_generator(seed, "rescan", noise_key + k),
                )
                for k, (dose, seed) in enumerate(self._list_noise_draws())
            ]
            square += sum(noise for noise, _ in draws)
            if self.tally:
                self.tally.noise.update({source for _, source in draws})
        batch = torch.from_numpy(square)[None]
        sample_mm = TYPICAL_GEOMETRY.sample_spacing_mm
        return apply_artefacts(batch, batch, self.condition, pixel_mm, sample_mm)[0].numpy()[inside]


def attach_rescan(source: DataSource, samples: Sequence[Sample], change: Rescan) -> list[Sample]:
    """Return samples that `source` reads with a change, in addition to any that they have."""
    groups = {name: Kernel(group) for name, group in source.get_kernel_groups().items()}

    @cache
    def adapt(earlier: Rescan | None, table_kernel: str) -> Rescan:
        total = earlier.add_change(change) if earlier else change
        declared = total.declared.fill_from(source.declared_scan or StoredScan())
        own = StoredScan.declare(table_kernel).fill_from(declared)
        return replace(total, kernels=groups | dict(total.kernels), declared=own)

    return [replace(one, rescan=adapt(get_rescan(one), one.kernel)) for one in samples]


def get_rescan(sample: Sample) -> Rescan | None:
    """Return the change with which a sample is read, if any."""
    return sample.rescan if isinstance(sample.rescan, Rescan) else None


def rescan_cohort(cohort: Cohort, change: Rescan) -> Cohort:
    """Rescan slices that were already read, for a source that does not rescan its files.

    Raises:
        ScenarioError: E336 unless the cohort holds slices in HU; see also `Rescan.check`
    """
    if not isinstance(cohort, Cohort) or cohort.unit != "HU" or cohort.pixels.ndim != 3:
        problem = "these data cannot be rescanned, because they are not slices with CT numbers"
        fix = "use DICOM or NIfTI files, or picture files whose CT window is known"
        raise ScenarioError(codes.NEEDS_HU_AND_SPACING, problem, fix=fix)
    scan = StoredScan.declare(None, cohort.pixel_mm)
    images = [change.apply(image.astype(np.float32), scan) for image in cohort.pixels]
    return replace(cohort, pixels=np.rint(images).astype(np.int16))


def _require_spacing(scan: StoredScan) -> Spacing:
    if scan.spacing is None:
        problem = "images whose pixel size is unknown cannot be rescanned"
        fix = (
            "use DICOM files with PixelSpacing; for pictures, declare it as data.pixel_mm, or with"
            " --pixel-mm of what-if"
        )
        raise ScenarioError(codes.NEEDS_HU_AND_SPACING, problem, fix=fix)
    return scan.spacing

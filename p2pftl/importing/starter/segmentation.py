"""Derive the settings of a segmentation starter from a sample of its training masks.

Each rule returns a value and its reason, and both go into the scenario file. Nothing is derived
during a run, so a live site neither computes nor sends such statistics. The rules aim at minutes
on a CPU, whereas those of nnU-Net aim at a day on a GPU.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from p2pftl.core.errors import DataError
from p2pftl.core.intervals import Floats
from p2pftl.core.utils.progress import track_items
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, Sample
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.volumes.fingerprint import CaseFingerprint, StructureFingerprint
from p2pftl.data.volumes.normalisation import GREY_WINDOW, PER_IMAGE, resolve_window
from p2pftl.data.volumes.scales import HU, NO_AIR, SHIFTED
from p2pftl.importing.imported_data import sample_evenly
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.shards import divide_among_twins, list_scenario_samples

GRID_KEYS = ("window", "spacing")  # the settings on which the decoded volumes depend
SAMPLED_VOLUMES = 50
SAMPLED_PICTURES = 200
WINDOW_MARGIN = 0.1  # of the range of typical values, on each side
MIN_CT_WINDOW = 200  # HU; a narrower window shows mostly noise
# The grid is made coarser until a typical case has this size, or a structure would get too thin.
VOLUME_VOXELS = 1_000_000
SLICE_PIXELS = 160**2
MIN_STRUCTURE_WIDTH = 4  # voxels
MIN_COARSENING = 1.25  # a smaller factor blurs the image, and saves little time
CONTEXT_PIXELS = 2  # how far the network sees across the slices
MAX_CONTEXT = 3
THICK_SLICE_RATIO = 3  # of a voxel's sides; nnU-Net calls such data anisotropic
THICK_SLICES_PER_PATCH = 8
MIN_PATCH = 48
MAX_PATCH = 96
RARE_SHARE = 0.02  # of a patch's voxels
RARE_BALANCE = 0.3  # higher values make the predicted structures too large
LESION_SIZE_RATIO = 2  # between the upper and lower quartile of the volumes; organs vary less
ONE_SIDED_SHARE = 0.7  # of the cases
PATCHES_PER_STEP = 8
MIN_ROUNDS = 20
MAX_ROUNDS = 60
ROUNDS_PER_STRUCTURE = 4
MIN_PATCHES_PER_ROUND = 40
MAX_STEPS = 10


class Choice(NamedTuple):
    """The value of a scenario key, and the reason for it."""

    value: Any
    reason: str


def derive_settings(scenario: Scenario) -> dict[str, Choice]:
    """Return the settings that suit a scenario's masks, by the last part of their keys.

    The result is empty if no sampled training case has a structure. The cases are left in the
    cache at the resulting spacing and window, so that a later listing need not read their files.

    Raises:
        DataError: E3xx if the cases cannot be listed
    """
    source = scenario.data.source
    assert isinstance(source, Volumes)
    twins = scenario.topology.build(scenario.seed).names
    scanners = {name: scenario.build_scanner(name) for name in twins}
    with source.keep_originals() as originals:
        # All cases are read, because faulty cases and near copies affect the split.
        catalogue = _list_samples(scenario, originals, scanners)
        training = _select_training_samples(scenario, catalogue, scanners)
        sampled = sample_evenly(training, SAMPLED_PICTURES if source.pictures else SAMPLED_VOLUMES)
        cases = [source.measure_sample(one) for one in track_items("measuring masks", sampled)]
        settings = _Rules(source, cases).choose_settings(max(1, len(training) // len(twins)))
        # Floats, as in a loaded scenario, because the cache's key is the text of the values.
        grid: dict[str, Any] = {
            key: tuple(map(float, settings[key].value))
            for key in settings.keys() & GRID_KEYS
            if settings[key].value != PER_IMAGE
        }
        with suppress(DataError):  # the settings stand, and the next listing reports the fault
            _list_samples(scenario, replace(source, **grid), scanners)
    return settings


def _list_samples(
    scenario: Scenario, source: Volumes, scanners: Mapping[str, AcquisitionSettings]
) -> Catalogue:
    data = replace(scenario.data, source=source)
    return list_scenario_samples(replace(scenario, data=data), scanners)


def _select_training_samples(
    scenario: Scenario, catalogue: Catalogue, scanners: Mapping[str, AcquisitionSettings]
) -> list[Sample]:
    """Return the samples that the run will train on."""
    try:
        shards = divide_among_twins(scenario, catalogue, scanners)
    except DataError:  # the plan will explain why the patients cannot be split
        return [sample for sample in catalogue.samples if sample.split != "test"]
    return [sample for name in scanners for sample in shards[name].train]


@dataclass(frozen=True)
class _Rules:
    """The rules that turn the fingerprints of some cases into settings."""

    source: Volumes
    cases: Sequence[CaseFingerprint]

    @cached_property
    def structures(self) -> Mapping[str, Sequence[StructureFingerprint]]:
        found = defaultdict(list)
        for case in self.cases:
            for name, structure in case.structures.items():
                found[name].append(structure)
        return found

    @cached_property
    def window(self) -> Choice:
        """Cover most values in the masks, and the median of each structure and of its rim.

        Covering all values would leave little contrast in soft tissue beside bone or air.
        """
        if self.source.is_normalised:
            return Choice(PER_IMAGE, "the values are not HU; for CT, give [centre, width]")
        if self.source.pictures and self.source.window == GREY_WINDOW:
            return Choice(GREY_WINDOW, "centre and width: 8-bit pictures are windowed already")
        inside = [[one.values for one in own] for own in self.structures.values()]
        rims = [[one.rim_values for one in own] for own in self.structures.values()]
        typical = [*map(np.median, inside + rims), *np.percentile(np.concatenate(inside), (10, 90))]
        low = float(min(typical))
        high = float(max(typical))
        reason = (
            f"centre and width: typical values in and around the masks are {low:.0f} to {high:.0f}"
        )
        margin = WINDOW_MARGIN * (high - low)
        low -= margin
        high += margin
        scales = [case.scale for case in self.cases]
        scale = max(scales, key=scales.count)
        if not self.source.pictures and scale in (HU, NO_AIR, SHIFTED):
            # Soft tissue shows where a structure lies, and lets later checks recognise the scale.
            water = 1024 if scale == SHIFTED else 0
            low = max(min(low, water - MIN_CT_WINDOW / 2), water - 1024)
            high = max(high, water + MIN_CT_WINDOW / 2)
        half_width = max(1, round((high - low) / 2))
        return Choice([round(low) + half_width, 2 * half_width], reason)

    @cached_property
    def extent(self) -> Floats:
        """The median side lengths of the part of a case that is segmented."""
        centre, width = resolve_window(self.window.value)
        black = -math.inf if self.source.pictures else centre - width / 2
        return np.asarray(np.median([case.measure_extent(black) for case in self.cases], axis=0))

    @cached_property
    def spacing(self) -> Choice:
        original = np.median([case.spacing for case in self.cases], axis=0)
        depth = self.extent[0]
        area = self.extent[1] * self.extent[2]
        # Slices that are already thicker than the new voxels are not resampled.
        slice_mm = max(original[0], math.cbrt(area * depth / VOLUME_VOXELS))
        affordable = math.sqrt(area / min(SLICE_PIXELS, VOLUME_VOXELS * slice_mm / depth))
        width = min(median(one.width for one in own) for own in self.structures.values())
        side = min(affordable, width / MIN_STRUCTURE_WIDTH)
        unit = "mm"
        if self.source.pictures:
            unit = "pixels"
            side = round(side)
        is_coarser = side > MIN_COARSENING * original
        is_coarser[0] &= not self.has_single_slices
        spacing = np.where(is_coarser, side, original).round(2).clip(0.1, 50)
        origin = "coarser than the files, for speed" if is_coarser.any() else "as in the files"
        reason = f"{origin}; the thinnest structure is about {width:.0f} {unit} wide"
        return Choice(spacing.tolist(), reason)

    @cached_property
    def patch(self) -> Choice:
        pixel = np.array(self.spacing.value[1:])
        shape = self.extent[1:] / pixel
        largest = max(median(one.extent for one in own) for own in self.structures.values())
        wanted = np.clip(np.maximum(1.5 * largest / pixel, shape / 3), MIN_PATCH, MAX_PATCH)
        patch = [max(16, 8 * math.ceil(side / 8)) for side in np.minimum(wanted, shape.round())]
        reason = (
            f"a typical slice has {shape[0]:.0f} x {shape[1]:.0f} pixels, and the largest structure"
            f" spans {largest / min(pixel):.0f}"
        )
        return Choice(patch, reason)

    @property
    def has_single_slices(self) -> bool:
        return median(len(case.profiles[0]) for case in self.cases) == 1

    def choose_settings(self, cases_per_twin: int) -> dict[str, Choice]:
        if not self.structures:
            return {}
        return {
            "window": self.window,
            "spacing": self.spacing,
            **self.choose_network_input(),
            "balance": self.choose_balance(),
            **self.choose_augmentation(),
            **self.choose_length(cases_per_twin),
        }

    def choose_network_input(self) -> dict[str, Choice]:
        """Choose between axial slices for the pretrained encoder and blocks for a 3D U-Net.

        In equal CPU time, slices give the higher Dice even on small 3D crops. The exception is
        thick coronal or sagittal slices, whose axial sections show little.
        """
        spacing = np.array(self.spacing.value)
        is_thick = spacing >= THICK_SLICE_RATIO * np.median(spacing)
        if self.has_single_slices or not is_thick[1:].any():
            return {
                "dimensions": Choice(2, "the slices suit the encoder, and train faster than 3D"),
                "context": self._choose_context(),
                "patch": self.patch,
            }
        plane = "coronal" if is_thick[1] else "sagittal"
        shape = (self.extent / spacing).round()
        sides = np.where(is_thick, THICK_SLICES_PER_PATCH, shape.clip(1, MIN_PATCH))
        return {
            "dimensions": Choice(3, f"the slices are thick and {plane}, but 2D needs axial ones"),
            "patch": Choice(
                [8 * math.ceil(side / 8) for side in sides],
                f"a typical volume has {shape[0]:.0f} x {shape[1]:.0f} x {shape[2]:.0f} voxels",
            ),
        }

    def _choose_context(self) -> Choice:
        between, *within = self.spacing.value
        if self.has_single_slices:
            return Choice(0, "2D: the images are single slices")
        context = min(round(CONTEXT_PIXELS * max(within) / between), MAX_CONTEXT)
        if not context:
            return Choice(0, "2D: neighbouring slices are too far apart to help")
        return Choice(
            context, f"2.5D: the network also sees {context * between:.0f} mm above and below"
        )

    def choose_balance(self) -> Choice:
        area = min(np.mean([one.area for one in own]) for own in self.structures.values())
        share = min(1, area / math.prod([*self.patch.value, *self.spacing.value[1:]]))
        reason = (
            f"extra weight for small structures: the smallest fills {100 * share:.1f} % of a patch"
        )
        return Choice(RARE_BALANCE if share < RARE_SHARE else 0, reason)

    def choose_augmentation(self) -> dict[str, Choice]:
        if all(_is_like_lesion(name, own) for name, own in self.structures.items()):
            return {
                "rotation": Choice(
                    180, "degrees: the structures vary in size and place, as lesions do"
                ),
                "zoom": Choice(1.4, ""),
                "flip": Choice(True, "no structure keeps to one side"),
            }
        return {
            "rotation": Choice(
                10, "degrees: some structures keep their size or side, as organs do"
            ),
            "flip": Choice(False, "mirroring would confuse left and right organs"),
        }

    def choose_length(self, cases_per_twin: int) -> dict[str, Choice]:
        # Patches of different cases teach more than patches of one. Batches of equal size avoid
        # a small last one, whose BatchNorm statistics are noisy.
        batches = math.ceil(cases_per_twin / PATCHES_PER_STEP)
        batch = math.ceil(cases_per_twin / batches)
        patches = round(PATCHES_PER_STEP / batch)
        steps = max(math.ceil(MIN_PATCHES_PER_ROUND / (batch * patches)), min(batches, MAX_STEPS))
        rounds = min(MIN_ROUNDS + ROUNDS_PER_STRUCTURE * (len(self.structures) - 1), MAX_ROUNDS)
        structures = format_count(len(self.structures), "structure")
        return {
            "rounds": Choice(rounds, f"for {structures}; the report says if more would help"),
            "batch": Choice(batch, "cases in a step"),
            "patches": Choice(patches, "from each case in a step"),
            "steps": Choice(
                steps, f"in a round; a twin trains on about {format_count(cases_per_twin, 'case')}"
            ),
        }


def _is_like_lesion(name: str, found: Sequence[StructureFingerprint]) -> bool:
    """Return whether a structure varies much in size, and keeps to neither side."""
    if "left" in name.lower() or "right" in name.lower():
        return False
    small, large = np.percentile([one.volume for one in found], (25, 75))
    is_one_sided = abs(np.mean([one.side for one in found])) >= ONE_SIDED_SHARE
    return bool(large >= LESION_SIZE_RATIO * small and not is_one_sided)

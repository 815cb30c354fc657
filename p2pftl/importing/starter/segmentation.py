"""Derive the settings of a segmentation starter from a sample of its training masks.

Each rule returns a value and its reason, and both go into the scenario file. Nothing is derived
during a run, so a live site neither computes nor sends such statistics.

The rules follow nnU-Net (Isensee et al. 2021, https://doi.org/10.1038/s41592-020-01008-z), with a
time budget in place of its memory budget. The budget gives the size of a patch. The grid is made
coarser until a patch covers a slice, and the network's depth follows from the patch. The rest of
the budget gives the number of steps.

Time is converted to pixels by a constant, so the same data give the same file on every machine.
"""

import math
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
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
from p2pftl.data.grouping import sample_evenly
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.volumes.fingerprint import CaseFingerprint, StructureFingerprint
from p2pftl.data.volumes.normalisation import GREY_WINDOW, PER_IMAGE, resolve_window
from p2pftl.data.volumes.scales import HU, NO_AIR, SHIFTED
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.shards import divide_among_twins, list_scenario_samples

GRID_KEYS = ("window", "spacing")  # the settings on which the decoded volumes depend
SAMPLED_VOLUMES = 50
SAMPLED_PICTURES = 200
WINDOW_MARGIN = 0.1  # of the range of typical values, on each side
MIN_CT_WINDOW = 200  # HU; a narrower window shows mostly noise
PIXELS_PER_MINUTE = 10_000_000  # in training, on one core of a 2 GHz Xeon
BASE_PATCHES = 280  # in the default budget, times the cube root of a twin's contoured slices
MAX_DEFAULT_MINUTES = 10
BASE_PATCH_PIXELS = 88**2  # for a budget of one minute; grows with the cube root of the budget
MAX_PATCH = 512  # the limit of `task.patch`
MIN_STRUCTURE_WIDTH = 4  # voxels
THIN_SHARE = 0.1  # of a structure's cases may be thinner, so that stray marks decide nothing
MIN_FEATURE_MAP = 4  # pixels along the shorter side, at the encoder's last level
MAX_LEVELS = 5  # a ResNet has no more
BASE_RATE = 0.08  # Adam's best rate falls as layers get wider, https://arxiv.org/abs/2203.03466
CONTEXT_PIXELS = 2  # how far the network sees across the slices
MAX_CONTEXT = 3
THICK_SLICE_RATIO = 3  # of a voxel's sides; nnU-Net calls such data anisotropic
THICK_SLICES_PER_PATCH = 8
RARE_SHARE = 0.02  # of a patch's voxels
RARE_BALANCE = 0.3  # higher values make the predicted structures too large
MIN_AGREEMENT = 0.4  # of the cases' asymmetries: 1 if all are alike, near 0 if they are random
PATCHES_PER_STEP = 8


class Choice(NamedTuple):
    """The value of a scenario key, and the reason for it."""

    value: Any
    reason: str


def derive_settings(
    scenario: Scenario, add_twins: Callable[[Catalogue], Scenario], minutes: float | None = None
) -> dict[str, Choice]:
    """Return the settings that suit a scenario's masks, by the last part of their keys.

    The result is empty if no sampled training case has a structure. The cases are left in the
    cache at the resulting spacing and window, so that a later listing need not read their files.

    Args:
        add_twins: returns the scenario with the twins that suit the listed cases
        minutes: training time of each twin on one CPU core. None chooses it from the data.

    Raises:
        DataError: E3xx if the cases cannot be listed
    """
    source = scenario.data.source
    assert isinstance(source, Volumes)
    with source.keep_originals() as originals:
        # All cases are read, because faulty cases and near copies affect the split.
        catalogue = _list_samples(scenario, originals, {})
        scenario = add_twins(catalogue)
        twins = scenario.build_topology().names
        scanners = {name: scenario.build_scanner(name) for name in twins}
        training = _select_training_samples(scenario, catalogue, scanners)
        sampled = sample_evenly(training, SAMPLED_PICTURES if source.pictures else SAMPLED_VOLUMES)
        cases = [source.measure_sample(one) for one in track_items("measuring masks", sampled)]
        cases_per_twin = max(1, len(training) // len(twins))
        settings = _Rules(source, cases, cases_per_twin, minutes).choose_settings()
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
    cases_per_twin: int
    given_minutes: float | None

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
    def original_spacing(self) -> Floats:
        return np.asarray(np.median([case.spacing for case in self.cases], axis=0))

    @property
    def has_single_slices(self) -> bool:
        return median(len(case.profiles[0]) for case in self.cases) == 1

    @cached_property
    def slice_axis(self) -> int:
        """The axis across the slices: 0, unless they are thick and coronal (1) or sagittal (2)."""
        is_thick = self.original_spacing >= THICK_SLICE_RATIO * np.median(self.original_spacing)
        return 0 if self.has_single_slices else int(is_thick.argmax())

    @cached_property
    def minutes(self) -> Choice:
        """Take the user's budget, or let it grow with the slices that a twin can learn from."""
        if self.given_minutes:
            return Choice(self.given_minutes, "as given")
        slices = max(sum(one.slices for one in own) for own in self.structures.values())
        contours = math.ceil(slices / len(self.cases) * self.cases_per_twin)
        area = np.delete(self.extent / self.original_spacing, self.slice_axis).prod()
        pixels = BASE_PATCHES * math.cbrt(contours) * min(area, BASE_PATCH_PIXELS)
        minutes = min(math.ceil(100 * pixels / PIXELS_PER_MINUTE) / 100, MAX_DEFAULT_MINUTES)
        return Choice(minutes, f"for {format_count(contours, 'contoured slice')}")

    @property
    def affordable_pixels(self) -> float:
        """The largest area of a patch. A larger budget goes mostly into more steps."""
        return BASE_PATCH_PIXELS * math.cbrt(self.minutes.value)

    @cached_property
    def spacing(self) -> Choice:
        """Coarsen the grid until a patch covers a slice, unless a structure would get too thin.

        The thin cases set the limit, because a small lesion counts in the Dice as much as a large
        one. A limit from the median would leave half of the lesions too thin.
        """
        fitting = math.sqrt(np.delete(self.extent, self.slice_axis).prod() / self.affordable_pixels)
        width = min(
            np.quantile([one.width for one in own], THIN_SHARE) for own in self.structures.values()
        )
        side = min(fitting, width / MIN_STRUCTURE_WIDTH)
        is_coarser = side > self.original_spacing
        is_coarser[0] &= not self.has_single_slices
        spacing = np.where(is_coarser, side, self.original_spacing).round(2).clip(0.1, 50)
        origin = "coarser than the files, for context" if is_coarser.any() else "as in the files"
        unit = "pixels" if self.source.pictures else "mm"
        reason = f"{origin}; thin structures are about {width:.0f} {unit} wide"
        return Choice(spacing.tolist(), reason)

    @cached_property
    def patch(self) -> Choice:
        """Cover as much of a typical slice as the budget allows, with the sides [2] in pixels."""
        shape = np.delete(self.extent / self.spacing.value, self.slice_axis).round().clip(1)
        longest = max(math.sqrt(self.affordable_pixels), self.affordable_pixels / shape.min())
        # An image that exceeds the patch by a few pixels would take four windows instead of one.
        sides = np.where(shape < longest + 8, np.ceil(shape / 8), round(longest / 8)) * 8
        reason = f"as much of a typical slice ({shape[0]:.0f} x {shape[1]:.0f}) as the time allows"
        return Choice(sides.clip(16, MAX_PATCH).astype(int).tolist(), reason)

    def choose_settings(self) -> dict[str, Choice]:
        if not self.structures:
            return {}
        return {
            "window": self.window,
            "spacing": self.spacing,
            **self.choose_network(),
            "balance": self.choose_balance(),
            **self.choose_augmentation(),
            **self.choose_length(),
        }

    def choose_network(self) -> dict[str, Choice]:
        """Choose between axial slices for the pretrained encoder and blocks for a 3D U-Net.

        In equal CPU time, slices give the higher Dice even on small 3D crops. The exception is
        thick coronal or sagittal slices, whose axial sections show little. The budget counts a
        block of those as one slice, because the 3D U-Net is much cheaper for each voxel.
        """
        if self.slice_axis:
            plane = "coronal" if self.slice_axis == 1 else "sagittal"
            block = np.insert(self.patch.value, self.slice_axis, THICK_SLICES_PER_PATCH)
            return {
                "dimensions": Choice(3, f"the slices are thick and {plane}; 2D needs axial ones"),
                "patch": Choice(block.tolist(), self.patch.reason),
            }
        levels = min(int(math.log2(min(self.patch.value) / MIN_FEATURE_MAP)), MAX_LEVELS)
        return {
            "levels": Choice(levels, "times the encoder halves a patch; more for larger patches"),
            "lr": Choice(BASE_RATE / 2**levels, "halved with each level, which doubles the width"),
            "dimensions": Choice(2, "the slices suit the encoder, and train faster than 3D"),
            "context": self._choose_context(),
            "patch": self.patch,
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
        pixel = np.delete(self.spacing.value, self.slice_axis)
        share = min(1, area / math.prod([*self.patch.value, *pixel]))
        reason = (
            f"extra weight for small structures: the smallest fills {100 * share:.1f} % of a patch"
        )
        return Choice(RARE_BALANCE if share < RARE_SHARE else 0, reason)

    def choose_augmentation(self) -> dict[str, Choice]:
        """Rotate freely only if the anatomy has no top, and mirror only if it has no left."""
        groups: list[Sequence[CaseFingerprint | StructureFingerprint]]
        groups = [self.cases, *self.structures.values()]
        thumbnails = [np.array([one.thumbnail for one in own]) for own in groups]
        has_left = any(_is_oriented(own, axis=2) for own in thumbnails)
        has_left |= bool(re.search("(?i)left|right", " ".join(self.structures)))
        has_top = any(_is_oriented(own, axis=1) for own in thumbnails)
        rotation = Choice(180, "degrees: the images and structures have no typical orientation")
        if has_top or has_left or self.slice_axis:
            rotation = Choice(10, "degrees: the images or structures have a typical orientation")
        flip = Choice(not has_left, f"left and right {'differ' if has_left else 'look alike'}")
        return {"rotation": rotation, "flip": flip}

    def choose_length(self) -> dict[str, Choice]:
        # Patches of different cases teach more than patches of one. Batches of equal size avoid
        # a small last one, whose BatchNorm statistics are noisy.
        batch = math.ceil(self.cases_per_twin / math.ceil(self.cases_per_twin / PATCHES_PER_STEP))
        patches = round(PATCHES_PER_STEP / batch)
        minutes, origin = self.minutes
        total = minutes * PIXELS_PER_MINUTE / math.prod([batch, patches, *self.patch.value])
        # Long rounds let the twins drift apart, and short ones send more bytes. So both grow.
        steps = math.ceil(math.sqrt(total) / 2)
        rounds = math.ceil(total / steps)
        budget = f"about {minutes:g} min on a CPU core for each twin, {origin}; see new --minutes"
        return {
            "rounds": Choice(rounds, budget),
            "batch": Choice(batch, "cases in a step"),
            "patches": Choice(patches, "from each case in a step"),
            "steps": Choice(
                steps,
                f"in a round; a twin sees {rounds * steps * batch * patches} patches of about"
                f" {format_count(self.cases_per_twin, 'case')}",
            ),
        }


def _is_oriented(thumbnails: Floats, axis: int) -> bool:
    """Return whether the thumbnails [cases, 8, 8] differ from their mirror images in the same way.

    The differences are scaled to length 1. The mean of n random ones has a length of about
    1 / sqrt(n), so a handful of cases counts as oriented, which is the safer error.
    """
    differences = thumbnails - np.flip(thumbnails, axis)
    lengths = np.linalg.norm(differences, axis=(1, 2), keepdims=True)
    return bool(np.linalg.norm((differences / lengths.clip(1e-6)).mean(0)) >= MIN_AGREEMENT)

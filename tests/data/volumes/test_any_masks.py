"""Draw masks, grids and formats at random, and follow every voxel from the file to the score."""

import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from p2pftl.data.volumes.accounts import LOSSES, VoxelOutcome
from p2pftl.data.volumes.case_reader import CaseDecoder, CaseReader, find_case_files
from p2pftl.data.volumes.cases import list_cases
from p2pftl.data.volumes.volume_finder import VolumeFinder
from p2pftl.learning.tasks.segmentation.metrics import compute_segmentation_metrics
from tests.support.cases import keep_fast, slow, sweep
from tests.support.data import drawn_case
from tests.support.data.drawn_case import Layout
from tests.support.data.imports import list_patient_folders, write_folder_table

FORMATS = ("label map", "files", "RTSTRUCT", "SEG")
BACKGROUND, STEP = -100, 50  # HU; structure k has BACKGROUND + k STEP
SPACINGS = st.tuples(*[st.sampled_from([0.7, 1.0, 1.25, 2.5, 3.0, 5.0])] * 3)


@dataclass(frozen=True)
class Drawing:
    """A case: its masks, how they and the image are stored, and a grid to train on."""

    format: str
    masks: dict[str, np.ndarray]
    values: list[int]
    layouts: tuple[Layout, Layout]
    spacing: Any

    @property
    def labels(self) -> np.ndarray:
        """The perfect answer: of the structures at a voxel the smallest, and of those the last."""
        stack = np.array(list(self.masks.values()))[::-1]
        sizes = np.where(stack, stack.sum((1, 2, 3), keepdims=True), np.inf)
        return np.where(stack.any(0), len(stack) - sizes.argmin(0), 0)

    def write(self, folder: Path, hu: np.ndarray) -> dict[str, str]:
        """Write the case, and return `data.structures`."""
        of_image, of_mask = self.layouts
        if self.format in ("label map", "files"):
            drawn_case.write_image(folder / "ct.nii", hu.astype(np.int16), of_image)
        else:
            series = drawn_case.write_slices(folder, hu, of_image)[0].SeriesInstanceUID
        if self.format == "label map":
            values = np.array([0, *self.values], np.int32)[self.labels]
            drawn_case.write_image(folder / "labels.nii", values, of_mask)
            return dict(zip(self.masks, map(str, self.values), strict=False))
        if self.format == "files":
            for name, mask in self.masks.items():
                drawn_case.write_image(folder / f"{name}.nii", mask.astype(np.uint8), of_mask)
        elif self.format == "RTSTRUCT":
            regions = {name: drawn_case.outline_mask(mask) for name, mask in self.masks.items()}
            drawn_case.write_contours(folder / "rs.dcm", regions, of_mask)
        else:
            drawn_case.write_segments(folder / "seg.dcm", series, self.masks, of_mask)
        return {name: name for name in self.masks}


@st.composite
def drawings(draw: st.DrawFn, format: str) -> Drawing:
    generator = np.random.default_rng(draw(st.integers(0, 2**32)))
    shape, masks = generator.integers((2, 16, 16), (6, 20, 20)), {}
    for name in "abc"[: generator.integers(1, 4)]:
        start = generator.integers(0, (shape[0], 6, 6))  # so that many overlap
        box = tuple(map(slice, start, start + generator.integers(1, 7, 3), strict=True))
        mask = masks[name] = np.zeros(shape, bool)
        mask[box] = generator.random(mask[box].shape) < generator.choice([0.3, 0.9, 1])
        mask[tuple(start)] = True
    if format == "label map":  # its structures cannot overlap
        labels = Drawing(format, masks, [], (Layout(), Layout()), None).labels
        masks = {f"s{k}": labels == k for k in np.unique(labels) if k}
    is_dicom, spacing = format in ("RTSTRUCT", "SEG"), draw(SPACINGS)
    orders = st.sampled_from([(0, 1, 2), (0, 2, 1)]) if is_dicom else st.permutations((0, 1, 2))
    layouts = st.builds(Layout, st.just(spacing), orders, st.tuples(*[st.booleans()] * 3))
    values = generator.choice([1, 2, 3, 17, 255, 256, 40_000, -1], 3, replace=False).tolist()
    return Drawing(format, masks, values, (draw(layouts), draw(layouts)), draw(SPACINGS))


def check_scores(drawing: Drawing, root: Path) -> None:
    """Check that an answer which is read off the image scores 1, and an empty one 0."""
    patterns = drawing.write(root / "patient", BACKGROUND + STEP * drawing.labels + rim(drawing))
    spacing: Any = drawing.layouts[0].spacing
    source = list_patient_folders(root, structures=patterns, spacing=spacing, cache_folder=None)
    cohort = source.read(source.list_samples({}, 0).samples)
    answer = ((cohort.volumes[0] - BACKGROUND) // STEP).astype(np.uint8)
    assert np.array_equal(answer, cohort.masks[0])
    keys = "dice", "hd95", "lesion_sensitivity", "false_positives"
    perfect = compute_segmentation_metrics(cohort, [answer])
    for name, true in drawing.masks.items():
        inner = [k for k, own in enumerate(drawing.masks, 1) if own in cohort.nested.get(name, ())]
        best = np.isin(drawing.labels, [[*drawing.masks].index(name) + 1, *inner])
        scores = [perfect[f"{key}_by_structure"][name] for key in keys]
        if np.array_equal(best, true):
            assert scores == [1, 0, 1, 0]
        else:  # no label map can express structures that overlap in part
            assert drawing.format != "label map"
            assert scores[0] == pytest.approx(2 * (best & true).sum() / (best.sum() + true.sum()))
    coarse = replace(source, spacing=drawing.spacing)
    cohort = coarse.read(coarse.list_samples({}, 0).samples)
    empty = compute_segmentation_metrics(cohort, [np.zeros_like(cohort.masks[0])])
    assert empty["dice_by_structure"] == dict.fromkeys(drawing.masks, 0)
    assert empty["lesion_sensitivity_by_structure"] == dict.fromkeys(drawing.masks, 0)


def rim(drawing: Drawing) -> np.ndarray:
    """Return 1 HU for the last column, so that no image is blank."""
    return np.arange(drawing.labels.shape[2])[::-1] == 0


def check_account(drawing: Drawing, root: Path) -> None:
    """Check that each voxel is kept or counted as lost, when the first row is air."""
    hu = np.full(drawing.labels.shape, BACKGROUND)
    hu[:, 0] = -1000
    patterns = drawing.write(root / "patient", hu)
    finder = VolumeFinder("refuse")
    files = find_case_files(
        list_cases(str(root), write_folder_table(root), finder.notes).cases[0], finder
    )
    assert files
    decoder = CaseDecoder(CaseReader(patterns, automatic_masks=False), drawing.spacing, (40, 400))
    decoded = decoder.decode(files)
    original = decoder.get_original_masks(decoded, patterns)
    truth, restored = (
        original.to_label_map(),
        original.resample_to_original(decoded.arrays["labels"]),
    )
    for number, (name, mask) in enumerate(drawing.masks.items(), 1):
        count = {
            fate: decoded.facts.account.get(fate.name, {}).get(name, 0) for fate in VoxelOutcome
        }
        own = drawing.labels == number
        assert count[VoxelOutcome.IN_FILE] == mask.sum() == original.regions[number].size
        assert count[VoxelOutcome.KEPT] + sum(count[loss] for loss in LOSSES) == mask.sum()
        assert count[VoxelOutcome.COVERED] == (mask & ~own).sum()
        assert count[VoxelOutcome.CUT_OFF] == own[:, 0].sum()
        assert count[VoxelOutcome.KEPT] == ((truth == number) & (restored == number)).sum()
        assert count[VoxelOutcome.VANISHED] or number in decoded.arrays["labels"]


@pytest.mark.slow
@pytest.mark.parametrize("examples", [2, slow(10), sweep(60)])
@pytest.mark.parametrize("format", keep_fast(FORMATS, "label map"))
def test_every_voxel_of_random_masks_is_kept_or_reported_as_lost(
    format: str, examples: int
) -> None:
    @settings(max_examples=examples, phases=[Phase.generate])
    @given(drawings(format))
    def check(drawing: Drawing) -> None:
        for check_one in (check_scores, check_account):
            with tempfile.TemporaryDirectory() as folder:
                check_one(drawing, Path(folder))

    check()

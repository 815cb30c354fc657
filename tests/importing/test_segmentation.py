"""Test the settings that a starter derives from masks, and the warnings about hidden structures."""

import errno
import math
import shutil
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import nibabel
import numpy as np
import pytest

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cache import decode_cache
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.volumes import formats
from p2pftl.data.volumes.accounts import VoxelOutcome
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.shards import divide_among_twins
from tests.support.cases import slow

CASES = 10
HIDDEN = {VoxelOutcome.BLACK, VoxelOutcome.WHITE, VoxelOutcome.COARSE}


def write_case(
    folder: Path,
    number: int,
    *,
    inside: int = -550,
    around: int = -850,
    shift: int = 0,
    side: int = 6,
    left: int = 14,
    size: int = 32,
    slice_mm: float = 1,
    axes: tuple[int, ...] = (0, 1, 2),
    body_axes: tuple[int, ...] = (0, 1, 2),
) -> None:
    """Write a block of tissue with 1 mm pixels, and the mask of a box with the given `side`."""
    hu = np.full((size, size, 6), -100)
    hu[2:-2, 2:-2] = 40
    hu[4:-4, 4:-4] = around
    mask = np.zeros(hu.shape, np.int16)
    mask[left : left + side, 10 : 10 + side, 1:5] = 1
    hu[mask > 0] = inside
    hu += shift + np.random.default_rng(number).integers(-20, 20, hu.shape)
    affine = np.diag([1.0, 1, slice_mm, 1])[np.ix_([*body_axes, 3], [*axes, 3])]
    for name, values in (("images", hu), ("masks", mask)):
        (folder / "data" / name).mkdir(parents=True, exist_ok=True)
        image = nibabel.Nifti1Image(values.astype(np.int16).transpose(axes), affine)
        nibabel.save(image, folder / "data" / name / f"{number}.nii")


def load_starter(folder: Path, minutes: float | None = None) -> Any:
    starter = write_starter_scenario(
        str(folder / "s"), folder / "data", minutes=minutes, force=True
    )
    return load_scenario(starter.path)


def make_starter(folder: Path, **look: Any) -> Any:
    for number in range(CASES):
        write_case(folder, number, **look)
    return load_starter(folder)


def list_hidden(source: Any) -> set[VoxelOutcome]:
    notes = " ".join(source.list_samples({}, 0).notes)
    return {outcome for outcome in HIDDEN if outcome in notes}


@pytest.mark.slow
@pytest.mark.parametrize("shift", [0, 1024])
@pytest.mark.parametrize(("inside", "around"), [(-550, -850), (70, 30), slow(900, 40)])
def test_window_shows_the_structure_and_its_surroundings(
    tmp_path: Path, inside: int, around: int, shift: int
) -> None:
    source = make_starter(tmp_path, inside=inside, around=around, shift=shift).data.source
    centre, width = source.window
    assert centre - width / 2 < around + shift < inside + shift < centre + width / 2
    assert width < 6 * (inside - around)
    assert not list_hidden(source)


@pytest.mark.slow
@pytest.mark.parametrize("axes", [(0, 1, 2), slow((2, 0, 1))])
@pytest.mark.parametrize(("slice_mm", "context"), [(1, 2), slow(5, 0)])
def test_spacing_and_context_follow_the_voxels_in_any_axis_order(
    tmp_path: Path, axes: tuple[int, ...], slice_mm: float, context: int
) -> None:
    scenario = make_starter(tmp_path, slice_mm=slice_mm, axes=axes)
    assert scenario.data.source.spacing == (slice_mm, 1, 1)
    assert scenario.task.context == context
    assert scenario.task.patch == (32, 32)
    assert scenario.builds_on_backbone


@pytest.mark.parametrize(
    ("body_axes", "patch"), [((0, 2, 1), (32, 8, 32)), ((2, 1, 0), (32, 32, 8))]
)
@pytest.mark.slow
def test_thick_coronal_or_sagittal_slices_get_a_3d_network(
    tmp_path: Path, body_axes: tuple[int, ...], patch: tuple[int, ...]
) -> None:
    scenario = make_starter(tmp_path, slice_mm=5, body_axes=body_axes)
    assert scenario.task.dimensions == 3
    assert scenario.task.patch == patch
    assert not scenario.builds_on_backbone


@pytest.mark.parametrize(("side", "pixel", "balance"), [(4, 1, 0.3), (12, 3, 0.3), (80, 3.64, 0)])
@pytest.mark.slow
def test_large_slices_are_coarsened_to_one_patch_unless_a_structure_is_thin(
    tmp_path: Path, side: int, pixel: float, balance: float
) -> None:
    for number in range(CASES):
        write_case(tmp_path, number, size=320, side=side)
    scenario = load_starter(tmp_path, minutes=1)
    assert scenario.data.source.spacing[1:] == (pixel, pixel)
    assert scenario.task.patch == (88, 88)
    assert scenario.task.balance == balance


@pytest.mark.slow
def test_structure_on_one_side_is_not_mirrored_however_the_files_are_oriented(
    tmp_path: Path,
) -> None:
    for number in range(2 * CASES):
        write_case(tmp_path, number, left=20)
    for file in tmp_path.glob("data/*/*[02468].nii"):
        image = nibabel.load(file, mmap=False)
        nibabel.save(image.as_reoriented([[0, -1], [1, -1], [2, 1]]), file)
    scenario = load_starter(tmp_path)
    assert not scenario.training.flip
    assert scenario.task.rotation == 10


@pytest.mark.slow
@pytest.mark.parametrize("faulty", [0, slow(1)])
def test_test_masks_do_not_affect_the_settings(tmp_path: Path, faulty: int) -> None:
    lines = [f"images/{k}.nii,masks/{k}.nii,patient-{k}" for k in range(CASES + faulty)]
    (tmp_path / "data").mkdir()
    for number in range(CASES, CASES + faulty):
        write_case(tmp_path, number)
        image = tmp_path / f"data/images/{number}.nii"
        image.write_bytes(image.read_bytes()[:1000])
    (tmp_path / "data/cases.csv").write_text("\n".join(["image,mask,patient", *lines]))
    scenario = make_starter(tmp_path)
    catalogue = scenario.data.source.list_samples({}, 0)
    scanners = dict.fromkeys(("ct-01", "ct-02"), AcquisitionSettings())
    shard = divide_among_twins(scenario, catalogue, scanners)["ct-01"]
    # Other images would have other near copies, and so another split.
    full_mask = nibabel.Nifti1Image(np.ones((32, 32, 6), np.int16), np.eye(4))
    for sample in shard.test:
        nibabel.save(full_mask, tmp_path / f"data/masks/{sample.index}.nii")
    assert load_starter(tmp_path) == scenario
    nibabel.save(full_mask, tmp_path / f"data/masks/{shard.train[0].index}.nii")
    assert load_starter(tmp_path) != scenario


@pytest.mark.slow
@pytest.mark.parametrize(
    ("inside", "around", "expected"),
    [
        (-550, -850, {VoxelOutcome.BLACK}),
        slow(700, 400, {VoxelOutcome.WHITE}),
        slow(900, 40, set()),
    ],
)
def test_soft_tissue_window_warns_only_if_the_outline_is_lost(
    tmp_path: Path, inside: int, around: int, expected: set[VoxelOutcome]
) -> None:
    source = make_starter(tmp_path, inside=inside, around=around).data.source
    assert list_hidden(replace(source, window=(40, 400))) == expected


@pytest.mark.slow
def test_coarse_spacing_warns_if_most_of_a_structure_is_lost(tmp_path: Path) -> None:
    source = make_starter(tmp_path, side=9, left=11).data.source
    assert list_hidden(replace(source, spacing=(1, 8, 8))) == {VoxelOutcome.COARSE}


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("P2PFTL_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture
def reads(cache: Path, monkeypatch: pytest.MonkeyPatch) -> Counter[Path]:
    """How often the voxels of each NIfTI file are read, once the layout has been recognised."""
    counts = Counter[Path]()
    read_nifti = formats.read_nifti
    keep_originals = Volumes.keep_originals

    def count_and_read(path: Path, *arguments: Any) -> Any:
        counts[path] += 1
        return read_nifti(path, *arguments)

    def start_counting(source: Volumes) -> Any:
        counts.clear()
        return keep_originals(source)

    monkeypatch.setattr(Volumes, "keep_originals", start_counting)
    monkeypatch.setattr(formats, "read_nifti", count_and_read)
    monkeypatch.setattr(decode_cache, "SERIAL_SECONDS", math.inf)  # workers would not count
    return counts


def describe_cases(source: Volumes) -> list[Any]:
    catalogue = source.list_samples({}, 0)
    cohort = source.read(catalogue.samples)
    originals = [own.to_label_map() for own in cohort.originals]
    arrays = [*cohort.volumes, *cohort.masks, *originals]
    return [catalogue, *((own.dtype, own.shape, own.tobytes()) for own in arrays)]


def list_decoders(cache: Path) -> list[str]:
    return [folder.name for folder in cache.glob("decoded/*/Case*")]


@pytest.mark.slow
def test_starter_and_plan_together_read_each_volume_once(
    tmp_path: Path, cache: Path, reads: Counter[Path]
) -> None:
    scenario = make_starter(tmp_path, slice_mm=5, body_axes=(0, 2, 1))  # needs no backbone
    before_plan = {path: path.stat().st_ino for path in cache.glob("decoded/*/Case*/*")}
    compile_plan(scenario)
    cached = describe_cases(scenario.data.source)
    assert reads == Counter(tmp_path.glob("data/*/*.nii"))
    assert before_plan == {path: path.stat().st_ino for path in cache.glob("decoded/*/Case*/*")}
    assert list_decoders(cache) == ["CaseDecoder"]
    assert cached == describe_cases(replace(scenario.data.source, cache_folder=None))


@pytest.mark.slow
def test_starter_is_the_same_if_the_disk_holds_only_some_originals(
    tmp_path: Path, cache: Path, reads: Counter[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = make_starter(tmp_path, size=96)
    shutil.rmtree(cache)
    disk = 4 * 3.5 * (96 * 96 * 6 * 2)  # a quarter of it holds three volumes

    def measure_disk(_: Path) -> SimpleNamespace:
        return SimpleNamespace(free=disk - sum(f.stat().st_size for f in cache.glob("*/*/*/*")))

    monkeypatch.setattr(shutil, "disk_usage", measure_disk)
    assert load_starter(tmp_path) == expected
    counts = [count for path, count in reads.items() if path.parent.name == "images"]
    assert counts.count(1) == 3


@pytest.mark.slow
def test_starter_is_the_same_if_a_quota_refuses_the_originals(
    tmp_path: Path, cache: Path, reads: Counter[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = make_starter(tmp_path)
    shutil.rmtree(cache)
    write = decode_cache.write_atomically

    def write_within_quota(path: Path, content: Any, mode: int) -> None:
        if isinstance(content, list) and len(content) > 1 and "CaseReader" in path.parts:
            raise OSError(errno.EDQUOT, "quota exceeded")
        write(path, content, mode=mode)

    monkeypatch.setattr(decode_cache, "write_atomically", write_within_quota)
    assert load_starter(tmp_path) == expected


@pytest.mark.slow
def test_original_is_not_used_after_its_file_changed(tmp_path: Path, cache: Path) -> None:
    source = replace(make_starter(tmp_path).data.source, spacing=(2.0, 2.0, 2.0))
    with source.keep_originals() as originals:
        originals.list_samples({}, 0)
        write_case(tmp_path, 0, size=40)
        found = describe_cases(source)
    assert found == describe_cases(replace(source, cache_folder=None))


@pytest.mark.slow
def test_originals_are_deleted_after_an_interrupt(tmp_path: Path, cache: Path) -> None:
    source = make_starter(tmp_path).data.source
    with suppress(KeyboardInterrupt), source.keep_originals() as originals:
        originals.list_samples({}, 0)
        assert "CaseReader" in list_decoders(cache)
        raise KeyboardInterrupt
    assert "CaseReader" not in list_decoders(cache)

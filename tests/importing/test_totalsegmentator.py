"""A folder of the TotalSegmentator data set is read as it is downloaded."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import nibabel
import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.split import ByScanner, BySite
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.data.ct_volume import PIXEL_MM, SLICE_MM, make_volume

COLUMNS = "image_id;age;gender;institute;study_type;split;manufacturer;scanner_model;kvp;pathology"
# institute, split, manufacturer, scanner_model
LINES = [
    *[("A", "train", "siemens", "sensation 64")] * 4,
    *[("I", "train", "ge", "lightspeed")] * 4,
    ("A", "test", "siemens", "sensation 64"),
    ("I", "val", "ge", ""),
    ("J", "train", "siemens", "somatom force"),
]
MASK = make_volume()[1]


def write_meta(root: Path, lines: list[tuple[str, ...]], columns: int = 10) -> None:
    rows = [f"s{k:04d};;f;{i};ct thorax;{s};{m};{n};120;" for k, (i, s, m, n) in enumerate(lines)]
    text = "\n".join(";".join(row.split(";")[:columns]) for row in (COLUMNS, *rows))
    (root / "meta.csv").write_text(text, "utf-8-sig")


@pytest.fixture
def source(tmp_path: Path) -> Volumes:
    """Only the first case has a spleen. The axes are a little skew, as in real files."""
    root, affine = tmp_path / "data", np.diag([-PIXEL_MM, -PIXEL_MM, SLICE_MM, 1])
    affine[0, 1] = affine[1, 2] = 6e-4
    for k in range(len(LINES)):
        (root / f"s{k:04d}" / "segmentations").mkdir(parents=True)
        masks = {"liver": MASK == 1, "spleen": (MASK == 2) & (k == 0)}
        files = {f"segmentations/{name}": mask.astype(np.uint8) for name, mask in masks.items()}
        for name, voxels in {"ct": make_volume(k)[0], **files}.items():
            nibabel.save(nibabel.Nifti1Image(voxels.T, affine), root / f"s{k:04d}/{name}.nii.gz")
    write_meta(root, LINES)
    return Volumes(str(root), spacing=(SLICE_MM, PIXEL_MM, PIXEL_MM))


def test_totalsegmentator_folder_provides_structures_sites_and_splits(source: Volumes) -> None:
    catalogue = source.list_samples({}, 0)
    assert catalogue.classes == ("liver", "spleen")
    assert [(s.scanner, s.split) for s in catalogue.samples] == [line[:2] for line in LINES]
    assert [note[:4] for note in catalogue.notes] == ["E303", "E304"]  # institutes; J is small
    cohort = source.read(catalogue.samples[:2])
    assert cohort.contoured.all()
    np.testing.assert_array_equal(cohort.masks, [MASK, MASK == 1])
    picked = replace(source, structures={"spleen": "spleen"})
    assert not picked.read(picked.list_samples({}, 0).samples[1:2]).masks[0].any()


def test_totalsegmentator_missing_mask_file_counts_as_unannotated(source: Volumes) -> None:
    Path(source.path, "s0001/segmentations/spleen.nii.gz").unlink()
    cohort = source.read(source.list_samples({}, 0).samples[1:3])
    assert cohort.contoured.tolist() == [[True, False], [True, True]]


def test_totalsegmentator_split_rejects_tiny_site_unless_excluded(source: Volumes) -> None:
    with pytest.raises(DataError, match="E304"):
        split_into_shards(source.list_samples({}, 0), list("abc"), BySite(), 0.2, 0, 0)
    catalogue = replace(source, sites=("A", "I")).list_samples({}, 0)
    assert [note[:18] for note in catalogue.notes[1:]] == ["E303 1 of 11 cases"]
    shard = split_into_shards(catalogue, list("ab"), BySite(), 0.2, 0, 0)["b"]
    parts = (shard.train, shard.validation, shard.test)
    assert ["".join(s.scanner for s in part) for part in parts] == ["IIII", "I", "A"]
    with pytest.raises(DataError, match=r"E303 data\.sites"):
        replace(source, sites=("B",)).list_samples({}, 0)


def test_totalsegmentator_grouping_by_scanner_requires_scanner_columns(source: Volumes) -> None:
    catalogue = replace(source, site_by="scanner").list_samples({}, 0)
    names = ["siemens sensation 64", "ge unknown", "siemens somatom force"]
    assert [sample.scanner for sample in catalogue.samples[-3:]] == names
    shards = split_into_shards(catalogue, list("ab"), ByScanner(), 0.2, 0, 0)
    assert [len(shard.train) for shard in shards.values()] == [4, 5]
    write_meta(Path(source.path), LINES, columns=6)
    assert len(source.list_samples({}, 0).samples) == len(LINES)
    with pytest.raises(DataError, match=r"E334 .*site_by"):
        replace(source, site_by="scanner").list_samples({}, 0)


def test_totalsegmentator_reports_mismatches_between_folders_and_metadata(source: Volumes) -> None:
    shutil.rmtree(Path(source.path, "s0001"))
    write_meta(Path(source.path), [("", "", "", ""), *LINES[1:-1]])
    catalogue = source.list_samples({}, 0)
    counts = [" ".join(note.split()[1:5]) for note in catalogue.notes if note.startswith("E334")]
    assert counts == ["1 of 10 lines", "1 of 10 folders", "1 of 9 cases"]
    assert catalogue.samples[0].scanner == "unknown"


def test_generated_totalsegmentator_scenario_has_one_twin_per_large_institute(
    source: Volumes, tmp_path: Path
) -> None:
    starter = write_starter_scenario(str(tmp_path / "mine"), data=Path(source.path))
    assert not starter.todo
    shards = compile_plan(load_scenario(starter.path)).shards.values()
    assert [{sample.scanner for sample in shard.train} for shard in shards] == [{"A"}, {"I"}]


def test_faulty_metadata_lines_share_one_error_and_starter_skips_them(
    source: Volumes, tmp_path: Path
) -> None:
    write_meta(Path(source.path), [*LINES[:-2], *[("A", "later", "", "")] * 2])
    with pytest.raises(DataError, match=r"E334.*first of 2"):
        source.list_samples({}, 0)
    starter = write_starter_scenario(str(tmp_path / "mine"), data=Path(source.path))
    assert starter.left_out[0].startswith("2 table lines")
    assert len(load_scenario(starter.path).data.source.list_samples({}, 0).samples) == 9

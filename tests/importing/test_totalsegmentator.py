"""A folder of the TotalSegmentator data set is imported as it is downloaded."""

from dataclasses import replace
from pathlib import Path

import nibabel
import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.split import BySite
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.data.ct_volume import PIXEL_MM, SLICE_MM, make_volume
from tests.support.data.imports import get_detail, import_source, read_rows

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
def root(tmp_path: Path) -> Path:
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
    return root


def read(root: Path, **options: str) -> Volumes:
    spacing = (SLICE_MM, PIXEL_MM, PIXEL_MM)
    source: Volumes = import_source(root, ImportOptions(**options), spacing=spacing)  # type: ignore[arg-type]
    return source


@pytest.mark.slow
def test_totalsegmentator_folder_provides_structures_sites_and_splits(root: Path) -> None:
    source = read(root)
    catalogue = source.list_samples({}, 0)
    assert (catalogue.classes, catalogue.group) == (("liver", "spleen"), "image")
    assert [(s.scanner, s.split) for s in catalogue.samples] == [line[:2] for line in LINES]
    cohort = source.read(catalogue.samples[:2])
    assert cohort.contoured.all()
    np.testing.assert_array_equal(cohort.masks, [MASK, MASK == 1])


def test_totalsegmentator_folder_without_import_is_refused(root: Path) -> None:
    with pytest.raises(DataError, match=r"E335.*p2pftl import"):
        Volumes(str(root), structures={"liver": "liver"}).list_samples({}, 0)


@pytest.mark.slow
def test_totalsegmentator_missing_mask_file_counts_as_unannotated(root: Path) -> None:
    (root / "s0001/segmentations/spleen.nii.gz").unlink()
    source = read(root)
    cohort = source.read(source.list_samples({}, 0).samples[1:3])
    assert cohort.contoured.tolist() == [[True, False], [True, True]]


@pytest.mark.slow
def test_totalsegmentator_split_rejects_tiny_site_unless_excluded(root: Path) -> None:
    source = read(root)
    with pytest.raises(DataError, match="E304"):
        split_into_shards(source.list_samples({}, 0), list("abc"), BySite(), 0.2, 0.1, 0)
    catalogue = replace(source, sites=("A", "I")).list_samples({}, 0)
    assert catalogue.notes[0].startswith("E303 1 of 11 cases")
    shard = split_into_shards(catalogue, list("ab"), BySite(), 0.2, 0.1, 0)["b"]
    parts = (shard.train, shard.validation, shard.test)
    assert ["".join(s.scanner for s in part) for part in parts] == ["IIII", "I", "A"]
    with pytest.raises(DataError, match=r"E303 data\.sites"):
        replace(source, sites=("B",)).list_samples({}, 0)


def test_site_column_option_groups_totalsegmentator_by_scanner(root: Path) -> None:
    rows = read_rows(read(root, site_column="Scanner_Model").manifest or "")
    assert [row["site"] for row in rows[-3:]] == ["sensation 64", "unknown", "somatom force"]
    write_meta(root, LINES, columns=6)
    with pytest.raises(DataError, match=r"E334 .*scanner_model"):
        read(root, site_column="scanner_model")


@pytest.mark.slow
def test_generated_totalsegmentator_scenario_has_twins_by_institute(root: Path) -> None:
    with pytest.raises(DataError, match=r"E335 .*spleen"):  # the given test set lacks it
        write_starter_scenario(str(root.parent / "mine"), root)
    options = ImportOptions(classes=("all",))
    starter = write_starter_scenario(str(root.parent / "mine"), root, options)
    assert "spleen" in get_detail(starter, "note")
    shards = compile_plan(load_scenario(starter.path)).shards.values()
    assert [{one.scanner for one in shard.train} for shard in shards] == [{"A", "J"}, {"I"}]

"""Several masks of one series give the same truth in a folder and at a node."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from pydicom import dcmread

from p2pftl.core.errors import DataError
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital.pacs.training_data import (
    list_series,
    make_source_for_stored_studies,
    select_series,
)
from tests.support.cases import slow
from tests.support.data.ct_volume import make_volume, write_rtstruct, write_seg
from tests.support.data.imports import list_patient_folders
from tests.support.hospital.pacs_studies import TWIN, encode, make_series, open_bench

STRUCTURES = {"liver": "(?i)liver", "tumour": "GTV.*"}


class Mask(NamedTuple):
    """A file with a region of 2 x 2 voxels in the slices `where`, made on a day of May."""

    name: str
    where: Sequence[int]
    day: int
    is_automatic: bool = False


def write_case(folder: Path, masks: Sequence[Mask], kinds: Sequence[str]) -> list[Path]:
    folder.mkdir(parents=True)
    files = [folder / f"{k}.dcm" for k in range(6)]
    for file, data in zip(files, make_series(), strict=True):
        file.write_bytes(encode(data))
    for k, mask in enumerate(masks):
        voxels = np.zeros_like(make_volume()[1])
        voxels[[*mask.where], 4:6, 4:6] = 1
        is_seg = kinds[k % len(kinds)] == "seg"
        with silence_pydicom():
            write = write_seg if is_seg else write_rtstruct
            write(file := folder / f"m{k}.dcm", files[:6], voxels, [mask.name])
        data, algorithm = dcmread(file), "AUTOMATIC" if mask.is_automatic else "SEMIAUTOMATIC"
        data.Manufacturer, date = "A workstation", f"2024050{mask.day}"
        if is_seg:
            data.ContentDate, data.SegmentSequence[0].SegmentAlgorithmType = date, algorithm
        else:
            data.StructureSetDate = date
            data.StructureSetROISequence[0].ROIGenerationAlgorithm = algorithm
        data.save_as(file)
        files.append(file)
    return files


def count_slices(source: Any, samples: Any) -> dict[str, int]:
    regions = source.read(samples).get_original_masks(0).regions
    return {[*STRUCTURES][number - 1]: region.size // 4 for number, region in regions.items()}


@pytest.mark.parametrize(
    ("masks", "automatic_masks", "slices"),
    [
        (
            [Mask("liver", [0], 1), Mask("liver", [1, 2], 2, True), Mask("GTV", [3], 2, True)],
            False,
            {"liver": 1},
        ),
        slow(
            [Mask("liver", [0], 1), Mask("liver", [1, 2], 2, True), Mask("GTV", [3], 2, True)],
            True,
            {"liver": 1, "tumour": 1},
        ),
        slow(
            [Mask("Liver", [0], 3), Mask("liver", [1, 2], 1), Mask("GTV", [4, 5], 2)],
            False,
            {"liver": 1, "tumour": 2},
        ),
        slow(
            [Mask("GTV 1", [0, 1], 1), Mask("GTV 2", [4, 5], 2), Mask("GTV 1", [2], 3)],
            False,
            {"tumour": 3},
        ),
    ],
    ids=["program", "program if asked", "correction that came first", "two lesions"],
)
@pytest.mark.parametrize(
    "kinds", [["rtstruct"], slow(["seg"]), slow(["seg", "rtstruct"])], ids="+".join
)
def test_multiple_masks_are_merged_identically_from_folder_and_pacs(
    tmp_path: Path, masks: list[Mask], automatic_masks: bool, slices: Any, kinds: list[str]
) -> None:
    files = write_case(tmp_path / "in" / "a", masks, kinds)
    source = list_patient_folders(
        tmp_path / "in", structures=STRUCTURES, automatic_masks=automatic_masks
    )
    assert count_slices(source, source.list_samples({}, 0).samples) == slices
    with open_bench(tmp_path / "site", source) as bench:
        bench.receive([file.read_bytes() for file in files])
        bench.work()
        received = make_source_for_stored_studies(source, bench.store, TWIN)
        series = select_series(bench.store, TWIN, by_mask=True)
    assert count_slices(received, list_series(received, TWIN, series, 0).samples) == slices


def test_empty_rtstruct_region_does_not_override_earlier_mask(tmp_path: Path) -> None:
    write_case(tmp_path / "a", [Mask("liver", [0], 1), Mask("liver", [], 2)], ["rtstruct"])
    source = list_patient_folders(tmp_path, structures=STRUCTURES)
    assert count_slices(source, source.list_samples({}, 0).samples) == {"liver": 1}


@pytest.mark.parametrize(("cell", "slices"), [("a/m0.dcm;a/m1.dcm", 2), ("a/m1.dcm; a/m0.dcm", 1)])
def test_last_mask_listed_in_manifest_takes_precedence(
    tmp_path: Path, cell: str, slices: int
) -> None:
    write_case(tmp_path / "a", [Mask("liver", [0], 1), Mask("liver", [1, 2], 1)], ["rtstruct"])
    (table := tmp_path / "t.csv").write_text(f"image,mask\na,{cell}\n")
    source = Volumes(str(table), structures=STRUCTURES)
    assert count_slices(source, source.list_samples({}, 0).samples) == {"liver": slices}


def test_structure_with_only_auto_generated_mask_is_not_treated_as_absent(tmp_path: Path) -> None:
    write_case(tmp_path / "a", [Mask("liver", [0], 1, True)], ["rtstruct"])
    with pytest.raises(DataError, match="automatic_masks"):
        list_patient_folders(tmp_path, structures=STRUCTURES, complete=("liver",)).list_samples(
            {}, 0
        )

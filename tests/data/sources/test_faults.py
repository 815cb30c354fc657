"""All faults of a data set are reported at once, and `broken: skip` leaves them out."""

import csv
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.data.faults import Fault, format_fault_list
from p2pftl.data.sources.boxes import DicomBoxes
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.sources.volumes import Volumes
from tests.support.data.ct_file import elements, encode
from tests.support.data.ct_volume import write_nifti
from tests.support.data.example_volume import HU, MASK
from tests.support.data.image_folders import catch_image_error, table
from tests.support.data.voc import VOC


def write_data(root: Path, more_lines: str) -> str:
    """Write six sound training images, and three copies and new images for `more_lines`."""
    pixels = np.random.default_rng(0).integers(0, 256, (9, 16, 16), np.uint8)
    lines = "file,label,patient,split\n"
    for k in range(6):
        Image.fromarray(pixels[k]).save(root / f"{k}.png")
        lines += f"{k}.png,{'ab'[k % 2]},SECRET{k},train\n"
    for k in range(3):
        Image.fromarray(pixels[k]).save(root / f"SECRET-copy{k}.png")
        Image.fromarray(pixels[6 + k]).save(root / f"SECRET-new{k}.png")
        lines += more_lines.format(k=k, same="ab"[k % 2], other="ba"[k % 2]) + "\n"
    return table(root, lines)


@pytest.mark.parametrize(
    ("line", "code", "words", "kept"),
    [
        ("SECRET-copy{k}.png,{same},SECRET{k},test", "E305", "different split (", "012345"),
        ("SECRET-copy{k}.png,{other},SECRET{k},train", "E305", "different class (", "345"),
        ("SECRET-gone{k}.png,a,x,train", "E301", "no such file", "012345"),
        ("SECRET-new{k}.png,,x,train", "E333", "label", "012345"),
        ("SECRET-new{k}.png,c,x,train", "E333", "declared", "012345"),
        ("SECRET-new{k}.png,a,,train", "E334", "patient", "012345"),
        ("SECRET-new{k}.png,a,x,later", "E334", "split", "012345"),
        ("SECRET-new{k}.png,a,SECRET{k},test", "E306", "test", "012345"),
        ("{k}.png,{same},SECRET{k},train", "E334", "several lines", "012345"),
        ("{k}.png,{other},SECRET{k},train", "E334", "different values", "345"),
    ],
)
def test_invalid_label_rows_are_counted_listed_in_owner_only_file_and_skippable(
    tmp_path: Path, line: str, code: str, words: str, kept: str
) -> None:
    manifest = write_data(tmp_path, line)
    strict = Images(manifest=manifest, classes=("a", "b"))
    error = catch_image_error(lambda: strict.list_samples({}, 0), code)
    assert words in error.problem
    assert " 3 " in error.problem
    listing = Path(error.fix.split()[-1])
    assert listing.stat().st_mode & 0o777 == 0o600
    files = [row["file"] for row in csv.DictReader(listing.read_text().splitlines())]
    assert files == [str(tmp_path / line.split(",")[0].format(k=k)) for k in range(3)]

    catalogue = Images(manifest=manifest, classes=("a", "b"), broken="skip").list_samples({}, 0)
    assert [Path(sample.file).stem for sample in catalogue.samples] == [*kept]
    (note,) = catalogue.notes
    assert note.startswith(f"{code} {9 - len(kept)} of 9 ")
    assert "SECRET" not in note


def test_different_kinds_of_invalid_label_rows_are_reported_in_one_error(tmp_path: Path) -> None:
    lines = "SECRET-new{k}.png,,x,train\ngone{k}.png,a,x,train\nSECRET-copy{k}.png,a,y{k},test"
    source = Images(manifest=write_data(tmp_path, lines))
    error = catch_image_error(lambda: source.list_samples({}, 0), "E333")
    assert "3 x E301" in error.fix
    assert "E305" in error.fix


@pytest.mark.parametrize("label", ["", "b,surplus"])
def test_image_with_invalid_csv_row_is_dropped_instead_of_labelled_by_its_folder(
    tmp_path: Path, label: str
) -> None:
    (tmp_path / "x").mkdir()
    write_data(tmp_path / "x", "")
    manifest = table(tmp_path, f"file,label\nx,a\nx/4.png,b\nx/5.png,{label}\n")
    catalogue = Images(manifest=manifest, broken="skip").list_samples({}, 0)
    assert {Path(sample.file).stem for sample in catalogue.samples} & {*"345"} == {*"34"}


def count_faults_and_kept_samples(source, code: str) -> tuple[int, int]:
    """Return the length of the fault list, and the number of samples under `broken: skip`."""
    with pytest.raises(DataError, match=f"{code}.*such faults") as refusal:
        source.list_samples({}, 0)
    listed = Path(refusal.value.fix.split()[-1]).read_text().splitlines()[1:]
    catalogue = replace(source, broken="skip").list_samples({}, 0)
    assert any(note.startswith(code) and "left out" in note for note in catalogue.notes)
    return len(listed), len(catalogue.samples)


@pytest.mark.parametrize("line", ["SECRET-new{k}.png,a", "SECRET-new{k}.png,a,Doe, J,train"])
def test_csv_rows_with_wrong_column_count_are_listed_and_skippable(
    tmp_path: Path, line: str
) -> None:
    source = Images(manifest=write_data(tmp_path, line))
    assert count_faults_and_kept_samples(source, "E334") == (3, 6)


def test_unclosed_csv_quote_is_an_error_even_when_skipping_invalid_rows(tmp_path: Path) -> None:
    source = Images(manifest=write_data(tmp_path, 'SECRET-new{k}.png,"a,x'), broken="skip")
    catch_image_error(lambda: source.list_samples({}, 0), "E334")


def write_volumes(root: Path, header: str, sound_line: str, faulty_line: str) -> str:
    """Write a table of four sound lines, and two faulty lines that may name copies."""
    write_nifti(root / "mask.nii", MASK)
    for k in range(4):
        write_nifti(root / f"{k}/ct.nii", HU + k)
        write_nifti(root / f"copy{k}.nii", HU + k)
    lines = [sound_line.format(k=k, label=k % 2) for k in range(4)]
    lines += [faulty_line.format(k=k, other=1 - k) for k in range(2)]
    return table(root, "\n".join([header, *lines]))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("line", "code", "kept"),
    [
        ("{k}/ct.nii,{k}", "E334", 4),
        ("{k}/ct.nii,{other}", "E334", 2),
        ("copy{k}.nii,{other}", "E305", 2),
        ("copy{k}.nii", "E334", 4),
    ],
)
def test_invalid_rows_in_volume_label_table_are_listed_and_skippable(
    tmp_path: Path, line: str, code: str, kept: int
) -> None:
    source = LabelledVolumes(write_volumes(tmp_path, "file,label", "{k},{label}", line))
    assert count_faults_and_kept_samples(source, code) == (2, kept)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("cells", "code"), [("mask.nii,lung", "E333"), ("gone.nii,", "E301"), ("mask.nii", "E334")]
)
def test_invalid_rows_in_segmentation_volume_table_are_listed_and_skippable(
    tmp_path: Path, cells: str, code: str
) -> None:
    header = "image,mask,structures"
    path = write_volumes(tmp_path, header, "{k}/ct.nii,mask.nii,", "copy{k}.nii," + cells)
    assert count_faults_and_kept_samples(Volumes(path, structures={"liver": "1"}), code) == (2, 4)


@pytest.mark.parametrize("text", ["<annotation>", VOC.format(30)])
def test_slices_with_faulty_boxes_are_listed_and_skippable(tmp_path: Path, text: str) -> None:
    for k, annotation in enumerate(["<annotation/>", VOC.format(9), text, text]):
        (tmp_path / f"{k}.dcm").write_bytes(encode(elements(32, instance=f"1.2.{k}", z=float(k))))
        (tmp_path / f"1.2.{k}.xml").write_text(annotation)
    source = DicomBoxes(str(tmp_path), str(tmp_path), size=64)
    assert count_faults_and_kept_samples(source, "E333") == (2, 2)


def test_fault_list_escapes_place_that_a_spreadsheet_would_run() -> None:
    fault = Fault(DataError("E334", "the line has too many cells", where="=table.csv:2"))
    (row,) = csv.DictReader(format_fault_list([fault]).decode().splitlines())
    assert row["where"] == "'=table.csv:2"

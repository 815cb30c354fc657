"""All faults of a data set are reported at once, and `broken: skip` leaves them out."""

import csv
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.data.sources.images import Images
from tests.support.data.image_folders import catch_image_error, table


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
def test_faults_are_counted_listed_privately_and_skippable(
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


def test_faults_of_different_kinds_share_one_error(tmp_path: Path) -> None:
    lines = "SECRET-new{k}.png,,x,train\ngone{k}.png,a,x,train\nSECRET-copy{k}.png,a,y{k},test"
    source = Images(manifest=write_data(tmp_path, lines))
    error = catch_image_error(lambda: source.list_samples({}, 0), "E333")
    assert "3 x E301" in error.fix
    assert "E305" in error.fix


def test_file_of_skipped_line_does_not_inherit_label_of_its_folder(tmp_path: Path) -> None:
    (tmp_path / "x").mkdir()
    write_data(tmp_path / "x", "")
    manifest = table(tmp_path, "file,label\nx,a\nx/4.png,b\nx/5.png,\n")
    catalogue = Images(manifest=manifest, broken="skip").list_samples({}, 0)
    assert {Path(sample.file).stem for sample in catalogue.samples} & {*"345"} == {*"34"}

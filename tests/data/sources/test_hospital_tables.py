"""Tables, class names and pictures as sites write them."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.data.class_names import unify_spellings
from p2pftl.data.manifest import read_manifest
from p2pftl.data.sources.images import Images
from p2pftl.importing.options import ImportOptions
from tests.support.data.image_folders import catch_image_error, folder, levels, table
from tests.support.data.imports import import_source
from tests.support.data.wording import has_parts, list_counts


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("file;label;mm\r\na\\1.png;Läsion;1,5\r\n;;\r\n", "cp1252"),
        ("sep=;\nFile;Label;mm\na/1.png;Läsion;1,5", "utf-8-sig"),
        ("file\tlabel\tmm\na/1.png\tLäsion\t1.5", "utf-16"),
        ('file,label,mm,"a;b;c;d;e"\na/1.png,Läsion,1.5,', "utf-8"),
    ],
)
def test_manifest_reader_handles_spreadsheet_delimiters_and_encodings(
    tmp_path: Path, text: str, encoding: str
) -> None:
    name = table(tmp_path, text.encode(encoding))
    manifest = read_manifest(name, None)
    assert [(row.file, row.label) for row in manifest.rows] == [(tmp_path / "a/1.png", "Läsion")]
    assert read_manifest(name, None, ["mm"]).rows[0].targets == (1.5,)
    assert ("Windows-1252" in str(manifest.findings)) == (encoding == "cp1252")


def test_label_normalization_merges_case_and_separator_variants() -> None:
    labels = ["ground glass", "ground glass", "Ground_Glass", "HER2-", "HER2+", "HER2"]
    names, (finding,) = unify_spellings(labels, [""] * 6, None, "images")
    assert names == ["ground glass"] * 3 + labels[3:]
    assert has_parts(str(finding), "E333 1 of 6 images", "Ground_Glass", "ground glass")
    assert unify_spellings(labels, [""] * 6, ["Ground glass"], "")[0][0] == "Ground glass"


@pytest.mark.parametrize(
    ("labels", "sites", "is_noted"),
    [
        (["tumor", "tumour"], "ns", True),
        (["lung nodule", "lung nodules"], ["", ""], True),
        (["tumor", "tumour"], "nn", False),
        (["normal", "abnormal"], "ns", False),
        (["grade II", "grade III"], "ns", False),
    ],
)
def test_similar_class_spellings_across_sites_warn_but_are_not_merged(
    labels: list[str], sites: list[str], is_noted: bool
) -> None:
    names, findings = unify_spellings(labels, sites, None, "images")
    assert names == labels
    assert [all(name in f.problem for name in labels) for f in findings] == [True] * is_noted


def test_site_class_folders_may_be_missing_or_differ_in_case(tmp_path: Path) -> None:
    folder(tmp_path / "north", 2, ("lesion", "normal"))
    (tmp_path / "south" / "Normal").mkdir(parents=True)
    Image.fromarray(levels(7)).save(tmp_path / "south" / "Normal" / "1.png")
    source = import_source(tmp_path, ImportOptions(files="{site}/{label}/*"))
    assert source.list_samples({}, 0).classes == ("lesion", "normal")


def test_manifest_folder_row_keeps_its_images_together(tmp_path: Path) -> None:
    manifest = table(folder(tmp_path, 3), "file,label\na,ill\nb,well")
    samples = Images(manifest=manifest).list_samples({}, 0).samples
    assert [(s.label, s.patient) for s in samples] == [(0, "p0001")] * 3 + [(1, "p0004")] * 3


@pytest.mark.parametrize(("offset", "suffix"), [(32768, "png"), (1024, "png"), (0, "tif")])
def test_hu_encoded_png_or_tiff_requires_window_and_error_suggests_one(
    tmp_path: Path, offset: int, suffix: str
) -> None:
    hu = np.repeat([-1000, -800, 40], 96).reshape(18, 16)[:16]
    for number, name in enumerate("ab"):
        (tmp_path / name).mkdir()
        stored = (hu + number + offset).astype(np.uint16 if offset else np.int32)
        Image.fromarray(stored).save(tmp_path / name / f"1.{suffix}")
    error = catch_image_error(lambda: Images(str(tmp_path)).list_samples({}, 0), "E330")
    assert error.fix.endswith(f"[{offset - 550}, 1500]")
    source = Images(str(tmp_path), size=16, window=(offset - 550, 1500))
    pixels = source.read(source.list_samples({}, 0).samples).pixels
    assert np.unique(pixels[0]).tolist() == [51, 85, 228]


def test_image_source_rejects_pixels_exceeding_declared_bit_depth(tmp_path: Path) -> None:
    Image.fromarray(levels(1).astype(np.uint16) * 255).save(folder(tmp_path) / "a" / "deep.png")
    assert (
        "beyond 12 bits"
        in catch_image_error(
            lambda: Images(str(tmp_path), bits=12).list_samples({}, 0), "E330"
        ).problem
    )


def test_image_source_reports_skipped_duplicate_and_converted_files(tmp_path: Path) -> None:
    root = folder(tmp_path, 2)
    Image.fromarray(levels(0)).save(root / "a" / "same pixels.bmp")
    Image.fromarray(levels(5)[:12] | 1).save(root / "a" / "wide.png")
    Image.fromarray(np.dstack([levels(6), levels(6) * 0, levels(6) * 0])).save(root / "b/red.png")
    shutil.copy(root / "b" / "red.png", root / "loose.png")
    (root / "a" / "scan.dcm").write_bytes(b"")
    catalogue = Images(str(root)).list_samples({}, 0)
    assert catalogue.notes[-1].startswith("E306 ")
    assert list_counts(catalogue.notes[:-1]) == [
        "E330 1 of 9 files",
        "E333 1 of 9 files",
        "E305 1 of 7 images",
        "E328 1 of 7 images",
        "E328 1 of 7 images",
    ]
    assert has_parts(" ".join(catalogue.notes), "colours", "stretched")
    wide = [sample for sample in catalogue.samples if "wide" in sample.file]
    pixels = Images(str(root), size=24, stretch=False).read(wide).pixels[0]
    assert np.flatnonzero(pixels.any(1)).tolist() == list(range(6, 18))

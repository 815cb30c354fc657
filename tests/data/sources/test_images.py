import os
import struct
import zlib
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.files import natural_sort_key
from p2pftl.data.image_file import PictureDecoder
from p2pftl.data.manifest import read_manifest
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.whole_study import list_whole_study
from p2pftl.importing.options import ImportOptions
from tests.support.data.image_folders import catch_image_error, folder, levels, table
from tests.support.data.imports import import_source
from tests.support.data.wording import has_parts, list_counts
from tests.support.real_data import REAL_DATA


def read_grey_image(path, *settings):
    return PictureDecoder(*settings).decode(ListedFile(path, "here")).arrays["pixels"]


def needs(name: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(
        not (REAL_DATA / name).is_dir(),
        reason=f"$P2PFTL_DATA/{name} is not here",
    )


# --- what is read
# -----------------------------------------------------------------------------------------------


def test_image_source_maps_folders_to_classes_and_preserves_pixels(tmp_path: Path) -> None:
    source = Images(str(folder(tmp_path / "d")), size=24)
    catalogue = source.list_samples({}, 0)
    assert catalogue.classes == ("a", "b")
    assert catalogue.unit == "grey"
    assert Counter(s.label for s in catalogue.samples) == {0: 6, 1: 6}
    assert len({s.patient for s in catalogue.samples}) == 12
    cohort = source.read(catalogue.samples[::-1])
    np.testing.assert_array_equal(cohort.pixels[0], levels(105))
    assert list(cohort.labels) == [1] * 6 + [0] * 6


@pytest.mark.parametrize("mode", ["1", "L", "LA", "P", "RGB", "RGBA"])
def test_all_image_color_modes_decode_to_same_greyscale(tmp_path: Path, mode: str) -> None:
    pattern = np.kron(np.indices((6, 6)).sum(0) % 2, np.ones((4, 4))).astype(np.uint8) * 255
    Image.fromarray(pattern).convert(mode).save(tmp_path / "a.png")
    np.testing.assert_array_equal(read_grey_image(tmp_path / "a.png", 24), pattern)


def test_transparent_pixels_decode_as_black(tmp_path: Path) -> None:
    picture = np.full((24, 24, 4), 200, np.uint8)
    picture[:12, :, 3], picture[12:, :, 3] = 0, 255
    Image.fromarray(picture).save(tmp_path / "a.png")
    seen = read_grey_image(tmp_path / "a.png", 24)
    assert set(seen[:12].ravel()) == {0}
    assert set(seen[12:].ravel()) == {200}


@pytest.mark.parametrize("bits", [12, 16])
def test_12_and_16_bit_images_are_scaled_to_8_bit_range(tmp_path: Path, bits: int) -> None:
    deep = np.linspace(0, 2**bits - 1, 576).astype(np.uint16).reshape(24, 24)
    Image.fromarray(deep).save(tmp_path / "a.png")
    np.testing.assert_allclose(
        read_grey_image(tmp_path / "a.png", 24, (0, 2**bits - 1)),
        deep / (2**bits - 1) * 255,
        atol=0.51,
    )


def test_image_decoder_applies_exif_orientation(tmp_path: Path) -> None:
    picture = Image.fromarray(np.tile(np.arange(0, 240, 10, dtype=np.uint8), (24, 1)))
    exif = Image.Exif()
    exif[0x0112] = 3
    picture.rotate(180).save(tmp_path / "a.png", exif=exif)
    np.testing.assert_array_equal(read_grey_image(tmp_path / "a.png", 24), np.asarray(picture))


# --- who is a patient
# -------------------------------------------------------------------------------------------


def test_natural_sort_orders_numbers_in_file_names_numerically() -> None:
    names = ["case (10).png", "case (9).png", "case (1).png", "b2", "b10", "b"]
    assert sorted(names, key=natural_sort_key) == [
        "b",
        "b2",
        "b10",
        "case (1).png",
        "case (9).png",
        "case (10).png",
    ]


def test_block_option_groups_consecutive_images_as_one_patient(tmp_path: Path) -> None:
    samples = Images(str(folder(tmp_path / "d", 11)), block=4).list_samples({}, 0).samples
    numbers: dict[str, list[int]] = {}
    for sample in samples:
        numbers.setdefault(sample.patient, []).append(
            int(Path(sample.file).stem[6:-1]) + 100 * sample.label
        )
    assert sorted(numbers.values()) == [
        [1, 2, 3, 4],
        [5, 6, 7, 8],
        [9, 10, 11],
        [101, 102, 103, 104],
        [105, 106, 107, 108],
        [109, 110, 111],
    ]


def test_duplicate_images_merge_their_patient_groups(tmp_path: Path) -> None:
    root = folder(tmp_path / "d", 8)
    (root / "a" / "case (8).png").write_bytes((root / "a" / "case (1).png").read_bytes())
    catalogue = Images(str(root), block=2).list_samples({}, 0)
    patients = {Path(s.file).stem: s.patient for s in catalogue.samples if s.label == 0}
    assert (
        patients["case (1)"] == patients["case (2)"] == patients["case (7)"] == patients["case (8)"]
    )
    assert len(set(patients.values())) == 3
    assert list_counts(catalogue.notes) == ["E305 1 of 16 images", "E306"]


def test_image_source_reads_scanner_and_class_from_nested_folders(tmp_path: Path) -> None:
    for scanner in ("GE", "SIEMENS"):
        folder(tmp_path / "d" / scanner, 2)
    for i, path in enumerate(sorted((tmp_path / "d" / "GE").rglob("*.png"))):
        Image.fromarray(levels(900 + i)).save(path)
    catalogue = import_source(tmp_path / "d", ImportOptions(files="{site}/{label}/*")).list_samples(
        {}, 0
    )
    assert Counter((s.site, catalogue.classes[s.label]) for s in catalogue.samples) == {
        ("GE", "a"): 2, ("GE", "b"): 2, ("SIEMENS", "a"): 2, ("SIEMENS", "b"): 2,
    }  # fmt: skip


# --- manifests
# --------------------------------------------------------------------------------------------------


def test_image_manifest_provides_label_patient_split_and_scanner(tmp_path: Path) -> None:
    root = folder(tmp_path / "d", 2)
    lines = (
        "\ufefflabel,file,extra,patient,split,scanner\r\n10,a/case"
        " (1).png,x,Jane,train,GE\r\n9,b/case (1).png,x,Joe,Test,GE\r\n\r\n"
    )
    lines += '9,"a/case (2).png",x,Jane,training,SIEMENS\r\n'
    catalogue = Images(manifest=table(root, lines)).list_samples({}, 0)
    assert catalogue.classes == ("9", "10")
    assert [
        (Path(s.file).parent.name, s.label, s.patient, s.split, s.scanner)
        for s in catalogue.samples
    ] == [
        ("a", 1, "p0001", "train", "GE"),
        ("a", 0, "p0001", "train", "SIEMENS"),
        ("b", 0, "p0002", "test", "GE"),
    ]
    assert Images(manifest=table(root, lines), classes=("10", "9")).list_samples({}, 0).classes == (
        "10",
        "9",
    )


MANIFESTS: dict[str, tuple[str, str | bytes]] = {
    "D35 no label": ("E333", "file,label\na/case (1).png,\n"),
    "D35 label not among the classes": ("E333", "file,label\na/case (1).png,a\nb/case (1).png,q\n"),
    "D36 duplicate file": (
        "E334",
        "file,label\na/case (1).png,a\nb/case (1).png,b\na/../a/case (1).png,b\n",
    ),
    "D36 no label column": ("E334", "file,remark\na/case (1).png,a\n"),
    "D36 no file column": ("E334", "remark,label\na/case (1).png,a\n"),
    "D36 column twice": ("E334", "file,label,label\na/case (1).png,a,b\n"),
    "D36 empty": ("E334", ""),
    "D36 only a header": ("E334", "file,label\n"),
    "D36 ragged": ("E334", "file,label\na/case (1).png,a,b\n"),
    "D36 UTF-16 without a mark": ("E334", "file,label\na/case (1).png,a\n".encode("utf-16-le")),
    "D36 a workbook": ("E334", b"PK\x03\x04file,label\n"),
    "D36 NUL": ("E334", "file,label\na/case (1).png,a\0\n"),
    "D36 cell of 200 kB": ("E334", "file,label\na," + "x" * 200_000 + "\n"),
    "D36 unknown split": ("E334", "file,label,split\na/case (1).png,a,SECRET\n"),
    "D36 half of the patients": (
        "E334",
        "file,label,patient\na/case (1).png,a,SECRET\nb/case (1).png,b,\n",
    ),
    "D36 outside the folder": ("E334", "file,label\n../../etc/passwd,a\n"),
    "D36 absolute path": ("E334", "file,label\n/etc/passwd,a\n"),
    "D01 listed but not there": ("E301", "file,label\na/case (9).png,a\nb/case (1).png,b\n"),
    "D02 one class": ("E302", "file,label\na/case (1).png,a\na/case (2).png,a\n"),
    "D32 a table as image": ("E330", "file,label\ntable.csv,a\n"),
}


@pytest.mark.parametrize(("code", "text"), MANIFESTS.values(), ids=MANIFESTS)
def test_image_source_rejects_malformed_manifest(
    tmp_path: Path, code: str, text: str | bytes
) -> None:
    manifest = table(folder(tmp_path / "d", 2), text)
    classes = ("a", "b") if "label not among" in str(text) or ",q" in str(text) else None
    catch_image_error(
        lambda: list_whole_study(Images(manifest=manifest, classes=classes), {}, 0), code
    )


def test_manifest_error_includes_line_number(tmp_path: Path) -> None:
    manifest = table(
        folder(tmp_path / "d", 2), 'file,label\n"a/case (1).png",a\n\nb/case (1).png,\n'
    )
    assert catch_image_error(lambda: read_manifest(manifest, None), "E333").where == f"{manifest}:4"


def test_duplicate_image_with_conflicting_patient_or_class_is_rejected(tmp_path: Path) -> None:
    root = folder(tmp_path / "d", 2)
    (root / "a" / "case (2).png").write_bytes((root / "b" / "case (1).png").read_bytes())
    catch_image_error(lambda: Images(str(root)).list_samples({}, 0), "E305")
    named = "file,label,patient\na/case (1).png,b,1\na/case (2).png,a,2\nb/case (1).png,a,3\n"
    catch_image_error(lambda: Images(manifest=table(root, named)).list_samples({}, 0), "E305")


def test_block_option_is_rejected_when_manifest_has_patient_column(tmp_path: Path) -> None:
    manifest = table(
        folder(tmp_path / "d", 2), "file,label,patient\na/case (1).png,a,1\nb/case (1).png,b,2\n"
    )
    catch_image_error(lambda: Images(manifest=manifest, block=2).list_samples({}, 0), "E306")


# --- what is refused
# --------------------------------------------------------------------------------------------


def png_header(wide: int, high: int) -> bytes:
    head = b"IHDR" + struct.pack(">LLBBBBB", wide, high, 8, 0, 0, 0, 0)
    data = b"IDAT" + zlib.compress(b"\0" * 100)
    chunks = [head, data, b"IEND"]
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">L", len(c) - 4) + c + struct.pack(">L", zlib.crc32(c)) for c in chunks
    )


def bomb(path: Path) -> None:
    path.write_bytes(png_header(60000, 60000))


def large(path: Path) -> None:
    path.write_bytes(png_header(9000, 9000))


def cmyk(path: Path) -> None:
    Image.fromarray(levels(1)).convert("CMYK").save(path, "JPEG")


def floating(path: Path) -> None:
    Image.fromarray(levels(1).astype(np.float32)).save(path, "TIFF")


def animated(path: Path) -> None:
    frames = [Image.fromarray(levels(i)) for i in range(3)]
    frames[0].save(path, "PNG", save_all=True, append_images=frames[1:])


def pages(path: Path) -> None:
    frames = [Image.fromarray(levels(i)) for i in range(3)]
    frames[0].save(path, "TIFF", save_all=True, append_images=frames[1:])


def tiny(path: Path) -> None:
    Image.fromarray(levels(1, 4)).save(path, "PNG")


def postscript(path: Path) -> None:
    path.write_bytes(b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 99 99\nshowpage\n")


def nothing(path: Path) -> None:
    path.write_bytes(b"")


PICTURES = [bomb, large, cmyk, floating, animated, pages, tiny, postscript, nothing]


@pytest.mark.parametrize("spoil", PICTURES, ids=lambda spoil: spoil.__name__)
def test_image_source_rejects_or_skips_unsupported_image(
    tmp_path: Path, spoil: Callable[[Path], None]
) -> None:
    root = folder(tmp_path / "d", 3)
    spoil(root / "a" / "SECRET.png")
    error = catch_image_error(lambda: Images(str(root)).list_samples({}, 0), "E330")
    assert "file 1 of 7" in error.where
    catalogue = Images(str(root), broken="skip").list_samples({}, 0)
    assert list_counts(catalogue.notes) == ["E330 1 of 7 files", "E306"]
    assert len(catalogue.samples) == 6


def test_image_source_rejects_truncated_image_and_skips_blank_image(tmp_path: Path) -> None:
    root = folder(tmp_path / "d", 3)
    source = Images(str(root))
    samples = source.list_samples({}, 0).samples
    cut = root / "a" / "case (1).png"
    cut.write_bytes(cut.read_bytes()[:200])
    catch_image_error(lambda: source.read(samples), "E330")
    assert "file 1 of 6" in catch_image_error(lambda: source.list_samples({}, 0), "E330").where
    Image.new("L", (24, 24), 7).save(cut)
    catalogue = source.list_samples({}, 0)
    assert catalogue.notes[0].startswith("E332 1 of 6 files ")
    assert len(source.read(catalogue.samples)) == 5


def test_image_source_rejects_missing_empty_or_single_class_folder(tmp_path: Path) -> None:
    catch_image_error(lambda: Images().list_samples({}, 0), "E301")
    catch_image_error(lambda: Images(str(tmp_path / "nowhere")).list_samples({}, 0), "E301")
    catch_image_error(lambda: Images(str(tmp_path)).list_samples({}, 0), "E302")
    Image.fromarray(levels(1)).save(tmp_path / "a.png")
    catch_image_error(lambda: Images(str(tmp_path)).list_samples({}, 0), "E302")
    catch_image_error(
        lambda: list_whole_study(Images(str(folder(tmp_path / "one", 2, ("a",)))), {}, 0), "E302"
    )
    catch_image_error(lambda: Images(manifest=str(tmp_path / "no.csv")).list_samples({}, 0), "E301")


@pytest.mark.slow
def test_fuzzed_image_file_raises_only_data_error(tmp_path: Path) -> None:
    outcomes: Counter[str] = Counter()
    for kind in ("PNG", "JPEG", "TIFF", "BMP", "WEBP"):
        path = tmp_path / "a.png"
        Image.fromarray(levels(1)).save(path, kind)
        sound = path.read_bytes()
        for seed in range(60):
            rng = make_generator(4, "mutant", kind, seed)
            raw = bytearray(sound)
            for at in rng.integers(0, len(raw), 1 + seed % 5):
                raw[at] = rng.integers(256)
            path.write_bytes(raw)
            try:
                read_grey_image(path, 16)
                outcomes["read"] += 1
            except DataError as error:
                outcomes[error.code] += 1
    assert outcomes["read"] > 50, outcomes
    assert outcomes["E330"] > 20, outcomes


def dead_link(path: Path) -> None:
    path.symlink_to("/nowhere/SECRET")


def own_link(path: Path) -> None:
    path.symlink_to(path)


@pytest.mark.parametrize(
    ("make", "code", "says"),
    [
        (dead_link, "E301", "link"),
        (own_link, "E308", "itself"),
        (os.mkfifo, "E308", "pipe"),
    ],
)
def test_image_source_rejects_or_skips_broken_symlink_and_named_pipe(
    tmp_path: Path, make: Callable[[Path], None], code: str, says: str
) -> None:
    root = folder(tmp_path / "d")
    make(root / "a" / "case (3)b.png")
    error = catch_image_error(lambda: Images(str(root)).list_samples({}, 0), code)
    assert error.where.startswith(f"{root}: file 4 of 13")
    assert says in error.problem
    catalogue = Images(str(root), broken="skip").list_samples({}, 0)
    assert len(catalogue.samples) == 12
    finding, _ = catalogue.notes
    assert has_parts(str(finding), f"{code} 1 of 13 files", says)


@pytest.mark.parametrize("name", [b"b\x1b[31m", b"b\xff"])
def test_image_source_rejects_unprintable_class_name(tmp_path: Path, name: bytes) -> None:
    root = folder(tmp_path / "d", classes=("a", os.fsdecode(name)))
    error = catch_image_error(lambda: Images(str(root)).list_samples({}, 0), "E333")
    assert "rename" in error.fix


def test_broken_class_folder_symlink_raises_even_in_skip_mode(tmp_path: Path) -> None:
    root = folder(tmp_path / "d")
    dead_link(root / "c")
    error = catch_image_error(lambda: Images(str(root), broken="skip").list_samples({}, 0), "E301")
    assert "link" in error.problem


# --- the real images
# --------------------------------------------------------------------------------------------


@needs("sars_cov2_ct")
@pytest.mark.slow
def test_image_source_lists_and_reads_real_covid_dataset() -> None:
    source = Images(str(REAL_DATA / "sars_cov2_ct"), block=10)
    catalogue = list_whole_study(source, {}, 0)
    assert catalogue.classes == ("COVID", "NonCOVID")
    assert Counter(s.label for s in catalogue.samples) == {0: 313, 1: 308}
    assert len({s.patient for s in catalogue.samples}) == 57  # 63 blocks, some share near copies
    assert {
        max(n for _, n in group.items())
        for group in [Counter(s.patient for s in catalogue.samples)]
    } == {20}
    cohort = source.read(catalogue.samples[::40])
    assert cohort.pixels.shape == (16, 128, 128)
    assert 0.3 < cohort.images().mean() < 0.9
    named = Images(manifest=str(REAL_DATA / "sars_cov2_ct" / "manifest.csv")).list_samples({}, 0)
    assert named.classes == ("0", "1")


@needs("iqothnccd_ct")
@pytest.mark.slow
def test_image_source_reads_real_lung_cancer_dataset() -> None:
    source = Images(str(REAL_DATA / "iqothnccd_ct"), size=64, block=5)
    catalogue = list_whole_study(source, {}, 0)
    assert catalogue.classes == ("benign", "malignant", "normal")
    assert len(catalogue.samples) == 120
    assert len({s.patient for s in catalogue.samples}) == 20  # near copies link some of 24 blocks
    assert source.read(catalogue.samples[::20]).pixels.shape == (6, 64, 64)

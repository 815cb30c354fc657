import io
import zipfile
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.sources.npz import Npz
from p2pftl.data.sources.whole_study import list_whole_study
from tests.support.data.archives import REAL, catch_archive_error


def sound(channels: int = 0) -> dict[str, np.ndarray]:
    arrays = {}
    for part, count in (("train", 12), ("val", 4), ("test", 6)):
        shape = (count, 16, 16) + ((channels,) if channels else ())
        arrays[f"{part}_images"] = make_generator(5, part).integers(0, 256, shape, dtype=np.uint8)
        arrays[f"{part}_labels"] = (np.arange(count) % 3)[:, None].astype(np.uint8)
    return arrays


def archive(path: Path, arrays: Mapping[str, Any], **changes: Any) -> str:
    kept = {name: value for name, value in {**arrays, **changes}.items() if value is not None}
    np.savez_compressed(path, **kept)
    return str(path)


def test_npz_source_keeps_predefined_splits_and_treats_each_image_as_patient(
    tmp_path: Path,
) -> None:
    catalogue = Npz(archive(tmp_path / "a.npz", sound())).list_samples({}, 0)
    assert catalogue.classes == ("0", "1", "2")
    assert Counter(s.split for s in catalogue.samples) == {"train": 12, "val": 4, "test": 6}
    assert len({s.patient for s in catalogue.samples}) == 22


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
@pytest.mark.parametrize("channels", [0, 1])
def test_npz_source_returns_samples_in_requested_order(
    tmp_path: Path, save: Callable[..., None], channels: int
) -> None:
    arrays = sound(channels)
    save(tmp_path / "a.npz", **arrays)
    arrays = {name: array[..., 0] if array.ndim == 4 else array for name, array in arrays.items()}
    source = Npz(str(tmp_path / "a.npz"), size=16)
    samples = source.list_samples({}, 0).samples
    chosen = [samples[i] for i in (21, 3, 12, 0, 11, 15)]
    cohort = source.read(chosen)
    for pixels, label, sample in zip(cohort.pixels, cohort.labels, chosen, strict=True):
        np.testing.assert_array_equal(pixels, arrays[f"{sample.split}_images"][sample.index])
        assert label == arrays[f"{sample.split}_labels"][sample.index, 0]


def test_npz_source_supports_repeated_sample_in_one_read(tmp_path: Path) -> None:
    source = Npz(archive(tmp_path / "a.npz", sound()), size=16)
    samples = source.list_samples({}, 0).samples
    cohort = source.read([samples[2], samples[5], samples[2]])
    np.testing.assert_array_equal(cohort.pixels[0], cohort.pixels[2])
    np.testing.assert_array_equal(cohort.pixels[0], source.read([samples[2]]).pixels[0])


@pytest.mark.parametrize("channels", [0, 1, 3])
def test_npz_images_are_converted_to_greyscale_and_resized(tmp_path: Path, channels: int) -> None:
    source = Npz(archive(tmp_path / "a.npz", sound(channels)), size=32)
    cohort = source.read(source.list_samples({}, 0).samples)
    assert cohort.pixels.shape == (22, 32, 32)
    assert cohort.pixels.dtype == np.uint8


def test_npz_volumes_are_resized_in_plane_and_keep_slice_count(tmp_path: Path) -> None:
    volumes = make_generator(5, "volumes").integers(0, 256, (4, 9, 16, 16), dtype=np.uint8)
    path = archive(tmp_path / "a.npz", {"train_images": volumes, "train_labels": [0, 1, 0, 1]})
    source = Npz(path, size=16, slices=9)
    samples = source.list_samples({}, 0).samples
    np.testing.assert_array_equal(source.read(samples[::-1]).pixels, volumes[::-1])
    larger = replace(source, size=32).read(samples).pixels
    assert larger.shape == (4, 9, 32, 32)
    np.testing.assert_allclose(larger.mean((2, 3)), volumes.mean((2, 3)), atol=0.5)
    for slices in (None, 16):
        error = catch_archive_error(
            lambda n=slices: Npz(path, slices=n).list_samples({}, 0), "E331"
        )
        assert "slices: 9" in error.fix


def test_npz_label_columns_become_multilabel_targets(tmp_path: Path) -> None:
    labels = np.arange(24).reshape(12, 2) % 3 // 2
    arrays = {"train_images": sound()["train_images"], "train_labels": labels}
    source = Npz(archive(tmp_path / "a.npz", arrays), targets=("a", "b"))
    catalogue = source.list_samples({}, 0)
    assert catalogue.classes == ("a", "b")
    np.testing.assert_array_equal(source.read(catalogue.samples).targets, labels)
    for wrong in (labels * 2, labels[:, :1]):
        archive(tmp_path / "a.npz", arrays, train_labels=wrong)
        catch_archive_error(lambda: source.list_samples({}, 0), "E333")


def test_npz_checksum_depends_on_pixels_and_labels_but_not_file_name(tmp_path: Path) -> None:
    def compute(name: str, **changes: Any) -> str:
        return Npz(archive(tmp_path / name, sound(), **changes)).list_samples({}, 0).checksum

    images = sound()["test_images"]
    images[5, 15, 15] ^= 1
    first = compute("a.npz")
    assert first == compute("b.npz")
    assert first != compute("a.npz", test_images=images)
    assert first != compute("a.npz", val_labels=np.ones(4, np.uint8))


def test_npz_archive_is_decompressed_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = Npz(archive(tmp_path / "a.npz", sound()), size=16)
    catalogue = source.list_samples({}, 0)
    monkeypatch.delattr(zipfile, "ZipFile")
    assert source.list_samples({}, 0) == catalogue
    np.testing.assert_array_equal(
        source.read(catalogue.samples[:12]).pixels, sound()["train_images"]
    )


def test_npz_class_names_must_cover_all_labels(tmp_path: Path) -> None:
    path = archive(tmp_path / "a.npz", sound())
    assert Npz(path, classes=("x", "y", "z", "never")).list_samples({}, 0).classes == (
        "x",
        "y",
        "z",
        "never",
    )
    catch_archive_error(lambda: Npz(path, classes=("x", "y")).list_samples({}, 0), "E333")


BAD: dict[str, tuple[str, dict[str, Any]]] = {
    "no train images": ("E330", {"train_images": None}),
    "no labels": ("E333", {"val_labels": None}),
    "D35 fewer labels than images": ("E333", {"train_labels": np.zeros(11, np.uint8)}),
    "D35 several labels per image": ("E333", {"train_labels": np.zeros((12, 14), np.uint8)}),
    "D35 labels that are text": ("E333", {"train_labels": np.array(["a"] * 12)}),
    "D35 labels that are fractions": ("E333", {"train_labels": np.full(12, 0.5)}),
    "D35 negative label": ("E333", {"train_labels": np.arange(12) - 1}),
    "a label of a trillion": ("E333", {"train_labels": np.arange(12) * 10**12}),
    "D02 one class": (
        "E302",
        {
            f"{part}_labels": np.zeros(n, np.uint8)
            for part, n in (("train", 12), ("val", 4), ("test", 6))
        },
    ),
    "D33 volumes": ("E331", {"train_images": np.zeros((12, 16, 16, 16), np.uint8)}),
    "D33 vectors": ("E331", {"train_images": np.zeros((12, 256), np.uint8)}),
    "D34 floating point": ("E331", {"train_images": np.full((12, 16, 16), np.nan)}),
    "D33 4 x 4 pixels": ("E331", {"train_images": np.zeros((12, 4, 4), np.uint8)}),
    "Fortran order": ("E331", {"train_images": np.asfortranarray(sound()["train_images"])}),
    "pickle": ("E330", {"train_labels": np.array([{"a": 1}] * 12, object)}),
}


@pytest.mark.parametrize(("code", "changes"), BAD.values(), ids=BAD)
def test_npz_source_rejects_invalid_arrays(
    tmp_path: Path, code: str, changes: dict[str, Any]
) -> None:
    path = archive(tmp_path / "a.npz", sound(), **changes)
    catch_archive_error(lambda: list_whole_study(Npz(path), {}, 0), code)


def test_npz_source_rejects_missing_or_non_npz_file(tmp_path: Path) -> None:
    catch_archive_error(lambda: Npz(str(tmp_path / "no.npz")).list_samples({}, 0), "E301")
    catch_archive_error(lambda: Npz(str(tmp_path)).list_samples({}, 0), "E308")
    for content in (b"", b"nothing", b"\x93NUMPY\x01\x00"):
        (tmp_path / "b.npz").write_bytes(content)
        catch_archive_error(lambda: Npz(str(tmp_path / "b.npz")).list_samples({}, 0), "E330")


def test_npz_source_rejects_header_declaring_huge_array(
    tmp_path: Path,
) -> None:
    head = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        head, {"descr": "|u1", "fortran_order": False, "shape": (4_000_000, 4096, 4096)}
    )
    labels = io.BytesIO()
    np.lib.format.write_array_header_1_0(
        labels, {"descr": "|u1", "fortran_order": False, "shape": (4_000_000,)}
    )
    with zipfile.ZipFile(tmp_path / "a.npz", "w") as file:
        file.writestr("train_images.npy", head.getvalue())
        file.writestr("train_labels.npy", labels.getvalue())
    catch_archive_error(lambda: Npz(str(tmp_path / "a.npz")).list_samples({}, 0), "E330")


@pytest.mark.slow
def test_npz_source_rejects_decompression_bomb(tmp_path: Path) -> None:
    path = archive(
        tmp_path / "a.npz",
        sound(),
        train_images=np.zeros((1300, 256, 256), np.uint8),
        train_labels=np.arange(1300) % 3,
    )
    catch_archive_error(lambda: Npz(path).list_samples({}, 0), "E330")


def test_npz_source_rejects_file_changed_after_listing(tmp_path: Path) -> None:
    path = archive(tmp_path / "a.npz", sound())
    samples = Npz(path).list_samples({}, 0).samples
    archive(tmp_path / "a.npz", {name: value[:3] for name, value in sound().items()})
    catch_archive_error(lambda: Npz(path).read(samples), "E330")


@pytest.mark.slow
def test_fuzzed_npz_file_raises_only_data_error(tmp_path: Path) -> None:
    path = Path(archive(tmp_path / "a.npz", sound()))
    raw, outcomes = path.read_bytes(), Counter[str]()
    for seed in range(200):
        rng = make_generator(6, "mutant", seed)
        mutant = bytearray(raw)
        for at in rng.integers(0, len(raw), 1 + seed % 5):
            mutant[at] = rng.integers(256)
        path.write_bytes(mutant)
        try:
            source = Npz(str(path))
            source.read(source.list_samples({}, 0).samples)
            outcomes["read"] += 1
        except DataError as error:
            outcomes[error.code] += 1
    assert outcomes["E330"] > 50, outcomes


@pytest.mark.skipif(
    not REAL.is_file(), reason="the real archive ($P2PFTL_DATA/pneumoniamnist) is not here"
)
@pytest.mark.slow
def test_real_npz_archive_reads_same_as_numpy_load() -> None:
    source = Npz(str(REAL))
    samples = source.list_samples({}, 0).samples
    assert Counter(s.split for s in samples) == {"train": 4708, "val": 524, "test": 624}
    with np.load(REAL) as oracle:
        chosen = [s for s in samples if s.split == "val"]
        np.testing.assert_array_equal(source.read(chosen).pixels, oracle["val_images"])
        np.testing.assert_array_equal(source.read(chosen).labels, oracle["val_labels"][:, 0])


def test_npz_source_rejects_truncated_uncompressed_array(
    tmp_path: Path,
) -> None:
    arrays = sound()
    np.savez(tmp_path / "a.npz", **arrays)
    samples = Npz(str(tmp_path / "a.npz"), size=16).list_samples({}, 0).samples
    with (
        zipfile.ZipFile(tmp_path / "a.npz") as whole,
        zipfile.ZipFile(tmp_path / "b.npz", "w") as part,
    ):
        for name in whole.namelist():
            content = whole.read(name)
            part.writestr(name, content[:-256] if name == "train_images.npy" else content)
    moved = [replace(sample, file=str(tmp_path / "b.npz")) for sample in samples]
    assert "train_images" in str(
        catch_archive_error(lambda: Npz(str(tmp_path / "b.npz"), size=16).read(moved[:1]), "E330")
    )

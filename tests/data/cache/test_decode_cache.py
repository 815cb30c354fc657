"""Test the cache of decoded files: invalidation, cleanup and permissions."""

import mmap
import os
import resource
import shutil
import stat
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import psutil
import pytest
from PIL import Image
from typer.testing import CliRunner

from p2pftl.core.errors import DataError, UsageError
from p2pftl.core.utils.progress import Activity
from p2pftl.core.utils.workers import map_in_processes
from p2pftl.data.cache import decode_cache, entry_file
from p2pftl.data.dicom.decoders import HeaderDecoder
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.images import Images
from tests.support.cases import keep_fast
from tests.support.cli.app import app
from tests.support.data.hospital import draw_slice, make_enhanced, make_slice, save, write_studies


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("P2PFTL_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture
def source(tmp_path: Path, cache: Path) -> Dicom:
    root = write_studies(tmp_path / "studies", 4, slices=2)
    (root / "1" / "1.dcm").rename(root / "1" / "IM1")  # as a PACS names them
    scout = make_slice(draw_slice(9), 2, 2, ImageType=["ORIGINAL", "PRIMARY", "LOCALIZER"])
    save(scout, root / "scout")
    save(make_enhanced([make_slice(draw_slice(k), 5, 1, k) for k in (1, 2)]), root / "e.dcm")
    return Dicom(str(root), size=16, label="kernel")


@pytest.fixture
def opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The files of the data set that are opened, by their paths below it."""
    names, open_path = set[str](), Path.open

    def spy(path: Path, *arguments, **options):
        if path.is_relative_to(tmp_path / "studies"):
            names.add(str(path.relative_to(tmp_path / "studies")))
        return open_path(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", spy)
    return names


def read_all(source: Dicom | Images) -> tuple[object, bytes]:
    catalogue = source.list_samples({}, 0)
    return catalogue, source.read(catalogue.samples).pixels.tobytes()


def list_entries(cache: Path, decoder: str = "*") -> list[Path]:
    return sorted(cache.glob(f"decoded/*/{decoder}/*"))


def test_decode_cache_hit_returns_same_data_without_opening_source_files(
    source: Dicom, opened: set[str]
) -> None:
    first = read_all(source)
    assert len(opened) == 10
    opened.clear()
    assert read_all(source) == first
    assert not opened
    assert read_all(replace(source, cache_folder=None)) == first


def test_decode_cache_rereads_only_new_and_changed_files(source: Dicom, opened: set[str]) -> None:
    root, before = Path(source.path), read_all(source)
    changed = root / "2" / "1.dcm"
    status = changed.stat()
    save(make_slice(draw_slice(77), 2, 1, 1), changed)
    os.utime(changed, ns=(status.st_atime_ns, status.st_mtime_ns))  # as `cp -p` leaves it
    assert changed.stat().st_size == status.st_size
    save(make_slice(draw_slice(78), 2, 1, 3), root / "2" / "3.dcm")
    opened.clear()
    after = read_all(source)
    assert opened == {"2/1.dcm", "2/3.dcm"}
    assert after == read_all(replace(source, cache_folder=None)) != before


def test_decode_cache_is_keyed_by_preprocessing_settings(tmp_path: Path, cache: Path) -> None:
    for k in range(4):
        (folder := tmp_path / "pictures" / "ab"[k % 2]).mkdir(parents=True, exist_ok=True)
        pixels = np.random.default_rng(k).integers(0, 2**16, (20, 40), np.uint16)
        Image.fromarray(pixels).save(folder / f"{k}.png")
    plain = Images(str(tmp_path / "pictures"), size=16)
    others = {"size": 20}, {"stretch": False}, {"window": (30000, 40000)}
    sources = [plain, *(replace(plain, **change) for change in others)]
    results = [read_all(one)[1] for one in sources]
    assert results == [read_all(replace(one, cache_folder=None))[1] for one in sources]
    assert len(set(results)) == 4


DAMAGES = {
    "empty": lambda content: b"",
    "torn": lambda content: content[:-70],
    "zeros": lambda content: bytes(len(content)),
    "huge head": lambda content: b"\xff" * 4 + content[4:],
    "bit in the head": lambda content: content[:40] + bytes([content[40] ^ 1]) + content[41:],
    "bit in the pixels": lambda content: content[:-9] + bytes([content[-9] ^ 1]) + content[-8:],
}


@pytest.mark.parametrize("damage", keep_fast(DAMAGES, "empty"))
def test_decode_cache_rebuilds_corrupt_entry(source: Dicom, cache: Path, damage: str) -> None:
    expected = read_all(source)
    sound = {entry: entry.read_bytes() for entry in list_entries(cache, "SliceDecoder")}
    for entry in list_entries(cache):
        entry.write_bytes(DAMAGES[damage](entry.read_bytes()))
    assert read_all(source) == expected
    assert {entry: entry.read_bytes() for entry in sound} == sound


def test_decode_cache_recovers_from_deletion_during_run(source: Dicom, cache: Path) -> None:
    catalogue, pixels = read_all(source)
    shutil.rmtree(cache)
    assert source.read(catalogue.samples).pixels.tobytes() == pixels


def test_decode_cache_purges_entries_of_deleted_patient(source: Dicom, cache: Path) -> None:
    read_all(replace(source, size=20))
    read_all(source)
    assert any(b"1.2.3.1.1" in entry.read_bytes() for entry in list_entries(cache))
    shutil.rmtree(Path(source.path, "3"))
    read_all(source)
    assert len(list_entries(cache, "SliceDecoder")) == 2 * 7
    assert not any(b"1.2.3.1.1" in entry.read_bytes() for entry in list_entries(cache))


def test_decode_cache_purges_deleted_patient_for_all_decoders(source: Dicom, cache: Path) -> None:
    read_all(source)
    shutil.rmtree(Path(source.path, "3"))
    source.open_cache().decode_and_index(HeaderDecoder(), [])
    assert not any(b"studies/3/" in entry.read_bytes() for entry in list_entries(cache))
    assert len(list_entries(cache, "SliceDecoder")) == 7


def test_cache_inside_data_folder_is_not_read_as_data(
    source: Dicom, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("P2PFTL_CACHE", f"{source.path}/cache")
    assert read_all(source) == read_all(source)


def test_cache_falls_back_to_private_temp_folder_without_home_directory(
    source: Dicom, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("P2PFTL_CACHE")
    monkeypatch.setenv("HOME", "/proc/none")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    read_all(source)
    (cache,) = tmp_path.glob("p2pftl-cache-*")
    assert list_entries(cache)
    assert stat.S_IMODE(cache.stat().st_mode) == 0o700


def test_only_the_owner_can_read_the_cache(source: Dicom, cache: Path) -> None:
    umask = os.umask(0)
    try:
        read_all(source)
    finally:
        os.umask(umask)
    assert {stat.S_IMODE(path.stat().st_mode) for path in (cache, *cache.rglob("*"))} == {
        0o700,
        0o600,
    }


def test_a_large_cohort_is_memory_mapped(source: Dicom, cache: Path) -> None:
    large = replace(source, size=512)
    samples = large.list_samples({}, 0).samples
    pixels = large.read(samples).pixels
    assert isinstance(pixels.base, mmap.mmap)
    np.testing.assert_array_equal(pixels, replace(large, cache_folder=None).read(samples).pixels)


@contextmanager
def limit_file_size(size: int) -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("room", [2**16, 2**21])  # too little for an entry, and for a cohort
def test_decode_cache_raises_on_full_disk_even_when_skipping_bad_files(
    source: Dicom, cache: Path, room: int
) -> None:
    source = replace(source, size=512, broken="skip")
    with limit_file_size(room), pytest.raises(DataError) as caught:
        read_all(source)
    assert (caught.value.code, caught.value.where) == ("E509", str(cache))
    assert not [*cache.rglob("*.part")]
    assert read_all(source) == read_all(replace(source, cache_folder=None))


@pytest.mark.slow
def test_parallel_decoding_matches_serial_and_reports_progress(
    tmp_path: Path, cache: Path, monkeypatch: pytest.MonkeyPatch, opened: set[str]
) -> None:
    root = write_studies(tmp_path / "studies", 4)
    (root / "bad.dcm").write_bytes(b"")
    source, seen = Dicom(str(root), size=16, label="kernel", broken="skip"), []
    expected = read_all(replace(source, cache_folder=None))
    monkeypatch.setattr(decode_cache, "SERIAL_SECONDS", 0)
    monkeypatch.setattr(Activity, "update", lambda _, *counts: seen.append(counts))
    opened.clear()
    assert read_all(source) == expected
    assert opened == {"1/1.dcm"}  # the others were read elsewhere
    assert seen == [(k, total) for total in (5, 4) for k in range(total)]


def test_map_in_processes_raises_when_worker_dies() -> None:
    with pytest.raises(UsageError, match="E610"):
        list(map_in_processes(os._exit, [1, 1, 1]))


def test_cache_command_lists_and_clears_entries_but_keeps_unrelated_files(
    source: Dicom, cache: Path, tmp_path: Path
) -> None:
    other = Dicom(str(write_studies(tmp_path / "other", 2)), size=16, label="kernel")
    read_all(source), read_all(other)
    (foreign := cache / "features" / "mine" / "a.txt").parent.mkdir(parents=True)
    foreign.touch()

    def call(*arguments: str, code: int = 0) -> str:
        result = CliRunner().invoke(app, ["cache", *arguments])
        assert result.exit_code == code, result.output
        return result.output

    assert all(text in call() for text in (str(cache), source.path, other.path))
    call("clear", "nothing", code=2)
    call("clear", other.path)
    assert (source.path in call("list"), other.path in call()) == (True, False)
    assert "empty" in call("--site", str(tmp_path / "other"))
    call("clear")
    assert [path for path in cache.rglob("*") if path.is_file()] == [foreign]
    assert len([*Path(source.path).rglob("*.dcm")]) == 8


def test_mapped_entries_stay_readable_without_open_files(tmp_path: Path) -> None:
    file = tmp_path / "entry"
    pixels = np.ones(entry_file.MAPPED_FROM, np.uint8)
    file.write_bytes(b"".join(entry_file.pack_entry({}, {"pixels": pixels})))
    entry = entry_file.read_entry(str(file))
    assert entry is not None
    assert str(file) not in [opened.path for opened in psutil.Process().open_files()]
    file.unlink()
    np.testing.assert_array_equal(entry[1]["pixels"], pixels)


def test_large_entry_is_verified_once_and_again_after_a_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "entry"
    pixels = np.ones(entry_file.MAPPED_FROM, np.uint8)
    content = b"".join(entry_file.pack_entry({}, {"pixels": pixels}))
    file.write_bytes(content)
    time.sleep(2 * entry_file.CLOCK_TICK)
    checksum = Mock(wraps=zlib.crc32)
    monkeypatch.setattr(zlib, "crc32", checksum)
    assert all(entry_file.read_entry(str(file)) for _ in range(3))
    assert [len(call.args[0]) for call in checksum.call_args_list].count(pixels.size) == 1
    file.write_bytes(content[:-1] + b"x")
    assert entry_file.read_entry(str(file)) is None

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from p2pftl.core.errors import DataError, UsageError
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.hospital.monitor.watch import (
    FolderWatcher,
    IngestTotals,
    collect_ingest_totals,
    watch_folder,
)
from p2pftl.scanner.state.log import load_device_log
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX
from tests.support.cases import slow
from tests.support.data.ct_file import SECRET, encode
from tests.support.scanner.ct_headers import drop, event, image, report, save
from tests.support.waiting import PATIENCE

NOW = 1_709_300_000.0
ROOT = Path(__file__).parents[3]
unprivileged = pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")


class WatchedFolder:
    """A watched folder that is looked at by hand; every look is a second later."""

    def __init__(self, tmp_path: Path) -> None:
        self.folder, self.out, self.tick = tmp_path / "in", tmp_path / "out", 0.0
        self.folder.mkdir(exist_ok=True)
        self.open()

    def open(self) -> None:
        self.intake = DicomIngest(self.out)
        self.watch = FolderWatcher(self.folder, self.intake)

    def close(self) -> None:
        self.intake.store.close()

    def look(self, times: int = 1) -> int:
        taken = 0
        for _ in range(times):
            self.tick += 1
            taken += self.watch.poll(NOW + self.tick, self.tick)
            self.intake.finish_series(NOW + self.tick)
            self.intake.commit()
        return taken

    @property
    def found(self) -> IngestTotals:
        return collect_ingest_totals(self.intake)


@pytest.fixture
def watched_folder(tmp_path: Path) -> Iterator[WatchedFolder]:
    with closing(WatchedFolder(tmp_path)) as watched:
        yield watched


def test_watcher_ingests_file_once_unchanged_for_two_polls(watched_folder: WatchedFolder) -> None:
    drop(watched_folder.folder, "a.dcm", image())
    assert watched_folder.look() == 0
    assert watched_folder.watch.pending_file_count == 1
    assert watched_folder.look() == 1
    assert watched_folder.look(5) == 0
    assert watched_folder.found.images == 1


def test_watcher_waits_until_file_stops_growing(watched_folder: WatchedFolder) -> None:
    whole = encode(image())
    for share in range(1, 6):
        (watched_folder.folder / "a.dcm").write_bytes(whole[: len(whole) * share // 5])
        assert watched_folder.look() == 0
    assert watched_folder.look() == 1
    assert watched_folder.found.refused == {}


def test_watcher_rejects_truncated_file_and_ingests_it_once_complete(
    watched_folder: WatchedFolder,
) -> None:
    drop(watched_folder.folder, "a.dcm", image(), -50)
    watched_folder.look(5)
    assert watched_folder.found.refused == {"E312": 1}
    drop(watched_folder.folder, "a.dcm", image())
    watched_folder.look(3)
    assert (watched_folder.found.images, watched_folder.found.refused) == (1, {})


def test_watcher_ignores_temporary_files_hidden_files_and_symlinks(
    watched_folder: WatchedFolder, tmp_path: Path
) -> None:
    for number, name in enumerate((".a.dcm", "b.dcm.part", "c.tmp", "d.filepart", ".hidden/e.dcm")):
        drop(watched_folder.folder, name, image(number))
    outside = drop(tmp_path / "outside", "f.dcm", image(9))
    (watched_folder.folder / "link.dcm").symlink_to(outside)
    (watched_folder.folder / "linked").symlink_to(outside.parent)
    (watched_folder.folder / "loop").symlink_to(watched_folder.folder)
    os.mkfifo(watched_folder.folder / "pipe.dcm")
    assert watched_folder.look(4) == 0
    assert watched_folder.found.set_aside == {"ignored": 9}
    (watched_folder.folder / "b.dcm.part").rename(watched_folder.folder / "b.dcm")
    assert watched_folder.look(2) == 1


def test_watcher_tracks_created_and_deleted_subfolders(watched_folder: WatchedFolder) -> None:
    for number in range(4):
        drop(watched_folder.folder / "a" / str(number), "x.dcm", image(number))
        watched_folder.look(4)
    assert watched_folder.found.images == 4
    shutil.rmtree(watched_folder.folder / "a")
    watched_folder.look(4)
    drop(watched_folder.folder / "a" / "7", "x.dcm", image(7))
    watched_folder.look(4)
    assert watched_folder.found.images == 5


def test_watcher_ignores_renamed_file_and_counts_copy_as_duplicate(
    watched_folder: WatchedFolder,
) -> None:
    drop(watched_folder.folder, "a.dcm", image())
    drop(watched_folder.folder, "broken.dcm", image(), 300)
    watched_folder.look(3)
    (watched_folder.folder / "a.dcm").rename(watched_folder.folder / "b.dcm")
    (watched_folder.folder / "broken.dcm").rename(watched_folder.folder / "broken too.dcm")
    assert watched_folder.look(4) == 0
    shutil.copy(watched_folder.folder / "b.dcm", watched_folder.folder / "c.dcm")
    assert watched_folder.look(4) == 1
    assert (
        watched_folder.found.images,
        watched_folder.found.again,
        watched_folder.found.refused,
    ) == (1, 1, {"E311": 1})


def test_watcher_ingests_new_image_that_replaces_existing_file(
    watched_folder: WatchedFolder,
) -> None:
    for number in range(5):
        new = drop(watched_folder.folder, "new.part", image(number))
        new.replace(watched_folder.folder / "a.dcm")
        watched_folder.look(3)
    assert watched_folder.found.images == 5


def test_watcher_does_not_recount_touched_file(watched_folder: WatchedFolder) -> None:
    path = drop(watched_folder.folder, "a.dcm", image())
    watched_folder.look(3)
    path.write_bytes(path.read_bytes())
    os.utime(path, (0, 0))
    watched_folder.look(4)
    assert (watched_folder.found.images, watched_folder.found.again) == (1, 0)


def test_watcher_full_rescan_finds_file_when_folder_mtime_is_unchanged(
    watched_folder: WatchedFolder,
) -> None:
    drop(watched_folder.folder, "a.dcm", image(1))
    watched_folder.look(10)
    about = watched_folder.folder.stat()
    drop(watched_folder.folder, "b.dcm", image(2))
    os.utime(
        watched_folder.folder, ns=(about.st_atime_ns, about.st_mtime_ns)
    )  # a disk with a coarse clock
    assert watched_folder.look(40) == 1


def test_watcher_does_not_rescan_unchanged_folders_on_every_poll(
    watched_folder: WatchedFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(20):
        drop(watched_folder.folder / str(number), "x.dcm", image(number))
    watched_folder.look(31)  # a sweep has just been
    listed = []
    real = os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: (listed.append(path), real(path))[1])
    watched_folder.look(10)
    assert listed == []


def test_watcher_ingests_files_with_past_or_future_mtime(watched_folder: WatchedFolder) -> None:
    for number, year in enumerate((-30, -1, 1, 30)):
        path = drop(watched_folder.folder, f"{number}.dcm", image(number))
        os.utime(path, (time.time() + year * 3e7,) * 2)
    assert watched_folder.look(2) == 4


def test_watcher_resumes_after_restart_without_double_counting(
    watched_folder: WatchedFolder,
) -> None:
    for number in range(4):
        drop(watched_folder.folder, f"{number}.dcm", image(number))
    drop(watched_folder.folder, "broken.dcm", image(8), -1)
    watched_folder.look(3)
    before = watched_folder.found
    watched_folder.close()
    watched_folder.open()
    watched_folder.watch.poll(NOW, 0.0)
    assert watched_folder.look(4) == 0
    assert watched_folder.found == before
    drop(watched_folder.folder, "9.dcm", image(9))
    watched_folder.look(3)
    assert watched_folder.found.images == 5


def test_watcher_ingests_all_files_when_backlog_exceeds_pending_limit(
    watched_folder: WatchedFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pftl.hospital.monitor.watch.MAX_PENDING_FILES", 7)
    for number in range(30):
        drop(watched_folder.folder, f"{number:02}.dcm", image(number))
    most = 0
    for _ in range(40):
        watched_folder.look()
        most = max(most, watched_folder.watch.pending_file_count)
    assert most == 7
    assert watched_folder.found.images == 30


@unprivileged
def test_watcher_rejects_unreadable_file_and_ingests_it_once_readable(
    watched_folder: WatchedFolder,
) -> None:
    path = drop(watched_folder.folder, "a.dcm", image())
    path.chmod(0)
    watched_folder.look(4)
    assert watched_folder.found.refused == {"E307": 1}
    path.chmod(0o600)
    watched_folder.look(4)
    assert (watched_folder.found.images, watched_folder.found.refused) == (1, {})


@unprivileged
def test_watcher_counts_unreadable_folder_as_one_error(watched_folder: WatchedFolder) -> None:
    drop(watched_folder.folder / "shut", "a.dcm", image())
    (watched_folder.folder / "shut").chmod(0)
    watched_folder.look(5)
    assert watched_folder.found.refused == {"E307": 1}
    (watched_folder.folder / "shut").chmod(0o700)
    watched_folder.look(4)
    assert watched_folder.found.images == 1


def test_watcher_records_io_error_as_rejected_file(
    watched_folder: WatchedFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    drop(watched_folder.folder, "a.dcm", image())

    def failing(path: Path, *_: object) -> object:
        raise OSError(5, f"I/O error on {SECRET}", str(path))

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", failing)
        watched_folder.look(3)
    assert watched_folder.found.refused == {"E307": 1}


def test_watcher_survives_deletion_and_recreation_of_folder(watched_folder: WatchedFolder) -> None:
    drop(watched_folder.folder, "a.dcm", image(1))
    watched_folder.look(3)
    shutil.rmtree(watched_folder.folder)
    assert watched_folder.look(3) == 0
    drop(watched_folder.folder, "b.dcm", image(2))
    watched_folder.look(3)
    assert watched_folder.found.images == 2


def test_watcher_rejects_invalid_input_folder_and_output_inside_input(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for name in ("nowhere", "file"):
        with pytest.raises(DataError, match="E301"):
            watch_folder(tmp_path / name, tmp_path / "out", once=True)
    (tmp_path / "in").mkdir()
    for out in ("in", "in/twins"):
        with pytest.raises(UsageError, match="E602"):
            watch_folder(tmp_path / "in", tmp_path / out, once=True)


# ---------------------------------------------------------------------- the loop


def test_watch_once_ingests_existing_files_and_prints_totals(tmp_path: Path) -> None:
    for number in range(5):
        drop(tmp_path / "in", f"{SECRET}{number}.dcm", image(number, z=2.0 * number))
    save(report([event()], study=2), tmp_path / "in")
    drop(tmp_path / "in", f"{SECRET}.dcm", image(), 300)
    (tmp_path / "in" / f"{SECRET}.txt").write_text(SECRET)
    said: list[str] = []
    found = watch_folder(tmp_path / "in", tmp_path / "out", every=0.01, once=True, say=said.append)
    assert (found.images, found.reports, found.refused, found.other) == (5, 1, {"E311": 1}, 1)
    assert found.twins == {"siemens-1": 5}
    assert (
        load_device_log(tmp_path / "out" / f"siemens-1{DEVICE_LOG_SUFFIX}").state.get(
            "tube.exposures"
        )
        == 2
    )
    assert any(line.startswith("refused 1 (E311)") for line in said)
    assert not any(SECRET in line or str(tmp_path) in line for line in said)


def test_watcher_exits_and_releases_lock_on_stop_event(tmp_path: Path) -> None:
    drop(tmp_path / "in", "a.dcm", image())
    stop = threading.Event()
    said: list[str] = []
    thread = threading.Thread(
        target=watch_folder,
        args=(tmp_path / "in", tmp_path / "out"),
        kwargs={"every": 0.01, "stop": stop, "say": said.append},
    )
    thread.start()
    while not said:
        time.sleep(0.01)
    stop.set()
    thread.join(PATIENCE)
    assert not thread.is_alive()
    with DicomIngest(tmp_path / "out"):
        """The twins are free again."""


WATCHING = """
import sys
from pathlib import Path
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX
from p2pftl.hospital.monitor.watch import watch_folder
print("ready", flush=True)
folders = Path(sys.argv[1]), Path(sys.argv[2])
watch_folder(*folders, every=0.01, series_timeout=0.0, report_timeout=0.0, say=print)
"""


def watching(tmp_path: Path) -> subprocess.Popen[str]:
    words = [sys.executable, "-c", WATCHING, str(tmp_path / "in"), str(tmp_path / "out")]
    process = subprocess.Popen(
        words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=ROOT
    )
    assert process.stdout
    assert process.stdout.readline() == "ready\n"
    return process


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.slow
def test_watcher_exits_cleanly_and_prints_totals_on_sigint_or_sigterm(
    tmp_path: Path, number: int
) -> None:
    drop(tmp_path / "in", "a.dcm", image())
    process = watching(tmp_path)
    while not (tmp_path / "out" / f"siemens-1{DEVICE_LOG_SUFFIX}").exists():
        time.sleep(0.01)
    process.send_signal(number)
    said, errors = process.communicate(timeout=PATIENCE)
    assert process.returncode == 0
    assert errors == ""
    assert said.splitlines()[-2:] == [
        "1 image (0 of phantoms), 0 dose reports, 0 came again",
        "siemens-1: 1 image",
    ]


@pytest.mark.parametrize("moments", [[0.15], slow([0.05, 0.15, 0.3])])
@pytest.mark.slow
def test_watcher_counts_each_file_once_after_sigkill_and_restart(
    tmp_path: Path, moments: list[float]
) -> None:
    for number in range(300):
        drop(
            tmp_path / "in",
            f"{number}.dcm",
            image(
                number % 280,
                series=number % 280 % 3,
                z=float(number),
                hour=f"10{number % 280 % 3}500",
            ),
        )
    for moment in moments:
        process = watching(tmp_path)
        time.sleep(moment)
        process.kill()
        process.communicate()
    found = watch_folder(
        tmp_path / "in", tmp_path / "out", every=0.01, once=True, say=lambda line: None
    )
    assert (found.images, found.again) == (280, 20)
    assert (
        load_device_log(tmp_path / "out" / f"siemens-1{DEVICE_LOG_SUFFIX}").state.get("sync.images")
        == 280
    )


# ---------------------------------------------------------------------- each file counts once


DROPPING = """
import os, sys, time
from pathlib import Path
from tests.support.scanner.ct_headers import drop, image
from tests.support.data.ct_file import SECRET, encode, text, text
folder = Path(sys.argv[1])
MR = {0x00080060: ("CS", text("MR"))}
KV = {0x00180060: ("DS", text(SECRET))}
for n in range(int(sys.argv[2])):
    kind, where, name = n % 20, folder / f"{SECRET}{n % 7}" / str(n % 3), f"{SECRET}-{n}.dcm"
    tags = image(n, series=n % 5, serial=str(n % 4), z=float(n), hour=f"10{n % 5}000")
    if kind == 0: drop(where, name, tags, 0)
    elif kind == 1: drop(where, name, tags, 400)
    elif kind == 2: drop(where, name, tags, -60)
    elif kind == 3: drop(where, name, {**tags, **MR})
    elif kind == 4: drop(where, name, {**tags, **KV})
    elif kind == 5:
        k = n + 1
        copy = image(k, series=k % 5, serial=str(k % 4), z=float(k), hour=f"10{k % 5}000")
        drop(where, name, copy)
    elif kind == 7: drop(where, name + ".part", tags).rename(where / name)
    elif kind == 8:
        whole = encode(tags)
        where.mkdir(parents=True, exist_ok=True)
        with (where / name).open("wb") as file:
            for part in (whole[:500], whole[500:]):
                file.write(part); file.flush(); time.sleep(0.002)
    else: drop(where, name, tags)
"""


@pytest.mark.parametrize("count", [200, slow(1000)])
@pytest.mark.slow
def test_watcher_counts_concurrently_written_files_exactly_once(
    count: int, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    watched_folder = WatchedFolder(tmp_path)
    other = subprocess.Popen(
        [sys.executable, "-c", DROPPING, str(watched_folder.folder), str(count)], cwd=ROOT
    )
    meanwhile = 0
    while (
        (running := other.poll() is None)
        or watched_folder.look()
        or watched_folder.watch.pending_file_count
    ):
        meanwhile += watched_folder.look() if running else 0
        time.sleep(0.02)
    assert other.returncode == 0
    assert meanwhile > 0
    found = watched_folder.found
    each = count // 20
    assert found.refused == dict.fromkeys(("E310", "E311", "E312", "E319"), each)
    assert list(found.odd_values.values()) == [each]
    assert (found.images, found.again) == (15 * each, each)  # kind 5 is a copy of kind 6
    assert sum(found.twins.values()) == 15 * each
    assert len(found.twins) == 4
    watched_folder.close()
    for path in watched_folder.out.glob(f"*{DEVICE_LOG_SUFFIX}"):
        assert (
            load_device_log(path).state.get("sync.images")
            == found.twins[path.name.removesuffix(DEVICE_LOG_SUFFIX)]
        )
    written = (
        b"".join(path.read_bytes() for path in watched_folder.out.iterdir())
        + "".join((*capfd.readouterr(), *found.format_lines())).encode()
    )
    assert SECRET.encode() not in written
    assert str(watched_folder.folder).encode() not in written

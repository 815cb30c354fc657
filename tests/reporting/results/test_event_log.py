"""The event log on disk."""

import itertools
import os
import signal
import subprocess
import sys
from pathlib import Path

import msgpack
import pytest

from p2pftl.core import events
from p2pftl.core.errors import CheckpointError
from p2pftl.reporting.results.event_log import EventRecorder, compute_event_digest, read_events
from tests.support.reporting.staged import staged


def write_events(path, stream, clock=None):
    with EventRecorder(path, *([clock] if clock else [])) as sink:
        for event in stream:
            sink(event)
    return sink


def test_event_log_round_trip_is_exact(tmp_path):
    stream = staged()
    write_events(tmp_path / "run" / "events.msgpack", stream)
    back = [event for _, event in read_events(tmp_path / "run" / "events.msgpack")]
    assert list(map(events.pack_event, back)) == list(map(events.pack_event, stream))


def test_event_digest_ignores_wall_clock_but_depends_on_event_order(tmp_path):
    stream = staged()
    slow, fast = itertools.count(0, 7), itertools.count(0, 1)
    first = write_events(tmp_path / "a", stream, lambda: float(next(slow))).digest
    second = write_events(tmp_path / "b", stream, lambda: float(next(fast))).digest
    assert first == second == compute_event_digest(stream)
    assert len(first) == 32
    assert (tmp_path / "a").read_bytes() != (tmp_path / "b").read_bytes()
    swapped = [*stream[:5], stream[6], stream[5], *stream[7:]]
    assert compute_event_digest(swapped) != first


def test_event_log_wall_times_are_monotonic(tmp_path):
    write_events(tmp_path / "a", staged())
    walls = [wall for wall, _ in read_events(tmp_path / "a")]
    assert walls == sorted(walls)
    assert walls[0] >= 0


def test_truncated_event_log_yields_all_complete_events(tmp_path):
    stream = staged(twins=2, rounds=2)
    write_events(tmp_path / "a", stream)
    whole = (tmp_path / "a").read_bytes()
    packed = list(map(events.pack_event, stream))
    last = 0
    for cut in range(0, len(whole) + 1, 23):
        (tmp_path / "b").write_bytes(whole[:cut])
        back = [events.pack_event(event) for _, event in read_events(tmp_path / "b")]
        assert back == packed[: len(back)]
        assert len(back) >= last
        last = len(back)


def test_aborted_resume_leaves_event_log_unchanged(tmp_path):
    write_events(tmp_path / "events.msgpack", staged()[:9])
    before = (tmp_path / "events.msgpack").read_bytes()
    with EventRecorder(tmp_path / "events.msgpack", resumed=True) as recorder:
        recorder.copy_event(staged()[0], 0.0)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [before]


@pytest.mark.slow
def test_event_log_keeps_all_written_events_after_sigkill(tmp_path):
    code = (
        "import os, sys; sys.path.insert(0, sys.argv[2])\nfrom pathlib import Path; from"
        " tests.support.reporting.staged import staged;"
        " from p2pftl.reporting.results.event_log import EventRecorder\nsink"
        " = EventRecorder(Path(sys.argv[1]))\nfor event in staged()[:100]:"
        " sink(event)\nos.kill(os.getpid(), 9)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, str(tmp_path / "a"), str(Path(__file__).parents[3])],
        check=False,
    )
    assert done.returncode == -signal.SIGKILL
    assert len(list(read_events(tmp_path / "a"))) == 100


@pytest.mark.parametrize(
    "item",
    [
        [0.0, "Exploded", {}],
        [0.0, "TwinDone", {"t": 1.0}],
        [0.0, "RunFinished", {"t": 1.0, "status": "done", "more": 2}],
        {"a": 1},
        [1, 2],
        7,
        ["soon", "RunFinished", {"t": 1.0, "status": "done"}],
        [0.0, "RunFinished", 3],
        [0.0, ["a"], {}],
    ],
)
def test_event_log_reader_rejects_malformed_event_and_reports_index(tmp_path, item):
    (tmp_path / "a").write_bytes(msgpack.packb(item))
    with pytest.raises(CheckpointError, match="E505") as caught:
        list(read_events(tmp_path / "a"))
    assert "event 1" in str(caught.value)


@pytest.mark.parametrize(
    "junk",
    [b"\xc1" * 20, b"\x93\xff\xff\xff", b"P2PF" * 9, b"\x91" * 3000, b"\x93\x01\xa2\xff\xfe\x80"],
)
def test_event_log_reader_rejects_garbage_bytes(tmp_path, junk):
    (tmp_path / "a").write_bytes(junk)
    with pytest.raises(CheckpointError, match="E505"):
        list(read_events(tmp_path / "a"))


def test_event_log_raises_when_file_is_missing_or_cannot_be_created(tmp_path):
    with pytest.raises(CheckpointError, match="E501"):
        list(read_events(tmp_path / "nothing"))
    with pytest.raises(CheckpointError, match="E501"):
        list(read_events(tmp_path))
    (tmp_path / "file").write_text("")
    with pytest.raises(CheckpointError, match="E510"):
        EventRecorder(tmp_path / "file" / "events.msgpack")


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="no /dev/full here")
def test_event_recorder_raises_on_full_disk():
    sink = EventRecorder(Path("/dev/full"))
    with pytest.raises(CheckpointError, match="E509"):
        sink(staged()[0])
    sink.close()
    with pytest.raises(CheckpointError, match="E509"), EventRecorder(Path("/dev/full")) as again:
        again(staged()[0])

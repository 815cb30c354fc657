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
from tests.reporting.report.staged import staged


def write_events(path, stream, clock=None):
    with EventRecorder(path, *([clock] if clock else [])) as sink:
        for event in stream:
            sink(event)
    return sink


def test_what_was_written_is_read_back_bit_for_bit(tmp_path):
    stream = staged()
    write_events(tmp_path / "run" / "events.msgpack", stream)
    back = [event for _, event in read_events(tmp_path / "run" / "events.msgpack")]
    assert list(map(events.pack_event, back)) == list(map(events.pack_event, stream))


def test_the_digest_knows_nothing_of_the_wall_clock_but_everything_of_the_events(tmp_path):
    stream = staged()
    slow, fast = itertools.count(0, 7), itertools.count(0, 1)
    first = write_events(tmp_path / "a", stream, lambda: float(next(slow))).digest
    second = write_events(tmp_path / "b", stream, lambda: float(next(fast))).digest
    assert first == second == compute_event_digest(stream)
    assert len(first) == 32
    assert (tmp_path / "a").read_bytes() != (tmp_path / "b").read_bytes()
    swapped = [*stream[:5], stream[6], stream[5], *stream[7:]]
    assert compute_event_digest(swapped) != first


def test_wall_seconds_never_fall(tmp_path):
    write_events(tmp_path / "a", staged())
    walls = [wall for wall, _ in read_events(tmp_path / "a")]
    assert walls == sorted(walls)
    assert walls[0] >= 0


def test_a_log_cut_anywhere_gives_the_events_before_the_cut(tmp_path):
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


def test_a_run_that_does_not_continue_leaves_its_events_as_they_were(tmp_path):
    write_events(tmp_path / "events.msgpack", staged()[:9])
    before = (tmp_path / "events.msgpack").read_bytes()
    with EventRecorder(tmp_path / "events.msgpack", resumed=True) as recorder:
        recorder.copy_event(staged()[0], 0.0)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [before]


def test_a_killed_process_leaves_every_event_it_wrote(tmp_path):
    code = (
        "import os, sys; sys.path.insert(0, sys.argv[2])\nfrom pathlib import Path; from"
        " tests.reporting.report.staged import staged;"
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
def test_what_is_no_event_is_refused_with_its_place(tmp_path, item):
    (tmp_path / "a").write_bytes(msgpack.packb(item))
    with pytest.raises(CheckpointError, match="E505") as caught:
        list(read_events(tmp_path / "a"))
    assert "event 1" in str(caught.value)


@pytest.mark.parametrize(
    "junk",
    [b"\xc1" * 20, b"\x93\xff\xff\xff", b"P2PF" * 9, b"\x91" * 3000, b"\x93\x01\xa2\xff\xfe\x80"],
)
def test_bytes_that_are_no_log_are_refused(tmp_path, junk):
    (tmp_path / "a").write_bytes(junk)
    with pytest.raises(CheckpointError, match="E505"):
        list(read_events(tmp_path / "a"))


def test_a_log_that_is_not_there_and_one_that_cannot_be_made_say_so(tmp_path):
    with pytest.raises(CheckpointError, match="E501"):
        list(read_events(tmp_path / "nothing"))
    with pytest.raises(CheckpointError, match="E501"):
        list(read_events(tmp_path))
    (tmp_path / "file").write_text("")
    with pytest.raises(CheckpointError, match="E510"):
        EventRecorder(tmp_path / "file" / "events.msgpack")


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="no /dev/full here")
def test_a_full_disk_is_named():
    sink = EventRecorder(Path("/dev/full"))
    with pytest.raises(CheckpointError, match="E509"):
        sink(staged()[0])
    sink.close()
    with pytest.raises(CheckpointError, match="E509"), EventRecorder(Path("/dev/full")) as again:
        again(staged()[0])

"""Test that SIGINT, SIGTERM and SIGHUP end a run cleanly at any moment."""

import json
import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from p2pftl.core import events as facts
from p2pftl.experiments.runner.signals import InterruptHandler
from p2pftl.reporting.report.pages import run_report
from p2pftl.reporting.results import event_log
from p2pftl.simulation import processes
from tests.support.runs import FAULTY_SCENARIO, Watched, strays, write_scenario
from tests.support.waiting import NEVER, wait_for

LONG: dict[str, Any] = {
    **FAULTY_SCENARIO,
    "rounds": 400,
    "topology": {"use": "complete", "twins": 2},
    "incidents": [],
    "cloud": None,
}


def started(
    folder: Path,
    short: Path,
    cache: Path,
    *arguments: str,
    terminal: int | None = None,
    **changes: Any,
) -> Watched:
    file = write_scenario(
        folder, LONG, data={**FAULTY_SCENARIO["data"], "cache": str(cache)}, **changes
    )
    return Watched(file, *arguments, out=folder / "out", temporary=short, terminal=terminal)


def check_end(run: Watched, number: int) -> None:
    """It ended with the signal's exit code, and left nothing but its folder."""
    code = run.ended()
    # Before and after the run, the signal has its default action. A shell shows the same code.
    is_handled = "reading" in run.said and "digest" not in run.said
    assert code == 128 + number or (code == -number and not is_handled), run.said
    assert run.living() == []
    assert strays(run.temporary) == []
    assert "Traceback" not in run.said or "import" in run.said.split("Traceback")[1], (
        "before its first line runs, Python answers"
    )
    # A traceback from the imports can name a module such as p2pftl.reporting.
    if "report" not in run.said.partition("Traceback")[0]:
        assert not run.out.exists()
    else:
        check_folder(run)


def check_folder(run: Watched) -> None:
    """Events, summary and report agree on what was done."""
    events = [event for _, event in event_log.read_events(run.out / event_log.EVENTS_FILE)]
    found = json.loads((run.out / "summary.json").read_text())
    assert isinstance(events[0], facts.RunPlanned)
    assert isinstance(events[-1], facts.RunFinished)
    assert events[-1].status == found["status"]
    assert event_log.compute_event_digest(events) == found["digest"]
    assert [event.t for event in events] == sorted(event.t for event in events)
    whole = found["status"] == "done"
    assert whole or found["status"] == "interrupted"
    assert all(twin["rounds"] < LONG["rounds"] for twin in found["twins"].values())
    assert whole or "was interrupted" in (run.out / "report.html").read_text()
    assert not list(run.out.rglob(".*.part"))
    if any(twin["rounds"] for twin in found["twins"].values()):
        assert len(list((run.out / "models").glob("*.safetensors"))) == len(found["twins"])
        # on Ray, a short run can finish before its first checkpoint
        assert whole or list((run.out / "state").glob("checkpoint-*/contents.state"))
    assert run_report.write_run_report(run.out).exists()


# ---------------------------------------------------------------------- two moments


@pytest.mark.parametrize(
    "executor", ["local", pytest.param("ray", marks=[pytest.mark.ray, pytest.mark.slow])]
)
@pytest.mark.slow
def test_sigterm_during_training_saves_state_and_exits_cleanly(
    executor: str, tmp_path: Path, short: Path, synthetic_cache: Path
) -> None:
    with started(tmp_path, short, synthetic_cache, "--executor", executor) as run:
        run.until("round 2/400")
        run.signal(signal.SIGTERM)
        if executor == "ray":  # a local run has already ended by then
            time.sleep(0.3)
            # a second signal does no harm; the same one, as Python orders pending ones by number
            run.signal(signal.SIGTERM)
        check_end(run, signal.SIGTERM)
        assert json.loads((run.out / "summary.json").read_text())["twins"]["ct-01"]["rounds"] >= 2


@pytest.mark.slow
def test_terminal_ctrl_c_stops_local_run_cleanly(
    tmp_path: Path, short: Path, synthetic_cache: Path
) -> None:
    with in_terminal(tmp_path, short, synthetic_cache, "--executor", "local") as (run, press):
        run.until(lambda: (tmp_path / "out" / "state").exists())
        time.sleep(1.0)
        press()
        check_end(run, signal.SIGINT)


@contextmanager
def in_terminal(
    folder: Path, short: Path, cache: Path, *arguments: str
) -> Iterator[tuple[Watched, Any]]:
    """A run in the foreground of a terminal of its own, and Ctrl-C on its keyboard."""
    mine, terminal = pty.openpty()
    with started(folder, short, cache, *arguments, terminal=terminal) as run:
        import threading

        reader = threading.Thread(target=run.read, args=(mine,), daemon=True)
        reader.start()
        os.close(terminal)
        yield run, lambda: os.write(mine, b"\x03")
    reader.join(5)
    os.close(mine)


# ---------------------------------------------------------------------- ten moments, and more


MOMENTS: list[tuple[str, float, int, tuple[str, ...]]] = [
    ("start", 0.3, signal.SIGINT, ()),
    ("start", 0.45, signal.SIGTERM, ()),
    ("reading the scenario", 0.1, signal.SIGINT, ()),
    ("first scan", 0.0, signal.SIGTERM, ("--set", "data.cache=FRESH")),
    ("starting Ray", 0.2, signal.SIGINT, ()),
    ("starting Ray", 1.5, signal.SIGTERM, ()),
    ("starting Ray", 3.0, signal.SIGHUP, ()),
    ("starting \\d actors?", 0.5, signal.SIGINT, ()),
    ("actors are ready", 0.0, signal.SIGTERM, ()),
    ("round 1/400", 0.0, signal.SIGINT, ()),
    ("running the local", 0.1, signal.SIGTERM, ("--set", "rounds=3")),
    ("done at", 0.0, signal.SIGINT, ("--set", "rounds=2", "--set", "local_baseline=false")),
    ("digest", 0.0, signal.SIGTERM, ("--set", "rounds=2", "--set", "local_baseline=false")),
    ("start", 0.15, signal.SIGINT, ("--executor", "local")),
    ("round 1/400", 0.0, signal.SIGHUP, ("--executor", "local")),
    ("running the local", 0.0, signal.SIGINT, ("--executor", "local", "--set", "rounds=3")),
]


@pytest.mark.slow_cases(5)
@pytest.mark.slow
@pytest.mark.ray
@pytest.mark.parametrize(("moment", "delay", "number", "arguments"), MOMENTS)
def test_signal_in_any_run_phase_exits_cleanly(
    moment: str,
    delay: float,
    number: int,
    arguments: tuple[str, ...],
    tmp_path: Path,
    short: Path,
    synthetic_cache: Path,
) -> None:
    fresh_cache = tmp_path / "fresh"
    given = [argument.replace("FRESH", str(fresh_cache)) for argument in arguments]
    with started(tmp_path, short, synthetic_cache, *given) as run:
        if moment == "first scan":  # progress lines come by the clock, and are off in tests
            run.until(lambda: any(files for _, _, files in os.walk(fresh_cache)))
        elif moment == "start":  # Python's own start may take long on a busy machine
            run.until(lambda: psutil.Process(run.process.pid).cpu_times().user >= 0.1)
        else:
            run.until(moment)
        time.sleep(delay)
        run.signal(number)
        check_end(run, number)
    assert not list(tmp_path.rglob("unfinished-*"))


@pytest.mark.slow
@pytest.mark.ray
@pytest.mark.parametrize("moment", ["starting Ray", "importing torch", "first state", "ct-01"])
@pytest.mark.slow_cases(2)
def test_terminal_ctrl_c_stops_all_ray_processes(
    moment: str, tmp_path: Path, short: Path, synthetic_cache: Path
) -> None:
    with in_terminal(tmp_path, short, synthetic_cache) as (run, press):
        run.until((tmp_path / "out" / "state").exists if moment == "first state" else moment)
        time.sleep(0.5)
        press()
        check_end(run, signal.SIGINT)


@pytest.mark.slow
@pytest.mark.ray
@pytest.mark.parametrize("gap", [0.02, 0.5, 1.5])
@pytest.mark.slow_cases(1)
def test_repeated_ctrl_c_still_exits_cleanly(
    gap: float, tmp_path: Path, short: Path, synthetic_cache: Path
) -> None:
    with in_terminal(tmp_path, short, synthetic_cache) as (run, press):
        run.until(lambda: (tmp_path / "out" / "state").exists())
        for _ in range(4):
            if run.process.poll() is None:
                press()
            time.sleep(gap)
        check_end(run, signal.SIGINT)


# ---------------------------------------------------------------------- the parts


def test_ctrl_c_during_cli_startup_prints_no_traceback() -> None:
    code = (
        "import signal, p2pftl.cli.main as cli;"
        "signal.signal(signal.SIGINT, signal.default_int_handler);"
        "cli.app = lambda **_: signal.raise_signal(signal.SIGINT); cli.main()"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (130, b"")


def raised(act: Any) -> bool:
    try:
        act()
    except KeyboardInterrupt:
        return True
    return False


def test_interrupt_handler_defers_signal_until_interruptible_section() -> None:
    with InterruptHandler() as interrupts:
        os.kill(os.getpid(), signal.SIGTERM)
        reached = True
        assert reached
        assert interrupts.stop_signal == signal.SIGTERM

        def wait() -> None:
            with interrupts.allow_interrupts():
                raise AssertionError("a signal that came before is not forgotten")

        assert raised(wait)
        os.kill(os.getpid(), signal.SIGINT)
        assert interrupts.stop_signal == signal.SIGTERM
    assert interrupts.received_signals == [signal.SIGTERM, signal.SIGINT]


def test_interrupt_handler_protects_save_only_if_started_before_signal() -> None:
    def save() -> None:
        with interrupts.defer_stop_for_checkpoint(), interrupts.allow_interrupts():
            reached.append("saved")
            os.kill(os.getpid(), signal.SIGTERM)
            reached.append("still saved")

    reached: list[str] = []
    with InterruptHandler() as interrupts:
        save()
    assert reached == ["saved", "still saved"]
    with InterruptHandler() as interrupts:
        os.kill(os.getpid(), signal.SIGTERM)
        assert raised(save)
    assert len(reached) == 2


def test_sigint_aborts_interruptible_wait_immediately() -> None:
    def wait() -> None:
        with interrupts.allow_interrupts():
            os.kill(os.getpid(), signal.SIGINT)
            pytest.fail("the signal did not interrupt the section")

    with InterruptHandler() as interrupts:
        assert raised(wait)


ALONE = """
import os, signal
from p2pftl.experiments.runner.signals import InterruptHandler

signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as nohup does
with InterruptHandler() as interrupts:
    try:
        with interrupts.delay_interrupts():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)  # as Ray does
            for number in (signal.SIGHUP, signal.SIGTERM):
                os.kill(os.getpid(), number)
                print("sent")
                interrupts.raise_if_stopped()
            print("missed")
    except KeyboardInterrupt:
        print(*interrupts.received_signals)
"""


def test_delay_interrupts_defers_signals_until_they_are_asked_for() -> None:
    """In a process of its own: threads that other tests have left here would take the signal."""
    done = subprocess.run(
        [sys.executable, "-c", ALONE], capture_output=True, text=True, check=False
    )
    assert (done.stdout.split(), done.returncode) == (["sent", "sent", "15"], 0), done.stderr


def test_cleanup_ignores_sigint_within_grace_period_and_restarts_after_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    done: list[str] = []

    def tidy() -> None:
        done.append("begun")
        if len(done) == 1:
            os.kill(os.getpid(), signal.SIGINT)
        done.append("over")

    monkeypatch.setattr("p2pftl.experiments.runner.signals.GRACE", NEVER)
    with InterruptHandler() as interrupts:
        interrupts.run_cleanup(tidy)
    assert done == ["begun", "over"]

    done.clear()
    monkeypatch.setattr("p2pftl.experiments.runner.signals.GRACE", 0.0)
    with InterruptHandler() as interrupts:
        interrupts.run_cleanup(tidy)
    assert done == ["begun", "begun", "over"]


def test_interrupt_handler_restores_previous_signal_handlers() -> None:
    before = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    with InterruptHandler():
        assert signal.getsignal(signal.SIGTERM) != before[1]
    assert [
        signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    ] == before


def test_interrupt_handler_keeps_sighup_ignored_under_nohup() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with InterruptHandler():
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


def test_descendant_processes_are_found_and_killed() -> None:
    code = (
        "import subprocess, sys, time; subprocess.Popen([sys.executable, '-c', 'import time;"
        " time.sleep(3600)']); time.sleep(3600)"
    )
    others = processes.find_descendants()
    with subprocess.Popen([sys.executable, "-c", code]) as parent:
        wait_for(lambda: processes.find_descendants(parent.pid))
        mine = [one for one in processes.find_descendants() if one not in others]
        assert len(mine) == 2
        assert mine[0].pid == parent.pid
        assert all(map(processes.is_process_alive, mine))
        started = mine[0].create_time()
        assert processes.find_process(parent.pid, started) == mine[0]
        assert processes.find_process(parent.pid, started - 9) is None, "another one with its pid"
        processes.kill_processes(mine)
        assert not any(map(processes.is_process_alive, mine))

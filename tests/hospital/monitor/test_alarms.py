"""Alarms of watched scanners: raised on time, delivered once, never blocking."""

import json
import os
import queue
import shlex
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import psutil
import pytest

from p2pftl.core.errors import UsageError
from p2pftl.hospital.monitor import alarm_dispatch
from p2pftl.hospital.monitor.alarm_channels import AlarmChannel, create_alarm_channels
from p2pftl.hospital.monitor.alarm_dispatch import ALARMS_FILE, AlarmDispatcher
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.hospital.monitor.service import record_service
from p2pftl.hospital.monitor.watch import watch_folder
from p2pftl.scanner.qa import lifecycle
from p2pftl.scanner.qa import update as qa_update
from p2pftl.scanner.qa.alarms import Alarm
from p2pftl.scanner.qa.lifecycle import LifecycleTransition
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.text_view import load_twin_log
from p2pftl.scanner.state.tube import SECONDS_PER_DAY
from tests.support.cli.twin_commands import run_twin_command
from tests.support.data.ct_file import SECRET
from tests.support.data.wording import has_parts
from tests.support.scanner.device_logs import make_log, scan
from tests.support.scanner.phantom_files import QUICK, at, phantom, took
from tests.support.waiting import NEVER, PATIENCE, wait_for


def dispatch(out: Path, *logs: DeviceLog, **receivers: Any) -> list[str]:
    """The lines of one process that starts, sees these logs and ends."""
    lines: list[str] = []
    with AlarmDispatcher(out, create_alarm_channels(**receivers), lines.append) as dispatcher:
        dispatcher.announce_new_alarms({log.state.name: log for log in logs})
    return lines


def read_kinds(file: Path) -> list[str]:
    return [json.loads(line)["kind"] for line in file.read_text().splitlines()]


@contextmanager
def serve_webhook(status: int) -> Iterator[tuple[str, list[dict[str, str]]]]:
    posts: list[dict[str, str]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.headers["Content-Type"] == "application/json"
            posts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(status)
            self.send_header("Location", "/login")
            self.end_headers()

        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/{SECRET}", posts
        finally:
            server.shutdown()


def test_alarm_dispatcher_reports_each_scanner_state_change_once(tmp_path: Path) -> None:
    log, lines = make_log(0, 0, 0), list[str]()
    dispatcher = AlarmDispatcher(tmp_path, [], lines.append)

    def take_news() -> str:
        lines.clear()
        dispatcher.announce_new_alarms({"ge-1": log})
        return "\n".join(lines)

    assert take_news() == ""
    scan(log, 3, 3.5)
    assert has_parts(take_news(), "ge-1: WARNING", "2024-02-04")
    scan(log, 3.25)
    assert has_parts(take_news(), "ge-1: OK", "2024-02-04 06:00")
    for day in (6, 7):
        qa_update.record_overdue_phantom(log, at(day), SECONDS_PER_DAY, QUICK)
    assert has_parts(take_news(), "ge-1: STALE", "2024-02-04 06:00")
    scan(log, 8)
    assert has_parts(take_news(), "ge-1: OK", "2024-02-09 00:00")
    scan(log, 9, 8.0)
    assert has_parts(
        take_news(),
        "ge-1: QUARANTINED",
        "+8.0 HU",
        "120 kV",
        "allowed 5",
        "2024-02-10 00:00",
        "2024-02-09 00:00",
    )
    for day, mean in ((10, 8.0), (11, 0.0)):  # neither changes what the staff must do
        scan(log, day, mean)
        assert take_news() == ""
    lifecycle.record_transition(log, at(12), LifecycleTransition("maintenance", ""))
    lifecycle.record_maintenance(log, at(12), "water_cal")
    lifecycle.record_transition(log, at(12), LifecycleTransition("verifying", ""))
    assert has_parts(take_news(), "ge-1: VERIFYING", "+8.0 HU")
    for day in (13, 14):
        scan(log, day)
        assert take_news() == ""
    scan(log, 15)
    assert has_parts(take_news(), "ge-1: OK", "2024-02-16 00:00")


def test_second_protocol_failing_during_quarantine_raises_one_alarm(tmp_path: Path) -> None:
    log, file = make_log(0, 0, 0, 8.0), tmp_path / "alarms.jsonl"
    dispatch(tmp_path, log, file=file)
    scan(log, 4, -15.0, kvp=80.0)
    assert has_parts(
        dispatch(tmp_path, log, file=file)[1],
        "ge-1: FAILED",
        "-15.0 HU",
        "80 kV",
        "2024-02-05 00:00",
        "quarantine",
    )
    scan(log, 5, -16.0, kvp=80.0)
    scan(log, 5, 9.0)
    dispatch(tmp_path, log, file=file)
    assert read_kinds(file) == ["quarantined", "failed"]
    lifecycle.record_transition(log, at(6), LifecycleTransition("maintenance", ""))
    lifecycle.record_maintenance(log, at(6), "water_cal")
    lifecycle.record_transition(log, at(6), LifecycleTransition("verifying", ""))
    for day in (7, 8, 9):
        scan(log, day)
        scan(log, day, kvp=80.0)
    dispatch(tmp_path, log, file=file)
    assert read_kinds(file)[2:] == ["ok", "ok"]


@pytest.mark.slow
def test_late_failing_phantom_scan_raises_alarm_until_later_scan_passes(
    tmp_path: Path,
) -> None:
    def deliver(*scans: tuple[int, float]) -> list[str]:
        paths = [path for day, hu in scans for path in phantom(tmp_path / "in", day, hu)]
        now = at(max([3, *(day for day, _ in scans)]) + 0.5)
        assert took(tmp_path / "out", paths, now).lifecycle != "quarantined"
        return dispatch(tmp_path, load_twin_log(tmp_path / "out", "siemens-1"))

    assert deliver((2, 0.0)) + deliver((0, 0.0)) == []
    (line,) = deliver((1, 12.0), (3, 0.0))
    assert line.startswith("siemens-1: FAILED, water +1")
    assert has_parts(line, "2024-02-02 07:00", "(120 kV")
    assert deliver()[0].startswith("siemens-1: still failed")
    assert deliver((4, 0.0))[0].startswith("siemens-1: OK")


def test_alarms_report_both_warning_and_overdue_scan_but_skip_resolved_warnings(
    tmp_path: Path,
) -> None:
    warned, cleared = make_log(0, 0, 0, 3.5), make_log(0, 0, 0, 3.5, name="ge-2")
    scan(cleared, 3.25)
    qa_update.record_overdue_phantom(warned, at(9), SECONDS_PER_DAY, QUICK)
    lines = dispatch(tmp_path, warned, cleared)
    assert [line.split(",")[0] for line in lines] == ["ge-1: WARNING", "ge-1: STALE"]


def test_qa_warning_is_not_cleared_by_passing_scan_of_other_protocol(tmp_path: Path) -> None:
    log = make_log(0, 0, 0, 3.5)
    assert "WARNING" in dispatch(tmp_path, log)[0]
    scan(log, 3.25, kvp=80.0)
    assert [line.split(",")[0] for line in dispatch(tmp_path, log)] == ["ge-1: still warning"]
    scan(log, 9, kvp=80.0)  # the warning lapses, but nothing has passed
    assert dispatch(tmp_path, log) == []


def test_alarm_reaches_command_file_and_webhook_once_across_restarts(tmp_path: Path) -> None:
    log, file, received = make_log(0, 8), tmp_path / "alarms.jsonl", tmp_path / "received"
    command = (
        f'(cat; echo "$P2PFTL_ALARM_SCANNER $P2PFTL_ALARM_KIND") >> {shlex.quote(str(received))}'
    )
    with serve_webhook(200) as (address, posts):
        (line,) = dispatch(tmp_path, log, command=command, file=file)
        for _ in range(2):  # the webhook is new, and gets what is open
            (again,) = dispatch(tmp_path, log, command=command, file=file, webhook=address)
    assert again == line.replace("QUARANTINED", "still quarantined")
    assert received.read_text() == file.read_text() + "ge-1 quarantined\n"
    assert posts == [json.loads(file.read_text())]
    assert (posts[0]["text"], posts[0]["since"]) == (line, "2024-02-02 00:00")
    assert SECRET not in (tmp_path / ALARMS_FILE).read_text()


@pytest.mark.parametrize("status", [500, 302])
def test_alarm_webhook_failure_is_logged_without_leaking_url(tmp_path: Path, status: int) -> None:
    with serve_webhook(status) as (address, _):
        refused = dispatch(tmp_path, make_log(8), webhook=address)[-1]
    gone = dispatch(tmp_path, make_log(8), webhook=address)[-1]
    assert has_parts(refused, "--alarm-webhook", f" {status}", "ge-1")
    assert has_parts(gone, "--alarm-webhook", "refused")
    assert SECRET not in refused + gone


def test_undelivered_alarm_is_resent_after_restart(tmp_path: Path) -> None:
    folder = tmp_path / "later"
    command = f"cat >> {shlex.quote(str(folder / 'received'))} || exit 7"
    assert has_parts(dispatch(tmp_path, make_log(8), command=command)[-1], "--on-alarm", "code 7")
    folder.mkdir()
    dispatch(tmp_path, make_log(8), command=command)
    assert read_kinds(folder / "received") == ["quarantined"]


def test_hanging_alarm_channels_time_out_once_and_child_process_is_killed(tmp_path: Path) -> None:
    logs = [make_log(8, name=f"ge-{number}") for number in (1, 2, 3)]
    pids = tmp_path / "pids"
    os.mkfifo(pipe := tmp_path / "pipe")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        lines = dispatch(
            tmp_path,
            *logs,
            command=f"sleep {NEVER:.0f} & echo $! >> {shlex.quote(str(pids))}; wait",
            file=pipe,
            webhook=f"http://127.0.0.1:{silent.getsockname()[1]}/",
            timeout=3.0,
        )
    assert json.loads(pipe.read_text())["scanner"] == "ge-1"  # lets the thread end
    assert sum("failed: timed out" in line for line in lines) == 9
    (pid,) = map(int, pids.read_text().split())
    with suppress(psutil.NoSuchProcess):
        wait_for(lambda: psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)


@pytest.mark.slow
def test_watcher_keeps_ingesting_and_retries_alarm_when_channel_hangs_and_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(alarm_dispatch, "FIRST_RETRY_S", 0.01)
    lines, attempts = queue.Queue[str](), queue.Queue[Alarm]()
    release, stop, answers = threading.Event(), threading.Event(), ["", "busy"]

    def send(alarm: Alarm) -> str:
        attempts.put(alarm)
        release.wait(PATIENCE)
        return answers.pop()

    def wait_for_line(start: str) -> None:
        while not lines.get(timeout=PATIENCE).startswith(start):
            pass

    (folder := tmp_path / "in").mkdir()
    out = tmp_path / "out"
    with AlarmDispatcher(out, [AlarmChannel("pager", "", send)], lines.put) as dispatcher:
        options = {"every": 0.02, "series_timeout": 0.0, "stop": stop, "say": lines.put}
        options["on_update"] = dispatcher.announce_new_alarms
        watch = threading.Thread(target=watch_folder, args=(folder, out), kwargs=options)
        watch.start()
        try:
            phantom(folder, 0, 8.0)
            wait_for_line("siemens-1: QUARANTINED, water +")
            first = attempts.get(timeout=PATIENCE)
            phantom(folder, 1, 8.0)
            wait_for_line("2 images")
            release.set()
            wait_for_line("pager failed: busy")
            assert attempts.get(timeout=PATIENCE) == first
        finally:
            stop.set()
            release.set()
            watch.join()
    assert not answers


@pytest.mark.slow
def test_watch_once_exits_with_1_while_scanner_is_quarantined(tmp_path: Path) -> None:
    folder, out, file = tmp_path / "in", tmp_path / "out", tmp_path / "alarms.jsonl"

    def watch_once() -> tuple[int, str]:
        options = ("--once", "--every", 0.05, "--out", out, "--alarm-file", file)
        code, said, err = run_twin_command("watch", folder, *options)
        assert err == ""
        assert SECRET not in said
        return code, said.splitlines()[0]

    phantom(folder, 0, 8.0)
    code, line = watch_once()
    assert (code, line[:31]) == (1, "siemens-1: QUARANTINED, water +")
    assert "since 2024-02-01 07:00" in line
    phantom(folder, 1)  # one that passes does not end a quarantine
    assert watch_once() == (1, line.replace("QUARANTINED", "still quarantined"))
    record_service(out, "siemens-1", "water_cal", at(2), by="engineer")
    assert watch_once()[0] == 1
    for day in (2, 3, 4):
        phantom(folder, day)
    assert watch_once()[0] == watch_once()[0] == 0
    assert read_kinds(file) == ["quarantined", "verifying", "ok", "stale"]  # 2024 is long ago
    assert "overdue" in run_twin_command("show", out)[1]
    assert SECRET not in file.read_text()


def test_corrupt_alarm_state_file_warns_and_alarm_is_still_raised(tmp_path: Path) -> None:
    (tmp_path / ALARMS_FILE).write_text('{"termi')
    note, alarm = dispatch(tmp_path, make_log(8))
    assert "cannot be read" in note
    assert "QUARANTINED" in alarm


@pytest.mark.parametrize(
    "receiver",
    [
        {"webhook": f"file:///{SECRET}"},
        {"webhook": f"example.org/{SECRET}"},
        {"webhook": f"https://user:{SECRET}@example.org/"},
        {"webhook": f"https://example.org:{SECRET}/"},
        {"file": Path("no/such/folder")},
        {"file": Path()},
    ],
)
def test_invalid_alarm_webhook_or_file_is_rejected_at_startup(receiver: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match="E613") as refusal:
        create_alarm_channels(**receiver)
    assert SECRET not in str(refusal.value)


def test_maintenance_reported_while_watcher_runs_is_recorded_once(tmp_path: Path) -> None:
    folder, out = tmp_path / "in", tmp_path / "out"
    took(out, phantom(folder, 0, 8.0), at(0.3))
    with DicomIngest(out):
        answer = run_twin_command("service", out, "siemens-1", "water_cal", "--by", "engineer")
    assert (answer[0], answer[2]) == (0, "")
    assert has_parts(answer[1], "siemens-1", "water cal", "watch")
    (request,) = out.glob("*.service.json")
    content = request.read_bytes()
    for _ in range(2):  # the second time as after a crash
        request.write_bytes(content)
        watch_folder(folder, out, once=True, every=0.01)
        state = load_twin_log(out, "siemens-1").state
        assert (state.lifecycle, len(state.maintenance)) == ("verifying", 1)
        assert not request.exists()

"""Test the device logs that a run writes, and `p2pftl twin` on a run folder."""

import re
from contextlib import closing
from pathlib import Path

import msgpack
import pytest
from typer.testing import CliRunner

from p2pftl.core import events
from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.events import pack_event
from p2pftl.experiments.runner.run_folder import RunFolder
from p2pftl.reporting.results.scanners.device_logs import DeviceLogWriter
from p2pftl.scanner.simulator.device import SimulatedScanner
from p2pftl.scanner.simulator.faults import ScheduledFault
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX, load_twin_log, verify_device_log
from tests.support.cli.app import app
from tests.support.reporting.devices import DAY_S, HISTORY, entry_of, rules, simulate_events


@pytest.fixture(scope="module")
def device() -> SimulatedScanner:
    found = SimulatedScanner.create_newly_installed(
        "ct-02",
        seed=3,
        config=rules(),
        scheduled_faults=[ScheduledFault("hu_step", HISTORY + 4.0, params={"hu": 9.0})],
    )
    found.advance(12 * DAY_S)
    return found


def make_log_event(
    device: SimulatedScanner, first: int, stop: int, t: float = 0.0
) -> events.DeviceLogged:
    """Some of its entries as they come out of a recorded event."""
    event = events.DeviceLogged(
        t=t, twin=device.name, entries=tuple(map(entry_of, device.log.entries[first:stop]))
    )
    _, fields = msgpack.unpackb(pack_event(event), use_list=False)
    return events.DeviceLogged(**fields)


def test_device_log_writer_reproduces_scanner_log_byte_for_byte(
    device: SimulatedScanner, tmp_path: Path
) -> None:
    logs = DeviceLogWriter(tmp_path / "twins")
    for first in range(0, len(device.log), 7):
        logs(make_log_event(device, first, first + 7))
    logs.close()
    assert (
        tmp_path / "twins" / f"ct-02{DEVICE_LOG_SUFFIX}"
    ).read_bytes() == device.log.to_json_lines()
    assert device.log.head_hash in verify_device_log(
        tmp_path, "ct-02", expected=device.log.head_hash
    )


def test_device_log_writer_skips_replayed_entries(device: SimulatedScanner, tmp_path: Path) -> None:
    logs = DeviceLogWriter(tmp_path)
    for first, stop in ((0, 40), (25, 60), (0, 30), (60, len(device.log))):
        logs(make_log_event(device, first, stop))
    assert load_twin_log(tmp_path, "ct-02").state == device.log.state


def test_device_log_writer_raises_on_missing_entry_or_unwritable_folder(
    device: SimulatedScanner, tmp_path: Path
) -> None:
    logs = DeviceLogWriter(tmp_path / "twins")
    logs(make_log_event(device, 0, 5))
    with pytest.raises(CheckpointError, match=r"E502.*entry 5 "):
        logs(make_log_event(device, 6, 9))
    (tmp_path / "file").write_text("")
    with pytest.raises(CheckpointError, match="E509"):
        DeviceLogWriter(tmp_path / "file")(make_log_event(device, 0, 5))


def test_device_log_writer_ignores_unrelated_events(tmp_path: Path) -> None:
    logs = DeviceLogWriter(tmp_path / "twins")
    logs(events.RoundDone(t=1.0, twin="ct-01", round=0, bytes_sent=0, heard=0))
    logs.close()
    assert not (tmp_path / "twins").exists()


def test_force_deletes_simulated_device_logs_but_protects_real_scanner_logs(
    tmp_path: Path,
) -> None:
    (tmp_path / "events.msgpack").write_bytes(b"")
    (tmp_path / "twins").mkdir()
    (tmp_path / "twins" / f"ct-01{DEVICE_LOG_SUFFIX}").write_text("old")
    with closing(RunFolder(tmp_path, "x", force=True)) as folder:
        folder.write_scenario("rounds: 1\n")
    assert not (tmp_path / "twins").exists()
    (tmp_path / "events.msgpack").write_bytes(b"")
    (tmp_path / "twins").mkdir()
    (tmp_path / "twins" / "sync.sqlite").write_text("")
    with pytest.raises(UsageError, match=r"E601.*real scanners"):
        RunFolder(tmp_path, "x", force=True)


@pytest.mark.slow
def test_twin_commands_give_same_output_for_run_folder_log_folder_and_log_file(
    tmp_path: Path,
) -> None:
    logs = DeviceLogWriter(tmp_path / "twins")
    for event in simulate_events("ct-01", [], 10 * DAY_S):
        logs(event)
    base = "rounds: 5\nseed: 1\ntopology: {use: ring, twins: 8}\ndata: {use: synthetic_ct}\n"
    (tmp_path / "scenario.yaml").write_text(f"{base}device: {{day_s: {DAY_S}}}\n")
    log = tmp_path / "twins" / f"ct-01{DEVICE_LOG_SUFFIX}"
    before = log.read_bytes()
    texts = set()
    for place in (tmp_path, tmp_path / "twins", log):
        for command in (
            ("show",),
            ("history", "--all"),
            ("verify",),
        ):
            result = CliRunner().invoke(
                app, ["twin", command[0], str(place), "ct-01", *command[1:]]
            )
            assert result.exit_code == 0, result.output
            texts.add(result.stdout)
    assert len(texts) == 3, "the same answer wherever one asks"
    days = [
        float(day)
        for text in texts
        for day in re.findall(r"^ +\d+ +day ([\d.]+)", text, flags=re.M)
    ]
    assert min(days) == 0
    assert max(days) == HISTORY + 9
    assert log.read_bytes() == before, "asking changes nothing"

"""Text and JSON views of a device."""

import re

import pytest

from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.scanner.simulator.device import SimulatedScanner
from p2pftl.scanner.simulator.faults import ScheduledFault
from p2pftl.scanner.state import text_view
from p2pftl.scanner.state.log import DeviceLog, append_log_entries
from p2pftl.scanner.state.schema import PRIVATE_PATHS, STATE_SCHEMA
from tests.support.data.wording import has_parts

SECRET = "0123456789abcdef"


@pytest.fixture(scope="module")
def device():
    found = SimulatedScanner.create_newly_installed(
        "ct-03", seed=2, scheduled_faults=[ScheduledFault("hu_step", 25, params={"hu": 9.0})]
    )
    found.log.append_event(
        "observed",
        0.0,
        "header",
        {"values": {"attributes.serial_hmac": SECRET, "config.pitch": None}},
    )
    while found.day < 32:
        found.simulate_day()
    return found


@pytest.fixture
def folder(device, tmp_path):
    (tmp_path / "twins").mkdir()
    append_log_entries(tmp_path / "twins" / f"ct-03{text_view.DEVICE_LOG_SUFFIX}", device.log, 0)
    return tmp_path


def test_device_state_text_hides_serial_number_by_default(device):
    assert SECRET not in text_view.format_device_state(device.log.state)
    assert SECRET in text_view.format_device_state(device.log.state, include_private=True)
    assert set(PRIVATE_PATHS) < STATE_SCHEMA.keys()


def test_device_state_text_shows_values_units_and_sources(device):
    text = text_view.format_device_state(device.log.state)
    assert text.startswith("ct-03: ")
    assert re.search(r"water mean\s+-?[\d.]+ HU  \(sim, measured, day \d+\.0\)", text)
    assert has_parts(text, "missing", ": spiral pitch factor")
    assert "air cal, by service" in text
    assert "None" not in text
    assert not re.search(r"\bnan\b", text)


def test_log_times_are_day_numbers_for_simulated_and_dates_for_real_scanners(device):
    simulated, real = (
        text_view.LogCalendar.from_log(device.log),
        DeviceLog.create("siemens-1", 1074515460.0, source="header"),
    )
    assert simulated.format_time(3 * 86_400.0) == "day 3.0"
    assert text_view.LogCalendar(10.0, -50.0).format_time(20.0) == "day 7.0"
    assert text_view.LogCalendar.from_log(real).format_time(1074515460.0) == "2004-01-19 12:31"
    assert text_view.LogCalendar.from_log(real).format_time(1e300).startswith("t 1000")
    assert simulated.format_time(None) == "no time"
    assert "2004-01-19 12:31  created" in text_view.format_device_history(real)
    assert re.search(r"day 0\.0 +created", text_view.format_device_history(device.log))


def test_device_history_is_chronological_and_filterable(device):
    lines = text_view.format_device_history(device.log).splitlines()
    assert len(lines) == len(device.log)
    story = text_view.format_device_history(
        device.log, kinds=("lifecycle", "happened", "maintained", "quarantine")
    )
    for earlier, later in (
        ("hu step", "now quarantined"),
        ("now quarantined", "now maintenance"),
        ("now maintenance", "now verifying"),
    ):
        assert story.index(earlier) < story.index(later)
    assert len(text_view.format_device_history(device.log, last=3).splitlines()) == 3
    assert "no entries" in text_view.format_device_history(device.log, kinds=("exam",))


def test_device_log_is_loaded_and_verified_by_twin_name(folder, device):
    log = text_view.load_twin_log(folder, "ct-03")
    assert log.state == device.log.state
    assert device.log.head_hash in text_view.verify_device_log(folder, "ct-03")
    assert "as expected" in text_view.verify_device_log(folder, "ct-03", expected=log.head_hash)
    with pytest.raises(UsageError, match=r"E613.*did you mean ct-03"):
        text_view.load_twin_log(folder, "ct-04")
    with pytest.raises(CheckpointError, match="E501"):
        text_view.load_twin_log(folder / "nowhere", "ct-03")


def test_verify_device_log_names_tampered_entry(folder):
    file = folder / "twins" / f"ct-03{text_view.DEVICE_LOG_SUFFIX}"
    lines = file.read_bytes().split(b"\n")
    lines[7] = lines[7].replace(b"0", b"1", 1)
    file.write_bytes(b"\n".join(lines))
    with pytest.raises(CheckpointError, match=r"E502.*entry 7 "):
        text_view.verify_device_log(folder, "ct-03")


def test_device_state_text_contains_no_internal_names(device):
    text = text_view.format_device_state(device.log.state)
    assert not re.findall(r"[a-z]+[._][a-z]+", text)

"""Device log: replay gives the same state, and a changed byte is detected."""

import json
import math

import pytest

from p2pftl.core.errors import CheckpointError
from p2pftl.scanner.state.device_state import replay_device_events
from p2pftl.scanner.state.log import (
    GENESIS_HASH,
    DeviceLog,
    append_log_entries,
    extract_device_events,
    load_device_log,
)
from p2pftl.scanner.state.tube import Tube, TubeConstants
from tests.support.cases import slow


def story():
    log = DeviceLog.create("ct-03", 0.0, wear={"cap_MHU": 4.0})
    log.append_event(
        "observed",
        1.0,
        "header",
        {"values": {"config.kvp": 120.0, "config.mas": None, "config.kernel": "B30f"}},
    )
    log.append_event("exposed", 2.0, "rdsr", {"kvp": 120, "ma": 300, "s": 7.5})
    log.append_event(
        "qa", 3.0, "qa", {"values": {"last.mean": 0.1 + 0.2, "status": "pass", "last_pass": 3.0}}
    )
    log.append_event("lifecycle", 4.0, "log", {"to": "quarantined", "reason": "noise"})
    log.append_event("quarantine", 4.0, "log", {"since": 3.0, "until": None, "reason": "noise"})
    log.append_event(
        "maintained",
        5.0,
        "manual",
        {"kind": "air_cal", "part": "", "by": "service", "note": "", "downtime_h": 4},
    )
    log.append_event("happened", 8.0, "sim", {"kind": "ring", "text": "ring"})
    return log


def test_device_log_round_trip_is_exact():
    log = story()
    again = DeviceLog.read(log.to_json_lines())
    assert again.state == log.state
    assert again.to_json_lines() == log.to_json_lines()
    assert again.head_hash == log.head_hash
    assert replay_device_events(extract_device_events(again.entries)) == log.state
    assert again.state.get("qa.last.mean") == 0.1 + 0.2


def test_device_log_interns_repeated_strings():
    first, second = (
        log.entries[1].fact for log in (story(), DeviceLog.read(story().to_json_lines()))
    )
    for one, other in zip(first.data["values"], second.data["values"], strict=True):
        assert one is other
    assert first.data["values"]["config.kernel"] is second.data["values"]["config.kernel"]


@pytest.mark.parametrize("stride", [7, slow(1)])
def test_device_log_detects_bit_flip_and_names_affected_entry(stride: int):
    data = story().to_json_lines()
    owner = [data[:place].count(b"\n") for place in range(len(data))]
    for place in range(0, len(data), stride):
        for bit in (1, 16):
            broken = data[:place] + bytes([data[place] ^ bit]) + data[place + 1 :]
            with pytest.raises(CheckpointError) as refused:
                DeviceLog.read(broken)
            assert refused.value.code == "E502"
            assert f"entry {owner[place]} " in str(refused.value) or place == len(data) - 1, (
                place,
                str(refused.value),
            )


def test_device_log_rejects_removed_reordered_or_truncated_entries():
    lines = story().to_json_lines().splitlines(keepends=True)
    for broken, entry in (
        (lines[:3] + lines[4:], 3),
        ([*lines[:2], lines[3], lines[2], *lines[4:]], 2),
        (lines[1:], 0),
        ([*lines[:-1], lines[-1][:-20]], len(lines) - 1),
        ([], 0),
    ):
        with pytest.raises(CheckpointError, match=f"E502.* entry {entry} "):
            DeviceLog.read(b"".join(broken))


def test_device_log_detects_missing_tail_given_expected_head_hash():
    log = story()
    shorter = b"".join(log.to_json_lines().splitlines(keepends=True)[:-1])
    assert len(DeviceLog.read(shorter)) == len(log) - 1
    with pytest.raises(CheckpointError, match="E502"):
        DeviceLog.read(shorter, expected=log.head_hash)
    DeviceLog.read(log.to_json_lines(), expected=log.head_hash)


def test_device_log_hash_chain_detects_edited_and_rehashed_entry():
    import hashlib

    lines = story().to_json_lines().splitlines()
    raw = json.loads(lines[2])
    raw.pop("hash")
    raw["data"]["ma"] = 301
    body = json.dumps(raw, sort_keys=True, separators=(",", ":")).encode()
    raw["hash"] = hashlib.sha256(body).hexdigest()
    lines[2] = json.dumps(raw, sort_keys=True, separators=(",", ":")).encode()
    with pytest.raises(CheckpointError, match=r"E502.* entry 3 "):
        DeviceLog.read(b"\n".join(lines) + b"\n")


def test_device_state_marks_absent_values_as_missing_not_zero():
    state = story().state
    assert state.get_record("config.mas").quality == "missing"
    assert state.get_record("config.mas").source == "header"
    assert state.get_record("config.pitch").recorded_value is None
    assert state.get_record("config.pitch").quality == "missing"
    assert state.get("config.mas", "nothing") == "nothing"
    leaf = state.get_record("config.kvp")
    assert (leaf.recorded_value, leaf.unit, leaf.t, leaf.source, leaf.quality) == (
        120.0,
        "kV",
        1.0,
        "header",
        "measured",
    )


def test_logged_exposure_updates_tube_heat_and_wear():
    state = story().state
    expected = Tube(wear=state.wear, t=2.0).apply_exposure(120, 300, 7.5)
    assert state.tube == expected
    assert state.wear.cap_MHU == 4.0
    assert state.get("tube.source") == "rdsr"


def test_tube_cools_between_exposures_even_with_pre_1970_timestamps():
    for begin in (-2.2e9, 0.0, 1.7e9):  # dates of de-identified files can lie before 1970
        log = DeviceLog.create("ct-01", begin)
        for hour in (0, 1):
            log.append_event(
                "exposed", begin + 3600 * hour, "header", {"kvp": 120, "ma": 300, "s": 10}
            )
        heat = 120 * 300 * 10
        assert log.state.get("tube.heat_J") == pytest.approx(
            heat * (1 + math.exp(-TubeConstants().cooling_constant * 3600)), rel=0.02
        )
        assert log.state.get_record("tube.heat_J").t == begin + 3610


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        ("observed", {"values": {"config.kpv": 120}}),
        ("observed", {"values": {"config.kvp": math.nan}}),
        ("observed", {"values": {"config.kvp": object()}}),
        ("observed", {}),
        ("exposed", {"kvp": 120, "ma": -1, "s": 3}),
        ("acknowledged", {"path": "config.mas", "by": "me", "accepted": True}),
        ("remembered", {}),
    ],
)
def test_device_log_rejects_invalid_entry_and_stays_unchanged(kind, data):
    log = DeviceLog.create("ct-03", 0.0)
    before = log.to_json_lines()
    with pytest.raises(CheckpointError, match="E505"):
        log.append_event(kind, 1.0, "header", data)
    assert log.to_json_lines() == before
    assert log.state.revision == 1


def test_device_log_rejects_unknown_format_version():
    log = DeviceLog()
    log.append_event("created", 0.0, "sim", {"name": "ct-03", "format": 99})
    with pytest.raises(CheckpointError, match="E505"):
        DeviceLog.read(log.to_json_lines())
    assert DeviceLog().head_hash == GENESIS_HASH


def test_append_log_entries_writes_only_new_entries(tmp_path):
    file, log = tmp_path / "ct-03.device.jsonl", story()
    written = append_log_entries(file, log, 0)
    log.append_event("happened", 9.0, "sim", {"kind": "ring", "text": "gone"})
    written = append_log_entries(file, log, written)
    assert append_log_entries(file, log, written) == len(log)
    assert load_device_log(file).state == log.state
    with pytest.raises(CheckpointError, match="E501"):
        load_device_log(tmp_path / "ct-04.device.jsonl")

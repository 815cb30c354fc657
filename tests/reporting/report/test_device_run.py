"""Test a run with simulated scanners, from the scenario to the pages."""

import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from p2pftl.core import events
from p2pftl.reporting.results.event_log import read_events
from p2pftl.reporting.results.history import build_history
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX, load_twin_log
from tests.support.cli.app import app
from tests.support.reporting.run_reports import sound
from tests.support.runs import FAULTY_SCENARIO, CliResult, run_locally, write_scenario


@pytest.fixture(scope="module")
def device_run(tmp_path_factory: pytest.TempPathFactory, synthetic_cache: Path) -> CliResult:
    """Three twins.

    Ct-01's CT numbers step by 9 HU, so its next phantom fails; ct-02's process is killed and comes
    back.
    """
    place = tmp_path_factory.mktemp("device")
    incidents = [
        {"kind": "crash", "twin": "ct-02", "at": 40.0, "revive_after": 5.0},
        {"kind": "hu_drift", "twin": "ct-01", "day": 2, "rate": 9.0},
    ]
    scenario = write_scenario(
        place,
        data={**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)},
        incidents=incidents,
        rounds=8,
        device={"day_s": 10},
        arrivals={"rate": 360.0},
        training={**FAULTY_SCENARIO["training"], "seconds_per_sample": 0.5},
        cloud=None,
        local_baseline=None,
        links=None,
        pace={"use": "synchronous"},
        models="trained",
    )
    return run_locally(scenario, out=place / "run")


@pytest.mark.slow
def test_device_logs_pass_verification_and_match_run_events(device_run: CliResult) -> None:
    assert device_run.code == 0
    for name in ("ct-01", "ct-02", "ct-03"):
        told = {
            entry["n"]: entry["hash"]
            for event in device_run.of(events.DeviceLogged, name)
            for entry in event.entries
        }
        log = load_twin_log(device_run.folder, name)
        assert [entry.hash for entry in log.entries] == [told[n] for n in range(len(told))]
    assert (
        CliRunner()
        .invoke(app, ["twin", "verify", str(device_run.folder)])
        .stdout.count("entries are valid")
        == 3
    )


def test_scanner_quarantine_appears_in_console_html_page_and_device_log(
    device_run: CliResult,
) -> None:
    assert re.search("! .*ct-01.*quarantined", device_run.out)
    assert "! ct-01 withholds" in device_run.out
    sound(device_run.page)
    page = sound((device_run.folder / "twins" / "ct-01.html").read_text(encoding="utf-8"))
    history = build_history(read_events(device_run.folder / "events.msgpack"))
    (window,) = history.devices["ct-01"].quarantines.values()
    state = load_twin_log(device_run.folder, "ct-01").state
    assert dict(state.quarantine[0])["since"] == window.since
    assert "was quarantined once" in page
    assert "withheld its update" in page
    assert "before and after" in page


def test_scanner_page_lists_peers_that_merged_updates_from_quarantine_window(
    device_run: CliResult,
) -> None:
    history = build_history(read_events(device_run.folder / "events.msgpack"))
    (window,) = history.devices["ct-01"].quarantines.values()
    merged = [
        event
        for event in device_run.of(events.Merged)
        if "ct-01" in event.weights and window.since <= event.t < (window.until or 1e9)
    ]
    page = (device_run.folder / "twins" / "ct-01.html").read_text(encoding="utf-8")
    table = page.partition("Cannot be recalled")[2].partition("</table>")[0]
    assert set(re.findall(r"<td>(ct-\d\d)</td>", table)) == {event.twin for event in merged}
    withheld = {event.round for event in device_run.of(events.UpdateWithheld, "ct-01")}
    assert not withheld & {event.round for event in merged}, (
        "what was withheld was merged by nobody"
    )


def test_report_command_regenerates_identical_scanner_pages(device_run: CliResult) -> None:
    before = {path.name: path.read_bytes() for path in (device_run.folder / "twins").iterdir()}
    for path in (device_run.folder / "twins").glob("*.html"):
        path.unlink()
    assert CliRunner().invoke(app, ["report", str(device_run.folder)]).exit_code == 0
    after = {path.name: path.read_bytes() for path in (device_run.folder / "twins").iterdir()}
    assert after == before
    assert sum(name.endswith(DEVICE_LOG_SUFFIX) for name in after) == 3

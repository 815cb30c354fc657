"""Scanners in the live view, the plain lines and the report's pages."""

import io
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from p2pftl.core import events
from p2pftl.core.errors import UsageError
from p2pftl.core.events import Event
from p2pftl.reporting.report.pages import run_report
from p2pftl.reporting.report.scanner.learning import find_merges_in_quarantine, format_rounds
from p2pftl.reporting.report.scanner.run_section import MAX_CHARTS, write_scanner_pages
from p2pftl.reporting.report.terminal.console_log import PlainDisplay
from p2pftl.reporting.report.terminal.live import LiveDisplay
from p2pftl.reporting.results import event_log
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.history import MergeWeight, build_history
from p2pftl.reporting.results.run_state import RunState
from p2pftl.reporting.results.scanners.device_history import DeviceHistory, QuarantineWindow
from p2pftl.reporting.results.scanners.device_logs import DeviceLogWriter
from p2pftl.scanner.state.text_view import load_twin_log
from tests.support.reporting.devices import DAY_S, HISTORY, watched
from tests.support.reporting.run_reports import sound
from tests.support.reporting.staged import png, staged
from tests.support.reporting.terminal import screen, terminal


@pytest.fixture(scope="module")
def stream() -> list[Event]:
    return watched(twins=3, rounds=4, exchange=True)


@pytest.fixture(scope="module")
def run(stream: list[Event], tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("run")
    logs = DeviceLogWriter(folder / "twins")
    with event_log.EventRecorder(folder / "events.msgpack") as sink:
        for event in stream:
            sink(event)
            logs(event)
    (folder / "previews").mkdir()
    for name in ("ct-02", "ct-02-hu_drift", "ct-02-ring-2", "ct-02-x"):
        (folder / "previews" / f"{name}.png").write_bytes(png(96, 64))
    run_report.write_run_report(folder)
    return folder


def changed(
    lifecycle: str, quality: float, t: float = 1.0, **health: float | None
) -> events.DeviceChanged:
    return events.DeviceChanged(
        t=t,
        twin="ct-01",
        lifecycle=lifecycle,
        quality=quality,
        status="pass",
        reason="so",
        health=health,
    )


@pytest.mark.slow
def test_fleet_state_tracks_latest_scanner_health_and_image_counts(stream: list[Event]) -> None:
    board = RunState()
    for event in stream:
        board.apply_event(event)
    fleet = board.fleet
    assert fleet.scanners.keys() == {"ct-01", "ct-02", "ct-03"}
    second = fleet.scanners["ct-02"]
    arrivals = [event for event in stream if isinstance(event, events.StudiesArrived)]
    assert fleet.images_arrived == sum(event.images for event in arrivals)
    assert second.training_images == [event.held for event in arrivals if event.twin == "ct-02"][-1]
    assert second.lowest_health == min(
        value for value in second.health.values() if value is not None
    )
    assert second.images_left_out == 4
    assert {"active", "quarantined"} <= {
        event.lifecycle for event in stream if isinstance(event, events.DeviceChanged)
    }


def test_run_notices_report_scanner_changes_once_and_skip_image_arrivals() -> None:
    board = RunState()
    board.apply_event(changed("active", 1.0, 0.0))
    for number in range(5):
        board.apply_event(
            events.StudiesArrived(t=0.5, twin="ct-01", images=2, held=10 + 2 * number)
        )
    assert not board.notes
    board.apply_event(changed("quarantined", 0.0))
    board.apply_event(changed("quarantined", 0.0, 1.5))
    board.apply_event(
        events.StudiesWithdrawn(
            t=2.0, twin="ct-01", images=3, since=1.0, until=None, reason="drift"
        )
    )
    for number in range(3, 9):
        board.apply_event(
            events.UpdateWithheld(t=2.0 + number, twin="ct-01", round=number, reason="quarantined")
        )
    board.apply_event(
        events.StudiesWithdrawn(
            t=20.0, twin="ct-01", images=0, since=1.0, until=19.0, reason="drift"
        )
    )
    board.apply_event(events.UpdateWithheld(t=30.0, twin="ct-01", round=20, reason="quarantined"))
    told = [note.text for note in board.notes]
    assert [text.split(" ct-01")[0] for text in told if "scanner" in text] == [
        "the scanner of",
        "images from the scanner of",
    ]
    assert sum("withholds" in text for text in told) == 2
    assert len(told) == 5


def test_fleet_counters_ignore_events_replayed_after_twin_restart() -> None:
    def life(board: RunState, first: int, rounds: int) -> None:
        for number in range(first, rounds):
            board.apply_event(events.StudiesArrived(t=1.0 + number, twin="ct-01", images=2, held=9))
            board.apply_event(
                events.StudiesWithdrawn(
                    t=1.0 + number, twin="ct-01", images=1, since=0.0, until=None, reason="drift"
                )
            )
            board.apply_event(
                events.UpdateWithheld(
                    t=1.0 + number, twin="ct-01", round=number, reason="quarantined"
                )
            )
            board.apply_event(
                events.RoundDone(t=1.5 + number, twin="ct-01", round=number, bytes_sent=0, heard=0)
            )

    def counts(board: RunState) -> tuple[int, ...]:
        known = board.fleet.scanners["ct-01"]
        return (
            board.fleet.images_arrived,
            known.images_arrived,
            known.images_left_out,
            known.updates_withheld,
        )

    calm, struck = RunState(), RunState()
    life(calm, 0, 6)
    life(struck, 0, 4)
    struck.apply_event(events.StudiesArrived(t=5.1, twin="ct-01", images=2, held=9))
    struck.apply_event(events.Revived(t=6.0, twin="ct-01", incarnation=2, round=2))
    life(struck, 2, 6)
    assert counts(calm) == counts(struck) == (12, 12, 6, 6)


def test_run_notices_report_missing_phantom_scan_and_halved_merge_weight() -> None:
    board = RunState()
    for quality, status in (
        (1.0, "pass"),
        (0.5, "stale"),
        (1.0, "pass"),
        (0.5, "pass"),
        (0.5, "pass"),
        (1.0, "pass"),
    ):
        board.apply_event(replace(changed("baseline", quality), status=status))
    patterns = (
        "the phantom scan of ct-01 is overdue.*halved",
        "the quality score of ct-01 is restored",
        "the quality score of ct-01 is halved: so",
        "the quality score of ct-01 is restored",
    )
    for pattern, note in zip(patterns, board.notes, strict=True):
        assert re.match(pattern, note.text)


def test_run_notices_announce_end_of_drift_but_not_of_tube_failure() -> None:
    board = RunState()
    for kind in ("tube_failure", "hu_drift"):
        board.apply_event(events.IncidentBegan(t=1.0, twin="ct-01", kind=kind, text=f"a {kind}"))
        board.apply_event(events.IncidentEnded(t=1.0, twin="ct-01", kind=kind, text=f"a {kind}"))
    assert [note.text for note in board.notes] == [
        "a tube_failure",
        "a hu_drift",
        "over: a hu_drift",
    ]


@pytest.mark.parametrize("width", [60, 72, 80, 100, 120, 140, 200])
def test_live_view_scanner_health_fits_terminal_and_needs_no_colour(
    stream: list[Event], width: int
) -> None:
    live = LiveDisplay(terminal(), now=lambda: 0.0)
    for event in stream:
        if event.t > 82.0:
            break
        live(event)
    lines = screen(live, width, 30)
    assert all(Console(width=400).measure(line).maximum <= width for line in lines)
    table = [line for line in lines if re.match(r" ct-0", line)]
    assert any("active" in line for line in table)
    assert any(re.search("QUARANT|service|verify", line) for line in table if "ct-02" in line)
    assert all("…" not in line for line in table)
    assert all(re.search("[▁▂▃▄▅▆▇█]{5}" if width >= 110 else "[▁▂▃▄▅▆▇█]", line) for line in table)


def test_live_view_shows_unknown_health_component_as_question_mark() -> None:
    live = LiveDisplay(terminal(), now=lambda: 0.0)
    live(
        changed(
            "baseline",
            1.0,
            0.0,
            calibration=1.0,
            noise=None,
            uniformity=0.4,
            tube=0.0,
            data_freshness=1.0,
        )
    )
    assert "baseline █?▄▁█" in "\n".join(screen(live, 140, 20))


def test_live_view_omits_device_column_without_scanners() -> None:
    live = LiveDisplay(terminal(), now=lambda: 0.0)
    for event in staged(rounds=2):
        live(event)
    assert not live.run_state.fleet.has_scanners
    assert " device " not in "\n".join(screen(live, 140, 40))


def test_console_log_reports_scanner_quarantine_and_recovery(stream: list[Event]) -> None:
    out = io.StringIO()
    with PlainDisplay(out, now=lambda: 0.0) as view:
        for event in stream:
            view(event)
    text = out.getvalue()
    assert re.search("! .*ct-02.*quarantined", text)
    assert re.search(r"\+ .*ct-02.*active", text)
    assert "new images" in text
    assert text.isascii()
    assert len(text.splitlines()) < 40


def test_report_links_to_one_small_page_per_twin(run: Path) -> None:
    main = sound((run / "report.html").read_text(encoding="utf-8"))
    assert len(main) < 300_000
    for name in ("ct-01", "ct-02", "ct-03"):
        assert f'href="twins/{name}.html"' in main
        page = sound((run / "twins" / f"{name}.html").read_text(encoding="utf-8"))
        assert len(page) < 300_000
        assert "synthetic data" in page
        assert "../report.html" in page
        assert f"--scanner {name}" in page


def read_chart_titles(run: Path) -> dict[str, list[str]]:
    pages = {file.stem: file.read_text("utf-8") for file in (run / "twins").glob("*.html")}
    return {name: re.findall(r'<svg[^>]*aria-label="([^"]*)', page) for name, page in pages.items()}


def test_scanner_pages_limit_charts_prioritise_alarms_and_draw_rest_on_request(
    run: Path, tmp_path: Path
) -> None:
    titles = read_chart_titles(run)
    assert sum(map(len, titles.values())) == MAX_CHARTS
    assert {"CT number of water", "Drift of water (CUSUM)", "Training images"} <= {*titles["ct-02"]}
    copy = load_run(shutil.copytree(run, tmp_path / "run"))
    write_scanner_pages(copy, ["ct-03"])
    titles = read_chart_titles(copy.folder)
    assert {"Uniformity", "Ring index", "Remaining tube life"} <= {*titles["ct-03"]}
    assert "CT number of water" in titles["ct-02"]
    assert "--scanner" not in (copy.folder / "twins" / "ct-03.html").read_text("utf-8")
    with pytest.raises(UsageError, match="E613"):
        write_scanner_pages(copy, ["ct-3"])


def test_reported_scanner_health_comes_from_last_day_not_last_state_change(run: Path) -> None:
    results = load_run(run)
    scanner = next(each for each in results.scanners if each.name == "ct-03")
    last_day = load_twin_log(run, "ct-03").state.get("health.noise")
    assert scanner.health["noise"] == last_day
    assert results.state.fleet.scanners["ct-03"].health["noise"] != last_day


def test_drifting_scanner_page_shows_fault_quarantine_and_service(run: Path) -> None:
    page = (run / "twins" / "ct-02.html").read_text(encoding="utf-8")
    for words in (
        "quarantined once",
        "hu drift: rate 0.5",
        "HU above baseline, confirmed",
        "water cal by service",
        "4 left out",
        "h = 6",
    ):
        assert words in page
    assert page.count("data:image/png;base64,") == 3, "its own slices, and those of incidents only"
    quiet = (run / "twins" / "ct-03.html").read_text(encoding="utf-8")
    assert "was never quarantined" in quiet
    assert "hu drift" not in quiet


def test_device_history_counts_days_from_installation(stream: list[Event]) -> None:
    device = build_history((0.0, event) for event in stream).devices["ct-02"]
    assert device.training_start_day == HISTORY
    assert device.seconds_to_days(10 * DAY_S) == HISTORY + 10
    assert [
        device.seconds_to_days(t) for t, text in device.incidents if text.startswith("hu drift")
    ] == [HISTORY + 35]
    (phantoms,) = device.phantoms.values()
    assert len(phantoms) == len({one.t for one in phantoms})


def test_device_history_ignores_replayed_log_entries(stream: list[Event]) -> None:
    once, again = DeviceHistory(DAY_S), DeviceHistory(DAY_S)
    logged = [
        event
        for event in stream
        if isinstance(event, events.DeviceLogged) and event.twin == "ct-02"
    ]
    for event in logged:
        once.apply_event(event)
    for event in [*logged[:9], *logged[4:], *logged]:
        again.apply_event(event)
    assert once == again


def test_device_history_records_daily_peak_tube_heat() -> None:
    device = DeviceHistory(1.0)
    for day in range(3):
        values = {"tube.heat_peak": 0.5 + 0.1 * day, "health.reason": "good"}
        entry = {
            "n": day,
            "t": float(day),
            "kind": "observed",
            "source": "sim",
            "data": {"values": values},
            "previous": "",
            "hash": "",
        }
        device.apply_event(events.DeviceLogged(t=float(day), twin="a", entries=(entry,)))
    assert [values["tube.heat_peak"] for _, values in device.daily_values] == pytest.approx(
        [0.5, 0.6, 0.7]
    )


def test_irrevocable_updates_are_peer_merges_within_quarantine_window() -> None:
    given = [
        MergeWeight(t, by, number, weight)
        for number, (t, by, weight) in enumerate(
            [
                (1.0, "b", 0.3),
                (5.0, "b", 0.3),
                (6.0, "c", 0.3),
                (6.5, "d", 0.0),
                (7.0, "b", 0.3),
                (9.0, "c", 0.3),
                (6.0, "cloud", 0.3),
            ]
        )
    ]
    assert find_merges_in_quarantine(QuarantineWindow(4.0, 8.0, 9.0, "drift"), given) == {
        "b": [1, 4],
        "c": [2],
    }
    assert find_merges_in_quarantine(QuarantineWindow(4.0, 8.0, None, "drift"), given) == {
        "b": [1, 4],
        "c": [2, 5],
    }


@pytest.mark.parametrize(
    ("numbers", "text"),
    [
        ([4], "round 4"),
        ([5, 4], "rounds 4, 5"),
        ([1, 2, 3, 7], "rounds 1 to 3 and 7"),
        ([1, 3, 5], "rounds 1, 3 and 5"),
    ],
)
def test_format_rounds_collapses_consecutive_rounds_into_ranges(
    numbers: list[int], text: str
) -> None:
    assert format_rounds(numbers) == text


def test_report_blocks_path_traversal_and_html_injection_in_twin_names(tmp_path: Path) -> None:
    evil = "../<b>x"
    entry = {
        "n": 0,
        "t": 0.0,
        "kind": "created",
        "source": "sim",
        "data": {"name": evil},
        "previous": "",
        "hash": "",
    }
    with event_log.EventRecorder(tmp_path / "run" / "events.msgpack") as sink:
        sink(events.DeviceLogged(t=0.0, twin=evil, entries=(entry,)))
        sink(
            events.DeviceChanged(
                t=0.0,
                twin=evil,
                lifecycle=evil,
                quality=1.0,
                status=evil,
                reason=evil,
                health={evil: 1.0},
            )
        )
    text = sound(run_report.write_run_report(tmp_path / "run").read_text(encoding="utf-8"))
    assert "<b>x" not in text
    assert not list(tmp_path.glob("*.html"))

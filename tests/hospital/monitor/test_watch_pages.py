"""Pages and tables of a folder of twins: content, updates and rendering in a browser."""

import csv
import json
import os
import re
import shutil
import statistics
import subprocess
import time
from collections.abc import Sequence
from datetime import date, datetime
from pathlib import Path

import pytest

from p2pftl.hospital.monitor import watch_pages
from p2pftl.hospital.monitor.watch_pages import PageUpdater, write_monitoring_pages
from p2pftl.reporting.report.figures import Figure
from p2pftl.reporting.report.figures.devices import list_monitoring_figures
from p2pftl.reporting.report.figures.scanner_charts import ControlChart
from p2pftl.reporting.results.scanners.record import ScannerRecord
from p2pftl.scanner.state.text_view import load_twin_log
from tests.support.cli.twin_commands import run_twin_command
from tests.support.data.ct_file import SECRET
from tests.support.data.wording import has_parts
from tests.support.reporting.department import write_department
from tests.support.scanner import ct_headers
from tests.support.scanner.device_logs import make_log, scan
from tests.support.scanner.phantom_files import at, phantom
from tests.support.waiting import PATIENCE

BROWSERS = ("chromium", "chromium-browser", "google-chrome")
NOTE = "<script>alert(1)</script>"
# measures each page in a frame of its width whenever it has loaded
FRAMES = """<!doctype html><pre id="out"></pre><script>
const found = {};
for (const [name, file, width] of %s) {
  const frame = document.createElement("iframe");
  frame.style = `width:${width}px;height:800px;border:0`;
  frame.onload = () => {
    const page = frame.contentDocument, root = page.documentElement;
    const isShown = node => node.getBoundingClientRect().width > 0;
    const ticks = [...page.querySelectorAll("svg text")].filter(isShown);
    found[name] = {
      loads: (found[name]?.loads ?? 0) + 1,
      overflow: root.scrollWidth - root.clientWidth,
      status: [...page.querySelectorAll(".status b")].filter(isShown).map(b => b.innerText),
      charts: [...page.querySelectorAll("svg")].filter(isShown).length,
      smallest: Math.min(...ticks.map(
        tick => parseFloat(getComputedStyle(tick).fontSize)
          * Math.hypot(tick.getScreenCTM().a, tick.getScreenCTM().b))),
    };
    out.textContent = JSON.stringify(found);
  };
  frame.src = file;
  document.body.append(frame);
}
</script>"""


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Pages of 1 February to 11 March 2024, written today."""
    folder = tmp_path_factory.mktemp("department")
    write_department(folder, at(40), days=40, note=NOTE)
    assert run_twin_command("page", folder) == (0, f"page: {folder}/pages/index.html\n", "")
    return folder / "pages"


def read_table(file: Path, scanner: str) -> list[dict[str, str]]:
    with file.open(encoding="utf-8-sig", newline="") as lines:
        return [row for row in csv.DictReader(lines) if row["scanner"] == scanner]


def read_section(page: Path, title: str) -> str:
    return next(
        part for part in page.read_text().split("<section") if re.search(f"<h2[^>]*>{title}", part)
    )


@pytest.mark.slow
def test_scanner_page_charts_each_protocol_with_own_limits_and_dates(pages: Path) -> None:
    page = pages / "scanner-ge-1.html"
    log = load_twin_log(pages.parent, "ge-1")
    figures = list_monitoring_figures([ScannerRecord.from_log("ge-1", log, at(40))])

    def read_rows(start: str, series: str) -> list[Sequence[object]]:
        (name,) = (name for name in figures if name.startswith(f"ge-1/{start}"))
        return [row for row in figures[name].to_table().rows if row[0] == series]

    for protocol, limit in (("120 kV, STANDARD, 5 mm, water", 5), ("80 kV", 7)):
        assert [
            row[2]
            for row in read_rows(f"water_{protocol.split()[0]}_kV_STANDARD_5_mm_water", "limit")
        ] == [limit, -limit]
        section = read_section(page, protocol)
        assert f"water ±{limit} HU" in section
        assert section.count("<svg") == 6
    assert read_rows("water_120_kV_STANDARD_5_mm_water", "alarm")[0][1] == "2024-02-21 07:00"
    assert read_rows("bone", "limit")[1][2] == 970
    earlier_failure = r"2024-02-21 07:00</td>.*>fail<.*water \+"
    assert re.search(earlier_failure, read_section(page, "120 kV, STANDARD, 5 mm, water"))
    assert "water cal by engineer, &lt;script&gt;" in read_section(page, "Life and maintenance")
    assert NOTE not in page.read_text()
    assert "device day" not in page.read_text()


def test_scanner_overview_lists_alarms_first_and_has_no_broken_links(pages: Path) -> None:
    overview = (pages / "index.html").read_text()
    assert re.findall(r"<h2><a [^>]*>([^<]*)", overview) == ["ge-1", "siemens-1", "philips-1"]
    # no watch has told siemens-1 that 2024 is over
    titles = re.findall(r'class="status \w+"><b>([^<]*)', overview)
    assert titles == ["Quarantined", "Overdue", "Not judged"]
    for page in pages.glob("*.html"):
        text = page.read_text()
        for link in re.findall(r'href="([^"]*)"', text):
            assert f'id="{link[1:]}"' in text if link[0] == "#" else (pages / link).is_file()


def test_scanner_csv_tables_are_complete_and_match_log_and_page(pages: Path) -> None:
    state = load_twin_log(pages.parent, "ge-1").state
    phantoms = read_table(pages / "phantoms.csv", "ge-1")
    assert len(phantoms) == 40 + 14
    last = [row for row in phantoms if row["protocol"] == state.get("qa.protocol")][-1]
    assert (last["time"], last["status"]) == ("2024-03-11 07:00", "fail")
    assert float(last["water_hu"]) == pytest.approx(state.get("qa.last.mean"), abs=1e-4)
    assert {row["limit_water_hu"] for row in phantoms if "80 kV" in row["protocol"]} == {"7.0"}
    assert len(read_table(pages / "inserts.csv", "ge-1")) == 3 * 5
    kinds = [row["kind"] for row in read_table(pages / "incidents.csv", "ge-1")]
    assert (kinds.count("quarantine"), kinds.count("service")) == (2, 1)
    heads = [row for row in read_table(pages / "doses.csv", "ge-1") if row["protocol"] == "head"]
    median = statistics.median(float(row["dlp_mgy_cm"]) for row in heads)
    section = read_section(pages / "scanner-ge-1.html", "Dose per protocol")
    assert f" head 120 {median:.0f} (" in " ".join(re.sub("<[^>]*>", " ", section).split())


def test_documented_qatrack_script_parses_exported_csv_tables(pages: Path) -> None:
    guide = (Path(__file__).parents[3] / "docs/how-to/monitor-scanner.md").read_text(
        encoding="utf-8"
    )
    procedure = guide.split("```python calculation procedure\n")[1].split("```")[0]

    def upload(name: str, day: str, code: str = procedure) -> dict[str, str]:
        """As `Upload.run_calc` in QATrack+'s qatrack/qa/views/perform.py; the result is JSON."""
        with (pages / name).open("rb") as file:
            meta = {"unit_number": 2, "work_started": datetime.fromisoformat(f"{day} 09:30")}
            context = {"BIN_FILE": file, "META": meta}
            exec(code, context)
        return json.loads(json.dumps(context["ct_phantom"]))

    state = load_twin_log(pages.parent, "siemens-1").state
    composite = {"ct_phantom": upload("phantoms.csv", "2024-03-11")}  # also a day of 80 kV
    exec(re.findall(r"`(water_hu = .*?)`", guide)[0], composite)
    assert composite["water_hu"] == pytest.approx(state.get("qa.last.mean"), abs=1e-4)
    module = upload("inserts.csv", "2024-02-15", procedure.replace("water 20 cm", "ACR module 1"))
    assert float(module["bone"]) == pytest.approx(910, abs=6)
    with pytest.raises(ValueError, match="no phantom of siemens-1"):
        upload("phantoms.csv", "2024-03-12")


def test_scanner_csv_escapes_formula_injection_but_keeps_negative_numbers(tmp_path: Path) -> None:
    log = make_log(-2.0)
    log.append_event("happened", at(1), "manual", {"kind": "note", "text": "=1+1"})
    write_monitoring_pages(tmp_path, [ScannerRecord.from_log("ge-1", log, at(1))], at(1))
    assert read_table(tmp_path / "incidents.csv", "ge-1")[-1]["text"] == "'=1+1"
    assert read_table(tmp_path / "phantoms.csv", "ge-1")[0]["water_hu"] == "-2.0"


def test_scanner_page_hides_hashed_names_and_shows_software_change_date(tmp_path: Path) -> None:
    log = make_log(0)
    for day, software in enumerate(("unknown-1a", "unknown-2b", None, "unknown-2b")):
        values = {"attributes.vendor": "GE", "attributes.model": "unknown-3c"}
        log.append_event(
            "observed", at(day), "header", {"values": values | {"config.software": software}}
        )
    write_monitoring_pages(tmp_path, [ScannerRecord.from_log("ge-1", log, at(4))], at(4))
    for name in ("index.html", "scanner-ge-1.html"):
        page = (tmp_path / name).read_text()
        assert has_parts(page, "(model not", "software version not", "2024-02-02")
        assert "unknown-" not in page


def test_watch_command_writes_pages_without_leaking_dicom_text(tmp_path: Path) -> None:
    folder, out = tmp_path / "in", tmp_path / "out"
    phantom(folder, 0, 8.0)
    ct_headers.save(ct_headers.report([ct_headers.event(), ct_headers.event("1.2.9.2")]), folder)
    said = run_twin_command("watch", folder, "--once", "--every", 0.05, "--out", out)[1]
    assert f"page: {out}/pages/index.html" in said
    texts = "".join(file.read_text() for file in (out / "pages").iterdir())
    assert "<b>Quarantined</b> Since 2024-02-01 07:00: water +" in texts
    assert ">560<" in texts
    assert SECRET not in texts


def test_simulated_scanner_page_is_labelled_simulated_and_uses_relative_days(
    tmp_path: Path,
) -> None:
    run_twin_command("simulate", "--out", tmp_path, "--scanners", 1, "--days", 8)
    assert run_twin_command("page", tmp_path, "--out", tmp_path / "other", "--days", 3)[0] == 0
    page = (tmp_path / "other" / "scanner-ct-01.html").read_text()
    for text in ("simulated", "device day", "8 phantoms, the last 4 shown", ">Tube</h2>"):
        assert text in page
    assert "This page is old" not in page


def test_page_updater_throttles_writes_except_on_alarm_flush_or_max_interval(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_pages, "MIN_PAUSE_S", 300.0)
    updater, log = PageUpdater(tmp_path, lambda line: None), make_log(0)
    table = tmp_path / "phantoms.csv"
    counts = []
    for day, urgent in enumerate((False, False, True, False), 1):
        scan(log, day)
        updater.rewrite_if_due({"ge-1": log}, urgent=urgent)
        counts.append(len(read_table(table, "ge-1")))
    updater.flush()
    assert [*counts, len(read_table(table, "ge-1"))] == [2, 2, 4, 4, 5]
    updater.rewrite_if_due({"ge-1": log}, urgent=True)
    table.unlink()
    monkeypatch.setattr(watch_pages, "MAX_PAUSE_S", 0.0)
    updater.rewrite_if_due({"ge-1": log})
    assert table.is_file()


def test_page_updater_warns_once_on_unwritable_csv_and_writes_other_files(tmp_path: Path) -> None:
    (tmp_path / "phantoms.csv").mkdir()
    lines: list[str] = []
    updater = PageUpdater(tmp_path, lines.append)
    for _ in range(2):
        updater.rewrite_if_due({"ge-1": make_log(8)}, urgent=True)
    (line,) = lines
    assert re.match(r".*E510 .*phantoms.csv", line)
    assert "Quarantined" in (tmp_path / "index.html").read_text()
    assert (tmp_path / "incidents.csv").is_file()


def test_monitor_pages_are_all_refreshed_but_only_changed_charts_are_redrawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drawn: list[str] = []
    monkeypatch.setattr(Figure, "to_html", lambda figure: drawn.append(figure.title) or "<svg/>")
    logs, kept = {"ge-1": make_log(0, 0), "ge-2": make_log(0, 0)}, {}

    def write(now: float) -> str:
        drawn.clear()
        records = [ScannerRecord.from_log(name, log, now) for name, log in logs.items()]
        write_monitoring_pages(tmp_path, records, now, drawn=kept)
        return (tmp_path / "scanner-ge-2.html").read_text()

    first = write(at(2))
    assert drawn.count("CT number of water") == 2
    later = write(at(2) + 300)
    assert not drawn
    assert later != first, "it would call itself old"
    assert later.count("<svg") == first.count("<svg")
    scan(logs["ge-1"], 2)
    write(at(2) + 600)
    assert drawn.count("CT number of water") == 1


@pytest.mark.parametrize(
    ("first", "days", "labels", "years"),
    [
        (date(2023, 12, 29), 3, {"29 Dec", "01 Jan"}, "2023 to 2024"),
        (date(2024, 1, 20), 130, {"Feb", "May"}, "2024"),
        (date(2023, 6, 1), 1400, {"2024", "2027"}, "2023 to 2027"),
        (date.max, 30, set(), "days since 1970"),  # a wrong clock
    ],
)
def test_control_chart_labels_time_axis_with_calendar_dates(
    first: date, days: int, labels: set[str], years: str
) -> None:
    day = (first - date(1970, 1, 1)).days
    chart = ControlChart("HU", {"value": [(day, 0), (day + days, 1)]}, dated=True)
    axes = Figure("x", chart).draw().axes[0]
    assert labels <= {label.get_text() for label in axes.get_xticklabels()}
    assert axes.get_xlabel() == years


@pytest.mark.slow
@pytest.mark.charts
def test_scanner_pages_render_auto_reload_and_flag_staleness_in_browser(
    pages: Path, tmp_path: Path
) -> None:
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser is None:
        pytest.skip(f"no browser on PATH; looked for {', '.join(BROWSERS)}")
    then = time.time() - watch_pages.WATCH_LIFETIME_S - 1
    records = [ScannerRecord.from_log("ge-1", make_log(0, 0), then)]
    old = write_monitoring_pages(tmp_path, records, then, lifetime=watch_pages.WATCH_LIFETIME_S)
    run_twin_command("page", pages.parent, "--out", tmp_path / "drawn")
    page = (tmp_path / "drawn" / "scanner-ge-1.html").as_uri()
    frames = [
        ("wide", page, 1200),
        ("narrow", f"{page}#dose-per-protocol", 400),
        ("old", old.as_uri(), 400),
    ]
    (tmp_path / "frames.html").write_text(FRAMES % json.dumps(frames))
    command = [
        browser,
        *("--headless", "--disable-gpu", "--disable-background-networking", "--no-first-run"),
        *(["--no-sandbox"] if os.geteuid() == 0 else []),
        "--allow-file-access-from-files",
        f"--user-data-dir={tmp_path / 'profile'}",
        f"--virtual-time-budget={1500 * watch_pages.RELOAD_S}",
        "--dump-dom",
        (tmp_path / "frames.html").as_uri(),
    ]
    dom = subprocess.run(
        command, capture_output=True, text=True, timeout=PATIENCE, check=True
    ).stdout
    found = json.loads(dom.partition('<pre id="out">')[2].partition("</pre>")[0])
    assert found["old"]["status"] == ["This page is old.", "No open alarm"]
    for name in ("wide", "narrow"):
        assert found[name]["status"] == ["Quarantined"]
        assert found[name]["charts"] == 6 + 6 + 5 + 3 + 1  # water twice, inserts, dose, life
    for shown in found.values():
        assert (shown["loads"], shown["overflow"]) == (2, 0)
        assert shown["smallest"] >= 9  # pixels

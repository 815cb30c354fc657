"""The page of a site, and the counts behind it."""

import errno
import re
import shutil
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.data.sources.dicom import Dicom
from p2pftl.hospital import site_page
from p2pftl.hospital.membership import certificates
from p2pftl.hospital.membership.site import Site, create_site
from p2pftl.hospital.monitor.watch_pages import MAX_PAUSE_S, MIN_PAUSE_S, RELOAD_S
from p2pftl.hospital.network.status import TwinStatus
from p2pftl.hospital.node.status_accumulator import StatusAccumulator
from p2pftl.hospital.node.view import NetworkView, SiteView, serve_metrics
from p2pftl.hospital.pacs.intake.labels import LabelWatcher
from p2pftl.hospital.pacs.overview import MAX_MODELS, StudyCounts, TwinOverview, read_overview
from p2pftl.hospital.pacs.settings import DicomTls
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.site_alerts import KINDS, count_alerts, list_alerts
from p2pftl.hospital.site_content import build_model_figure, build_model_table
from p2pftl.hospital.site_page import SitePage, format_overview
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.twin.quarantine import ScannerStatus
from tests.support.hospital.site_link import add_to_cohort

HEALTHY = ScannerStatus("active", qa="pass", reason="a baseline of 20 phantoms")
STOPPED = ScannerStatus("quarantined", 0.0, "fail", "water +7.0 HU", quarantines=((100, None),))


def make_site(folder: Path, *, answers: bool = True) -> Site:
    pacs = {"callers": ["PACS"], "answers": {"to": "PACS@pacs.example:104"} if answers else None}
    twins = {"ct-01": {"scanner": {"station": "CT01"}}}
    return create_site(folder, {"name": "north", "via": ["south"], "twins": twins, "pacs": pacs})


def make_view(age: float = 1.0, *, present: bool = True, state: Any = "idle") -> NetworkView:
    own = {"ct-01": TwinStatus(state=state, scanner="active")}
    other = {"ct-02": TwinStatus(state="idle", scanner="quarantined")}
    sites = {
        "north": SiteView(present=True, age=0.0, problem="", twins=own),
        "south": SiteView(present=present, age=age, problem="", twins=other),
    }
    return NetworkView(
        taken_at=datetime.now(UTC), process=(1, 0.0), waiting="", sites=sites, pending=(), links={}
    )


def add_series(store: StudyStore, key: str, part: str = "", **changes: object) -> None:
    row = {"key": key, "study": f"study-{key}", "patient": f"patient-{key}", "twin": "ct-01"}
    values = (
        row | {"images": 3, "acquired": 0, "arrived": time.time(), "state": "complete"} | changes
    )
    marks = ", ".join("?" * len(values))
    store.query(f"INSERT INTO series ({', '.join(values)}) VALUES ({marks})", *values.values())
    add_to_cohort(store, key, part)


def add_answer(store: StudyStore, uid: str, state: str, age: float, is_unusual: int = 0) -> None:
    store.query(
        "INSERT INTO answers (uid, series, images, model, created, state, is_unusual)"
        " VALUES (?, ?, 3, 'abc', ?, ?, ?)",
        *(uid, uid, time.time() - age, state, is_unusual),
    )


def add_model(store: StudyStore, t: float, score: float, present: float | None) -> None:
    store.query(
        "INSERT INTO models (twin, hash, created, round, metric, score, present_score, patients,"
        " is_promoted, experiment) VALUES ('ct-01', ?, ?, 2, 'accuracy', ?, ?, 9, ?, '')",
        *(f"{t:.0f}", t, score, present, score >= (present or 0)),
    )


def read_twin(store: StudyStore) -> TwinOverview:
    return read_overview(store, ["ct-01"], 0.0).twins["ct-01"]


@dataclass
class SiteWithPage:
    """A site with its page, a second connection to its store, and a clock that tests move."""

    site: Site
    now: float = 0.0
    page: SitePage = field(init=False)
    store: StudyStore = field(init=False)

    def __post_init__(self) -> None:
        self.store, self.page = self.site.open_store(), SitePage(self.site, "lung", self.get_time)

    def get_time(self) -> float:
        return self.now

    def show(self, view: NetworkView | None = None, after: float = MIN_PAUSE_S, **more: Any) -> str:
        """Return the page that an update writes `after` seconds later, "" if it writes none."""
        self.now += after
        self.page.path.unlink(missing_ok=True)
        more = {"log": [], "scanners": {}, "ends": date(2031, 3, 30), **more}
        self.page.rewrite_if_due(view or make_view(), **more)
        return self.page.path.read_text() if self.page.path.exists() else ""


def list_verdicts(page: str) -> list[str]:
    return re.findall(r'<p class="status (\w+)">', page)


@pytest.fixture
def site_with_page(tmp_path: Path) -> Iterator[SiteWithPage]:
    site_with_page = SiteWithPage(make_site(tmp_path / "site"))
    with closing(site_with_page.store), closing(site_with_page.page):
        yield site_with_page


def test_site_dashboard_counts_each_study_once_by_most_advanced_series(
    site_with_page: SiteWithPage,
) -> None:
    store = site_with_page.store
    store.set_scanner_status("ct-01", STOPPED)
    with store.transaction():
        for part in ("train", "validation", "test"):
            add_series(store, part, part=part)
        for state in ("open", "incomplete", "unselected"):
            add_series(store, state, state=state)
            add_series(store, f"more-{state}", state=state, study="study-train")
        for key in "abcde":
            add_series(store, key)
        add_series(store, "late", acquired=100)
        add_series(store, "other", twin="ct-09")
        for key in ("a", "study-b", "patient-c", "late", "open"):
            store.query("INSERT INTO labels VALUES (?, '{}', this_experiment())", key)
        store.query("INSERT INTO masks VALUES ('m', 'd', 'p', 0, this_experiment())")
    counts = read_twin(store).studies
    assert counts == StudyCounts(*[1] * 9)._replace(unused=4)
    assert counts.received == 12


def test_site_dashboard_counts_studies_excluded_by_scanner_quarantine(
    site_with_page: SiteWithPage,
) -> None:
    status, expected = ScannerStatus(quarantines=((10, 20), (30, None))), 0
    site_with_page.store.set_scanner_status("ct-01", status)
    for t in (9, 10, 19, 20, 30, 2e9):
        add_series(site_with_page.store, f"{t}", acquired=t)
        expected += status.was_quarantined(t)
        assert read_twin(site_with_page.store).studies.kept_out == expected


def test_site_dashboard_counts_unmatched_labels_and_pending_predictions(
    site_with_page: SiteWithPage,
) -> None:
    store, patients = (
        site_with_page.store,
        [site_with_page.store.pseudonymize_patient("p", one) for one in ("", "A", "B")],
    )
    for key, state in zip(
        "abcde", ("complete", "doubtful", "monitoring", "complete", "complete"), strict=True
    ):
        add_series(store, key, state=state, patient=patients[1])
    add_answer(store, "d", "sent", age=0)
    store.query("INSERT INTO pulls VALUES ('e', 'study-e', '', 'fetched')")
    store.query("INSERT INTO accessions VALUES ('study-a', 'here'), ('study-x', 'asked for')")
    for key in ("a", "study-b", "here", *patients, "study-y", "asked for"):
        store.query("INSERT INTO labels VALUES (?, '{}', this_experiment())", key)
    for outcome in ("broken", "unreadable", "no_decoder", "scout"):
        store.count_outcome(outcome, 1000)
    figures = dict(re.findall(r"<dt>(.*?)</dt>\s*<dd[^>]*>([\d,]+)", site_with_page.show()))
    assert figures["Labels without a study"] == "3"
    assert figures["Series that await an answer"] == "2"
    assert figures["Unreadable files"] == "3,000"


def test_site_dashboard_chart_shows_scores_of_new_and_deployed_models(
    site_with_page: SiteWithPage,
) -> None:
    for t, score, present in ((1, 0.7, None), (2, 0.6, 0.75), (3, 0.9, 0.8)):
        add_model(site_with_page.store, t, score, present)
    figure = build_model_figure("ct-01", read_twin(site_with_page.store))
    assert figure is not None
    assert [(row[0], row[2]) for row in figure.to_table().rows] == [
        *(("new model", score) for score in (0.7, 0.6, 0.9)),
        *(("answering model", score) for score in (0.7, 0.75, 0.9)),
        ("not promoted", 0.6),
    ]


def test_site_dashboard_lists_pinned_model_regardless_of_age(site_with_page: SiteWithPage) -> None:
    with site_with_page.store.transaction():
        for t in range(MAX_MODELS + 5):
            add_model(site_with_page.store, t, 0.5, 0.5)
        site_with_page.store.query(
            "INSERT INTO serving VALUES ('ct-01', '0', 1, this_experiment())"
        )
    newest, *_, oldest = build_model_table(read_twin(site_with_page.store)).iterate_cells()
    assert newest[0].text == f"{MAX_MODELS + 4}"
    assert (oldest[0].text, oldest[1].text) == ("0", "answers, pinned")


def test_site_dashboard_health_reflects_scanner_peer_and_pacs_problems(
    site_with_page: SiteWithPage,
) -> None:
    assert list_verdicts(site_with_page.show()) == ["none"]
    add_series(site_with_page.store, "2.25.777")
    assert list_verdicts(site_with_page.show()) == ["warn"]  # no phantom
    site_with_page.store.set_scanner_status("ct-01", HEALTHY)
    add_answer(site_with_page.store, "2.25.778", "queued", age=1)
    add_answer(site_with_page.store, "2.25.779", "refused", age=2 * 86_400)
    page = site_with_page.show()
    assert list_verdicts(page) == ["good"]
    assert "2.25.77" not in page
    assert site_with_page.page.path.stat().st_mode & 0o777 == 0o600
    assert list_verdicts(site_with_page.show(make_view(present=False))) == ["warn"]
    assert list_verdicts(site_with_page.show(make_view(state="disk full"))) == ["bad"]
    assert list_verdicts(site_with_page.show(after=0, is_last=True)) == ["bad"]
    site_with_page.store.set_scanner_status("ct-01", STOPPED)
    add_answer(site_with_page.store, "a", "failed", age=1)
    add_answer(site_with_page.store, "b", "queued", age=3600)
    page = site_with_page.show()
    assert list_verdicts(page) == ["bad", "bad", "warn"]
    assert f"p2pftl twin service {site_with_page.store.scanners} ct-01" in page


def test_site_dashboard_refreshes_on_change_or_after_maximum_interval(
    site_with_page: SiteWithPage,
) -> None:
    assert site_with_page.show()
    assert not site_with_page.show(make_view(age=2.0))
    assert site_with_page.show(after=MAX_PAUSE_S)
    site_with_page.store.count_outcome("broken", 4321)
    assert not site_with_page.show(after=1)
    assert "4,321" in site_with_page.show()
    assert "&lt;b&gt;" in site_with_page.show(log=[(0.0, "<b>", "warn")])


def test_site_dashboard_redraws_chart_only_when_data_changes(
    site_with_page: SiteWithPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    drawn: list[Figure] = []
    monkeypatch.setattr(Figure, "to_html", lambda figure: drawn.append(figure) or "")
    for t, charts in ((1, 0), (2, 1), (3, 2)):
        add_model(site_with_page.store, t, 0.5, 0.5)
        assert site_with_page.show()
        assert site_with_page.show(after=MAX_PAUSE_S)
        assert len(drawn) == charts


def test_site_dashboard_update_is_retried_after_disk_full_error(
    site_with_page: SiteWithPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object, **options: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(site_page, "write_atomically", fail)
        assert not site_with_page.show()
    assert site_with_page.show()


def test_scanner_dashboard_shows_new_device_log_entries(site_with_page: SiteWithPage) -> None:
    log = DeviceLog.create("ct-01", time.time(), source="header")
    logs = {"ct-01": log, "removed-from-the-site": log}
    (link,) = re.findall(r'href="(pacs/[^"]+)"', site_with_page.show(scanners=logs))
    assert "too warm" not in (site_with_page.site.folder / link).read_text()
    log.append_event("lifecycle", time.time(), "log", {"to": "quarantined", "reason": "too warm"})
    site_with_page.show(scanners=logs)
    assert "too warm" in (site_with_page.site.folder / link).read_text()


def test_site_status_summarises_study_and_prediction_counts(
    site_with_page: SiteWithPage, tmp_path: Path
) -> None:
    add_series(site_with_page.store, "a")
    add_answer(site_with_page.store, "a", "sent", age=0)
    site_with_page.store.count_outcome("broken", 3)
    studies, refused, *counts, answers = format_overview(site_with_page.site)
    assert [line.split()[-1] for line in counts] == ["0", "3", "0"]
    assert refused.startswith("3 not kept: damaged")
    assert studies.endswith("1 received, 1 waiting for a label")
    assert answers == "answers: 1 sent"
    assert format_overview(make_site(tmp_path / "mute", answers=False))[-1] == "answers: off"
    assert format_overview(create_site(tmp_path / "x", {"name": "x", "url": "https://x"})) == []


@pytest.mark.slow
def test_site_dashboard_does_not_import_torch() -> None:
    code = "import sys, p2pftl.hospital.site_page; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_page_does_not_call_a_refused_total_complete(site_with_page: SiteWithPage) -> None:
    accumulator = StatusAccumulator()
    accumulator(events.TotalsChecked(t=0, twin="ct-01", round=0, members={}, refused=("too big",)))
    sums = {"completed_sums": (("north",),), "refused_totals": accumulator.refused_totals}
    page = site_with_page.show(make_view().model_copy(update=sums))
    assert "too big" in page
    assert "sum is complete" not in page


def test_page_shows_completed_sum_budget_and_latest_end_date(site_with_page: SiteWithPage) -> None:
    view = make_view().model_copy(update={"completed_sums": (("north", "east", "west"),)})
    page = site_with_page.show(view)
    for part in ("first sum is complete", "north, east, west", "epsilon 8", "2031-03-30"):
        assert part in page
    assert "2032-01-01" in site_with_page.show(view, ends=date(2032, 1, 1))


def list_raised(site: Site, days_later: float = 0) -> list[tuple[str, str]]:
    alerts = list_alerts(site, None, time.time() + days_later * 86_400)
    return [(kind, one.tone) for kind in KINDS if kind != "scanner" for one in alerts[kind]]


def test_page_status_and_prometheus_show_the_same_alerts(site_with_page: SiteWithPage) -> None:
    site = site_with_page.site
    store = site_with_page.store
    store.count_outcome("backlog")
    store.flag_problem("expiry")
    add_answer(store, "a", "queued", age=3600)
    store.query("INSERT INTO stops VALUES ('ct-01', 'abc', 0, 0, 0, 20, '', 1, 0, '')")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with (
        serve_metrics(0, make_view, lambda: count_alerts(site, make_view())) as url,
        opener.open(url) as reply,
    ):
        rows = re.findall(r'alerts{kind="(\w+)",severity="(\w+)"} (\d)', reply.read().decode())
    assert len(rows) == 2 * len(KINDS)
    raised = {kind: tone for kind, tone, count in rows if count != "0"}
    assert raised == {"disk": "bad", "intake": "warn", "answers": "bad", "model": "bad"}
    assert list_verdicts(site_with_page.show()) == sorted(raised.values())
    assert len(site_page.format_alerts(site)) == 4


@pytest.mark.parametrize(("free", "tones"), [(7e9, []), (5e9, ["warn"]), (1e8, ["bad"])])
def test_disk_alert_begins_when_another_week_of_studies_would_not_fit(
    site_with_page: SiteWithPage, monkeypatch: pytest.MonkeyPatch, free: float, tones: list[str]
) -> None:
    add_series(site_with_page.store, "a", images=3_000_000)
    (folder := site_with_page.store.studies / "ct-01/a").mkdir(parents=True)
    (folder / "1.dcm").write_bytes(bytes(1000))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    assert list_raised(site_with_page.site) == [("disk", tone) for tone in tones]


def test_intake_alert_follows_recent_refusals_and_long_silence(
    site_with_page: SiteWithPage,
) -> None:
    add_series(site_with_page.store, "a")
    site_with_page.store.count_outcome("scout")
    site_with_page.store.count_outcome("unrouted")
    found = [list_raised(site_with_page.site, days) for days in (0, 3, 5)]
    assert found == [[("intake", "warn")], [], [("intake", "warn")]]


def change_pacs(site: Site, **settings: Any) -> Site:
    assert site.config.pacs
    return replace(site, config=replace(site.config, pacs=replace(site.config.pacs, **settings)))


def test_unreadable_label_table_raises_alert_until_it_is_repaired(
    site_with_page: SiteWithPage, tmp_path: Path
) -> None:
    table = tmp_path / "labels.csv"
    watcher = LabelWatcher(table, Dicom("", classes=("a", "b")), lambda *_: None)
    for column, expected in (("wrong", [("intake", "warn")]), ("PatientID", [])):
        table.write_text(f"{column},label\n1,a\n")
        for now in (0, 1):
            watcher.poll(site_with_page.store, now)
        assert list_raised(change_pacs(site_with_page.site, labels=table)) == expected


def test_certificate_alert_begins_30_days_before_expiry(
    site_with_page: SiteWithPage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = datetime.now(UTC)
    monkeypatch.setattr(certificates, "VALIDITY", (now, now + timedelta(days=40)))
    certificates.write_identity(short := tmp_path / "short.pem", "pacs")
    lasting = site_with_page.site.identity_file
    for tls in (DicomTls(short, short, lasting), DicomTls(lasting, lasting, short)):
        found = [
            list_raised(change_pacs(site_with_page.site, tls=tls), days) for days in (9, 11, 41)
        ]
        assert found == [[], [("certificate", "warn")], [("certificate", "bad")]]


def test_change_after_a_slow_drawing_waits_for_one_reload_at_most(
    site_with_page: SiteWithPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def draw_slowly(figure: Figure) -> str:
        site_with_page.now += 40
        return ""

    monkeypatch.setattr(Figure, "to_html", draw_slowly)
    for t in (1, 2):
        add_model(site_with_page.store, t, 0.5, 0.5)
    assert site_with_page.show()
    site_with_page.store.count_outcome("broken", 4321)
    assert not site_with_page.show(after=RELOAD_S - 1)
    assert "4,321" in site_with_page.show(after=1)

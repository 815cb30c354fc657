"""Test the HTML report of a run."""

import re
from dataclasses import replace
from functools import partial
from html.parser import HTMLParser
from xml.etree import ElementTree

import pytest

from p2pftl import events
from p2pftl.errors import CheckpointError
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.report import narrative
from p2pftl.report.charts.svg import Plot, Scale, choose_tick_step, draw_curves
from p2pftl.report.pages import run_report
from p2pftl.results import record
from p2pftl.results.history import (
    CurveBand,
    CurvePoint,
    aggregate_by_bytes,
    aggregate_by_round,
    aggregate_by_time,
    build_history,
)
from p2pftl.results.summary import RunSummary, write_summary
from tests.report.staged import MESSAGE, png, save, staged

VOID = {"meta", "img"}
DRAWN = {"line", "path", "rect", "circle"}


class Balanced(HTMLParser):
    """Fails on a tag that is closed without having been opened, or the other way round."""

    def __init__(self):
        super().__init__()
        self.open = []

    def handle_starttag(self, tag, attrs):
        if tag not in VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag, attrs):
        assert tag in VOID | DRAWN, f"<{tag}/> would stay open"

    def handle_endtag(self, tag):
        assert self.open.pop() == tag


def sound(text):
    """A page that is well-formed, whose drawings are XML without broken numbers, and that asks for
    nothing.
    """
    parser = Balanced()
    parser.feed(text)
    assert parser.open == []
    for drawing in re.findall(r"<svg.*?</svg>", text, flags=re.S):
        ElementTree.fromstring(drawing)
        assert not re.search(r"\b(nan|inf)\b", drawing.split("<text")[0])
    assert "http://" not in text
    assert "https://" not in text
    assert "<script" not in text
    assert "@import" not in text
    assert not re.search(r"url\((?!#)", text)
    assert "Content-Security-Policy" in text
    return text


def write_report(run):
    return sound(run_report.write_run_report(run).read_text(encoding="utf-8"))


def recorded(run, stream):
    with record.EventRecorder(run / "events.msgpack") as sink:
        for event in stream:
            sink(event)
    return run


@pytest.mark.parametrize(
    ("comes_back", "words"),
    [
        (False, r"cloud failed at 62.0 s of \S+ s and did not come back.*that, reaches 50.0 %"),
        (True, r"went on without its answer \d+ times. The cloud&#x27;s own model reaches 50.0 %"),
    ],
)
def test_the_score_of_the_cloud_stands_beside_its_failure(tmp_path, comes_back, words):
    stream = [
        replace(event, figures={"accuracy": 0.5})
        if isinstance(event, events.CloudMerged)
        else event
        for event in staged(twins=6)
        if comes_back or not isinstance(event, events.IncidentEnded)
    ]
    assert re.search(words, write_report(recorded(tmp_path, stream)).partition("</header>")[0])


def test_pictures_of_results_are_not_called_detections_in_other_tasks(tmp_path):
    run = save(tmp_path, twins=2, rounds=2)
    (run / "previews" / "ct-01.png").rename(run / "previews" / "ct-01-found.png")
    text = write_report(run)
    assert "<h2>What the twins answer</h2>" in text
    assert "detections" not in text


def test_one_of_a_thing_has_no_plural(tmp_path):
    text = re.sub("<style>.*</style>|<[^>]*>", " ", write_report(save(tmp_path, twins=1, rounds=1)))
    assert "1 round" in text
    assert not re.findall(
        r"(?<![\d.,-])\b(?:1|[Oo]ne) (?:round|twin|message|time|edge|day)s\b", text
    )


def test_the_report_tells_the_whole_run_in_one_small_file(tmp_path):
    text = write_report(save(tmp_path / "run"))
    assert len(text) < 400_000
    for words in (
        "Eight twins of CT scanners",
        "local-only baseline",
        "95 % interval",
        "The cloud is down",
        "incarnation 2",
        "ct-08 joins late",
        "Confusion",
        "Traffic",
        "not finite",
        "receiver down",
        "spectral gap",
        "Every twin",
        "Run it again",
        "p2pftl run scenario.yaml",
    ):
        assert words in text
    assert text.count("data:image/png;base64,") == 8


def test_the_traffic_section_says_what_a_message_holds_and_what_accuracy_the_bytes_bought(tmp_path):
    text = (
        write_report(save(tmp_path / "run")).partition("<h2>Traffic</h2>")[2].partition("<h2>")[0]
    )
    assert "Mean test accuracy against bytes sent" in text
    assert "local-only" in text
    assert "<td>half</td>" in text
    assert f"{4 * 47_936 / 1000:.0f} kB" in text
    assert f"{100 * 400 / (MESSAGE - 400):.2f} % of the payload" in text
    (tmp_path / "alone").mkdir()
    alone = write_report(recorded(tmp_path / "alone", staged(exchange=False, rounds=3)))
    assert "against bytes sent" not in alone
    assert "of the payload" not in alone


def test_synthetic_is_said_where_data_are_synthetic_and_nowhere_else(tmp_path):
    synthetic = write_report(save(tmp_path / "a"))
    assert synthetic.count(">synthetic</span>") == 8
    assert "synthetic data" in synthetic
    real = (
        write_report(save(tmp_path / "b", synthetic=False))
        .replace("synthetic_ct</td>", "")
        .replace("synthetic</td>", "")
        .replace("data synthetic", "")
    )
    assert "synthetic" not in real.split("</style>")[1]


def test_the_digest_is_worked_out_when_the_summary_is_missing(tmp_path):
    run = save(tmp_path / "run", rounds=2)
    text = write_report(run)
    assert record.compute_event_digest(staged(rounds=2)) in text


def test_a_written_summary_is_used(tmp_path):
    run = save(tmp_path / "run", rounds=2)
    sink = RunSummary()
    for event in staged(rounds=2):
        sink(event)
    content = sink.to_dict(
        digest="feed" * 8,
        executor="ray",
        wall_seconds=61.0,
        consensus_distance=0.5,
        versions={"torch": "2.10.0"},
    )
    write_summary(content, run / "summary.json")
    text = write_report(run)
    assert "feed" * 8 in text
    assert "--executor ray" in text
    assert "version of torch" in text


@pytest.mark.parametrize("count", [0, 1, 9, 40, 150, 500])
def test_a_run_cut_short_still_has_a_report(tmp_path, count):
    text = write_report(recorded(tmp_path, staged()[:count]))
    assert "interrupted" in text


@pytest.mark.parametrize(
    "options",
    [
        {"twins": 1, "rounds": 1},
        {"twins": 2},
        {"exchange": False},
        {"lost": True},
        {"twins": 45, "rounds": 3},
    ],
)
def test_small_large_lonely_and_degraded_runs_have_a_report(tmp_path, options):
    text = write_report(recorded(tmp_path, staged(**options)))
    assert ("result is in doubt" in text) == bool(options.get("lost"))


@pytest.mark.slow
def test_a_thousand_twins_fit_two_megabytes(tmp_path):
    text = write_report(recorded(tmp_path, staged(twins=1000, rounds=2)))
    assert len(text) < 2_000_000
    assert "of 1,000" in text
    assert (
        max(table.count("<tr") for table in re.findall(r"<table.*?</table>", text, flags=re.S))
        <= 101
    )


def test_previews_are_shown_once_per_scanner_and_within_bounds(tmp_path):
    run = recorded(tmp_path, staged(twins=60, rounds=1))
    (run / "previews").mkdir()
    for i in range(1, 61):
        (run / "previews" / f"ct-{i:02d}.png").write_bytes(png(seed=i))
    shown = write_report(run).count("data:image/png;base64,")
    assert 1 < shown <= 24


def test_names_from_a_scenario_cannot_break_the_page(tmp_path):
    evil = "<script>alert('x')</script>\"&"
    stream = [
        events.RunPlanned(
            t=0.0,
            name=evil,
            seed=1,
            rounds=1,
            classes=(evil, "b"),
            synthetic=True,
            facts={
                "twins": {
                    evil: {
                        "scanner": {"vendor": evil, "kernel": evil, "dose": 1.0},
                        "neighbours": [evil],
                    }
                },
                "policies": {evil: evil},
                "edges": [[evil, "b", {}]],
            },
        ),
        events.TwinReady(
            t=0.0,
            twin=evil,
            incarnation=1,
            train=1,
            validation=1,
            test=1,
            patients=1,
            labels=(1, 2),
        ),
        events.IncidentBegan(t=0.5, twin=evil, kind=evil, text=evil),
        events.MessageSent(t=0.6, twin=evil, to="b", round=1, bytes=9, arrives=None, lost=evil),
        events.MessageRefused(t=0.7, twin=evil, sender="b", round=1, code="E415", reason=evil),
        events.Scored(
            t=1.0,
            twin=evil,
            round=1,
            split="test",
            metrics={"accuracy": 0.5, "confusion": ((1, 0), (1, 0))},
        ),
        events.Scored(
            t=2.0,
            twin=evil,
            round=2,
            split="test",
            metrics={"accuracy": 0.6, "confusion": ((1, 0), (0, 1))},
        ),
    ]
    assert "alert(" in write_report(recorded(tmp_path, stream))


def test_a_folder_without_events_is_refused(tmp_path):
    with pytest.raises(CheckpointError, match="E501"):
        run_report.write_run_report(tmp_path)


def test_the_verdict_is_only_as_strong_as_the_interval():
    describe = partial(narrative.describe_margin, CLASSIFICATION_METRICS["accuracy"])
    assert describe(0.1, (0.05, 0.15)).startswith("Exchange brought 10.0")
    assert describe(-0.1, (-0.15, -0.05)).startswith("Exchange cost 10.0")
    assert "not clearly different" in describe(0.1, (-0.05, 0.25))
    assert "brought 10.0 percentage points" in describe(0.1, None)
    loss = CLASSIFICATION_METRICS["loss"]
    assert narrative.describe_margin(loss, -0.1, None) == "Exchange brought 0.100."
    assert narrative.describe_margin(loss, 0.1, (0.05, 0.15)).startswith("Exchange cost 0.100")


def test_the_story_says_how_each_incident_was_survived():
    history = build_history((0.0, event) for event in staged())
    told = {
        span.kind + ",".join(span.twins): text
        for span, text in narrative.describe_incidents(history, history.number_incidents())
    }
    assert "went on without it" in told["outagecloud"]
    assert "merged again at" in told["outagecloud"]
    assert "merged 3 times" in told["outagect-03"]
    assert "came back 8.00 s later" in told["crashct-05"]
    assert "finished 12 of 12 rounds" in told["joinct-08"]


def test_a_revived_twin_counts_once_per_round():
    bands = aggregate_by_round(
        {
            "a": [CurvePoint(1.0, 1, 0.2), CurvePoint(2.0, 2, 0.4), CurvePoint(5.0, 2, 0.6)],
            "b": [CurvePoint(3.0, 2, 0.8)],
        }
    )
    assert [(band.x, band.mean, band.twins) for band in bands] == [
        (1.0, 0.2, 1),
        (2.0, pytest.approx(0.7), 2),
    ]


def test_rounds_counted_from_zero_are_drawn_from_one():
    stream = [events.TrainingStarted(t=0.0, twin="a", round=0, until=1.0)]
    stream += [
        events.Scored(t=float(k), twin="a", round=k, split="test", metrics={"accuracy": 0.5})
        for k in range(3)
    ]
    history = build_history((0.0, event) for event in stream)
    assert [band.x for band in aggregate_by_round(history.scores["test"])] == [1.0, 2.0, 3.0]


def test_what_a_twin_kept_of_itself_is_what_it_gave_to_nobody():
    history = build_history(
        [
            (
                0.0,
                events.Merged(
                    t=1.0, twin="a", round=0, weights={"b": 0.25, "c": 0.25}, staleness=0.0
                ),
            )
        ]
    )
    assert history.influence["a", "a"] == pytest.approx(0.5)


def test_over_time_every_twin_keeps_its_last_value():
    bands = aggregate_by_time(
        {"a": [CurvePoint(1.0, 1, 0.2), CurvePoint(3.0, 2, 0.4)], "b": [CurvePoint(2.0, 1, 0.6)]}
    )
    assert [(band.x, band.mean, band.low, band.high) for band in bands] == [
        (1.0, 0.2, 0.2, 0.2), (2.0, 0.4, 0.2, 0.6), (3.0, 0.5, 0.4, 0.6),
    ]  # fmt: skip
    moved = aggregate_by_bytes(bands, [(0.5, 1_000_000), (2.5, 3_000_000)])
    assert [band.x for band in moved] == [1.0, 1.0, 3.0]


def test_ticks_are_round_numbers_inside_the_range():
    for low, high in ((0.0, 1.0), (0.31, 0.87), (0.0, 353.8), (0.0, 12.0), (1e-6, 3e-6)):
        ticks = Scale(low, high, 0, 100).ticks(5)
        assert 2 <= len(ticks) <= 8
        assert all(low - 1e-9 <= tick <= high + 1e-9 for tick in ticks)
    assert choose_tick_step(0.0) == 1.0


def test_a_flat_curve_and_a_curve_of_one_moment_can_be_drawn():
    for bands in (
        [CurveBand(0.0, 0.5, 0.5, 0.5, 1)],
        [CurveBand(0.0, 0.5, 0.5, 0.5, 1), CurveBand(9.0, 0.5, 0.5, 0.5, 1)],
    ):
        ElementTree.fromstring(draw_curves(Plot("flat", "round", bands)))


def test_the_report_explains_its_words_and_shows_no_raw_lists(tmp_path):
    stream = staged(twins=2, rounds=4)
    plan = next(event for event in stream if isinstance(event, events.RunPlanned))
    plan.facts["data"].update(test_patients=[0, 0, 1], window=[-600, 1500])
    text = write_report(recorded(tmp_path, stream))
    assert "test_patients" not in text
    assert "<td>-600, 1500</td>" in text
    headline = text.partition("<h2>")[0]
    assert {"twin", "virtual time", "AUROC"} < set(re.findall("<dfn>(.*?)</dfn>", headline))
    assert "<dfn>spectral gap</dfn>" in text


@pytest.mark.parametrize(("low", "high"), [(0.981, 0.999), (101.0, 119.0)])
def test_the_numbers_of_a_narrow_axis_differ(low, high):
    bands = [CurveBand(1.0, low, low, low, 1), CurveBand(2.0, high, high, high, 1)]
    drawing = draw_curves(Plot("x", "round", bands))
    ticks = re.findall(r'class="tick" text-anchor="end">([^<]+)', drawing)
    assert len(set(ticks)) == len(ticks) > 3

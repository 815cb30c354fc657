"""Test the HTML report of a run."""

import re
from dataclasses import replace
from types import SimpleNamespace

import pytest

from p2pftl.core import events
from p2pftl.core.errors import CheckpointError
from p2pftl.core.findings import Finding
from p2pftl.reporting.report import narrative
from p2pftl.reporting.report.page import render_page
from p2pftl.reporting.report.pages import run_report
from p2pftl.reporting.report.pages.verdict import assess_run
from p2pftl.reporting.results import event_log
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.history import (
    CurvePoint,
    aggregate_by_bytes,
    aggregate_by_round,
    aggregate_by_time,
    build_history,
)
from p2pftl.reporting.results.summary import RunSummary, write_summary
from tests.support.cases import slow
from tests.support.reporting.run_reports import measure_replay, recorded, write_report
from tests.support.reporting.staged import MESSAGE, png, save, staged


@pytest.mark.parametrize(
    ("comes_back", "words"),
    [
        (
            False,
            r"cloud failed at 62.0 s of \S+ s and did not come back.*last model reaches 50.0 %",
        ),
        (True, r"continued without its reply \d+ times. The cloud&#39;s own model reaches 50.0 %"),
    ],
)
def test_report_shows_cloud_model_score_next_to_cloud_outage(tmp_path, comes_back, words):
    stream = [
        replace(event, figures={"accuracy": 0.5})
        if isinstance(event, events.CloudMerged)
        else event
        for event in staged(twins=6)
        if comes_back or not isinstance(event, events.IncidentEnded)
    ]
    assert re.search(words, write_report(recorded(tmp_path, stream)))


def test_classification_report_does_not_label_previews_as_detections(tmp_path):
    run = save(tmp_path, twins=2, rounds=2)
    (run / "previews" / "ct-01.png").rename(run / "previews" / "ct-01-found.png")
    text = write_report(run)
    assert "What the twins predict" in text
    assert "detections" not in text


def test_report_uses_singular_nouns_for_count_of_one(tmp_path):
    text = re.sub("<style>.*</style>|<[^>]*>", " ", write_report(save(tmp_path, twins=1, rounds=1)))
    assert "1 round" in text
    assert not re.findall(
        r"(?<![\d.,-])\b(?:1|[Oo]ne) (?:round|twin|message|time|edge|day)s\b", text
    )


@pytest.mark.slow
@pytest.mark.charts
def test_html_report_contains_all_sections_in_under_400_kb(tmp_path):
    text = write_report(save(tmp_path / "run"))
    assert len(text) < 400_000
    assert measure_replay(text) < 100_000
    for words in (
        "8 twins of CT scanners",
        "local-only baseline",
        "For research, not a medical device",
        "The cloud is down",
        "done #2",
        "ct-08 joins late",
        "by true and predicted class",
        "Traffic",
        "not finite",
        "receiver down",
        "spectral gap",
        "Every twin",
        "About this run",
        "p2pftl run scenario.yaml",
    ):
        assert words in text
    assert text.count('<img src="data:image/png;base64,') == 8
    charts = re.findall(r'<svg [^>]*aria-label="([^"]*)"', text)
    assert len(set(charts)) == len(charts) > 6
    headings = re.findall(r'<h2 id="([^"]*)"', text)
    assert text.count('<details class="section">') == len(headings) - 1
    assert re.findall(r' open>\s*<summary><h2 id="([^"]*)"', text) == ["learning-curves"]
    assert headings[-3:] == ["communication", "about-this-run", "glossary"]


def test_report_traffic_section_shows_codec_payload_size_and_overhead(tmp_path):
    text = write_report(save(tmp_path / "run")).partition(">Traffic</h3>")[2].partition("<h2")[0]
    assert "<td>half</td>" in text
    assert f"{4 * 47_936 / 1000:.0f} kB" in text
    assert f"{100 * 400 / (MESSAGE - 400):.2f} % of the payload" in text
    (tmp_path / "alone").mkdir()
    alone = write_report(recorded(tmp_path / "alone", staged(exchange=False, rounds=3)))
    assert "of the payload" not in alone


@pytest.mark.slow
def test_report_shows_synthetic_label_only_for_synthetic_data(tmp_path):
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


def test_report_computes_event_digest_when_summary_is_missing(tmp_path):
    run = save(tmp_path / "run", rounds=2)
    text = write_report(run)
    assert event_log.compute_event_digest(staged(rounds=2)) in text


def test_report_uses_existing_summary_json(tmp_path):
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
def test_report_marks_run_with_truncated_event_log_as_interrupted(tmp_path, count):
    text = write_report(recorded(tmp_path, staged()[:count]))
    assert "interrupted" in text


@pytest.mark.quick_cases(1)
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
def test_report_renders_for_small_large_local_only_and_degraded_runs(tmp_path, options):
    text = write_report(recorded(tmp_path, staged(**options)))
    assert ("result is in doubt" in text) == bool(options.get("lost"))


@pytest.mark.slow
def test_report_of_1000_twins_stays_under_2_mb(tmp_path):
    text = write_report(recorded(tmp_path, staged(twins=1000, rounds=2)))
    assert len(text) < 2_000_000
    assert "of 1,000" in text
    assert (
        max(table.count("<tr") for table in re.findall(r"<table.*?</table>", text, flags=re.S))
        <= 101
    )


@pytest.mark.slow
def test_report_limits_number_of_preview_images(tmp_path):
    run = recorded(tmp_path, staged(twins=60, rounds=1))
    (run / "previews").mkdir()
    for i in range(1, 61):
        (run / "previews" / f"ct-{i:02d}.png").write_bytes(png(seed=i))
    shown = write_report(run).count("data:image/png;base64,")
    assert 1 < shown <= 24


@pytest.mark.slow
@pytest.mark.charts
def test_report_escapes_html_in_scenario_names(tmp_path):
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


def test_report_rejects_folder_without_event_log(tmp_path):
    with pytest.raises(CheckpointError, match="E501"):
        run_report.write_run_report(tmp_path)


@pytest.mark.parametrize(
    ("margin", "words"),
    [
        ([0.1, 0.05, 0.15], "is better than"),
        slow([-0.1, -0.15, -0.05], "is worse than"),
        ([0.1, -0.05, 0.25], "no clear difference"),
        slow([0.1, None, None], "no confidence interval"),
    ],
)
def test_report_claims_gain_or_loss_only_if_confidence_interval_excludes_zero(
    tmp_path, margin, words
):
    run = load_run(save(tmp_path, rounds=2))
    gains = {"local": {"baseline": [0.7, None, None], "difference": margin}}
    run.summary["headline"] = run.headline.to_dict() | {"score": [0.8, 0.7, 0.9], "gains": gains}
    verdict = assess_run(run)
    assert words in verdict.sentences[1]
    assert verdict.figures[0] == ("accuracy", "80.0 %", "95 % CI 70.0 to 90.0")
    assert ("CI" in verdict.figures[1].detail) == bool(margin[1])


def test_report_omits_comparison_for_single_twin_and_counts_unfinished_twins(tmp_path):
    alone = assess_run(load_run(save(tmp_path / "alone", twins=1, rounds=2)))
    assert "no comparison" in alone.sentences[1]
    assert len(alone.figures) == 1
    run = load_run(save(tmp_path / "lost", lost=True))
    run.state.rows["ct-02"].round = 1
    assert run.findings[0].level == "problem"
    assert any(re.match("[12] of 8 twins", finding.text) for finding in run.findings)
    assert not any("merged" in finding.text for finding in run.findings)


def test_report_describes_recovery_from_each_incident():
    history = build_history((0.0, event) for event in staged())
    told = {
        span.kind + ",".join(span.twins): narrative.describe_incident(history, span)
        for span in history.number_incidents_by_start()
    }
    assert "continued without it" in told["outagecloud"]
    assert "merged again at" in told["outagecloud"]
    assert "merged 3 times" in told["outagect-03"]
    assert "came back 8.00 s later" in told["crashct-05"]
    assert "finished 12 of 12 rounds" in told["joinct-08"]


def test_learning_curve_counts_restarted_twin_once_per_round():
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


def test_learning_curve_plots_zero_based_rounds_from_one():
    stream = [events.TrainingStarted(t=0.0, twin="a", round=0, until=1.0)]
    stream += [
        events.Scored(t=float(k), twin="a", round=k, split="test", metrics={"accuracy": 0.5})
        for k in range(3)
    ]
    history = build_history((0.0, event) for event in stream)
    assert [band.x for band in aggregate_by_round(history.scores["test"])] == [1.0, 2.0, 3.0]


def test_history_derives_self_weight_as_one_minus_peer_merge_weights():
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


def test_curve_over_time_carries_each_twins_last_score_forward():
    bands = aggregate_by_time(
        {"a": [CurvePoint(1.0, 1, 0.2), CurvePoint(3.0, 2, 0.4)], "b": [CurvePoint(2.0, 1, 0.6)]}
    )
    assert [(band.x, band.mean, band.low, band.high) for band in bands] == [
        (1.0, 0.2, 0.2, 0.2), (2.0, 0.4, 0.2, 0.6), (3.0, 0.5, 0.4, 0.6),
    ]  # fmt: skip
    moved = aggregate_by_bytes(bands, [(0.5, 1_000_000), (2.5, 3_000_000)])
    assert [band.x for band in moved] == [1.0, 1.0, 3.0]


def test_report_has_glossary_and_shows_no_raw_python_lists(tmp_path):
    stream = staged(twins=2, rounds=4)
    plan = next(event for event in stream if isinstance(event, events.RunPlanned))
    plan.facts["data"].update(test_patients=[0, 0, 1], window=[-600, 1500])
    text = write_report(recorded(tmp_path, stream))
    assert "test_patients" not in text
    assert "<td>-600, 1500</td>" in text
    before, _, glossary = text.partition('<h2 id="glossary">')
    assert "<dfn>" not in before
    assert {"twin", "virtual time", "AUROC", "spectral gap"} < {
        *re.findall("<dfn>(.*?)<", glossary)
    }


def test_finding_shows_backticks_as_code_and_markup_as_text():
    finding = Finding("E999", "warning", "set `<b>` or <i>")
    page = render_page(
        "run/notebook.html",
        "",
        run=SimpleNamespace(findings=[finding], test_set=""),
        scores=SimpleNamespace(caption="", headings=(), rows=()),
        sentences=(),
    )
    assert "Set <code>&lt;b&gt;</code> or &lt;i&gt;." in page

"""Test the tables and the HTML report of a comparison, with fabricated run results."""

import csv
import io
import re
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import numpy as np
import pytest

from p2pftl.core.errors import UsageError
from p2pftl.core.events import RoundDone, Scored, TrainingFinished
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.analysis.run_results import (
    COST_METRICS,
    PATIENT_METRICS,
    RoundScore,
    RunResult,
    TwinSelection,
    collect_run_result,
)
from p2pftl.experiments.comparison.analysis.statistics import PairedTestResult
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.analysis.targets import (
    measure_time_to_target_score,
    parse_target,
)
from p2pftl.experiments.comparison.differences import describe_variants
from p2pftl.experiments.comparison.output.figures import build_charts, combine_curves
from p2pftl.experiments.comparison.output.html_report import render_comparison_page
from p2pftl.experiments.comparison.output.result_files import format_runs_csv, format_summary_csv
from p2pftl.experiments.comparison.run_matrix import Variant, load_variants
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.reporting.results.evaluation.predictions import PredictionTable
from p2pftl.reporting.results.summary import RunSummary
from p2pftl.scenario.schema import Scenario
from tests.support.experiments.comparison_results import (
    ABOUT,
    LEVELS,
    SEEDS,
    TABLED,
    make_record,
    make_run_result,
    results,
    scenario,
)
from tests.support.reporting.run_reports import sound
from tests.support.reporting.staged import staged

__all__ = ["scenario"]  # fixtures


def read_text(page: str) -> str:
    """Return the text of a sound page, with "|" in place of its tags."""
    return re.sub(r"(\s*<[^>]+>\s*)+", "|", " ".join(sound(page).split()))


# ------------------------------------------------------------------ a course


def test_run_result_is_built_from_events_and_summary() -> None:
    events = staged(twins=4, rounds=6)
    whole = RunSummary()
    for event in events:
        whole(event)
    document = whole.to_dict(digest="", executor="local", wall_seconds=0.0)
    found = collect_run_result("base", 3, make_record(document, events))
    assert (found.variant, found.seed, len(found.test_scores), found.synthetic) == (
        "base",
        3,
        4,
        True,
    )
    assert found.values["accuracy"] == document["mean"]["accuracy"]
    assert (
        found.values["worst_accuracy"] == document["twins"][document["worst"]]["test"]["accuracy"]
    )
    assert found.values["visits"] == sum(
        event.samples for event in events if isinstance(event, TrainingFinished)
    )
    line = found.evaluations["accuracy"]
    assert [one.round for one in line] == sorted({one.round for one in line})
    assert [one.t for one in line] == sorted(one.t for one in line)
    assert [one.bytes for one in line] == sorted(one.bytes for one in line)
    last = {
        event.twin: event for event in events if isinstance(event, Scored) and event.split == "test"
    }
    assert line[-1].value == pytest.approx(
        sum(event.metrics["accuracy"] for event in last.values()) / 4
    )
    assert line[-1].t <= max(event.t for event in events if isinstance(event, RoundDone))
    cells = [
        cell
        for twin in document["twins"].values()
        for row in twin["test"]["confusion"]
        for cell in row
    ]
    assert sum(map(sum, found.confusion)) == pytest.approx(sum(cells) / 4)  # each image once


def test_target_score_counts_as_reached_only_when_sustained() -> None:
    line = [
        RoundScore(k, float(k), 0.0, value)
        for k, value in enumerate([0.1, 0.8, 0.3, 0.8, 0.9, 0.95], 1)
    ]
    found = replace(make_run_result("base", 1, 0.5), evaluations={"accuracy": line})
    assert found.find_target_round("accuracy", 0.8) == line[3]
    assert found.find_target_round("accuracy", 0.9) == line[4]
    assert found.find_target_round("accuracy", 0.95) is None  # the last one alone
    assert found.find_target_round("f1", 0.1) is None
    assert found.get_best_value("accuracy") == 0.95


# ------------------------------------------------------------------ the table


def test_comparison_table_pairs_differences_by_seed(
    scenario: Scenario,
) -> None:
    table = {row.variant: row for row in results(scenario).tables["accuracy"]}
    fedavg = table["fedavg"].difference
    assert fedavg is not None
    assert fedavg.mean == pytest.approx(-0.1)
    assert fedavg.interval is None  # the differences are equal
    limits = table["base"].interval
    assert limits is not None
    assert limits[1] - limits[0] > 0.01
    assert table["base"].difference is None


def test_eight_same_sign_differences_are_significant_after_holm_correction(
    scenario: Scenario,
) -> None:
    table = {row.variant: row for row in results(scenario).tables["accuracy"]}
    assert [table[name].verdict.claim for name in ("fedavg", "local", "pooled")] == [
        "worse",
        "worse",
        "better",
    ]  # type: ignore[union-attr]
    assert table["pooled"].p_value == pytest.approx(3 * 2 / 2**8)


def test_five_equal_differences_are_not_significant_after_holm_correction(
    scenario: Scenario,
) -> None:
    for row in results(scenario, range(1, 6)).tables["accuracy"]:
        assert (row.verdict, row.p_value) in (
            (None, None),
            (PairedTestResult("undecided", "try 7 seeds"), 0.1875),
        )


def test_comparison_ranks_fewer_bytes_sent_as_better(scenario: Scenario) -> None:
    table = {row.variant: row for row in results(scenario).tables["bytes_sent"]}
    assert table["local"].verdict is not None
    assert table["local"].verdict.claim == "better"


def test_gap_closed_is_measured_between_local_and_pooled_baselines(scenario: Scenario) -> None:
    found = results(scenario)
    assert {name: gap.share for name, gap in found.compute_closed_gap_fractions().items()} == {
        "base": pytest.approx(2 / 3),
        "fedavg": pytest.approx(1 / 3),
    }
    assert results(scenario, bounds=False).compute_closed_gap_fractions() == {}


def test_missing_run_drops_its_seed_only_from_paired_differences(scenario: Scenario) -> None:
    whole = results(scenario)
    rest = [one for one in whole.runs if (one.variant, one.seed) != ("fedavg", 8)]
    table = {
        row.variant: row
        for row in ComparisonResults(whole.variants, rest, "base").tables["accuracy"]
    }
    assert len(table["base"].values) == 8
    assert table["fedavg"].difference is not None
    assert table["fedavg"].difference.seed_count == 7


def test_time_to_target_accounts_for_runs_that_never_reach_target(scenario: Scenario) -> None:
    found = {
        (one.variant, one.target): one
        for one in measure_time_to_target_score(results(scenario), "accuracy", 0.74)
    }
    base, local = found["base", "0.74"], found["local", "0.74"]
    assert (base.reached, base.runs, base.rounds) == (5, 8, 3)
    assert base.seconds == 30.0
    assert (local.reached, local.rounds, local.max_rounds) == (0, None, 4)
    assert len(found) == 8


def test_images_seen_ratio_is_one_for_equal_training_budgets(scenario: Scenario) -> None:
    assert set(results(scenario).compare_images_seen().values()) == {1.0}


def test_comparison_csv_files_contain_all_runs_and_summary_statistics(scenario: Scenario) -> None:
    found = results(scenario)
    rows = list(csv.DictReader(io.StringIO(format_runs_csv(found))))
    assert len(rows) == 4 * 8 * len((*TABLED, *COST_METRICS))
    assert [
        row["value"]
        for row in rows
        if row["variant"] == "base" and row["metric"] == "f1" and row["seed"] == "2"
    ] == ["0.82"]
    lines = {
        (row["metric"], row["variant"]): row
        for row in csv.DictReader(io.StringIO(format_summary_csv(found)))
    }
    pooled = lines["accuracy", "pooled"]
    assert (pooled["seeds"], pooled["verdict"], pooled["baseline"], pooled["p"]) == (
        "8",
        "better",
        "base",
        "0.0078125",
    )
    assert lines["accuracy", "base"]["gap_closed"].startswith("0.666")
    assert lines["accuracy", "base"]["difference"] == ""


@pytest.mark.parametrize(
    ("text", "expected"),
    [(None, ("accuracy", None)), ("f1=0.9", ("f1", 0.9)), ("auroc", ("auroc", None))],
)
def test_target_option_parses_metric_and_threshold(
    text: str | None, expected: tuple[str, float | None]
) -> None:
    assert parse_target(text, CLASSIFICATION_METRICS) == expected


@pytest.mark.parametrize("text", ["acc=0.9", "accuracy=x", "accuracy=90", "accuracy=nan", "=0.9"])
def test_target_option_rejects_unknown_metric_or_invalid_threshold(text: str) -> None:
    with pytest.raises(UsageError, match="E613"):
        parse_target(text, CLASSIFICATION_METRICS)


# ------------------------------------------------------------------ the page


def test_comparison_report_is_valid_html_with_verdicts_charts_and_caveats(
    scenario: Scenario,
) -> None:
    text = sound(render_comparison_page(results(scenario), ABOUT))
    assert "night &lt;shift&gt;" in text
    for said in (
        "synthetic data",
        "base closes 67 % of the gap",
        ">worse<",
        "does 3 rounds instead of 4",
        "5 of 8",
        "not in 4",
        "do not apply to real ones",
        "p2pftl compare x.yaml",
    ):
        assert said in text, said
    assert text.count('role="img"') == 1 + 2 + 4  # means, curves, matrices
    first_screen = text[text.index("<main>") : text.index("<h2")]
    assert (first_screen.count("<dt>"), first_screen.count("<svg")) == (4, 1)
    assert "fedavg and local are worse; pooled is better." in read_text(text)
    links = re.findall('<a href="([^"]*)', text)
    files = {link for link in links if f'id="{link[1:]}"' not in text}
    pages = {link for link in files if re.fullmatch(r"\w+/seed-\d/report.html", link)}
    assert len(pages) == 4 * 8
    assert files == {"summary.tex", "summary.md", "summary.csv", *pages}
    assert "p2pftl report base/seed-1" in text
    assert len(re.findall(r'aria-label="Confusion matrix of ', text)) == 4


@pytest.mark.slow
@pytest.mark.charts
def test_comparison_report_renders_charts_with_labels(scenario: Scenario) -> None:
    page = render_comparison_page(results(scenario, (1, 2, 3)), ABOUT)
    texts = {text.strip() for text in re.findall("<text[^>]*>([^<]*)", page)}
    assert texts >= {"95 % interval", "lowest to highest seed", "predicted class", *LEVELS}


def test_comparison_report_lists_attackers_suspects_and_privacy_budget(scenario: Scenario) -> None:
    assert "Attackers and privacy" not in render_comparison_page(results(scenario, [1]), ABOUT)
    noisy = "{update_filter: false, attacks: [{use: noise, twins: [ct-01]}]}"
    variants = f"variants={{base: {{}}, noisy: {noisy}}}"
    file = Path(__file__).parents[4] / "scenarios" / "private.yaml"
    rows = describe_variants(load_variants(file, [variants]), "base")
    runs = [make_run_result(row.name, seed, 0.7) for row in rows for seed in (1, 2)]
    runs[1] = replace(runs[1], epsilon=7.5)
    runs[3] = replace(runs[3], suspects=frozenset({"ct-01", "ct-03"}), status="degraded")
    text = read_text(render_comparison_page(ComparisonResults(rows, runs, "base"), ABOUT))
    assert (
        "|base|none|update filter, weighted_mean|0 of 0|0|epsilon 7.5 per patient|0 of 2|" in text
    )
    assert re.search(
        r"\|noisy\|ct-01 attacks with noise[^|]*\|weighted_mean\|1 of 2\|1\|.*1 of 2", text
    )
    assert re.search(r"\|noisy\|gossip \(transfer: head\)\|update_filter: false; attacks: ", text)


def test_comparison_report_renders_with_single_seed_and_failed_runs(scenario: Scenario) -> None:
    text = sound(
        render_comparison_page(
            results(scenario, [1], bounds=False),
            replace(ABOUT, target=None, failed={"base seed 2": "E304 <too few>"}),
        )
    )
    assert "One seed" in text
    assert "1 seed cannot show it" in text
    assert "E304 &lt;too few&gt;" in text
    assert "no clear difference for" in text


def answered(variant: str, seed: int, share: float) -> RunResult:
    """A run whose one twin is right on a share of 24 patients with two images each."""
    patients = np.repeat(np.arange(24), 2)
    right = make_generator(seed, variant).random(24) < share
    said = np.where(right[patients], patients % 2, 1 - patients % 2)[None]
    values = {
        **dict.fromkeys((*TABLED, *PATIENT_METRICS), float(right.mean())),
        **dict.fromkeys(COST_METRICS, 1.0),
    }
    return replace(
        make_run_result(variant, seed, share),
        values=values,
        predictions=PredictionTable.from_logits(np.eye(2)[said], patients % 2, patients),
    )


def test_comparison_report_shows_patient_level_intervals_and_twin_selection(
    scenario: Scenario,
) -> None:
    rows = [Variant(name, scenario) for name in ("base", "unguarded", "calm")]
    cells = [
        answered(row.name, seed, share)
        for row, share in zip(rows, (0.95, 0.5, 1.0), strict=True)
        for seed in SEEDS
    ]
    found = ComparisonResults(rows, cells, "base", TwinSelection(("ct-01",), exclude=True))
    table = {row.variant: row for row in found.tables["patient_accuracy"]}
    against = table["unguarded"]
    assert against.variation_sources == "seeds and patients"
    assert against.difference is not None
    assert against.difference.interval is not None
    assert (
        against.difference.interval[0]
        < against.difference.mean
        < against.difference.interval[1]
        < 0
    )
    assert against.interval is not None
    assert against.interval[0] < fmean(against.values) < against.interval[1]
    text = sound(render_comparison_page(found, ABOUT))
    for said in (
        "all twins except ct-01",
        "Accuracy by patient",
        "interval over seeds and patients",
    ):
        assert said in text, said
    lines = {
        (row["metric"], row["variant"]): row
        for row in csv.DictReader(io.StringIO(format_summary_csv(found)))
    }
    assert lines["f1", "base"]["resampled"] == "seeds and patients"
    assert lines["auroc", "base"]["resampled"] == "seeds and patients"


def test_comparison_report_renders_with_undefined_metric(scenario: Scenario) -> None:
    whole = results(scenario)
    bare = [
        replace(one, values={**one.values, "auroc": None}, evaluations={"accuracy": ()})
        for one in whole.runs
    ]
    assert "Undefined for every run" in sound(
        render_comparison_page(ComparisonResults(whole.variants, bare, "base"), ABOUT)
    )


def test_combined_learning_curve_carries_last_value_of_each_seed_forward() -> None:
    one, two = make_run_result("base", 1, 0.5), make_run_result("base", 2, 0.5)
    later = replace(
        two,
        evaluations={"accuracy": [replace(at, t=at.t + 5) for at in two.evaluations["accuracy"]]},
    )
    points = combine_curves([one, later], "accuracy", lambda at: at.t)
    assert [point[0] for point in points] == [15, 20, 25, 30, 35, 40, 45]
    assert points[0][2:] == pytest.approx((0.21, 0.22))
    assert points[-1][2:] == pytest.approx((0.51, 0.52))
    assert combine_curves([], "accuracy", lambda at: at.t) == []


def test_accuracy_by_bytes_chart_draws_local_training_as_horizontal_line(
    scenario: Scenario,
) -> None:
    figure = build_charts(results(scenario, [1]), "accuracy").curves["accuracy_by_bytes"]
    (line,) = [line for line in figure.draw().axes[0].lines if line.get_label() == " local"]
    assert line.get_ydata() == pytest.approx([0.61, 0.61])


def test_three_seed_accuracy_uses_t_interval_clipped_at_1(scenario: Scenario) -> None:
    runs = [make_run_result("base", seed, level) for seed, level in enumerate((0.8, 0.89, 0.98))]
    found = ComparisonResults([Variant("base", scenario)], runs, "base")
    assert found.tables["accuracy"][0].interval == pytest.approx((0.9 - 0.24841, 1.0), abs=1e-5)


def test_accuracy_difference_interval_is_clipped_to_plus_minus_1(scenario: Scenario) -> None:
    levels = {"base": (0.2, 0.6), "other": (0.7, 0.5)}
    runs = [make_run_result(name, seed, levels[name][seed]) for name in levels for seed in (0, 1)]
    found = ComparisonResults([Variant(name, scenario) for name in levels], runs, "base")
    assert found.tables["accuracy"][1].difference.interval == (-1.0, 1.0)


def test_interval_of_a_loss_ends_at_zero_but_that_of_a_difference_does_not(
    scenario: Scenario,
) -> None:
    losses = {"base": (0.1, 0.2, 1.5), "fedavg": (0.3, 0.9, 0.2)}
    runs = []
    for name, by_seed in losses.items():
        for seed, loss in enumerate(by_seed):
            run = make_run_result(name, seed, 0.8)
            runs.append(replace(run, values={**run.values, "loss": loss}))
    variants = [Variant(name, scenario, "") for name in losses]
    table = {row.variant: row for row in ComparisonResults(variants, runs, "base").tables["loss"]}
    assert table["base"].interval == pytest.approx((0, 2.540), abs=0.001)
    assert table["fedavg"].difference.interval == pytest.approx((-2.719, 2.452), abs=0.001)

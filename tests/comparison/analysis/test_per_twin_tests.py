"""Differences over the twins: one value per twin, whatever the number of seeds, and an exact
test.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from p2pftl.comparison.analysis import per_twin_tests
from p2pftl.comparison.analysis.run_results import COST_METRICS, RunResult
from p2pftl.comparison.analysis.table import ComparisonResults
from p2pftl.comparison.output.html_report import ComparisonInfo, render_comparison_page
from p2pftl.comparison.output.result_files import format_twins_csv, list_terminal_lines
from p2pftl.comparison.run_matrix import Variant
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.schema import Scenario
from p2pftl.tasks.encoder.config import UNIVERSAL_METRICS

TWINS = [f"d{k}" for k in range(8)]
BY_TWINS = ComparisonInfo("x", "comparison", "probe", None, {}, {}, "", "twins")
LEVELS = {"base": 0.70, "near": 0.70, "far": 0.50}


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    held = ", ".join(f"{name}: {{use: synthetic_ct, patients: 8}}" for name in TWINS)
    text = (
        f"rounds: 1\nseed: 1\ntopology: {{use: ring, names: [{', '.join(TWINS)}]}}\ndata: {{use:"
        f" domains, domains: {{{held}}}}}\n"
    )
    path = tmp_path_factory.mktemp("units") / "x.yaml"
    path.write_text(f"{text}task: universal\ntransfer: fedper\n", encoding="utf-8")
    return path


def make_probe_result(variant: str, seed: int, probes: Mapping[str, float]) -> RunResult:
    values = dict.fromkeys(
        (*UNIVERSAL_METRICS.keys, "worst_probe", *COST_METRICS),
        float(np.mean(list(probes.values()))),
    )
    each = {
        twin: {"probe": value, "probe_start": 0.5, "accuracy": value}
        for twin, value in probes.items()
    }
    return RunResult(
        variant,
        seed,
        values,
        {},
        (),
        [],
        True,
        "done",
        8,
        UNIVERSAL_METRICS,
        None,
        each,
        has_domains=True,
    )


def probes(variant: str, seed: int) -> dict[str, float]:
    """Level of the variant.

    Each twin and seed a little otherwise, `near` above and below in turn.
    """
    shift = 0.01 if variant == "near" else 0.0
    return {
        twin: LEVELS[variant] + shift * (-1) ** k * (k + 1) + 0.002 * k + 0.01 * seed
        for k, twin in enumerate(TWINS)
    }


def results(file: Path, seeds: tuple[int, ...] = (1, 2)) -> ComparisonResults:
    scenario: Scenario = load_scenario(file)
    rows = [Variant(name, scenario) for name in LEVELS]
    return ComparisonResults(
        rows,
        [make_probe_result(name, seed, probes(name, seed)) for name in LEVELS for seed in seeds],
        "base",
    )


def test_a_twin_counts_once_whatever_the_number_of_seeds(file: Path) -> None:
    few, many = (
        per_twin_tests.compare_over_twins(results(file, (1,)), "probe"),
        per_twin_tests.compare_over_twins(results(file, (1, 2, 3, 4)), "probe"),
    )
    assert [len(row.pairs) for row in few] == [len(row.pairs) for row in many] == [8, 8]
    assert [row.p_value for row in few] == [row.p_value for row in many]


def test_the_test_is_wilcoxons_over_the_twins_with_holm_over_the_rows(file: Path) -> None:
    found = {row.variant: row for row in per_twin_tests.compare_over_twins(results(file), "probe")}
    differences = [mine - theirs for mine, theirs in found["near"].pairs.values()]
    assert found["near"].p_value == pytest.approx(
        stats.wilcoxon(differences, method="exact").pvalue
    )
    assert found["far"].p_value == pytest.approx(2 / 2**8)
    assert found["far"].corrected_p == pytest.approx(2 * 2 / 2**8)
    assert (found["far"].verdict.claim, found["near"].verdict.claim) == ("worse", "undecided")
    assert found["far"].difference == pytest.approx(-0.2)


def test_page_terminal_and_csv_tell_the_same(file: Path) -> None:
    found = results(file)
    html = render_comparison_page(
        found,
        ComparisonInfo(
            "x", "comparison", "probe", None, {}, {}, "p2pftl compare x.yaml --unit twins", "twins"
        ),
    )
    assert "Over the twins" in html
    assert "Wilcoxon" in html
    assert "Over the twins" not in render_comparison_page(
        found, ComparisonInfo("x", "comparison", "probe", None, {}, {}, "")
    )
    assert ">Confusion</h2>" not in html  # classes of their own are not added up
    lines = list(csv.DictReader(io.StringIO(format_twins_csv(found))))
    far = [line for line in lines if (line["metric"], line["variant"]) == ("probe", "far")]
    assert {line["twin"] for line in far} == set(TWINS)
    assert {line["verdict"] for line in far} == {"worse"}
    printed = [" ".join(line.split()) for line in list_terminal_lines(found, BY_TWINS)]
    assert "far -0.200 0.008 0.016 worse" in printed


def test_twins_with_the_same_test_images_are_not_tested(file: Path) -> None:
    found = results(file)
    runs = [replace(run, has_domains=False) for run in found.runs]
    shared = ComparisonResults(found.variants, runs, "base")
    _, far = per_twin_tests.compare_over_twins(shared, "probe")
    assert (len(far.pairs), far.p_value, far.verdict.claim) == (8, None, "undecided")


def turns(file: Path, **tuned: list[float]) -> ComparisonResults:
    """Each domain left out in turn, by a universal encoder and by one of another kind, which is
    worse by 0.05.
    """
    rows, courses = [], []
    for k, name in enumerate(TWINS):
        for cloud, worse in (("distil", 0.0), ("average", 0.05)):
            point = (("data.left_out", name), ("cloud", cloud))
            rows.append(
                Variant(
                    f"{name}-{cloud}",
                    load_scenario(file, [f"data.left_out={name}"]),
                    grid_point=point,
                )
            )
            course = make_probe_result(rows[-1].name, 1, {name: 0.6 + 0.01 * k - worse})
            course.test_scores[name].update({"tuned": tuned} if tuned else {})  # type: ignore[attr-defined]
            courses.append(course)
    return ComparisonResults(rows, courses, rows[0].name)


def test_left_out_in_turn_other_encoders_are_compared_with_the_universal_one_over_the_domains(
    file: Path,
) -> None:
    ((start, average),) = per_twin_tests.compare_left_out_domains(turns(file))
    assert (start.variant, average.variant) == ("initial encoder", "cloud average")
    assert start.pairs == {
        name: (0.5, pytest.approx(0.6 + 0.01 * k)) for k, name in enumerate(TWINS)
    }
    assert start.p_value == pytest.approx(2 / 2**8)
    assert average.difference == pytest.approx(-0.05)
    assert (start.verdict.claim, average.verdict.claim) == ("worse", "worse")


def test_few_labels_are_tabled_share_by_share(file: Path) -> None:
    found = turns(file, end=[0.5, 0.6, 0.9], start=[0.4, 0.6, 0.8], random=[0.3, 0.5, 0.9])
    tables = {
        rows[0].metric: {row.variant: row.difference for row in rows}
        for rows in per_twin_tests.compare_left_out_domains(found)
    }
    assert list(tables) == ["probe", "tuned_1", "tuned_10", "tuned_100"]
    assert tables["tuned_1"] == pytest.approx(
        {"initial encoder": -0.1, "untrained encoder": -0.2, "cloud average": 0.0}
    )
    assert tables["tuned_100"] == pytest.approx(
        {"initial encoder": -0.1, "untrained encoder": 0.0, "cloud average": 0.0}
    )
    assert any(
        "fine-tuned with 10% of the labels" in line for line in list_terminal_lines(found, BY_TWINS)
    )


def test_one_domain_left_out_is_no_comparison_over_domains(file: Path) -> None:
    many = turns(file)
    assert (
        per_twin_tests.compare_left_out_domains(
            ComparisonResults(
                many.variants[:1],
                [make_probe_result(many.variants[0].name, 1, {TWINS[0]: 0.6})],
                many.variants[0].name,
            )
        )
        == []
    )

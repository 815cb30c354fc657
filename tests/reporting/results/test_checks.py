"""Test that the findings of a run are graded, and do not contradict its headline."""

import pytest

from p2pftl.core import codes, events
from p2pftl.core.findings import Finding, Level, format_findings
from p2pftl.data.sources.listing import explain_missing_patients
from p2pftl.experiments.comparison.analysis.findings import join_findings_by_code, merge_findings
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evaluation.headline import AUROC, Headline
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.run_state import RunState

CHANCE_CODES = (codes.LEARNT_NOTHING, codes.NOT_BEYOND_CHANCE, codes.WEAK_VALIDATION)
RANKS = 0.89
UNCLEAR = 0.65
GUESSES = 0.5


def plan_run(*notes: str, group: str = "patient") -> RunState:
    data = {"patients": 200, "images": 200, "group": group}
    state = RunState()
    state.apply_event(
        events.RunPlanned(
            t=0.0, name="x", seed=1, rounds=10, classes=("a", "b"), synthetic=False,
            facts={"twins": {"a": {"validation": 52}}, "data": data},
            metrics=tuple(CLASSIFICATION_METRICS.to_list()), data_notes=notes,
        )
    )  # fmt: skip
    return state


def judge_chance(validation_auroc: float, lower_limit: float | None) -> list[Finding]:
    state = plan_run()
    scores = {"accuracy": 0.73, "confusion": [[37, 1], [13, 1]], "auroc": validation_auroc}
    state.apply_event(events.Scored(t=1.0, twin="a", round=9, split="validation", metrics=scores))
    headline = Headline(AUROC, "own", (0.8, lower_limit, lower_limit and 0.9))
    findings = assess(Evidence(state, {"headline": headline.to_dict()}))
    return [finding for finding in findings if finding.code in CHANCE_CODES]


@pytest.mark.parametrize(
    ("validation", "lower_limit", "expected"),
    [
        (RANKS, 0.4, [codes.NOT_BEYOND_CHANCE]),
        (RANKS, 0.7, [codes.WEAK_VALIDATION]),
        (UNCLEAR, 0.4, [codes.NOT_BEYOND_CHANCE]),
        (UNCLEAR, 0.7, []),
        (UNCLEAR, None, [codes.WEAK_VALIDATION]),
        (GUESSES, 0.4, [codes.LEARNT_NOTHING]),
        (GUESSES, 0.7, [codes.LEARNT_NOTHING]),
    ],
)
def test_validation_and_test_give_one_verdict_on_chance(validation, lower_limit, expected) -> None:
    assert [finding.code for finding in judge_chance(validation, lower_limit)] == expected


def test_validation_at_chance_beside_a_good_test_is_told_as_a_disagreement() -> None:
    assert "do not confirm" in judge_chance(GUESSES, 0.7)[0].text
    assert "do not confirm" not in judge_chance(GUESSES, 0.4)[0].text


@pytest.mark.parametrize("told", [[], [str(explain_missing_patients("name them"))]])
def test_leak_is_one_warning_before_harmless_and_routine_notes(told: list[str]) -> None:
    findings = assess(Evidence(plan_run("ct-01: E328 stretched", *told, group="image")))
    warning, note, routine = format_findings(findings, "below")
    assert warning.startswith("warning E306 ")
    assert note == "note E328 ct-01: stretched"
    assert routine == "2 routine notes below"


def test_lost_colour_is_a_warning_of_the_run() -> None:
    findings = assess(Evidence(plan_run(f"{codes.COLOUR_LOST} 3 of 9 cases are grey")))
    assert [finding.code for finding in findings if finding.is_grave] == [codes.COLOUR_LOST]


def test_comparison_names_the_runs_of_a_finding_unless_all_have_it() -> None:
    common, own, first, second = (Finding("E820", Level.WARNING, text) for text in "abcd")
    runs = {"x": [[common, own]] * 3, "y": [[common, first], [common], [common, second]]}
    texts = [finding.text for finding in merge_findings(runs)]
    assert texts == ["a", "b (x; similar in 2 other runs of y)"]


def test_comparison_has_one_finding_for_each_code_and_keeps_unrelated_facts() -> None:
    def make_runs(*texts: str, code: str) -> list[list[Finding]]:
        return [[Finding(code, Level.NOTE, text)] for text in texts]

    rising = {name: [*make_runs(f"{name} rose", code="E835"), []] for name in ("x", "y")}
    model = {"x": make_runs("random", code="E840"), "y": make_runs("64 px", "32 px", code="E840")}
    joined = join_findings_by_code([*merge_findings(rising), *merge_findings(model)])
    assert [finding.code for finding in joined] == ["E835", "E840"]
    assert joined[0].text == "x rose (in 1 of 2 runs of x; similar in 1 other run of y)"
    assert "random (x)" in joined[1].text
    assert "64 px (in 1 of 2 runs of y; similar in 1 other run of y)" in joined[1].text

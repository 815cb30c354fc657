"""Test the conversion of events into learning curves."""

import math
from typing import Any

from p2pftl.core import events
from p2pftl.experiments.trackers.curves import CurveBuilder

PLANNED = events.RunPlanned(
    t=0, name="n", seed=1, rounds=3, classes=(), synthetic=True, facts={"twins": {"a": 0, "b": 0}}
)


def finish_round(twin: str, round: int, **metrics: Any) -> list[events.Event]:
    return [
        events.Scored(t=1, twin=twin, round=round, split="test", metrics=metrics),
        events.RoundDone(t=1, twin=twin, round=round, bytes_sent=0, heard=0),
    ]


def list_scores(*stream: events.Event) -> list[tuple[str, int, float]]:
    builder = CurveBuilder()
    points = [point for event in (PLANNED, *stream) for point in builder.add_event(event)]
    return [point for point in points if "cost/" not in point.name]


def test_mean_learning_curve_waits_for_slow_twins_but_not_lost_twins() -> None:
    ahead = [*finish_round("a", 0, f1=1.0), *finish_round("a", 1, f1=0.75)]
    own = [("a/test/f1", 1, 1.0), ("a/test/f1", 2, 0.75)]
    assert list_scores(*ahead, events.RunFinished(t=1, status="interrupted")) == own
    lost = events.TwinLost(t=1, twin="b", incarnation=1, reason="")
    assert list_scores(*ahead, *finish_round("b", 0, f1=0.0), lost) == [
        *own,
        ("b/test/f1", 1, 0.0),
        ("test/f1", 1, 0.5),
        ("test/f1", 2, 0.75),
    ]
    assert list_scores(*ahead, events.RunFinished(t=1, status="done"))[-1] == ("test/f1", 2, 0.75)


def test_learning_curve_ignores_round_repeated_after_restart() -> None:
    stream = [*finish_round("a", 0, f1=1.0), *finish_round("a", 0, f1=0.5)]
    assert list_scores(*stream, *finish_round("b", 0, f1=0.0)) == [
        ("a/test/f1", 1, 1.0),
        ("b/test/f1", 1, 0.0),
        ("test/f1", 1, 0.5),
    ]


def test_learning_curves_drop_non_finite_values_and_sanitize_metric_names() -> None:
    metrics = {"auroc": None, "loss": math.nan, "confusion": [[1]], "dice (l/r)": 1, "who": "DOE"}
    assert list_scores(*finish_round("a", 0, **metrics)) == [("a/test/dice__l_r_", 1, 1.0)]

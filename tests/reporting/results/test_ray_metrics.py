"""Test the metrics that are passed to ray.util.metrics, without starting Ray."""

from typing import ClassVar

import pytest

from p2pftl.core import events
from p2pftl.learning.config import CLASSIFICATION_METRICS
from tests.support.reporting.staged import MESSAGE, staged


class Told:
    """Stands in for a metric of ray.util.metrics (theirs, not ours): keeps what it is told."""

    made: ClassVar[dict] = {}

    def __init__(self, name, description="", tag_keys=()):
        self.tags, self.values = tuple(tag_keys), {}
        Told.made[name] = self

    def set(self, value, tags=None):
        assert tuple(tags) == self.tags
        self.values[tuple(tags.values())] = value

    def inc(self, value=1.0, tags=None):
        key = tuple(tags.values())
        self.values[key] = self.values.get(key, 0) + value


@pytest.fixture
def exported(monkeypatch):
    metrics = pytest.importorskip("ray.util.metrics")
    monkeypatch.setattr(metrics, "Gauge", Told)
    monkeypatch.setattr(metrics, "Counter", Told)
    Told.made = {}
    from p2pftl.reporting.results.ray_metrics import RayMetrics

    sink = RayMetrics()
    for event in staged():
        sink(event)
    return sink, Told.made


def test_ray_metrics_export_loss_scores_bytes_staleness_and_round_per_twin(exported):
    _, made = exported
    assert {name for name in made if "device" not in name} == {
        "p2pftl_loss",
        "p2pftl_score",
        "p2pftl_bytes_sent",
        "p2pftl_staleness_seconds",
        "p2pftl_round",
    }
    for name, metric in made.items():
        assert {key[0] for key in metric.values} >= {f"ct-0{i}" for i in range(1, 9)} or (
            "device" in name and not metric.values
        )


def test_ray_metric_values_match_events(exported):
    _, made = exported
    sent = sum(isinstance(event, events.MessageSent) for event in staged())
    assert sum(made["p2pftl_bytes_sent"].values.values()) == sent * MESSAGE
    assert set(made["p2pftl_round"].values.values()) == {12}
    last = [
        event
        for event in staged()
        if isinstance(event, events.Scored) and event.twin == "ct-02" and event.split == "test"
    ][-1]
    for key in CLASSIFICATION_METRICS.keys:
        assert made["p2pftl_score"].values["ct-02", key, "test"] == last.metrics[key]


def test_ray_metrics_skip_none_values_and_export_custom_metrics(exported):
    sink, made = exported
    scores = {"accuracy": None, "kappa": 0.5}
    sink(events.Scored(t=999.0, twin="ct-99", round=1, split="test", metrics=scores))
    values = made["p2pftl_score"].values
    assert {key: value for key, value in values.items() if key[0] == "ct-99"} == {
        ("ct-99", "kappa", "test"): 0.5
    }


def test_ray_metrics_export_scanner_lifecycle_state_as_one_hot(exported):
    sink, made = exported
    for lifecycle, quality in (("active", 1.0), ("quarantined", 0.0), ("maintenance", 0.0)):
        health = {"noise": 0.5, "tube": 0.9, "uniformity": None}
        sink(
            events.DeviceChanged(
                t=1.0,
                twin="ct-02",
                lifecycle=lifecycle,
                quality=quality,
                status="fail",
                reason="",
                health=health,
            )
        )
    states = {
        state: value
        for (twin, state), value in made["p2pftl_device_lifecycle"].values.items()
        if twin == "ct-02"
    }
    assert states == {"active": 0, "quarantined": 0, "maintenance": 1}
    assert made["p2pftl_device_quality"].values == {("ct-02",): 0.0}
    assert made["p2pftl_device_health"].values == {("ct-02",): 0.5}

"""Reject settings that would leak patient data past the noise of DP-SGD."""

from __future__ import annotations

from collections.abc import Iterator

from p2pftl.scenario.schema import Scenario
from p2pftl.strategies.server.ifca import IFCA
from p2pftl.tasks.interfaces import Conflict, join_names


def find_privacy_leaks(scenario: Scenario) -> Iterator[Conflict]:
    """Yield path of the key, problem and fix for each setting that `privacy` does not cover."""
    if scenario.privacy is None:
        return
    for path, applies, leak, fix in _list_leaks(scenario):
        if applies:
            yield tuple(path.split(".")), f"{leak}, and privacy does not cover that", fix


def _list_leaks(scenario: Scenario) -> list[tuple[str, bool, str, str]]:
    task, gate, source = scenario.task, scenario.gate, scenario.source
    one, other = task.describe_outputs((0.0, 1.0)), task.describe_outputs((1.0, 2.0))
    measured = [key for key in one if one[key] != other[key]]
    return [
        (
            "knowledge",
            scenario.knowledge is not None,
            "it computes statistics, weights or a second model from the patients without noise",
            "use knowledge: null",
        ),
        (
            "training.loss",
            scenario.training.loss == "balanced",
            "it weighs every patient by the classes of all others",
            "use cross_entropy, or a loss of your own with fixed weights",
        ),
        (
            "task",
            bool(measured),
            f"it takes {join_names(measured)} from the values of the patients",
            f"give {join_names(f'task.{key}' for key in measured)} from what is publicly known",
        ),
        (
            "gate",
            gate is not None and gate.can_reject,
            "validation patients decide what is merged",
            "use gate: watch, or null",
        ),
        (
            "stop",
            scenario.stop is not None,
            "validation patients decide when the run ends",
            "use stop: null",
        ),
        (
            "cloud",
            scenario.cloud is not None and isinstance(scenario.cloud.coordinator, IFCA),
            "with ifca the loss of the patients chooses the model",
            "use clustered or fedavg",
        ),
        (
            "device",
            scenario.device is not None,
            "scores on validation patients decide what a twin with a device sends",
            "use device: null",
        ),
        (
            "arrivals",
            scenario.arrivals is not None,
            "the number of patients changes during the run",
            "use arrivals: null",
        ),
        (
            "source.overlap",
            source is not None and source.overlap,
            "the source task may train on the same patients",
            "give it other patients, and leave `overlap` out",
        ),
    ]

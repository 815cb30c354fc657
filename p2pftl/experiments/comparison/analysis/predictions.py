"""Read the test predictions that the twins of a finished run recorded."""

from collections.abc import Container, Mapping, Sequence
from typing import Any

import numpy as np

from p2pftl.core.events import PredictionsRecorded
from p2pftl.core.intervals import Floats, Integers
from p2pftl.learning.thresholds import Threshold
from p2pftl.reporting.results.evaluation.prediction_set import (
    HeldOutSet,
    RunPredictionSet,
    TwinPredictions,
)
from p2pftl.reporting.results.evaluation.predictions import PredictionTable
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.scenario.federation import POOLED_TWIN

Confusion = Sequence[Sequence[int]]


def list_test_sites(data: Mapping[str, Any]) -> list[str]:
    """Return the site of each test case from `PlanInfo.data`, or [] if it is not recorded."""
    sites = [*sorted(data.get("tests", {}).get("own", ())), data.get("tested_site", "")]
    return [sites[number] for number in data.get("test_sites", ())]


def read_predictions(
    record: RunRecord, confusions: Mapping[str, Confusion]
) -> RunPredictionSet | None:
    """Join the recorded predictions of the twins with the patients and labels of the test images.

    Returns None if a twin's last score has no predictions. This happens if the run is from an older
    version or has too many test images, or if the twin left before the end.

    Args:
        confusions: confusion matrix of the last score of each twin that is to be read
    """
    data = record.facts.data
    recorded = record.history.predictions
    labels = np.array(data.get("test_labels", ()), int)
    if not (confusions and len(labels) and confusions.keys() <= recorded.keys()):
        return None
    twins = {}
    for name, confusion in confusions.items():
        logits = decode_logits(recorded[name], labels, confusion)
        if logits is None:
            return None
        stored = record.classifier.get("thresholds", {}).get(name)
        twins[name] = TwinPredictions(logits, labels, Threshold(**stored) if stored else None)
    named = record.classifier.get("positive_class")
    positive = None if named is None else record.classes.index(named)
    patients = np.array(data["test_patients"], int)
    return RunPredictionSet(
        HeldOutSet({}, patients, {}, positive, sites=list_test_sites(data)), twins
    )


def decode_logits(
    event: PredictionsRecorded, labels: Integers, confusion: Confusion
) -> Floats | None:
    """Return recorded logits [N, classes], or None if they are not those behind `confusion`."""
    classes = len(confusion)
    predicted = np.frombuffer(event.classes, np.uint8)
    logits = np.frombuffer(event.logits, "<f4").reshape(-1, classes).astype(np.float64)
    if not len(predicted) == len(logits) == len(labels):
        return None
    cells = np.bincount(labels * classes + predicted, minlength=classes**2)
    if not np.array_equal(cells, np.ravel(confusion)):
        return None
    # Recording rounds logits and replaces infinite ones. The predicted class must stay on top.
    rows = np.flatnonzero(logits.argmax(1) != predicted)
    logits[rows, predicted[rows]] = np.nextafter(logits[rows].max(1), np.inf)
    return logits


def tabulate_own_sites(
    run: RunPredictionSet, data: Mapping[str, Any], selected: Container[str]
) -> PredictionTable:
    """Return the test images of the selected twins' sites, with the models that are used there.

    The pooled model serves all sites. A site without a twin is served by every model.

    Args:
        run: the result of `read_predictions`
        data: description of the run's data, `PlanInfo.data`
    """
    sites = sorted({*run.test.sites})
    served = [site for site in sites if site in run.twins]
    table = run.restrict_to_own_sites(served).tabulate()
    assert table is not None
    if POOLED_TWIN in run.twins:
        served = [site for site in sites if site in selected]
    return table.select(np.isin(table.sites, [*served, data.get("tested_site", "")]))

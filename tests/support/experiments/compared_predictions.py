"""Build comparisons that have test predictions."""

from collections.abc import Sequence

import numpy as np
import torch

from p2pftl.core import events as fact
from p2pftl.experiments.comparison.analysis.predictions import decode_logits
from p2pftl.experiments.comparison.analysis.run_results import (
    RunResult,
)
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.learning.metrics import encode_predictions
from p2pftl.reporting.results.evaluation.predictions import PredictionTable


def make_predictions_event(
    chances: Sequence[Sequence[float]], twin: str = "a"
) -> fact.PredictionsRecorded:
    """Of a model with these probabilities."""
    return fact.PredictionsRecorded(
        t=1.0, twin=twin, round=0, **encode_predictions(torch.log(torch.tensor(chances)))
    )


def joined(
    chances: Sequence[Sequence[float]], patients: Sequence[int], truth: Sequence[int]
) -> PredictionTable:
    classes = len(chances[0])
    one = make_predictions_event(chances)
    confusion = np.zeros((classes, classes), int)
    np.add.at(confusion, (truth, list(one.classes)), 1)
    logits = decode_logits(one, np.array(truth), confusion.tolist())
    assert logits is not None
    return PredictionTable.from_logits(logits[None], np.array(truth), np.array(patients))


def judged(right: np.ndarray, patients: np.ndarray) -> PredictionTable:
    """One twin, two classes in turn by patient; right [K]: whether each is taken for what it is."""
    truth = patients % 2
    return joined(
        (0.1 + 0.8 * np.eye(2)[np.where(right, truth, 1 - truth)]).tolist(), patients, truth
    )


def cell(seed: int, right: np.ndarray, patients: np.ndarray, variant: str = "base") -> RunResult:
    single = judged(right, patients)
    return RunResult(
        variant,
        seed,
        {"accuracy": right.mean(), "auroc": 0.5},
        {},
        (),
        (),
        True,
        "done",
        len(right),
        CLASSIFICATION_METRICS,
        single,
    )

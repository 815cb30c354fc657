"""Probabilities that round to 0 or 1 do not change the AUROC."""

import numpy as np
import pytest
import torch

from p2pftl.learning.metrics import compute_classification_metrics
from p2pftl.reporting.results.evaluation.predictions import PredictionTable


@pytest.mark.parametrize("offset", [50.0, 2000.0, -2000.0])
def test_perfect_ranking_has_auroc_one_despite_saturated_probabilities(offset: float) -> None:
    labels = np.arange(20) // 10
    logits = np.c_[np.zeros(20), offset + labels]
    assert compute_classification_metrics(torch.tensor(logits), torch.tensor(labels))["auroc"] == 1
    images = PredictionTable.from_logits(logits[None], labels, np.arange(20) // 2, positive=1)
    for scored in (images, images.pool_patients(), images.select(np.arange(20) > 3)):
        assert scored.score()["auroc"].value == 1
        assert scored.compute_precisions(1).mean() == 1

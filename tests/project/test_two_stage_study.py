"""The study of two-stage transfer keeps its patients apart, and reaches what its page says."""

import numpy as np
import pytest

from p2pftl.core.intervals import Estimate
from studies.study import read_results
from studies.two_stage.cohorts import FOLDS, Cohorts
from studies.two_stage.measurement import estimate_interval


def test_pretraining_on_nodule_size_achieves_documented_gain() -> None:
    for arm, least in (("imagenet-lda-12", 0.025), ("lenet-lda-12", 0.06)):
        gain, low, _ = read_results("two-stage")[arm]["size"]["difference"]
        assert gain >= least
        assert low > 0


def test_pretraining_fine_tuning_and_test_patients_are_disjoint() -> None:
    lines = [
        {"patient": str(k // 2), "site": "a", "label": "benign" if k % 3 else "malignant"}
        for k in range(400)
    ]
    cohorts, tested = Cohorts.deal(lines[:300], lines[100:]), list[str]()
    for fold in range(FOLDS):
        first = {line["patient"] for line in cohorts.list_first_stage(fold, "label")}
        table = cohorts.draw_second_stage(fold, 12, 0)
        second, test = ({x["patient"] for x in table if x["split"] == s} for s in ("train", "test"))
        assert len(first | second | test) == len(first) + 12 + len(test)
        assert table != cohorts.draw_second_stage(fold, 12, 1)
        tested += test
    assert sorted(map(int, tested)) == [*range(50, 200)]


@pytest.mark.slow
def test_confidence_interval_accounts_for_test_set_and_training_set_variance() -> None:
    generator = np.random.default_rng(0)

    def covers(spread_of_draws: float) -> bool:
        folds = [
            [
                Estimate(values.mean() + shift, (values - values.mean()) / 100, 100)
                for shift in generator.normal(0, spread_of_draws, 3)
            ]
            for values in generator.normal(size=(FOLDS, 100))
        ]
        _, low, high = estimate_interval(folds)
        return low < 0 < high

    for spread in (0, 1):
        assert 0.93 < np.mean([covers(spread) for _ in range(1000)]) < 0.99

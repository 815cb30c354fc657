"""How often a comparison finds a difference between two methods that are equally good."""

from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest

from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.analysis.run_results import RunResult
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.run_matrix import Variant
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.schema import Scenario

PATIENTS = 100
TEST_SHARE = 0.2
ACCURACY = MetricSet((Metric("accuracy"),))
Floats = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]


def draw_patients(rng: np.random.Generator) -> tuple[Integers, Floats]:
    """Draw patients of two classes, with two measurements for each of two methods."""
    classes = np.arange(PATIENTS) % 2
    measurements = rng.normal(size=(PATIENTS, 2, 4)) + 0.5 * (2 * classes - 1)[:, None, None]
    return classes, measurements


def measure_accuracy(classes: Integers, inputs: Floats, order: Integers) -> float:
    """Train a nearest-mean classifier on all but the first patients in `order`, and test it."""
    test, train = np.split(order, [round(TEST_SHARE * PATIENTS)])
    low, high = (inputs[train][classes[train] == label].mean(0) for label in (0, 1))
    predicted = (inputs[test] - (low + high) / 2) @ (high - low) > 0
    return float(np.mean(predicted == classes[test]))


def compare_equal_methods(
    scenario: Scenario, trial: int, seeds: int, *, new_patients: bool
) -> ComparisonResults:
    rng, runs = make_generator(trial, "equal methods", seeds), []
    classes, measurements = draw_patients(rng)
    for seed in range(seeds):
        if new_patients:
            classes, measurements = draw_patients(rng)
        order = rng.permutation(PATIENTS)
        for index, variant in enumerate(("one", "other")):
            accuracy = measure_accuracy(classes, measurements[:, index], order)
            runs.append(
                RunResult(
                    variant, seed, {"accuracy": accuracy}, {}, (), (), new_patients, "done", 20,
                    ACCURACY, test_train_ratio=0.0 if new_patients else 0.25,
                )
            )  # fmt: skip
    return ComparisonResults([Variant("one", scenario), Variant("other", scenario)], runs, "one")


@pytest.mark.parametrize("new_patients", [True, False], ids=["new patients", "same patients"])
@pytest.mark.parametrize("seeds", [5, 12])
@pytest.mark.slow
def test_comparison_of_equivalent_methods_has_low_false_positive_rate(
    seeds: int, new_patients: bool
) -> None:
    scenario = load_scenario(Path(__file__).parents[4] / "scenarios/quickstart.yaml")
    claims = [
        compare_equal_methods(scenario, trial, seeds, new_patients=new_patients)
        .tables["accuracy"][1]
        .verdict.claim  # type: ignore[union-attr]
        for trial in range(200)
    ]
    assert sum(claim != "undecided" for claim in claims) <= 0.07 * len(claims)

"""Test key slices for several labels, and attack what they reveal."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.gossip_lda.key_slices.choice import choose_local_pooling
from p2pftl.gossip_lda.key_slices.statistics import use_key_slices
from p2pftl.gossip_lda.policy import Records
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.class_statistics import unpack_statistics
from tests.support.policies.lda_sites import (
    STUDY_POLICY,
    WIDTH,
    get_head,
    get_pooling_choices,
)
from tests.support.policies.study_sites import (
    Study,
    fit_reference_key_slices,
    fit_reference_mean,
    make_study_sites,
    measure_auroc,
)
from tests.support.toys import simulate


def draw_studies(findings: Sequence[str], count: int = 240, seed: int = 0) -> list[Study]:
    """Draw studies with a label for each finding, which is "sparse" (one slice) or "diffuse"."""
    generator = np.random.default_rng(seed)
    studies = []
    for labels in generator.integers(2, size=(count, len(findings))):
        slices = generator.normal(size=(generator.integers(15, 26), WIDTH))
        for k in np.flatnonzero(labels):
            if findings[k] == "sparse":
                slices[k, k] += 6
            else:
                slices[:, k] += 0.5
        slices /= np.sqrt(np.mean(slices**2, 1, keepdims=True))
        studies.append(Study(slices, labels.squeeze()))
    return studies


def measure_better_rule(train: list[Study], test: list[Study]) -> float:
    mean = measure_auroc(fit_reference_mean(train), test, uses_key_slices=False)
    key_slices = measure_auroc(fit_reference_key_slices(train), test, uses_key_slices=True)
    print(f"AUROC: mean {mean:.1f}, key slices {key_slices:.1f}")
    assert abs(mean - key_slices) > 5  # so that the wrong choice fails
    return max(mean, key_slices)


def assert_near_better_rule(scores: list[float], train: list[Study], test: list[Study]) -> None:
    print(f"AUROC: federated choice {np.mean(scores):.1f}")
    assert np.mean(scores) >= measure_better_rule(train, test) - 2


@pytest.mark.slow
@pytest.mark.parametrize("min_patients", [1, 10])
@pytest.mark.parametrize("second", ["sparse", "diffuse"])
def test_slice_pooling_choice_per_label_nearly_matches_best_pooling(
    tmp_path: Path, min_patients: int, second: str
) -> None:
    splits = draw_studies(["sparse", second]), draw_studies(["sparse", second], 1000, seed=1)
    policy = replace(STUDY_POLICY, kind="labels", min_patients=min_patients)
    run = make_study_sites(splits[0], policy=policy, exchange=Records())
    vectors = simulate(run, tmp_path).vectors.values()
    (choices,) = {get_pooling_choices(vector, 2) for vector in vectors}
    for k, choice in enumerate(choices):
        train, test = ([Study(one.slices, one.label[k]) for one in split] for split in splits)
        weights = [get_head(vector, run.head_layout)[k, :-1] for vector in vectors]
        scores = [measure_auroc(one, test, uses_key_slices=choice) for one in weights]
        assert_near_better_rule(scores, train, test)


def test_local_baseline_chooses_slice_pooling_separately_for_each_label() -> None:
    policy = replace(STUDY_POLICY, kind="labels")
    task: Any = make_study_sites(draw_studies(["sparse", "diffuse"]), policy=policy)("ct-01").task
    data = CurrentData()
    task.workload(0, data)
    estimator = choose_local_pooling(task.get_estimator(data))
    assert estimator.statistics.uses_key_slices == (True, False)
    weight, _ = task.record_format.join_heads(estimator.fit_local_heads())
    assert weight.argmax(1).tolist() == [0, 1]


def read_class_sums(record: Any) -> list[Any]:
    return [unpack_statistics(block, 2)[0] for block in np.split(record, 2)]


@pytest.mark.parametrize(("min_patients", "is_exposed"), [(1, True), (10, False)])
def test_minimum_group_size_stops_label_differencing_from_exposing_a_scans_slices(
    min_patients: int, is_exposed: bool
) -> None:
    studies = [Study(slices, [label, label]) for slices, label in draw_studies(["sparse"], 120)]
    for study in studies:
        study.slices[:, 1] = study.slices[:, 0]
    victim = next(study.slices for study in studies if study.label[0])
    victim[5, 1] = 9
    policy = replace(STUDY_POLICY, kind="labels", min_patients=min_patients)
    task: Any = make_study_sites(studies, policy=policy)("ct-01").task
    task.workload(0, CurrentData())
    selectors = {k: (np.outer([0, 1], np.eye(WIDTH)[k]), np.zeros(2)) for k in range(2)}
    estimator = use_key_slices(task.get_estimator(CurrentData()), selectors)
    first, second = read_class_sums(estimator.statistics.record.values)
    assert first.all()
    assert second[1] - first[1] == pytest.approx(
        victim[5] - victim[0] if is_exposed else 0, abs=1e-4
    )

"""Test key slices behind a secure sum and for several labels, and attack what they reveal."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.exchange import Records
from p2pftl.gossip_lda.study_sum import StudyStatisticsInput
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.class_statistics import compute_class_statistics, unpack_statistics
from p2pftl.learning.lda.key_slices import NEGATIVE_STUDY_WEIGHT
from p2pftl.topology.incidents import Crash, Leave
from p2pftl.topology.links import Link
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from tests.support.policies.lda_sites import STUDY_POLICY, WIDTH, get_head
from tests.support.policies.study_sites import (
    Study,
    fit_reference_key_slices,
    fit_reference_mean,
    join_studies,
    make_study_sites,
    measure_auroc,
    measure_twin_auroc,
)
from tests.support.toys import simulate

SECURE: dict[str, Any] = {"secure_aggregation": SecureAggregation()}
RECORD = len(compute_class_statistics(np.zeros((1, WIDTH)), np.zeros(1, int), 2))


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
@pytest.mark.parametrize("finding", ["sparse", "diffuse"])
def test_slice_pooling_choice_under_secure_aggregation_nearly_matches_best_pooling(
    tmp_path: Path, finding: str
) -> None:
    train = draw_studies([finding])
    test = draw_studies([finding], 1000, seed=1)
    vectors = simulate(make_study_sites(train, exchange=Records(), **SECURE), tmp_path).vectors
    assert_near_better_rule(
        [measure_twin_auroc(one, test) for one in vectors.values()], train, test
    )


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, SECURE], ids=["plain", "secure_sum"])
@pytest.mark.parametrize("min_patients", [1, 10])
@pytest.mark.parametrize("second", ["sparse", "diffuse"])
def test_slice_pooling_choice_per_label_nearly_matches_best_pooling(
    tmp_path: Path, settings: dict[str, Any], min_patients: int, second: str
) -> None:
    splits = draw_studies(["sparse", second]), draw_studies(["sparse", second], 1000, seed=1)
    policy = replace(STUDY_POLICY, kind="labels", min_patients=min_patients)
    run = make_study_sites(splits[0], policy=policy, exchange=Records(), **settings)
    vectors = simulate(run, tmp_path).vectors.values()
    (choices,) = {policy.read_pooling_choices(vector, 2) for vector in vectors}
    for k, choice in enumerate(choices):
        train, test = ([Study(one.slices, one.label[k]) for one in split] for split in splits)
        weights = [get_head(vector, run.head_layout)[k, :-1] for vector in vectors]
        scores = [measure_auroc(one, test, uses_key_slices=choice) for one in weights]
        assert_near_better_rule(scores, train, test)


def test_local_baseline_chooses_slice_pooling_separately_for_each_label() -> None:
    policy = replace(STUDY_POLICY, kind="labels", stores_head=False)
    task: Any = make_study_sites(draw_studies(["sparse", "diffuse"]), policy=policy)("ct-01").task
    data = CurrentData()
    task.workload(0, data)
    vector = task.initial_parameters()
    learner = task.choose_local_pooling_learner(vector, 0, data)
    vector = learner.replace_statistics(vector, learner.compute_own_statistics(vector, 0, data))
    assert policy.read_pooling_choices(vector, 2) == (True, False)
    assert get_head(task.extract_model(vector, data), task.base.layout).argmax(1).tolist() == [0, 1]


@pytest.fixture
def totals(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Collect every unmasked total, with the full precision that the root sees."""
    seen = []
    convert = StudyStatisticsInput.convert_unmasked_sum

    def record_total(summand: StudyStatisticsInput, total: Any, round: int) -> Any:
        seen.append(total)
        return convert(summand, total, round)

    monkeypatch.setattr(StudyStatisticsInput, "convert_unmasked_sum", record_total)
    return seen


def read_class_sums(total: Any) -> list[Any]:
    """Return the class sums [2, width] of the means and of the key slices."""
    return [unpack_statistics(record, 2)[0] for record in np.split(total[: 2 * RECORD], 2)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "incident",
    [
        Leave("ct-04", 0.05),
        Leave("ct-04", 3.0),
        *(Crash("ct-04", time, 1.0) for time in (0.3, 0.6, 1.3, 1.6)),
    ],
    ids=str,
)
def test_twin_dropout_leaks_no_statistics_and_sites_still_agree_on_slice_pooling(
    tmp_path: Path, totals: list[Any], incident: Any
) -> None:
    settings: dict[str, Any] = {"rounds": 6, "link": Link(latency=0.1), "incidents": [incident]}
    outcome = simulate(make_study_sites(draw_studies(["sparse"]), **settings, **SECURE), tmp_path)
    (total,) = np.unique(totals, axis=0)
    means, key_slices = read_class_sums(total)
    assert key_slices[0] / NEGATIVE_STUDY_WEIGHT == pytest.approx(means[0], abs=1e-4)
    latest = {
        one.twin: (one.uses_key_slices, one.losses) for one in outcome.of(events.PoolingChosen)
    }
    ((uses_key_slices, _),) = {*latest.values()}
    assert uses_key_slices
    assert len(latest) >= 3


@pytest.mark.parametrize("single_classes", [(0, 1), (1,)])
def test_secure_aggregation_hides_slice_statistics_of_only_site_with_3d_scans(
    single_classes: tuple[int, ...], tmp_path: Path, totals: list[Any]
) -> None:
    studies = draw_studies(["sparse"], 80)
    studies[20:] = [
        Study(slices[:1] if label in single_classes else slices, label)
        for slices, label in studies[20:]
    ]
    outcome = simulate(make_study_sites(studies, **SECURE), tmp_path)
    (total,) = totals
    means, key_slices = read_class_sums(total)
    assert means[1] == pytest.approx(
        sum(one.slices.mean(0) for one in studies if one.label), abs=1e-4
    )
    assert np.median(abs(key_slices - means)) > 1e6
    assert np.median(abs(total[2 * RECORD :])) > 1e6
    assert not any(event.uses_key_slices for event in outcome.of(events.PoolingChosen))
    assert outcome.of(events.RecordsMerged)[-1].used == 4


def test_differencing_aggregated_statistics_does_not_cancel_out_single_class_site(
    tmp_path: Path, totals: list[Any]
) -> None:
    studies = sorted(draw_studies(["sparse"], 400), key=lambda study: study.label)
    for number, positive in enumerate((studies[-20:], studies[-40:-20])):
        sites = studies[:50] + studies[-50:-40] + positive  # only ct-03 has both classes
        simulate(make_study_sites(sites, **SECURE), tmp_path / str(number))
    first, second = (np.subtract(*read_class_sums(total))[1] for total in totals)
    assert abs(first - second).max() > 1  # they would be equal if they described ct-03 alone
    assert totals[0][2 * RECORD : -1].reshape(2, 2, -1)[..., 0].tolist() == [[50, 30]] * 2


def join_arrived_studies(studies: list[Study], round: int) -> Cohort:
    return join_studies(studies[: 50 + 2 * round])


@pytest.mark.slow
def test_top_slices_of_new_scans_are_selected_with_earlier_aggregated_statistics(
    tmp_path: Path, totals: list[Any]
) -> None:
    studies = draw_studies(["sparse"])
    run = make_study_sites(studies, rounds=6, exchange=Records(), **SECURE)
    growing = {
        name: partial(join_arrived_studies, studies[k::4]) for k, name in enumerate(run.names)
    }
    vectors = simulate(replace(run, studies=growing), tmp_path).vectors.values()
    findings = sum(one.slices[0, 0] for one in studies[200:] if one.label)
    assert read_class_sums(sum(totals[1:]))[1][1, 0] == pytest.approx(findings, rel=0.1)
    test = draw_studies(["sparse"], seed=1)
    assert_near_better_rule([measure_twin_auroc(one, test) for one in vectors], studies, test)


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
    learner = task.make_key_slice_learner(selectors)
    first, second = read_class_sums(
        learner.compute_own_statistics(task.initial_parameters(), 0, CurrentData())
    )
    assert first.all()
    assert second[1] - first[1] == pytest.approx(
        victim[5] - victim[0] if is_exposed else 0, abs=1e-4
    )

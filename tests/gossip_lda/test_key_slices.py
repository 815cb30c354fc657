"""Test the choice of key slices, and attack the privacy of what is released of them."""

import math
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import Vector
from p2pftl.data.bags import Bags, Pooling
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.key_slices.statistics import use_key_slices
from p2pftl.gossip_lda.policy import LdaHead
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.lda.class_statistics import get_class_counts, unpack_statistics
from p2pftl.learning.lda.key_slices import measure_logit_offsets, select_key_slices
from p2pftl.learning.lda.projection import Projection
from p2pftl.learning.privacy.settings import Privacy
from p2pftl.learning.transfer import Phase
from tests.support.policies.tiny_studies import (
    SIDE,
    SLICES,
    build_estimator,
    build_learner,
    draw_studies,
)


def build_candidates(cohort: Cohort, min_patients: int = 1, **setup: Any) -> list[Estimator]:
    """Return a twin's estimators of study means and of key slices."""
    mean = build_estimator(cohort, LdaHead(min_patients=min_patients), **setup)
    return [mean, use_key_slices(mean, {})]


def compute_record(estimator: Estimator) -> Vector:
    return estimator.statistics.record.values


def test_key_slice_record_sums_lesion_slice_of_each_positive_study() -> None:
    estimator = build_candidates(draw_studies(range(40), finding=150))[1]
    (rows,) = estimator.statistics.site.train
    sums, _, counts = unpack_statistics(compute_record(estimator), 2)
    assert counts.tolist() == [20 * SLICES, 20]
    assert sums[1] == pytest.approx(rows.embeddings[SLICES + 3 :: 2 * SLICES].sum(0), abs=1e-4)


def test_subtracting_the_two_records_does_not_isolate_a_study_of_unusual_length() -> None:
    cohort = draw_studies(range(20)).select(range(7, 20 * SLICES))
    means, slices = (
        unpack_statistics(compute_record(estimator), 2)[0]
        for estimator in build_candidates(cohort, 10)
    )
    assert means.all()
    assert slices[0] == pytest.approx(SLICES * means[0], abs=1e-3)


def test_only_study_with_several_slices_is_withheld_from_both_records() -> None:
    """The studies of one slice would cancel in the difference of the records."""
    rows = [*range(0, 21 * SLICES, SLICES), *range(21 * SLICES, 22 * SLICES)]
    for estimator in build_candidates(draw_studies(range(22)).select(rows), 10):
        assert get_class_counts(compute_record(estimator), 2)[1] == 10


def test_splitting_a_released_study_removes_a_whole_group_of_patients() -> None:
    cohort = draw_studies(range(40))
    estimator = build_candidates(cohort, 10)[0]
    assert get_class_counts(compute_record(estimator), 2).sum() == 40
    assert cohort.bags is not None
    bags = replace(cohort.bags, keys=np.append([99] * 5, cohort.bags.keys[5:]))
    later = build_candidates(
        replace(cohort, bags=bags), 10, ledger=estimator.statistics.limits.ledger
    )[0]
    assert get_class_counts(compute_record(later), 2).sum() == 30


def test_new_patient_with_the_same_blank_slice_changes_no_released_mean() -> None:
    cohort = draw_studies(range(21))
    cohort.pixels[::SLICES] = 0
    estimator = build_candidates(cohort.select(range(20 * SLICES)), 10)[0]
    before = compute_record(estimator)
    assert before.any()
    later = build_candidates(cohort, 10, ledger=estimator.statistics.limits.ledger)[0]
    assert compute_record(later) == pytest.approx(before, abs=1e-5)


def test_key_slice_selection_keeps_all_slices_when_head_lacks_a_class() -> None:
    cohort = draw_studies([1, 3])
    logits = np.column_stack((np.full(40, -1e6), np.arange(40.0)))
    assert cohort.bags is not None
    assert select_key_slices(logits, cohort.labels, cohort.bags).all()
    assert measure_logit_offsets(logits, cohort.labels, cohort.bags) == ()


def test_key_slice_logit_offset_is_half_of_score_gain_on_negative_studies() -> None:
    cohort = draw_studies([0, 1, 2])
    logits = np.zeros((60, 2))
    logits[[5, 25, 45], 1] = 20, 1000, 60
    assert cohort.bags is not None
    assert measure_logit_offsets(logits, cohort.labels, cohort.bags) == (0, (40 - 2) / 2)


@pytest.mark.parametrize(("min_patients", "is_exposed"), [(1, True), (10, False)])
def test_key_slices_of_released_patients_stay_fixed_in_later_releases(
    min_patients: int, is_exposed: bool
) -> None:
    estimator: Any = build_candidates(draw_studies(range(20)), min_patients)[1]
    before = compute_record(estimator)
    after = compute_record(use_key_slices(estimator, {0: (np.eye(2, SIDE**2), np.zeros(2))}))
    assert get_class_counts(before, 2).tolist() == [10 * SLICES, 10]
    assert (before != after).any() == is_exposed


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("min_patients", "is_exposed"), [(1, True), (10, False)])
@pytest.mark.parametrize("patient", [18, 19])
def test_records_and_losses_do_not_leak_added_series_of_one_patient(
    min_patients: int, is_exposed: bool, patient: int
) -> None:
    first = draw_studies(range(20), finding=20)
    whole = draw_studies([*range(20), 21], finding=150)
    owners = np.append(first.get_patients(), [patient] * SLICES)
    assert whole.bags is not None
    pixels = np.concatenate((first.pixels, whole.pixels[-SLICES:]))
    second = Cohort(pixels, owners % 2, "grey", patients=owners)
    second = replace(second, bags=replace(whole.bags, keys=owners))
    estimators = build_candidates(first, min_patients)
    later_estimators = build_candidates(
        second, min_patients, ledger=estimators[0].statistics.limits.ledger
    )
    for estimator, later in zip(estimators, later_estimators, strict=True):
        total = estimator.statistics.record
        before, after = (one.measure_losses(total, [1.0]) for one in (estimator, later))
        assert before.any()
        assert (before != after).any() == is_exposed
        assert (compute_record(later) != total.values).any() == is_exposed


def release_without_noise(cohort: Cohort, unit: Any = "patient") -> Any:
    policy = LdaHead(privacy=Privacy(epsilon=3, unit=unit))
    estimator = build_estimator(
        cohort, policy, projection=Projection(np.zeros(SIDE**2), np.eye(SIDE**2))
    )
    rows = np.ones(len(cohort), bool)
    return estimator.compute_batch(rows, 0, noise_share=1e-12)


@pytest.mark.parametrize("studies", [1, 6])
def test_dp_study_means_have_per_patient_sensitivity_of_one(studies: int) -> None:
    cohort = draw_studies(range(40 + studies))
    cohort = replace(cohort, patients=cohort.get_patients().clip(max=40))
    difference = release_without_noise(cohort) - release_without_noise(draw_studies(range(40)))
    assert np.linalg.norm(difference) == pytest.approx(1, abs=1e-3)


def test_dp_release_of_a_study_equals_that_of_its_mean_image() -> None:
    study = draw_studies([0]).select([0, 1])
    study.pixels[1] = 100 - study.pixels[0]
    mean = replace(study.select([0]), pixels=np.full((1, SIDE, SIDE), 50, np.uint8))
    assert release_without_noise(study) == pytest.approx(release_without_noise(mean), abs=1e-4)


def test_dp_release_of_studies_has_per_image_sensitivity_of_one() -> None:
    study = draw_studies([0]).select([0, 1])
    before, after = (release_without_noise(one, "image") for one in (study.select([0]), study))
    assert np.linalg.norm(after - before) == pytest.approx(1, abs=1e-3)


def test_multiple_instance_batch_ignores_other_patients_and_loss_pools_slices() -> None:
    batches = []
    for patients in ([5, 6], [2, 3, 5]):
        cohort = draw_studies(patients)
        cohort = cohort.select(np.arange(1 if patients[0] == 2 else 0, len(cohort)))
        assert cohort.bags is not None
        cohort = replace(cohort, bags=replace(cohort.bags, pooling=Pooling(0.3, negative=0)))
        learner = build_learner(cohort)
        objective = learner.make_objective(cohort, learner.training_config, (1, "ct-01", 1))
        objective.begin_phase(Phase(()), 0)
        objective.begin_epoch(0)
        batches.append(objective.make_batch(np.flatnonzero(cohort.get_patients() == 5)[:6], 0))
    assert torch.equal(batches[0].inputs, batches[1].inputs)
    assert batches[0].targets.tolist() == [[1, 0]] * 4 + [[1, 1]] * 2
    outputs = torch.tensor([[0.0, 4], [0, -4], [0, 1], [0, -1], [0, 9], [0, -9]])
    assert objective.compute_loss(outputs, batches[0].targets) == pytest.approx(np.log(2))


def test_key_slice_selection_ignores_other_patients_despite_batch_norm() -> None:
    inputs = []
    for finding in (0, 150):
        cohort = draw_studies([1, 2, 4, 6])
        cohort.pixels[: SLICES // 2, 2:] += finding
        norm = nn.BatchNorm1d(SIDE**2, track_running_stats=False)
        learner = build_learner(cohort, norm, nn.ReLU())
        objective = learner.make_objective(cohort, learner.training_config, (1, "ct-01", 1))
        objective.begin_phase(Phase(()), 0)
        objective.begin_epoch(0)
        inputs.append(objective.make_batch(np.array([1, 2, 3]) * SLICES, 0).inputs)
    assert torch.equal(*inputs)


def compute_first_loss(
    cohort: Cohort, training_config: TrainingConfig, outputs: list[float]
) -> float:
    """Return the loss of a batch from the first bag, if the network gives these outputs."""
    objective = build_learner(cohort).make_objective(cohort, training_config, (1, "ct-01", 1))
    objective.begin_phase(Phase(()), 0)
    objective.begin_epoch(0)
    targets = objective.make_batch(np.arange(4), 0).targets
    return float(objective.compute_loss(torch.tensor([outputs] * 4), targets))


def test_augmentation_may_return_soft_labels_but_not_more_images() -> None:
    def augment_by(function: Any) -> TrainingConfig:
        own: Any = SimpleNamespace(import_function=lambda: function)
        return TrainingConfig(augment=own)

    cohort = draw_studies([0, 1])
    soft = augment_by(lambda images, *_: (images, torch.tensor([[0.75, 0.25]] * 4)))
    expected = -0.75 * np.log(0.2) - 0.25 * np.log(0.8)
    assert compute_first_loss(cohort, soft, [0.0, math.log(4)]) == pytest.approx(expected)
    doubled = augment_by(lambda images, labels, _: (images.repeat(2, 1, 1, 1), labels.repeat(2)))
    with pytest.raises(ScenarioError, match=codes.USER_CODE_FAILED):
        compute_first_loss(cohort, doubled, [0.0, 0.0])


def test_balanced_loss_uses_class_frequencies_of_sampled_key_slices() -> None:
    cohort = draw_studies([0, 2, 4, 6, 1, 3, 5, 7])
    keys = np.append(np.zeros(4 * SLICES, np.int64), cohort.get_patients()[4 * SLICES :])
    cohort = replace(cohort, bags=Bags("study", keys, keys, Pooling(0.05, negative=0)))
    # Both classes have 80 slices. The long study brings four of them when drawn, a short one one.
    loss = compute_first_loss(cohort, TrainingConfig(loss="balanced"), [0.0, 0.0])
    assert loss == pytest.approx(-np.log(0.8), abs=0.01)

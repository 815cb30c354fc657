"""Test how gossip LDA chooses between the mean over a study and its key slices."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.gossip_lda.key_slices.choice import compare_pooling_rules
from p2pftl.topology.incidents import Crash, Join
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from tests.support.cases import keep_fast, slow
from tests.support.policies.lda_sites import (
    STUDY_POLICY,
    WIDTH,
    get_head,
    get_last,
    get_pooling_choices,
)
from tests.support.policies.study_sites import Study, make_study_sites, measure_twin_auroc
from tests.support.simulation.restarts import simulate_with_restarts
from tests.support.toys import simulate


def draw_studies(*, is_sparse: bool, seed: int = 0) -> list[Study]:
    """Draw 160 studies with a strong finding in one slice, or a faint one in all slices."""
    generator = np.random.default_rng(seed)
    studies = []
    for number in range(160):
        slices = generator.normal(size=(generator.integers(15, 26), WIDTH))
        if number % 2 and is_sparse:
            slices[3, 0] += 12
        elif number % 2:
            slices[:, 0] += 0.7
        studies.append(Study(slices / np.sqrt(np.mean(slices**2, 1, keepdims=True)), number % 2))
    return studies


SETTINGS: dict[str, dict[str, Any]] = {
    "three_rounds": {},
    "one_round": {"rounds": 1},
    "late_joiner": {"incidents": [Join("ct-01", 500.0)]},
    "crash": {"incidents": [Crash("ct-03", 3.0, 1.0)], "rounds": 5, "round_seconds": 2.0},
    "min_patients": {"policy": replace(STUDY_POLICY, min_patients=10)},
}


@pytest.mark.slow
@pytest.mark.parametrize("is_sparse", [True, slow(False)])
@pytest.mark.parametrize("setting", keep_fast(SETTINGS, "three_rounds"))
def test_sites_choose_top_slice_pooling_over_mean_only_for_lesions_in_few_slices(
    tmp_path: Path, setting: str, is_sparse: bool
) -> None:
    run = make_study_sites(draw_studies(is_sparse=is_sparse), **SETTINGS[setting])
    outcome = simulate(run, tmp_path)
    assert [*map(get_pooling_choices, outcome.vectors.values())] == [(is_sparse,)] * 4
    assert get_last(outcome)["ct-01"].used == 4
    test = draw_studies(is_sparse=is_sparse, seed=1)
    assert min(measure_twin_auroc(vector, test) for vector in outcome.vectors.values()) > 95


@pytest.mark.slow
def test_resumed_run_with_slice_pooling_choice_equals_uninterrupted_run(tmp_path: Path) -> None:
    run = make_study_sites(draw_studies(is_sparse=True))
    resumed = simulate_with_restarts(run, tmp_path / "a", 40)
    assert resumed.digest == simulate(run, tmp_path / "b").digest


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("secure_aggregation", [None, SecureAggregation()])
def test_mean_pooled_classifier_equals_ridge_on_scan_means_with_reduced_penalty(
    tmp_path: Path, secure_aggregation: Any
) -> None:
    studies = draw_studies(is_sparse=False)
    policy = replace(STUDY_POLICY, compares_pooling=False)
    run = make_study_sites(studies, policy=policy, secure_aggregation=secure_aggregation)
    found = get_head(simulate(run, tmp_path).vectors["ct-02"], run.head_layout)[1, :-1]
    means = np.stack([study.slices.mean(0) for study in studies])
    means -= means.mean(0)
    scatter = means.T @ means + 0.3 * WIDTH * np.diag(means.var(0))
    expected = np.linalg.solve(scatter, means.T @ [study.label for study in studies])
    assert found / found[0] == pytest.approx(expected / expected[0], abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "is_refused"), [(0.8, False), (0.1, True), (10, True)])
def test_site_is_excluded_only_if_its_embedding_scale_differs_greatly_from_peers(
    tmp_path: Path, factor: float, is_refused: bool
) -> None:
    studies = draw_studies(is_sparse=False)
    studies[:40] = [Study(factor * slices, label) for slices, label in studies[:40]]
    merge = simulate(make_study_sites(studies), tmp_path).of(events.RecordsMerged)[-1]
    assert ("ct-01" in merge.excluded) == is_refused


def test_slice_pooling_choice_ignores_sites_with_invalid_or_missing_losses() -> None:
    low = np.array([[10, 3], [10, 3]], np.float32)
    high = np.array([[10, 5], [10, 5]], np.float32)
    forged = np.array([[10, -99], [10, -99]], np.float32)
    choice = compare_pooling_rules([low, high, high], [high, forged, 0 * low])
    assert choice == (False, (0.3, 0.5))
    assert compare_pooling_rules([high], [low]).uses_key_slices
    assert not compare_pooling_rules([low], [low]).uses_key_slices


def test_top_slice_pooling_is_preferred_to_mean_pooling_if_both_have_zero_loss() -> None:
    flawless = np.array([[10, 0], [10, 0]], np.float32)
    assert compare_pooling_rules([flawless], [flawless]).uses_key_slices


def test_consent_text_mentions_single_slices_only_if_top_slice_pooling_is_possible() -> None:
    assert "single slices" in STUDY_POLICY.disclosure
    assert "single slices" not in replace(STUDY_POLICY, compares_pooling=False).disclosure

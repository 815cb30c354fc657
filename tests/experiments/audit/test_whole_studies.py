"""Test the audit of runs whose labels belong to whole studies."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.experiments.audit import release_attacks
from p2pftl.experiments.audit.candidates import CandidatePatients
from p2pftl.experiments.audit.release_attacks import (
    ObservedStatistics,
    TwinContribution,
    attack_by_leverage,
)
from p2pftl.experiments.audit.senders import load_audited_twins
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.learning.privacy.settings import group_privacy_units
from p2pftl.learning.tasks.learner import Learner
from tests.support.experiments.lda_audit import audit_lda
from tests.support.experiments.whole_studies import train, write_archive

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    archive = write_archive(tmp_path_factory.mktemp("studies"), ("normal", "finding"))
    return archive | {"test": 0.1, "validation": 0.4}


@pytest.fixture(scope="module")
def exact_run(data: dict[str, Any], tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train(tmp_path_factory.mktemp("exact"), data).path


def test_audit_detects_membership_leak_in_noise_free_study_level_statistics(
    exact_run: Path,
) -> None:
    _, text, found = audit_lda(exact_run)
    assert found["members"] + found["non_members"] == 32  # patients, not slices
    assert found["attacks"]["record"]["auc"] > 0.9
    assert text.startswith("Patients are exposed")
    assert "key slices" in text


def test_leverage_attack_score_is_independent_of_membership_label(exact_run: Path) -> None:
    ((_, sender),) = load_audited_twins(restore_plan(exact_run), ["ct-01"])
    rows = sender.with_new_ledger().select_images_to_release(sender.is_training)
    patients = sender.list_patients(rows)
    view = ObservedStatistics(
        sender.compute_shared_statistics(rows, 1.0),
        [TwinContribution(sender, rows, patients, patients)],
    )
    ((scores, is_member),) = attack_by_leverage([view])
    assert scores[is_member] == pytest.approx(scores[~is_member])


def test_audit_uses_one_pooled_loss_for_all_slices_of_study(
    data: dict[str, Any], tmp_path: Path
) -> None:
    run = train(tmp_path, data, method="fedavg", rounds=1, training={"steps": 1})
    plan = restore_plan(run.path)
    factory, samples = plan.make_participant_factory(None), plan.shards["ct-01"].train
    task = factory.build_task("ct-01", {"train": factory.read_samples("ct-01", samples)})
    assert isinstance(task, Learner)
    patients = group_privacy_units(samples, "patient")
    labels = np.array([samples[rows[0]].label for rows in patients])
    candidates = CandidatePatients(task, patients, np.ones(len(patients), np.bool_), labels, None)
    losses = candidates.compute_losses(task.initial_parameters(), 0)
    # 5 % of at most 28 slices is one key slice
    assert {len(set(losses[list(rows)])) for rows in patients} == {1}
    assert len(set(losses)) > 2
    assert audit_lda(run.path)[2]["attacks"]["loss"]["members"] > len(patients)


def test_dp_study_level_statistics_pass_privacy_audit(
    data: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release_attacks, "TRIALS", 1000)
    code, text, found = audit_lda(
        train(tmp_path, data, privacy={"epsilon": 3, "randomness": "seed"}).path
    )
    assert code == 0
    assert 0.6 < found["attacks"]["knows_all_others"]["auc"] < 0.75
    assert text.startswith("These attacks exposed no patients")

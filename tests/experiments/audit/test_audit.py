"""Test that membership inference exposes an overfitted model, and not a private one."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy.stats import norm
from typer.testing import Result

from p2pftl.core.intervals import compute_auroc
from p2pftl.experiments.audit import statistics
from p2pftl.learning.privacy.dp_sgd import NoiseSource
from tests.support.experiments.audit import audit
from tests.support.private_data import write_private_scenario
from tests.support.runs import run_locally

OVERFITTED: dict[str, Any] = {
    "data": {"use": "by_heart:Noise", "patients": 120, "test": 0.05, "validation": 0.5},
    "training": {"optimizer": "adam", "lr": 0.02, "batch": 64, "epochs": 4},
    "checkpoint": {"seconds": None},
}


def run_and_audit(tmp_path: Path, shadows: int, **changes: Any) -> tuple[Result, dict[str, Any]]:
    ran = run_locally(
        write_private_scenario(tmp_path / "in", **OVERFITTED | changes), out=tmp_path / "run"
    )
    result = audit(ran.folder, "--shadows", str(shadows))
    return result, json.loads((ran.folder / "audit.json").read_text())


@pytest.mark.slow
def test_loss_and_likelihood_ratio_membership_attacks_expose_overfitted_model(
    tmp_path: Path,
) -> None:
    result, found = run_and_audit(tmp_path, 4, privacy=None)
    assert result.exit_code == 0
    assert found["members"] + found["non_members"] == 114  # patients, not images
    assert found["attacks"].keys() == {"loss", "likelihood_ratio"}
    for attack in found["attacks"].values():
        assert attack["auc_interval"][0] > 0.8
        assert attack["epsilon_bound"] > 0.5
    page = (tmp_path / "run" / "report.html").read_text()
    for text in (result.stdout, page):
        assert "Patients are exposed: whoever sees the final models" in text
        assert "privacy: {epsilon: 3}" in text
        assert "epsilon &gt;=" not in text.replace(">=", "&gt;=")  # it would look like a guarantee
    assert "patients are exposed" in page.partition("<h2")[0]
    assert "Mustermann" not in result.stdout + page + json.dumps(found)
    assert sum("not attacked" in note for note in found["notes"]) == 1


@pytest.mark.slow
def test_membership_attacks_perform_at_chance_on_dp_trained_model(tmp_path: Path) -> None:
    result, found = run_and_audit(tmp_path, 4, privacy={"epsilon": 0.3}, rounds=1)
    for attack in found["attacks"].values():
        assert attack["auc_interval"][0] < 0.5 < attack["auc_interval"][1]
    assert found["epsilon_bound"] == 0 < found["claimed"]["epsilon"] <= 0.3
    assert "exposed no patients" in result.stdout


@pytest.mark.slow
def test_privacy_audit_detects_dp_training_without_noise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    draw = NoiseSource.draw_normal
    monkeypatch.setattr(NoiseSource, "draw_normal", lambda *arguments: 0 * draw(*arguments))
    result, _ = run_and_audit(tmp_path, 0, privacy={"epsilon": 0.3})
    assert result.exit_code == 3
    assert "THE CLAIM DOES NOT HOLD" in result.stdout


def test_audit_command_rejects_invalid_options_and_unauditable_runs(tmp_path: Path) -> None:
    assert audit(tmp_path).stderr.startswith("E501")
    assert audit(tmp_path, "--shadows", "3").stderr.startswith("E613")
    few = {"use": "by_heart:Noise", "patients": 6, "test": 0.3}
    for code, changes in (("E630", {"models": "none"}), ("E631", {"data": few})):
        scenario = write_private_scenario(tmp_path / "in", rounds=1, privacy=None, **changes)
        result = audit(run_locally(scenario, out=tmp_path / code).folder)
        assert (result.exit_code, result.stderr[:4]) == (2, code)


def test_attack_auc_and_true_positive_rate_match_hand_computed_values() -> None:
    members, others = np.array([1.0, 150, 197.5, 300]), np.arange(200.0)
    assert compute_auroc(members, others) == (1.5 + 150.5 + 198 + 200) / 800
    assert statistics.compute_true_positive_rate(members, others) == 0.5  # 198, 199 are above too


@pytest.mark.parametrize(("others", "shift", "widest"), [(18, 0, 0.3), (2000, 2, 0.25)])
def test_attack_true_positive_rate_interval_has_95_percent_coverage(
    others: int, shift: int, widest: float
) -> None:
    generator, true = np.random.default_rng(0), norm.sf(norm.isf(0.01) - shift)
    draws = ((generator.normal(shift, 1, 1000), generator.normal(0, 1, others)) for _ in range(100))
    low, high = np.array([statistics.bound_true_positive_rate(*draw) for draw in draws]).T
    assert np.mean((low <= true) & (true <= high)) >= 0.95
    assert np.median(high - low) < widest


def test_tied_attack_scores_give_chance_level_true_positive_rate() -> None:
    quantiles = statistics.convert_to_quantiles(np.zeros(20_000), np.random.default_rng(0))
    rate = statistics.compute_true_positive_rate(*np.split(quantiles, 2))
    assert rate == pytest.approx(statistics.compute_chance_rate(10_000), abs=0.004)


def test_empirical_epsilon_lower_bound_is_valid_and_tight_for_laplace_mechanism() -> None:
    """Laplace noise of scale 1 on a difference of epsilon is epsilon-private, and no better."""
    generator = np.random.default_rng(0)
    for epsilon, least in ((0.0, 0.0), (1.0, 0.7)):
        bounds = []
        for _ in range(40):
            scores = generator.laplace(np.repeat([epsilon, 0], 2000))
            members, others = np.split(statistics.convert_to_quantiles(scores, generator), 2)
            bounds.append(statistics.bound_epsilon(members, others, 0.0, 0.05))
        assert np.mean(np.array(bounds) > epsilon) <= 0.05
        assert np.median(bounds) >= least


def test_likelihood_ratio_attack_corrects_for_per_patient_difficulty() -> None:
    generator = np.random.default_rng(0)
    inside = generator.permuted(np.tile(np.arange(8) % 2 == 0, (400, 1)), axis=1).T
    ease, is_member = generator.normal(0, 10, 400), np.arange(400) < 200
    target, shadows = (ease + 3 * m + generator.normal(size=m.shape) for m in (is_member, inside))
    ratios = statistics.compute_likelihood_ratios(target, shadows, inside)
    assert compute_auroc(*np.split(target, 2)) < 0.7
    assert compute_auroc(*np.split(ratios, 2)) > 0.95

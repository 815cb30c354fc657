"""Test that the audit finds the leak of exact class statistics, and checks the noise of others."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.experiments.audit import release_attacks
from p2pftl.gossip_lda.private import statistics as private_statistics
from p2pftl.learning.lda.projection import Projection
from tests.support.experiments.lda_audit import audit_lda
from tests.support.private_data import write_private_scenario
from tests.support.runs import run_locally

WIDTH = 256  # the pixels, which the linear network takes as its embedding
LDA: dict[str, Any] = {
    "method": "gossip_lda",
    "rounds": 1,
    "topology": {"use": "complete", "twins": 3},
    "data": {"use": "by_heart:Noise", "patients": 200, "test": 0.1, "validation": 0.4},
    "training": None,
    "checkpoint": {"seconds": None},
    "privacy": None,
}


def run_lda(folder: Path, epsilon: float | None = None, unit: str = "patient", **more: Any) -> Path:
    if epsilon:
        projection = Projection(np.zeros(WIDTH), np.eye(WIDTH, 128))
        (file := folder / "public.safetensors").write_bytes(projection.to_bytes())
        more["privacy"] = {"epsilon": epsilon, "unit": unit, "public": str(file)}
    return run_locally(
        write_private_scenario(folder / "in", **LDA | more), out=folder / "run"
    ).folder


def get_smallest_difference(found: dict[str, Any]) -> int:
    (note,) = (note for note in found["notes"] if "each update" in note)
    return int(note.split()[-2])


@pytest.fixture(scope="module")
def private_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return run_lda(tmp_path_factory.mktemp("private"), 3, secure_aggregation={"k": 3})


@pytest.mark.slow
def test_membership_attacks_succeed_on_noise_free_lda_statistics(tmp_path: Path) -> None:
    code, text, found = audit_lda(run_lda(tmp_path))
    assert code == 0
    for name in ("record", "sum", "patient_added", "patient_withdrawn"):
        assert found["attacks"][name]["auc"] > 0.99
        assert found["attacks"][name]["beats_guessing"]
    assert get_smallest_difference(found) == 1
    page = (tmp_path / "run" / "report.html").read_text()
    assert text.startswith("Patients are exposed: whoever sees the statistics that travel")
    assert "(AUC 1.00" in page.partition("<h2")[0]
    for name in found["attacks"]:
        assert f"\n{name.replace('_', ' ')}: " in text
        assert f"<b>{name.replace('_', ' ')}</b>: " in page
    assert "`" not in text
    assert "Mustermann" not in text + page + json.dumps(found)


@pytest.mark.slow
def test_audit_reports_lda_updates_differ_by_at_least_min_patients(tmp_path: Path) -> None:
    found = audit_lda(run_lda(tmp_path, knowledge={"use": "lda", "min_patients": 8}))[2]
    assert get_smallest_difference(found) == 8
    assert found["attacks"]["patient_withdrawn"]["auc"] > 0.99  # the group itself shows


@pytest.mark.slow
def test_secure_aggregation_without_noise_still_leaks_membership_through_sum(
    tmp_path: Path,
) -> None:
    found = audit_lda(run_lda(tmp_path, secure_aggregation={"k": 3}))[2]
    assert found["attacks"].keys() == {"loss", "sum", "patient_added"}
    assert min(found["attacks"][name]["auc"] for name in ("sum", "patient_added")) > 0.99
    assert get_smallest_difference(found) == 3


@pytest.mark.slow
@pytest.mark.parametrize("unit", [None, "patient", "image"])
def test_strongest_membership_attack_at_epsilon_3_reaches_theoretical_auc(
    unit: str | None, private_run: Path, tmp_path: Path
) -> None:
    """With the secure sum (None), and without."""
    code, text, found = audit_lda(run_lda(tmp_path, 3, unit) if unit else private_run)
    attacks = found["attacks"]
    best = attacks["knows_all_others"]
    assert (code, best["members"] + best["non_members"]) == (0, 8000)
    assert 0.67 < best["auc"] <= 0.72
    assert best["chance_tpr"] == round(41 / 4001, 4) < attacks["loss"]["chance_tpr"]
    assert unit == "image" or text.startswith("These attacks exposed no patients")
    assert 0 < found["epsilon_bound"] == best["epsilon_bound"] < 3
    assert attacks["sum"]["auc"] < 0.7
    assert ("record" in attacks) == bool(unit)
    covered = {name for name, attack in attacks.items() if attack["is_covered"]}
    assert covered == ({"knows_all_others"} if unit == "image" else attacks.keys() - {"loss"})


@pytest.mark.slow
def test_audit_does_not_count_leak_from_site_local_models_as_dp_violation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release_attacks, "TRIALS", 200)
    larger = {"topology": {"use": "ring", "twins": 12}, "data": LDA["data"] | {"patients": 600}}
    code, text, found = audit_lda(run_lda(tmp_path, 0.3, **larger))
    assert found["attacks"]["loss"]["epsilon_bound"] > 0.3 >= found["epsilon_bound"]
    assert code == 0
    assert text.startswith("These attacks exposed no patients")
    assert "Keep the final models at their sites" in text


@pytest.mark.slow
def test_audit_reports_exposure_without_dp_violation_at_huge_epsilon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release_attacks, "TRIALS", 200)
    code, text, found = audit_lda(run_lda(tmp_path, 1000))
    assert (code, found["attacks"]["knows_all_others"]["auc"]) == (0, 1)
    assert text.startswith("Patients are exposed")
    assert "lower privacy.epsilon" in text


@pytest.mark.parametrize("fault", ["no noise", "small share", "no clipping"])
@pytest.mark.slow
def test_audit_detects_dp_violation_from_faulty_noise_or_clipping(
    fault: str, private_run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clip = private_statistics.sum_clipped_statistics
    module, name, faulty = {
        "no noise": (private_statistics, "add_noise", lambda values, *_: values),
        "small share": (release_attacks, "compute_noise_share", lambda *_: 0.01),
        "no clipping": (
            private_statistics,
            "sum_clipped_statistics",
            lambda *given: 6 * clip(*given),
        ),
    }[fault]
    monkeypatch.setattr(module, name, faulty)
    monkeypatch.setattr(release_attacks, "TRIALS", 1000)
    code, text, found = audit_lda(private_run)
    assert code == 3
    assert found["attacks"]["knows_all_others"]["epsilon_bound"] > 3
    assert "THE CLAIM DOES NOT HOLD" in text

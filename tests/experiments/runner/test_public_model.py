"""Test the model that a private run makes from its noisy total alone."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import p2pftl
from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, ScenarioError
from p2pftl.experiments.runner.model_card import SEEDED_NOISE, STAYS_AT_SITE
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.gossip_lda.private.estimator import PrivateEstimator
from p2pftl.learning.networks.model_file import read_model_file, write_model_file
from p2pftl.learning.privacy.ledger import SimulatedLedger
from tests.support.cases import slow
from tests.support.hospital import nodes

PUBLIC_MODEL = "models/public/consortium.safetensors"


def run_private(folder: Path, data_seed: int, count: int, **changes: Any) -> Path:
    """Run three twins on `count` new images of each class, and return the run's folder."""
    nodes.write_pictures(folder / "public", 0, learnable=True, count=100)
    nodes.write_pictures(folder / "data", data_seed, learnable=True, count=count)
    scenario = {
        "name": "lung",
        "seed": 1,
        "rounds": 2,
        "method": "gossip_lda",
        "topology": {"use": "complete", "twins": 3},
        "data": {"use": "images", "path": "data", "size": 32},
        "privacy": {"epsilon": 3, "public": "public"},
    }
    file = folder / "lung.yaml"
    file.write_text(json.dumps(scenario | changes))
    p2pftl.run(file, out=folder / "run", report=False, executor="local")
    return folder / "run"


@pytest.mark.slow
@pytest.mark.parametrize("secure_aggregation", [{}, slow(None)])
def test_published_dp_model_depends_on_patients_only_through_noisy_aggregate(
    secure_aggregation: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second run has other images in every split, but sends the releases of the first."""
    compute = PrivateEstimator.compute_batch
    releases: dict[str, Any] = {}

    def replay_release(self: PrivateEstimator, *arguments: Any) -> Any:
        return releases.setdefault(self.name, compute(self, *arguments))

    monkeypatch.setattr(PrivateEstimator, "compute_batch", replay_release)
    changes = {"secure_aggregation": secure_aggregation, "evaluate": {"threshold": "youden"}}
    first = run_private(tmp_path / "first", 1, 90, **changes)
    second = run_private(tmp_path / "second", 2, 120, **changes)
    releases.clear()
    other_total = run_private(tmp_path / "third", 2, 120, **changes)

    assert (first / PUBLIC_MODEL).read_bytes() == (second / PUBLIC_MODEL).read_bytes()
    assert (first / PUBLIC_MODEL).read_bytes() != (other_total / PUBLIC_MODEL).read_bytes()
    # A site's own model would fail this test in each of these entries.
    one, other = (
        dict(read_model_file(run / "models/ct-01.safetensors")[0]) for run in (first, second)
    )
    differing = {key for key in one if one[key] != other.get(key)}
    assert differing >= {"digest", "threshold", "familiar", "answers", "run_digest"}


@pytest.mark.slow
def test_noise_of_real_data_is_secret_and_seeded_noise_gives_no_public_model(
    tmp_path: Path,
) -> None:
    secret = run_private(tmp_path, 1, 30)
    p2pftl.run(secret / "scenario.yaml", out=tmp_path / "again", report=False)
    card, tensors = read_model_file(secret / PUBLIC_MODEL)
    assert card["digest"] != read_model_file(tmp_path / "again" / PUBLIC_MODEL)[0]["digest"]

    seeded = run_private(tmp_path / "seeded", 1, 30, privacy={"epsilon": 3, "randomness": "seed"})
    assert not (seeded / PUBLIC_MODEL).exists()
    # Release 0.7.0 wrote such a model.
    privacy = {**card["privacy"], "randomness": "seed"}
    write_model_file(secret / PUBLIC_MODEL, tensors, {**card, "privacy": privacy})
    for run in (seeded, secret):
        error = nodes.read_error(nodes.p2pftl(tmp_path, "export", run, "--public"))
        assert error.startswith(codes.RUN_NOT_FOUND)
        assert "randomness: system" in error


@pytest.mark.slow
def test_card_of_a_model_from_seeded_dp_sgd_forbids_publication(tmp_path: Path) -> None:
    for name, keys in {"default": {}, "seeded": {"randomness": "seed"}}.items():
        changes = {"method": "gossip", "transfer": "head", "privacy": {"epsilon": 3, **keys}}
        run = run_private(tmp_path / name, 1, 30, **changes)
        card = read_model_file(run / "models/ct-01.safetensors")[0]
        assert card["privacy"]["randomness"] == keys.get("randomness", "system")
        assert (SEEDED_NOISE in card["caveats"]) == bool(keys)


@pytest.mark.slow
@pytest.mark.parametrize("secure_aggregation", [{}, None])
def test_resumed_run_repeats_its_releases_instead_of_drawing_new_noise(
    secure_aggregation: object, tmp_path: Path
) -> None:
    privacy = {"epsilon": 3, "evaluate": secure_aggregation is not None}
    run = run_private(tmp_path, 1, 60, secure_aggregation=secure_aggregation, privacy=privacy)
    before = read_model_file(run / PUBLIC_MODEL)[0]
    # As if the run had been killed before its first checkpoint.
    shutil.rmtree(run / "state", ignore_errors=True)
    (run / "summary.json").unlink()
    (run / PUBLIC_MODEL).unlink()
    resumed = p2pftl.run(run, report=False)
    after = read_model_file(run / PUBLIC_MODEL)[0]
    assert (after["digest"], after["evaluation"]) == (before["digest"], before["evaluation"])
    assert resumed.summary["privacy"]["epsilon"] == 3

    (run / "privacy/ct-01.releases").write_bytes(b"damaged")
    (run / "summary.json").unlink()
    with pytest.raises(CheckpointError, match=codes.DAMAGED_PRIVACY_BUDGET):
        p2pftl.run(run, report=False)


def test_resumed_twin_refuses_to_release_other_patients_than_before() -> None:
    ledger = SimulatedLedger()
    checkpoint = ledger.content
    ledger.draw_release(((1, 2), 3, 1.0), lambda: np.ones(3))
    ledger.content = checkpoint
    with pytest.raises(CheckpointError, match=codes.PRIVACY_BUDGET_CHANGED):
        ledger.draw_release(((1, 2, 3), 3, 1.0), lambda: np.zeros(3))


@pytest.mark.slow
def test_export_warns_of_a_reversed_public_model_but_keeps_that_out_of_the_card(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fit = PrivateEstimator.fit_public_head
    monkeypatch.setattr(
        PrivateEstimator, "fit_public_head", lambda *given: tuple(-part for part in fit(*given))
    )
    run = run_private(tmp_path, 1, 200, secure_aggregation={})
    result = nodes.p2pftl(
        tmp_path, "export", run, "--public", "--format=safetensors", "--out=paper"
    )
    assert result.exit_code == 0
    assert "warning the public model fails" in result.output
    assert not any(b"chance" in file.read_bytes() for file in (tmp_path / "paper").iterdir())


@pytest.mark.slow
def test_exported_dp_model_states_privacy_guarantee_and_predicts_new_images(tmp_path: Path) -> None:
    run = run_private(tmp_path, 1, 200, secure_aggregation={})
    result = nodes.p2pftl(
        tmp_path, "export", run, "--public", "--format=safetensors", "--out=paper"
    )

    assert result.exit_code == 0, result.output
    assert "warning" not in result.output
    card = json.loads((tmp_path / "paper/consortium.json").read_text())
    assert (card["privacy"]["epsilon"], card["privacy"]["delta"]) == (3, 1e-5)
    assert [*card["privacy"]["members"]] == ["ct-01", "ct-02", "ct-03"]
    assert card["privacy"]["public_images"].endswith("images from the folder public")
    assert card["privacy"]["randomness"] == "system"
    assert STAYS_AT_SITE not in card["caveats"]
    nodes.write_pictures(tmp_path / "new", 5, learnable=True, count=20)
    nodes.p2pftl(tmp_path, "predict", "paper/consortium.safetensors", "new")
    rows = [line.split(",") for line in (tmp_path / "predictions.csv").read_text().splitlines()]
    assert np.mean([Path(row[0]).parent.name in row[1:] for row in rows[1:]]) > 0.8


def test_export_of_missing_public_model_fails_instead_of_using_a_sites_model(
    tmp_path: Path,
) -> None:
    (tmp_path / "models").mkdir()
    (tmp_path / "models/ct-01.safetensors").touch()
    for path in (".", "models/ct-01.safetensors"):
        result = nodes.p2pftl(tmp_path, "export", path, "--public")
        assert nodes.read_error(result).startswith(codes.RUN_NOT_FOUND)


@pytest.mark.slow
@pytest.mark.parametrize(("test_share", "warns"), [(0.1, True), (0.4, False)])
def test_dp_auroc_is_in_model_card_and_planning_warns_of_small_test_set(
    test_share: float, warns: bool, tmp_path: Path
) -> None:
    data = {"use": "images", "path": "data", "size": 32, "test": test_share}
    privacy = {"epsilon": 3, "public": "public", "evaluate": True}
    changes = {"secure_aggregation": {}, "local_baseline": True}
    run = run_private(tmp_path, 1, 250, data=data, privacy=privacy, **changes)

    plan = nodes.p2pftl(tmp_path, "plan", "lung.yaml")
    assert (codes.DP_TOO_FEW_TEST_PATIENTS in plan.output) == warns
    evaluation = json.loads((run / "summary.json").read_text())["public_model"]
    assert read_model_file(run / PUBLIC_MODEL)[0]["evaluation"] == evaluation
    deviation = 16**0.5 * evaluation["noise"]
    tested = len(restore_plan(run).test_samples)
    assert sum(evaluation["noisy_patients"]) == pytest.approx(tested, abs=4 * deviation)
    assert evaluation["auroc"][1] > 0.5


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "changes",
    [
        {"secure_aggregation": None},
        {"method": "gossip_exact"},
        {"rounds": 1},
        {"live": {"new_studies": 5}},
        {"privacy": {"epsilon": 3, "evaluate": True, "unit": "image"}},
    ],
)
def test_dp_auroc_evaluation_is_refused_with_incompatible_settings(
    changes: dict[str, Any], tmp_path: Path
) -> None:
    valid = {"privacy": {"epsilon": 3, "evaluate": True}, "secure_aggregation": {}}
    with pytest.raises(ScenarioError, match=r"privacy\.evaluate"):
        run_private(tmp_path, 1, 5, **valid | changes)

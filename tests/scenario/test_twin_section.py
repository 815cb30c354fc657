"""Test `twins.NAME.training` and `twins.NAME.model` in scenarios and plans."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, ScenarioError
from p2pftl.experiments.comparison.bounds import match_training_budget
from p2pftl.experiments.comparison.fairness_checks import (
    describe_differences,
    get_fairness_conditions,
)
from p2pftl.hospital.live_scenario import make_live_settings
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.ignored_settings import list_ignored_settings
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import METHODS
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario
from tests.support.experiments.unlike_twins import write_unlike_scenario
from tests.support.scenario.scenario_files import write

OWN_MODEL = {"ct-02": {"model": "resnet18"}}


def load(folder: Path, **keys: Any) -> Scenario:
    return load_scenario(write(folder, **keys))


def set_training(**training: Any) -> dict[str, Any]:
    return {"ct-02": {"training": training}}


@pytest.mark.parametrize(
    ("common", "own", "expected"),
    [
        ({"steps": 3}, {"epochs": 2}, (2, None, 16, 0.05)),
        ({"epochs": 3}, {"steps": 2}, (3, 2, 16, 0.05)),
        ({"steps": 3}, {"batch": 4, "lr": 0.5}, (1, 3, 4, 0.5)),
    ],
)
def test_own_training_overrides_only_its_keys_and_only_for_its_twin(
    tmp_path: Path, common: dict[str, int], own: dict[str, float], expected: tuple[object, ...]
) -> None:
    scenario = load(tmp_path, training=common | {"flip": True}, twins=set_training(**own))
    training = scenario.for_twin("ct-02").training
    assert (training.epochs, training.steps, training.batch, training.lr) == expected
    assert training.flip
    assert scenario.for_twin("ct-01").training == scenario.training


@pytest.mark.parametrize("method", sorted(METHODS.keys() - {"fedmd", "local", "pooled"}))
def test_method_that_exchanges_parameters_refuses_own_network_and_names_fedmd(
    tmp_path: Path, method: str
) -> None:
    with pytest.raises(ScenarioError, match=r"E128 .*twins\.ct-02\.model.*fedmd"):
        load(tmp_path, method=method, twins=OWN_MODEL)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"twins": set_training(epochs=1, steps=1)}, r"E128 .*twins\.ct-02\.training"),
        ({"twins": set_training(optimizer="adam")}, r"E109 .*training\.optimizer"),
        ({"method": "pooled", "twins": OWN_MODEL}, r"E128 .*twins\.ct-02\.model"),
        (
            {"twins": {"ct-02": {"model": {"weights": "absent.safetensors"}}}},
            r"E127 .*twins\.ct-02\.model\.weights",
        ),
        (
            {"model": {"weights": "SYNTHETIC_CT_V2"}, "transfer_baseline": True},
            r"E128 .*twins\.ct-02\.model",
        ),
        ({"cloud": "fedavg"}, "E128 .*cloud"),
        ({"exchange": "tree"}, "E128 .*exchange"),
        ({"privacy": {"epsilon": 3}}, f"{codes.PRIVACY_LEAK} .*privacy"),
    ],
)
def test_setting_that_cannot_apply_to_unlike_twins_is_refused_at_its_key(
    tmp_path: Path, keys: dict[str, Any], message: str
) -> None:
    with pytest.raises(ScenarioError, match=message):
        load(tmp_path, **{"method": "fedmd", "twins": OWN_MODEL} | keys)


@pytest.mark.parametrize(
    ("keys", "where"),
    [
        ({"twins": set_training(lr=0.1)}, "twins.ct-02.training"),
        ({"method": "local", "twins": OWN_MODEL}, "twins.ct-02.model"),
        ({"method": "fedmd"}, "knowledge"),
    ],
)
def test_live_mode_refuses_unlike_twins(tmp_path: Path, keys: dict[str, Any], where: str) -> None:
    with pytest.raises(ScenarioError, match=f"{codes.NOT_FOR_LIVE_MODE} {where}:"):
        make_live_settings(load(tmp_path, **keys))


def test_saved_scenario_keeps_own_settings_and_omits_unset_ones(tmp_path: Path) -> None:
    scenario = load_scenario(write_unlike_scenario(tmp_path))
    saved = tmp_path / "saved.yaml"
    saved.write_text(dump_scenario(scenario))
    assert load_scenario(saved) == scenario
    assert "training: null" not in saved.read_text()


def test_own_imagenet_weights_get_the_default_embedding(tmp_path: Path) -> None:
    model = {"use": "resnet18", "weights": "DEFAULT"}
    scenario = load(tmp_path, method="local", twins={"ct-02": {"model": model}})
    assert scenario.for_twin("ct-02").model == load(tmp_path, model=model).model


@pytest.mark.slow
def test_error_in_own_network_names_its_twin(tmp_path: Path) -> None:
    twins = {"ct-03": {"model": {"use": "network.py:build", "width": "wide"}}}
    with pytest.raises(ScenarioError, match=r"twins\.ct-03\.model"):
        compile_plan(load_scenario(write_unlike_scenario(tmp_path, twins=twins)))


@pytest.mark.slow
def test_dp_sgd_is_calibrated_with_each_twins_own_steps_and_batch(tmp_path: Path) -> None:
    keys = {"privacy": {"epsilon": 8}, "training": {"steps": 1, "batch": 1}}
    own = {"steps": 3, "batch": 2}
    mixed = compile_plan(load(tmp_path, **keys, twins=set_training(**own))).privacy
    assert mixed["ct-01"] == compile_plan(load(tmp_path, **keys)).privacy["ct-01"]
    alike = compile_plan(load(tmp_path, **keys | {"training": own})).privacy
    assert mixed["ct-02"] == alike["ct-02"]
    assert mixed["ct-02"].steps == 3 * mixed["ct-01"].steps


def test_deadline_and_predicted_time_allow_for_the_twin_that_trains_longest(tmp_path: Path) -> None:
    keys = {"training": {"steps": 1, "batch": 1, "seconds_per_sample": 1}}
    plan = compile_plan(load(tmp_path, **keys, twins=set_training(steps=500)))
    assert plan.cost["virtual_seconds"] == pytest.approx(2 * 500, rel=0.01)
    assert plan.settings.pace.closing_time(0.0, all_received=False) >= 500


def test_pooled_bound_sees_the_images_of_all_own_budgets_and_notes_them(tmp_path: Path) -> None:
    keys = {"training": {"steps": 1, "batch": 1}, "twins": set_training(steps=5)}
    pooled = load(tmp_path, method="pooled", **keys)
    matched = match_training_budget(pooled, compile_plan(load(tmp_path, **keys)))
    assert matched.training.steps == 1 + 5 + 1 + 1
    assert any("twins.ct-02.training" in note for note in list_ignored_settings(pooled))


@pytest.mark.parametrize("twins", [OWN_MODEL, set_training(steps=9)])
def test_comparison_notices_a_twin_with_another_network_or_budget(
    tmp_path: Path, twins: dict[str, Any]
) -> None:
    plain, changed = (
        get_fairness_conditions(build_federation(load(tmp_path, method="local", twins=one)))
        for one in ({}, twins)
    )
    assert len(describe_differences(changed, plain)) == 1


@pytest.mark.slow
def test_public_images_of_study_patients_are_refused(tmp_path: Path) -> None:
    file = write_unlike_scenario(tmp_path, data={"use": "images", "path": "study", "size": 32})
    for number, picture in enumerate(sorted((tmp_path / "public").iterdir())[:40]):
        folder = tmp_path / "study" / "ab"[number % 2]
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(picture, folder)
    with pytest.raises(P2pftlError, match=f"{codes.PATIENT_IDENTITY} knowledge.public"):
        build_federation(load_scenario(file))

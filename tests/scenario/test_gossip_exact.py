"""Test the requirements of tree aggregation and drift correction, and the correction itself."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.experiments.comparison.methods import list_unequal_settings
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.twin import io
from p2pftl.twin.twin import Twin
from tests.support.learning import unfreezing
from tests.support.runs import run_locally
from tests.support.scenario.scenario_files import write

TREE = {"exchange": "tree"}
CORRECTED = {"training": {"drift_correction": 0.5}}


@pytest.mark.parametrize(
    ("base", "key", "value"),
    [
        (TREE, "pace", "asynchronous"),
        (TREE, "cloud", "fedavg"),
        (TREE, "aggregator", "median"),
        (TREE, "mixing", "uniform"),
        (TREE, "codec", "int8"),
        (TREE, "partners", "pairs"),
        (TREE, "topology", {"use": "one_peer_exponential", "twins": 4}),
        (TREE, "topology", {"use": "epidemic", "twins": 4, "s": 2}),
        (TREE, "knowledge", "mutual"),
        (TREE, "attacks", [{"use": "alie", "twins": ["ct-01"]}]),
        (CORRECTED, "aggregator", "push_sum"),
        (CORRECTED, "cloud", "fedadam"),
        (CORRECTED, "algorithm", "scaffold"),
    ],
)
def test_tree_aggregation_and_drift_correction_reject_incompatible_settings(
    base: dict[str, Any], key: str, value: Any, tmp_path: Path
) -> None:
    load_scenario(write(tmp_path, **{key: value}))
    with pytest.raises(ScenarioError) as raised:
        load_scenario(write(tmp_path, **base, **{key: value}))
    assert raised.value.code == codes.CONFLICTING_SETTINGS
    assert key != "pace" or "training.drift_correction" in str(raised.value)


def test_drift_correction_default_follows_method_and_mismatch_is_flagged(
    tmp_path: Path,
) -> None:
    exact = load_scenario(write(tmp_path, method="fedavg"), method="gossip_exact")
    file = write(tmp_path, method="gossip_exact")
    plain = load_scenario(file, method="fedavg")
    corrected = load_scenario(file, ["training.drift_correction=0.5"], method="fedavg")
    assert (exact.training.drift_correction, plain.training.drift_correction) == (0.5, 0.0)
    [difference] = list_unequal_settings(exact, plain)
    assert "drift_correction" in difference
    assert not list_unequal_settings(exact, corrected)


def test_tree_aggregation_under_attack_warns_of_relays_and_filters_no_updates(
    tmp_path: Path, synthetic_cache: Path
) -> None:
    attacks = [{"use": "sign_flip", "twins": ["ct-01"]}]
    scenario = load_scenario(write(tmp_path, method="gossip_exact", attacks=attacks))
    assert scenario.update_filter
    assert not scenario.filters_updates
    [note] = compile_plan(scenario).cost["notes"]
    assert "relay" in note


@pytest.mark.slow
def test_federated_lda_head_matches_centralised_head_after_late_join(
    tmp_path: Path, synthetic_cache: Path
) -> None:
    keys: dict[str, Any] = {"transfer": "head", "knowledge": "lda", "rounds": 1}
    pooled = run_locally(write(tmp_path, method="pooled", **keys), out=tmp_path / "pooled")
    join = {"kind": "join", "twin": "ct-02", "at": 3, "unit": "rounds"}
    keys |= {"rounds": 12, "fine_tune": 1, "incidents": [join]}
    keys["pace"] = {"use": "synchronous", "deadline": 2}
    ran = run_locally(write(tmp_path, method="gossip_exact", **keys), out=tmp_path / "tree")
    expected = load(pooled.models["pool.safetensors"])
    for number in range(1, 5):
        model = load(ran.models[f"ct-0{number}.safetensors"])
        for name, tensor in expected.items():
            np.testing.assert_allclose(model[name], tensor, atol=1e-2 * np.abs(tensor).max())


VOLUMES = {"use": "synthetic_volumes", "patients": 12, "slices": 16, "size": 32}
TRAINERS: dict[str, dict[str, Any]] = {
    "sgd": {},
    "adam": {"training": {"optimizer": "adam", "steps": 3}},
    "of torch": {"training": {"optimizer": "rmsprop"}},
    "frozen head": {"transfer": "unfreezing:BodyOnly"},
    "dp-sgd": {"privacy": {"epsilon": 8, "randomness": "seed"}, "transfer": "head"},
    "volumes": {"task": {"use": "segmentation", "dimensions": 3}, "data": VOLUMES},
}


@pytest.mark.parametrize(
    "trainer", [pytest.param(name, marks=[pytest.mark.slow] * (name != "sgd")) for name in TRAINERS]
)
@pytest.mark.slow
def test_every_trainer_applies_drift_correction_to_shared_weights(
    trainer: str, tmp_path: Path, synthetic_cache: Path
) -> None:
    shutil.copy(unfreezing.__file__, tmp_path)
    keys = {"method": "gossip_exact"} | TRAINERS[trainer]
    keys["training"] = keys.get("training", {}) | {"lr": 1e-9, "batch": 2}
    plan = compile_plan(load_scenario(write(tmp_path, **keys))).prepare_data(lambda done, of: None)
    twin = plan.make_participant_factory(None)("ct-01")
    assert isinstance(twin, Twin)
    layout = twin.task.layout
    twin.handle(0.0, io.RoundDue())
    twin.handle(1.0, io.TrainingEnded(twin.work.describe_training().run()))
    # A merge moves every value by 0.02, so the next training must add half of that.
    start = twin.vector + np.float32(0.02)
    twin.model.set_vector(start)
    twin.finish_round(2.0, received=1)
    twin.handle(2.0, io.RoundDue())
    result = twin.work.describe_training().run()
    assert isinstance(result, LocalTrainingResult)
    shared = twin.task.workload(1, CurrentData()).shared
    kinds = dict(zip(layout.names, layout.kinds, strict=True))
    names = [name for name in shared if kinds[name] in ("weight", "norm")]
    assert names
    for first, stop in layout.ranges(names):
        np.testing.assert_allclose((result.vector - start)[first:stop], 0.01, atol=1e-5)

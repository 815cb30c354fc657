"""Test `training.rescan` and `model.blur` from the scenario to the saved model."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy.ndimage import gaussian_filter
from typer.testing import CliRunner

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.learning.networks.inputs import GaussianBlur
from p2pftl.learning.networks.model_file import read_model_file
from p2pftl.reporting.results.evaluation.confounding import assess_site_confounding
from p2pftl.scenario.load import load_scenario
from tests.support.cli.app import app
from tests.support.experiments.task_cases import BASE, CASES, SGD, predict, write_new_image
from tests.support.experiments.task_runs import read_weights, train
from tests.support.runs import write_scenario

RESCAN = SGD | {"rescan": 4}
CT = {"use": "synthetic_ct", "patients": 24, "slices": 1, "size": 128}
LDA = {"method": "gossip_lda", "model": {"embedding": "all"}}


@pytest.mark.parametrize(
    ("task", "changes"),
    [
        ("full", {"data": CT}),
        ("dp-sgd-head", {"data": CT}),
        ("multilabel", LDA),
        ("regression", LDA),
        ("segmentation-3d", {}),
        ("detection", {}),
    ],
)
@pytest.mark.slow
def test_rescans_change_the_model_of_each_task(
    tmp_path: Path, task: str, changes: dict[str, Any]
) -> None:
    plain = train(tmp_path / "plain", task, rounds=1, **changes)
    rescanned = train(tmp_path / "rescanned", task, rounds=1, training=RESCAN, **changes)
    assert not np.array_equal(read_weights(plain), read_weights(rescanned))


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"flip": True, "views": 2}])
def test_head_trained_on_rescans_is_the_same_without_feature_cache(
    tmp_path: Path, more: dict[str, Any]
) -> None:
    keys = {"data": CT, "training": RESCAN | more}
    cached, uncached = (train(tmp_path / task, task, **keys) for task in ("head", "head-uncached"))
    np.testing.assert_array_equal(read_weights(cached), read_weights(uncached))


@pytest.mark.slow
def test_penalty_gives_the_same_head_by_gossip_secure_sum_and_server(tmp_path: Path) -> None:
    def fit(name: str, **changes: Any) -> np.ndarray:
        keys = LDA | {"data": CT, "training": RESCAN, "topology": {"use": "complete", "twins": 3}}
        run = train(tmp_path / name, "head", **keys | changes)
        card, tensors = read_model_file(run.folder / "models/ct-01.safetensors")
        weight = max((tensors[name] for name in card["head_tensors"]), key=np.size)
        return weight / np.linalg.norm(weight)  # the temperatures differ

    shared = {"use": "records", "head": "shared"}
    gossip = fit("gossip", exchange=shared)
    assert (
        np.linalg.norm(fit("secure", exchange=shared, secure_aggregation={"k": 3}) - gossip) < 0.02
    )
    assert np.linalg.norm(fit("server", method="fedavg", knowledge="lda") - gossip) < 0.02
    assert np.linalg.norm(fit("plain", exchange=shared, training=SGD) - gossip) > 0.2


@pytest.mark.parametrize("case", ["gossip_lda", "lda"])
def test_rescan_penalty_is_refused_under_privacy(tmp_path: Path, case: str) -> None:
    file = write_scenario(
        tmp_path, BASE | CASES[case], data=CT, training=RESCAN, privacy={"epsilon": 8}
    )
    with pytest.raises(ScenarioError, match=codes.PRIVACY_LEAK):
        load_scenario(file)


@pytest.mark.parametrize("rare", [0, 5])
def test_warning_of_confounding_names_the_rescan_option(rare: int) -> None:
    (warning,) = assess_site_confounding({"a": [50, rare], "b": [rare, 50]}).list_warnings()
    assert "training.rescan" in warning


@pytest.mark.parametrize("shape", [(2, 3, 9, 12), (2, 1, 4, 9, 9)])
def test_blur_layer_equals_gaussian_filter_of_each_slice(shape: tuple[int, ...]) -> None:
    images = np.random.default_rng(0).random(shape, np.float32)
    expected = gaussian_filter(images, [0] * (len(shape) - 2) + [1, 1], mode="nearest", truncate=3)
    np.testing.assert_allclose(GaussianBlur(1)(torch.from_numpy(images)), expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("task", ["regression", "segmentation", "detection"])
def test_blur_changes_training_and_is_part_of_the_saved_model(tmp_path: Path, task: str) -> None:
    blurred = train(tmp_path / "blurred", task, rounds=1, model={"blur": 1})
    assert not np.array_equal(read_weights(blurred), read_weights(train(tmp_path, task, rounds=1)))
    # Loading and exporting both check that the model reproduces the outputs of its run.
    predict(blurred, write_new_image(tmp_path, CASES[task]["data"]))
    if task == "regression":
        model = blurred.folder / "models/ct-01.safetensors"
        result = CliRunner().invoke(app, ["export", str(model), "--format", "onnx"])
        assert result.exit_code == 0, result.output

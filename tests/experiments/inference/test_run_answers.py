"""Test saved and exported models of every task against the outputs of their run."""

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file, save_file
from torch import Tensor, nn

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.learning.networks.model_file import encode_card
from p2pftl.learning.tasks.detection.policy import Detection
from p2pftl.learning.tasks.interfaces import DataShape
from p2pftl.learning.tasks.probes import measure_output_difference, summarize_probe_outputs
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.experiments.task_scenarios import describe_task
from tests.support.experiments.trained_models import (
    describe_pictures,
    train,
)

pytestmark = pytest.mark.filterwarnings(
    "ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::UserWarning"
)


@pytest.fixture(scope="module")
def run(pictures: Path, tmp_path_factory: pytest.TempPathFactory) -> p2pftl.Run:
    return train(tmp_path_factory.mktemp("run"), describe_pictures(pictures), rounds=3)


def forge_model(file: Path, out: Path, factor: float = 1.0, **changes: Any) -> Path:
    """Copy a model with its last layers scaled and its card changed, under a valid digest."""
    tensors = {
        name: tensor * np.float32(factor if "head" in name else 1)
        for name, tensor in load_file(file).items()
    }
    save_file(tensors, out, encode_card({**p2pftl.load_model(file).card, **changes}, tensors))
    return out


@pytest.mark.slow
def test_last_and_best_models_record_run_digest_and_pass_output_check(run: p2pftl.Run) -> None:
    models = [run.twin(name, best=best) for name in run.twins for best in (False, True)]
    assert {model.card["run_digest"] for model in models} == {run.summary["digest"]}
    assert all("probe images match those" in repr(model) for model in models)
    # No fall is significant on so few validation images, so the best model is the last.
    assert models[0].card["answers"] == models[1].card["answers"]


def test_model_saved_before_end_of_run_loads(run: p2pftl.Run, tmp_path: Path) -> None:
    file = next((run.path / "models").glob("*.safetensors"))
    early = forge_model(file, tmp_path / "early.safetensors", run_digest=None, answers=None)
    assert p2pftl.load_model(early).card["run_digest"] is None


def test_best_model_from_earlier_round_stores_its_own_reference_outputs(
    pictures: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pftl.core.metrics.Metric.is_significantly_worse", lambda *_: True)
    run = train(tmp_path, describe_pictures(pictures), rounds=2)
    assert run.twin("ct-01").card["answers"] != run.twin("ct-01", best=True).card["answers"]


def test_load_model_detects_modified_weights_despite_valid_checksum(
    run: p2pftl.Run, tmp_path: Path
) -> None:
    file = run.path / "models/ct-01.safetensors"
    p2pftl.load_model(forge_model(file, tmp_path / "m"))
    for changes in ({"factor": 1.01}, {"answers": [[0.0], []]}):
        with pytest.raises(P2pftlError, match=r"E502.*predictions differ.*allowed 0.0001"):
            p2pftl.load_model(forge_model(file, tmp_path / "m", **changes))


def test_load_model_detects_changed_input_normalization(
    run: p2pftl.Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "p2pftl.learning.networks.inputs.Normalise.forward", lambda _, images: images
    )
    with pytest.raises(P2pftlError, match=r"E502.*predictions differ"):
        run.twin("ct-01")


@pytest.mark.slow
def test_export_is_verified_against_outputs_recorded_during_training(
    run: p2pftl.Run, tmp_path: Path
) -> None:
    twin = run.twin("ct-01")
    next(twin.model().parameters()).data *= 2
    with pytest.raises(P2pftlError, match=r"E620.*would change the model's predictions"):
        twin.export("torch", tmp_path)


class Sampling(nn.Module):
    """Monte Carlo dropout: it is random outside training too."""

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.head = nn.Linear(32 * 32, classes)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(nn.functional.dropout(images.flatten(1), training=True))


def test_stochastic_model_loads_with_output_check_skipped(pictures: Path, tmp_path: Path) -> None:
    run = train(tmp_path, describe_pictures(pictures), model=Sampling)
    assert run.twin("ct-01").check.startswith("not checked")


def test_export_error_names_unwritable_output_folder(run: p2pftl.Run, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(P2pftlError, match=r"E510.*file/below"):
        run.twin("ct-01").export("torch", tmp_path / "file/below")


def test_corrupt_run_summary_raises_and_is_repaired_by_resume(
    run: p2pftl.Run, tmp_path: Path
) -> None:
    folder = shutil.copytree(run.path, tmp_path / "copy")
    damages = [{"twins": 3}, {"twins": {"a": {}}}, {"mean": {"accuracy": "x"}}, {"metrics": 3}]
    texts = [json.dumps({**run.summary, **damage}) for damage in damages]
    for text in (*texts, '{"loss": 1}', '{"name": "cut', "[" * 10**5, "null", "[]"):
        (folder / "summary.json").write_text(text)
        with pytest.raises(P2pftlError, match=r"E502.*damaged.*--resume"):
            p2pftl.open(folder)
    assert p2pftl.run(folder, quiet=True).summary["digest"] == run.summary["digest"]


def test_load_model_rejects_detector_with_changed_anchors_or_weights(
    detector: p2pftl.Run, tmp_path: Path
) -> None:
    file, task = detector.path / "models/ct-01.safetensors", detector.twin("ct-01").card["task"]
    for changes in (
        {"factor": 1.2},
        {"task": task | {"anchors": [side + 1 for side in task["anchors"]]}},
    ):
        with pytest.raises(P2pftlError, match=r"E502.*predictions differ"):
            p2pftl.load_model(forge_model(file, tmp_path / "m", **changes))


@pytest.mark.parametrize("count", [0, 1, 2])
def test_detector_output_check_detects_changed_boxes_despite_zero_padding(count: int) -> None:
    task, data = Detection(), DataShape(("nothing", "spot"), 64)
    table = torch.zeros(3, 100, 6)
    table[:, :count] = torch.tensor([8, 8, 24, 24, 0.9, 1])
    recorded = summarize_probe_outputs(task, [table])
    assert measure_output_difference(task, data, recorded, [table]) == 0
    table[:, :2] = torch.tensor([30, 30, 50, 50, 0.9, 1])
    assert measure_output_difference(task, data, recorded, [table]) > 0.1


# ------------------------------------------------------------------ exported files and test scores


def load_export(file: Path) -> Callable[[Tensor], Any]:
    """Return an exported file as a function, as docs/how-to/predict.md loads it."""
    if file.suffix == ".pt2":
        return torch.export.load(file).module()
    session = pytest.importorskip("onnxruntime").InferenceSession(file)

    def answer(images: Tensor) -> Any:
        outputs = [*map(torch.from_numpy, session.run(None, {"images": images.numpy()}))]
        return outputs if len(outputs) > 1 else outputs[0]

    return answer


@torch.no_grad()
def score_export(task: str, run: p2pftl.Run, network: Callable[[Tensor], Any]) -> dict[str, Any]:
    """Return the scores of a network on the test images of ct-02."""
    scenario = load_scenario(run.path / "scenario.yaml")
    shard = build_federation(scenario).prepare_data(lambda *_: None).shards["ct-02"]
    test, card = scenario.data.source.read(shard.test), run.twin("ct-02").card
    if task in ("regression", "multilabel", "segmentation", "detection", "masked_images"):
        return dict(replace(scenario.task, **card["outputs"]).score(network, test))
    images, labels = torch.from_numpy(test.images()), torch.from_numpy(test.labels)
    return {"loss": nn.functional.cross_entropy(network(images), labels).item()}


SCORES = {
    "classification": "loss",
    "regression": "mae",
    "multilabel": "average_precision",
    "segmentation": "dice",
    "detection": "map",
    "universal": "loss",
    "masked_images": "loss",
}


@pytest.mark.slow
@pytest.mark.parametrize("task", SCORES)
def test_every_export_format_reproduces_test_score_of_run(
    task: str, pictures: Path, tmp_path: Path
) -> None:
    run = train(tmp_path / "run", **describe_task(task, pictures, tmp_path))
    expected = run.summary["twins"]["ct-02"]["test"][SCORES[task]]
    assert expected > 0.05
    for format in ("torch", "onnx"):
        scores = score_export(task, run, load_export(run.twin("ct-02").export(format)))
        assert scores[SCORES[task]] == pytest.approx(expected, abs=1e-4), format

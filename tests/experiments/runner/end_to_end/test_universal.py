"""Test the universal encoder in whole runs: pretraining, private heads and RegMean."""

import json
from collections.abc import Callable
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from typer.testing import CliRunner

from p2pftl.core.errors import P2pftlError
from p2pftl.core.params import Vector
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.networks.model_file import read_model_file
from p2pftl.learning.privacy.ledger import SimulatedLedger
from p2pftl.policies.knowledge.regmean import GRAM, PRODUCT, UNUSABLE_SUMS, RegMeanLearner
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.serialize import dump_scenario
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.event_queue import MessageInTransit
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.twin.secure_aggregation.model_mean import ModelSummand
from tests.support.cases import keep_fast
from tests.support.cli.app import app
from tests.support.hub import save_timm_model, save_transformers_model
from tests.support.learning.shapes import stripes
from tests.support.toys import Wire

NAMES = ("four", "three", "two")
MASKED = {"task": "masked_images", "method": "fedavg"}
METHODS = ("method=universal", "method=gossip_universal")
Make = Callable[..., Path]


@pytest.fixture
def make(tmp_path: Path) -> Make:
    """Write stripes in two, three and four directions, and a scenario over them."""
    for place, (name, classes) in enumerate({"two": 2, "three": 3, "four": 4}.items()):
        cohort = stripes(20 * classes, classes, size=32, seed=place)
        np.savez(tmp_path / f"{name}.npz", train_images=cohort.pixels, train_labels=cohort.labels)

    def written(name: str = "encoders", **changes: Any) -> Path:
        held = {
            one: {"use": "npz", "path": str(tmp_path / f"{one}.npz"), "size": 32} for one in NAMES
        }
        content = {
            "name": name,
            "seed": 1,
            "rounds": 1,
            "topology": {"use": "complete", "names": list(NAMES)},
            "data": {
                "use": "domains",
                "size": 32,
                "test": 0.3,
                "domains": held,
            },
            "task": "universal",
            "method": "universal",
            "training": {"optimizer": "adam", "lr": 2e-3, "batch": 8, "steps": 4},
        }
        content = {key: value for key, value in {**content, **changes}.items() if value is not None}
        file = tmp_path / f"{name}.yaml"
        file.write_text(yaml.safe_dump(content, sort_keys=False))
        return file

    return written


def run_summary(file: Path, *more: str) -> dict[str, Any]:
    out = (
        file.parent
        / "out"
        / "-".join([file.stem, *(one.replace("/", "_") for one in more if "=" in one)])
    )
    result = CliRunner().invoke(
        app, ["run", str(file), "--executor", "local", "--out", str(out), "-q", *more]
    )
    assert result.exit_code == 0, result.output
    found: dict[str, Any] = json.loads((out / "summary.json").read_text())
    assert found["status"] == "done"
    return found


def tapped(file: Path, *changes: str) -> tuple[Any, list[MessageInTransit], dict[str, Vector]]:
    plan = compile_plan(load_scenario(file, changes)).prepare_data(lambda done, of: None)
    executor = Wire()
    first = executor.start_participants(
        plan.make_participant_factory(None),
        plan.assign_worker_processes(1).workers,
        CheckpointStore(Path(mkdtemp(dir=file.parent))),
    )
    for _ in Scheduler(plan.simulated_network, executor, first):
        pass
    return plan, executor.messages, {name: executor.vector(name) for name in plan.topology.names}


def build_task(file: Path, name: str, *changes: str) -> Any:
    factory = compile_plan(load_scenario(file, changes)).make_participant_factory(None)
    return factory.build_task(name, factory.read_cohorts(name))


def read_encoders(file: Path, *changes: str) -> np.ndarray:
    """Return the trained layers below the head after a run, [twins, elements]."""
    plan, _, vectors = tapped(file, *changes)
    end = plan.layout.ranges(plan.layout.names_in_groups(plan.layout.depth - 1))[0][0]
    return np.stack([vectors[name][:end] for name in NAMES])


GROUPED = """
from torch import nn
def build(num_classes):
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, 2), nn.ReLU(), nn.Conv2d(4, 6, 3, 2, 1, groups=2), nn.ReLU(),
        nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(24, 8), nn.Tanh(),
        nn.Linear(8, num_classes),
    )
"""


@pytest.mark.slow
def test_regmean_merge_equals_least_squares_fit_to_local_layers(make: Make, tmp_path: Path) -> None:
    (tmp_path / "grouped.py").write_text(GROUPED)
    file = make(model={"use": "grouped.py:build"}, transfer="fedper")
    local = tapped(file, "method=local")[2]
    plan, _, vectors = tapped(file)
    merged = plan.layout.unflatten(vectors["two"])
    for layer, groups in ((2, 2), (6, 1)):
        inputs, weights = [], []
        for name in NAMES:
            task = build_task(file, name).base
            task.model.load(local[name])
            images = task.model.prepare_input(torch.from_numpy(task.cohorts["train"].images()))
            x = task.model.module[:layer](images).double()
            x = torch.nn.functional.unfold(x, 3, 1, 1, 2).mT.flatten(0, 1) if groups > 1 else x
            x = torch.stack(x.chunk(groups, 1)) / x.square().sum(0).mean().sqrt()
            ridge = 0.1**0.5 * torch.eye(x.shape[2]).expand(groups, -1, -1)
            inputs.append(torch.cat((x, ridge), 1))
            weights.append(task.model.module[layer].weight.double().reshape(groups, -1, x.shape[2]))
        outputs = torch.cat([x @ w.mT for x, w in zip(inputs, weights, strict=True)], 1)
        expected = torch.linalg.lstsq(torch.cat(inputs, 1), outputs).solution.mT
        np.testing.assert_allclose(merged[f"{layer}.weight"].ravel(), expected.ravel(), atol=1e-6)
        assert (expected - sum(weights) / 3).abs().max() > 1e-4


@pytest.mark.parametrize("network", ["compact", "test_vit", "test_efficientnet", "dinov2"])
@pytest.mark.slow
def test_regmean_tree_and_server_aggregation_give_same_encoder(
    make: Make, tmp_path: Path, network: str
) -> None:
    file = make(model=provide_network(network, tmp_path), transfer={"blocks": 2})
    cloud, tree = (read_encoders(file, method) for method in METHODS)
    assert (cloud == cloud[0]).all()
    np.testing.assert_allclose(tree, cloud, atol=1e-5)
    local = read_encoders(file, "method=local")
    for mean in (local.mean(0), read_encoders(file, "method=fedavg")[0]):
        assert np.abs(mean - cloud[0]).max() > 1e-3


def provide_network(name: str, folder: Path) -> dict[str, Any]:
    if name == "compact":
        return {}
    if name == "dinov2":
        save_transformers_model(folder / "tiny")
    else:
        save_timm_model(folder / "tiny", name)
    return {"use": "./tiny"}


def join_payloads(messages: list[MessageInTransit]) -> bytes:
    return b"".join(bytes(one.payload) for one in messages if one.payload is not None)


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.slow
def test_secure_sum_hides_each_gram_matrix_and_gives_the_same_encoder(
    make: Make, method: str
) -> None:
    file, secure = make(), "secure_aggregation={}"
    plain, masked = (join_payloads(tapped(file, method, *more)[1]) for more in ((), (secure,)))
    seen = 0
    for name in NAMES:
        task = build_task(file, name)
        vector = task.train_locally(task.initial_parameters(), 0, CurrentData(), None).vector
        model, sums = task.split_vector(vector)
        seen += sums[:64].tobytes() in plain
        assert sums[:64].tobytes() not in masked
        assert np.rint(sums[:64] * 2.0**24).astype(np.int64).tobytes() not in masked
        assert model[task.base.layout.spans[-2][0] :][:64].tobytes() not in plain  # its head
    assert seen
    expected = read_encoders(file, method)
    np.testing.assert_allclose(read_encoders(file, method, secure), expected, atol=1e-5)


@pytest.mark.parametrize("method", keep_fast(METHODS, "method=universal"))
def test_sites_without_gram_matrices_do_not_count_toward_secure_aggregation_quorum(
    make: Make, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    def select(self: SimulatedLedger, cohort: Any, allowed: Any, least: int) -> Any:
        return allowed & (cohort.labels.max() == 3)  # the sum would show the matrices of "four"

    monkeypatch.setattr(SimulatedLedger, "select_images_for_noiseless_sharing", select)
    monkeypatch.setattr(ModelSummand, "compute_value", lambda *_: pytest.fail("a sum was formed"))
    assert tapped(make(), method, "secure_aggregation={}")[1]


def test_shared_encoder_training_is_invariant_to_initial_head_bias(make: Make) -> None:
    task = build_task(make(training={"batch": 16, "steps": 2}), "four").base
    shifted = task.start.copy()
    shifted[-1] += 3
    one, other = (task.train_locally(v, 0, CurrentData(), None) for v in (task.start, shifted))
    np.testing.assert_allclose(one.vector, other.vector, atol=1e-5)


def test_gram_matrices_are_data_independent_below_min_patients(make: Make) -> None:
    def send_gram(name: str, least: int) -> bytes:
        task = build_task(make(knowledge={"min_patients": least}), name)
        tensors = task.layout.unflatten(
            task.append_gram_matrices(task.base.start, 0, CurrentData())
        )
        return bytes(tensors[task.layout.extra_names[0]])

    assert send_gram("two", 99) == send_gram("three", 99) != send_gram("three", 5)


@pytest.mark.parametrize(("part", "factor"), [(GRAM, -9.0), (PRODUCT, 1e9), (GRAM, np.nan)])
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.slow
def test_malformed_regmean_statistics_do_not_corrupt_merged_encoder(
    make: Make, monkeypatch: pytest.MonkeyPatch, method: str, part: str, factor: float
) -> None:
    honest = RegMeanLearner.append_gram_matrices

    def forge(self: RegMeanLearner, *arguments: Any) -> Vector:
        tensors = self.layout.unflatten(honest(self, *arguments))
        for name in tensors:
            tensors[name] *= factor if self.base.name == "two" and name.startswith(part) else 1
        return self.layout.flatten(tensors)

    monkeypatch.setattr(RegMeanLearner, "append_gram_matrices", forge)
    file = make()
    found = read_encoders(file, method)
    without = "data.left_out=two" if np.isnan(factor) else "method=fedavg"
    np.testing.assert_allclose(found[:2], read_encoders(file, without)[:2], atol=1e-5)
    if not np.isnan(factor):
        arguments = ["run", str(file), "--executor", "local", "--out", str(file.parent / "out")]
        output = CliRunner().invoke(app, [*arguments, "--set", method]).output
        assert UNUSABLE_SUMS in " ".join(output.split())


@pytest.mark.slow
def test_dp_shared_encoder_run_skips_non_private_lda_head_fit(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = make(method="fedavg", transfer="shared_blocks")
    monkeypatch.setattr(type(build_task(file, "two")), "_fit_head", lambda *_: pytest.fail("LDA"))
    tapped(file, "privacy={epsilon: 8}")


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.slow
def test_held_out_domain_receives_shared_encoder_without_influencing_it(
    make: Make, tmp_path: Path, method: str
) -> None:
    file, changes = make(rounds=2), ("data.left_out=three", method)
    before = read_encoders(file, *changes)
    assert (before == before[0]).all()
    other = stripes(60, 3, seed=9)
    np.savez(tmp_path / "three.npz", train_images=other.pixels, train_labels=other.labels)
    np.testing.assert_array_equal(read_encoders(file, *changes), before)


@pytest.mark.slow
@pytest.mark.parametrize("network", ["compact", "test_resnet", "test_vit"])
def test_masked_image_pretraining_transfers_to_shared_encoder_and_new_site(
    make: Make, tmp_path: Path, network: str
) -> None:
    model = provide_network(network, tmp_path)
    make("stage-0", model=model, **MASKED)
    source = {"scenario": "stage-0.yaml", "overlap": True}
    found = run_summary(make(model=model, source=source), "--set", "data.left_out=three")
    (out,) = (tmp_path / "out").iterdir()
    assert "left_out: three" in (out / "source" / "scenario.yaml").read_text()
    for name, classes in (("two", 2), ("three", 3), ("four", 4)):
        test = found["twins"][name]["test"]
        assert np.shape(test["confusion"]) == (classes, classes)
        assert test["auroc"] > 0.75
        saved = load_model(out / "models" / f"{name}.safetensors")
        assert saved.self_check_difference is not None
        assert saved.network(torch.zeros(1, 1, 32, 32)).shape == (1, classes)
    data = {"use": "npz", "path": "two.npz", "size": 32}
    model |= {"weights": str(saved.path)}
    run_summary(make("small", model=model, data=data, task=None, method="gossip_lda"))
    small = read_model_file(tmp_path / "out/small/models/two.safetensors")[1]
    changed = {name for name in small if not np.array_equal(small[name], saved.tensors[name])}
    assert changed == {"head.weight", "head.bias"}


@pytest.mark.slow
def test_masked_image_model_learns_to_reconstruct_hidden_pixels(make: Make) -> None:
    training = {"optimizer": "adam", "lr": 3e-3, "steps": 150}
    task = build_task(make(**MASKED, training=training), "two")
    trained = task.train_locally(task.start, 0, CurrentData(), None).vector
    assert task.score(task.start, "test", CurrentData(), 0)["gain"] < 0.1
    assert task.score(trained, "test", CurrentData(), 0)["gain"] > 0.3
    assert task.policy.score(lambda masked: masked, task.cohorts["test"])["gain"] < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("levels", [None, 5])
def test_masked_image_model_ends_with_the_same_block_as_the_classifier(
    make: Make, tmp_path: Path, levels: int | None
) -> None:
    model = provide_network("test_resnet", tmp_path) | {"levels": levels}
    for changes in ({}, MASKED):
        layout = compile_plan(load_scenario(make(model=model, **changes))).layout
        last_block = layout.names_in_groups(layout.depth - 2)[0]
        assert last_block.startswith("backbone.layer4" if levels else "backbone.layer3")


def test_scenario_with_domains_round_trips_through_yaml(make: Make, tmp_path: Path) -> None:
    scenario = load_scenario(make())
    (tmp_path / "again.yaml").write_text(dump_scenario(scenario))
    assert load_scenario(tmp_path / "again.yaml") == scenario


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("more", [(), ("secure_aggregation={}",), ("exchange=records",)])
def test_regmean_is_rejected_with_differential_privacy(
    make: Make, method: str, more: tuple[str, ...]
) -> None:
    with pytest.raises(P2pftlError, match=r"without noise|records|lda|head"):
        load_scenario(make(), [method, "privacy={epsilon: 3}", *more])


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        (["transfer=full"], "heads must not be shared"),
        (["task=classification"], "use task: masked_images or universal"),
        (["task=masked_images"], "only for classifiers"),
        (["method=pooled"], "heads of all"),
        (["knowledge=lda"], "needs common ones"),
        (["cloud=fedadam"], "plain mean"),
        (["secure_aggregation={}", "rounds=2"], "several sums"),
        (["data.left_out=two", "method=fedavg", "privacy={epsilon: 3}"], "head without noise"),
        (["data.left_out=two", "method=gossip", "aggregator=push_sum"], "left_out"),
    ],
)
def test_shared_encoder_scenario_rejects_conflicting_settings(
    make: Make, changes: list[str], said: str
) -> None:
    with pytest.raises(P2pftlError, match=said):
        load_scenario(make(), changes)

"""Heads that train as one stack: each has the result of its own network, whoever is beside it."""

from dataclasses import replace
from functools import cache

import numpy as np
import pytest
import torch

from p2pftl.core import codes
from p2pftl.learning import head_stack
from p2pftl.learning.interfaces import CurrentData, TrainingDiverged
from p2pftl.learning.metrics import iterate_logits
from p2pftl.learning.tasks.network_learner import NetworkLearner
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.runs import run_locally, write_scenario

DATA = CurrentData()
TWINS = 10  # more than one stack
SCENARIO = {
    "seed": 1,
    "rounds": 2,
    "method": "gossip",
    "topology": {"use": "ring", "twins": TWINS},
    "data": {"use": "npz", "path": "images.npz", "size": 32, "split": "iid"},
    "transfer": "head",
    "training": {"batch": 5, "steps": 4},
}
TRAININGS = {
    "sgd": {},
    "kept momentum": {"reset_optimizer": False, "weight_decay": 0.01},
    "kept adam": {"optimizer": "adam", "lr": 0.01, "reset_optimizer": False},
    "balanced epochs": {"loss": "balanced", "steps": None, "epochs": 2},
    "large batches": {"batch": 17},
}


@pytest.fixture(scope="module")
def scenario(tmp_path_factory):
    folder = tmp_path_factory.mktemp("heads")
    generator = np.random.default_rng(1)
    labels = generator.choice(3, 234, p=[0.6, 0.3, 0.1])
    images = generator.integers(0, 150, (len(labels), 32, 32)) + 40 * labels[:, None, None]
    np.savez(folder / "images.npz", train_images=images.astype(np.uint8), train_labels=labels)
    return write_scenario(folder, SCENARIO)


@cache
def build_tasks(scenario):
    plan = compile_plan(load_scenario(scenario)).prepare_data(lambda done, total: None)
    factory = plan.make_participant_factory(None)
    return [factory(name).task for name in plan.topology.names]


def configure(scenario, changes):
    tasks = build_tasks(scenario)
    return [replace(one, training_config=replace(one.training_config, **changes)) for one in tasks]


def list_second_rounds(tasks):
    firsts = [task.train_locally(task.start, 0, DATA, None) for task in tasks]
    pairs = zip(tasks, firsts, strict=True)
    return [(task, first.vector, 1, DATA, first.optimizer_state) for task, first in pairs]


def to_bytes(result):
    state = {key: values.tobytes() for key, values in (result.optimizer_state or {}).items()}
    return result.vector.tobytes(), result.loss, result.samples, result.steps, state


@pytest.mark.parametrize("training", TRAININGS)
def test_head_has_the_same_bits_alone_and_at_any_place_of_a_stack(scenario, training):
    trainings = list_second_rounds(configure(scenario, TRAININGS[training]))
    assert all(task.can_stack(1, DATA) for task, *_ in trainings)
    alone = [to_bytes(task.train_locally(*arguments)) for task, *arguments in trainings]
    assert len({result[0] for result in alone}) == TWINS
    for shift in range(head_stack.STACK_SIZE):
        stacked = trainings[0][0].train_stacked(trainings[shift:] + trainings[:shift])
        assert [*map(to_bytes, stacked)] == alone[shift:] + alone[:shift]


@pytest.mark.parametrize("training", TRAININGS)
def test_stacked_head_trains_as_its_network_does(scenario, training):
    for task, *arguments in list_second_rounds(configure(scenario, TRAININGS[training])[:3]):
        found = task.train_locally(*arguments)
        expected = NetworkLearner.train_locally(task, *arguments)
        assert np.abs(expected.vector - arguments[0]).max() > 1e-3
        # The sums of a batched product have another order.
        np.testing.assert_allclose(found.vector, expected.vector, atol=2e-5)
        assert found.loss == pytest.approx(expected.loss, abs=1e-5)
        counts = ("samples", "steps", "trained_fraction")
        assert [getattr(found, key) for key in counts] == [getattr(expected, key) for key in counts]
        assert (found.optimizer_state or {}).keys() == (expected.optimizer_state or {}).keys()
        for key, values in (expected.optimizer_state or {}).items():
            np.testing.assert_allclose(found.optimizer_state[key], values, atol=2e-5, strict=True)


def test_diverged_head_is_named_and_spoils_no_other(scenario):
    trainings = list_second_rounds(configure(scenario, {}))
    sound = [*map(to_bytes, trainings[0][0].train_stacked(trainings))]
    task, vector, *rest = trainings[2]
    vector = vector.copy()
    vector[slice(*task.layout.ranges(["head.weight"])[0])] = 3e38
    results = task.train_stacked([*trainings[:2], (task, vector, *rest), *trainings[3:]])
    error = results.pop(2)
    assert isinstance(error, TrainingDiverged)
    assert (error.code, error.problem[:14]) == (codes.TRAINING_DIVERGED, "ct-03, round 1")
    assert [*map(to_bytes, results)] == sound[:2] + sound[3:]


@pytest.mark.parametrize(
    "changes",
    [{"flip": True}, {"rescan": 1}, {"proximal": 0.1}, {"max_gradient_norm": 1}, {"batch": 4096}],
    ids=str,
)
def test_training_that_a_stack_cannot_express_uses_the_network(scenario, changes):
    assert not configure(scenario, changes)[0].can_stack(0, DATA)


def test_head_scores_as_its_network_does(scenario):
    ((task, vector, *_),) = list_second_rounds(configure(scenario, {})[:1])
    cohort = task.cohort("test", DATA)
    expected = torch.cat([*iterate_logits(task.cache, vector, cohort)])
    assert expected.std(0).min() > 0.01
    # The standardisation is folded into the weights, where the features' large mean cancels.
    torch.testing.assert_close(
        task.compute_image_logits(vector, cohort, 1), expected, atol=1e-4, rtol=0
    )


def test_run_trains_all_waiting_heads_together(scenario, tmp_path, monkeypatch):
    sizes = []
    train = head_stack.HeadStack.train

    def count_heads(stack):
        results = train(stack)
        sizes.append(len(results))
        return results

    monkeypatch.setattr(head_stack.HeadStack, "train", count_heads)
    together = run_locally(scenario, "--no-report", out=tmp_path / "together")
    assert sum(sizes) == 2 * TWINS
    assert max(sizes) == head_stack.STACK_SIZE
    monkeypatch.setattr("p2pftl.simulation.worker.MAX_STACKED_JOBS", 1)
    assert run_locally(scenario, "--no-report", out=tmp_path / "alone").digest == together.digest
    assert sizes[-2 * TWINS :] == [1] * 2 * TWINS

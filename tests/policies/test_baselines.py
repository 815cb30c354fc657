"""The baselines equal plain PyTorch loops that are written from their papers."""

from pathlib import Path
from typing import Any

import pytest
import torch

from p2pftl.core import events
from tests.support.textbook import (
    ROUNDS,
    assert_saved_models_equal,
    average,
    read_inputs,
    run_scenario,
    write_textbook_scenario,
)

pytestmark = pytest.mark.slow
SPEEDS = {"ct-02": {"speed": 0.01}}  # minutes slower than the other twins


@pytest.mark.parametrize("secure", [None, {"k": 2}])
def test_fedavg_with_sampling_equals_mcmahan_algorithm_1(tmp_path: Path, secure: Any) -> None:
    scenario = write_textbook_scenario(
        tmp_path, cloud={"fraction": 0.5}, twins=SPEEDS, secure_aggregation=secure
    )
    model, clients = read_inputs(scenario)
    result = run_scenario(scenario)
    samples = [mean.twins for mean in result.of(events.CloudMerged)]
    assert [len(sample) for sample in samples] == [2] * ROUNDS
    assert len(set(samples)) > 1
    for round, sample in enumerate(samples):
        chosen = [client for client in clients if client.name in sample]
        trained = [client.train(model, round) for client in chosen]
        model = average(trained, [client.size for client in chosen])
    assert_saved_models_equal(result, {client.name: model for client in clients})


def test_fedadam_equals_reddi_algorithm_2_with_weighting_by_examples(tmp_path: Path) -> None:
    scenario = write_textbook_scenario(tmp_path, method="fedadam", twins=SPEEDS)
    model, clients = read_inputs(scenario)
    tau = 1e-3
    first = {name: torch.zeros_like(tensor) for name, tensor in model.items()}
    second = {name: torch.full_like(tensor, tau**2) for name, tensor in model.items()}
    for round in range(ROUNDS):
        trained = [client.train(model, round) for client in clients]
        for name, mean in average(trained, [client.size for client in clients]).items():
            delta = mean - model[name]
            first[name] = 0.9 * first[name] + 0.1 * delta
            second[name] = 0.99 * second[name] + 0.01 * delta**2
            model[name] = model[name] + 0.01 * first[name] / (second[name].sqrt() + tau)
    assert_saved_models_equal(run_scenario(scenario), {client.name: model for client in clients})


def test_gossip_on_a_ring_equals_d_psgd_with_local_epochs(tmp_path: Path) -> None:
    """Lian et al. 2017, algorithm 1, in the order that updates first and then averages."""
    scenario = write_textbook_scenario(tmp_path, method="gossip", twins=SPEEDS)
    initial, clients = read_inputs(scenario)
    models = {client.name: initial for client in clients}
    for round in range(ROUNDS):
        trained = [client.train(models[client.name], round) for client in clients]
        for index, client in enumerate(clients):
            models[client.name] = average(
                [trained[(index + step) % len(clients)] for step in (-1, 0, 1)]
            )
    assert_saved_models_equal(run_scenario(scenario), models)

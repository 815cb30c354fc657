"""Compare FedProx, SCAFFOLD, FedDyn, MOON and Ditto with plain loops written from their papers."""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pftl.core.events import CloudMerged
from tests.support.cases import keep_fast
from tests.support.textbook import (
    LR,
    MOMENTUM,
    ROUNDS,
    TOLERANCE,
    Client,
    Weights,
    assert_saved_models_equal,
    average,
    load_network,
    read_inputs,
    run_scenario,
    write_textbook_scenario,
)

Schedule = Sequence[Sequence[int]]
"""The clients that take part in each round."""
EVERYONE: Schedule = [range(4)] * ROUNDS


def make_zeros(like: Weights) -> Weights:
    return {name: torch.zeros_like(tensor) for name, tensor in like.items()}


def make_penalty(centre: Weights, mu: float, slope: Weights | None = None) -> Callable[..., Any]:
    """Return the loss term mu/2 |w - centre|^2 + <slope, w>."""
    linear = slope or make_zeros(centre)
    return lambda network, images: sum(
        (mu / 2 * (w - centre[name]) ** 2 + linear[name] * w).sum()
        for name, w in network.named_parameters()
    )


def run_fedprox(w: Weights, clients: list[Client], mu: float = 0.01) -> list[Weights]:
    for t in range(ROUNDS):
        models = [client.train(w, t, make_penalty(w, mu)) for client in clients]
        w = average(models, [client.size for client in clients])
    return [w] * len(clients)


def run_scaffold(
    x: Weights, clients: list[Client], schedule: Schedule = EVERYONE, momentum: float = MOMENTUM
) -> list[Weights]:
    """Run algorithm 1 with option II and a global step size of 1."""
    c = make_zeros(x)
    controls = [make_zeros(x) for _ in clients]
    for t, sampled in enumerate(schedule):
        models = []
        next_c = c
        for i in sampled:
            c_i = controls[i]
            y = clients[i].train(x, t, make_penalty(x, 0, {n: c[n] - c_i[n] for n in x}), momentum)
            velocity = length = 0.0  # without momentum, the length is the paper's K * lr
            for _ in clients[i].iterate_batches(t):
                velocity = momentum * velocity + 1
                length += LR * velocity
            controls[i] = {n: c_i[n] - c[n] + (x[n] - y[n]) / length for n in x}
            next_c = {n: next_c[n] + (controls[i][n] - c_i[n]) / len(clients) for n in x}
            models.append(y)
        x = average(models)
        c = next_c
    return [x] * len(clients)


def run_feddyn(w: Weights, clients: list[Client], schedule: Schedule = EVERYONE) -> list[Weights]:
    alpha = 0.1
    h = make_zeros(w)
    gradients = [make_zeros(w) for _ in clients]
    for t, sampled in enumerate(schedule):
        models = []
        for k in sampled:
            w_k = clients[k].train(w, t, make_penalty(w, alpha, {n: -gradients[k][n] for n in w}))
            gradients[k] = {n: gradients[k][n] - alpha * (w_k[n] - w[n]) for n in w}
            h = {n: h[n] - alpha / len(clients) * (w_k[n] - w[n]) for n in w}
            models.append(w_k)
        w = {n: mean - h[n] / alpha for n, mean in average(models).items()}
    return [w] * len(clients)


def compute_contrastive_loss(
    shared: Weights, previous: Weights, network: nn.Sequential, images: Tensor
) -> Tensor:
    z = network[:-1](images)
    positive, negative = (
        torch.exp(torch.cosine_similarity(z, load_network(other)[:-1](images).detach()) / 0.5)
        for other in (shared, previous)
    )
    return -torch.log(positive / (positive + negative)).mean()


def run_moon(w: Weights, clients: list[Client]) -> list[Weights]:
    models = [w] * len(clients)
    for t in range(ROUNDS):
        for i, client in enumerate(clients):
            models[i] = client.train(w, t, partial(compute_contrastive_loss, w, models[i]))
        w = average(models, [client.size for client in clients])
    return [w] * len(clients)


def run_ditto(w: Weights, clients: list[Client]) -> list[Weights]:
    personal = [w] * len(clients)
    for t in range(ROUNDS):
        for k, client in enumerate(clients):
            personal[k] = client.train(personal[k], t, make_penalty(w, 0.1))
        w = average([client.train(w, t) for client in clients], [one.size for one in clients])
    return personal


def run_ditto_on_ring(w: Weights, clients: list[Client]) -> list[Weights]:
    personal = [w] * len(clients)
    shared = [w] * len(clients)
    for t in range(ROUNDS):
        for k, client in enumerate(clients):
            personal[k] = client.train(personal[k], t, make_penalty(shared[k], 0.1))
            shared[k] = client.train(shared[k], t)
        shared = [average([shared[k - 1], shared[k], shared[(k + 1) % 4]]) for k in range(4)]
    return personal


FEDDYN = {"algorithm": "feddyn:FedDyn"}
COMPLETE = {"use": "complete", "twins": 4}
CASES: dict[str, tuple[dict[str, Any], Callable[..., list[Weights]]]] = {
    "scaffold": ({"method": "scaffold"}, run_scaffold),
    "scaffold without momentum": (
        {"method": "scaffold", "training": {"momentum": 0}},
        partial(run_scaffold, momentum=0),
    ),
    "fedprox": ({"method": "fedprox"}, run_fedprox),
    "feddyn": (FEDDYN, run_feddyn),
    "feddyn by gossip": ({**FEDDYN, "method": "gossip", "topology": COMPLETE}, run_feddyn),
    "feddyn over a tree": ({**FEDDYN, "method": "gossip_exact"}, run_feddyn),
    "feddyn in a secure sum": ({**FEDDYN, "secure_aggregation": {}}, run_feddyn),
    "moon": ({"algorithm": "moon:Moon"}, run_moon),
    "ditto": ({"algorithm": "ditto:Ditto"}, run_ditto),
    "ditto by gossip": ({"algorithm": "ditto:Ditto", "method": "gossip"}, run_ditto_on_ring),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", keep_fast(CASES, "scaffold"))
def test_federated_algorithms_equal_reference_pytorch_loops_after_three_rounds(
    case: str, tmp_path: Path
) -> None:
    settings, run_reference = CASES[case]
    scenario = write_textbook_scenario(tmp_path, **settings)
    start, clients = read_inputs(scenario)
    expected = run_reference(start, clients)
    names = [client.name for client in clients]
    assert_saved_models_equal(run_scenario(scenario), dict(zip(names, expected, strict=True)))
    fedavg = run_fedprox(start, clients, mu=0)[0]
    assert any((fedavg[name] - expected[0][name]).abs().max() > 3 * TOLERANCE for name in start)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["scaffold", "feddyn"])
@pytest.mark.parametrize("secure", [None, {"k": 3}])
def test_scaffold_and_feddyn_equal_reference_when_a_sampled_twin_is_absent(
    case: str, secure: dict[str, int] | None, tmp_path: Path
) -> None:
    settings, run_reference = CASES[case]
    scenario = write_textbook_scenario(
        tmp_path,
        **settings,
        rounds=5,
        topology={"use": "ring", "twins": 5},
        cloud={"fraction": 0.8},
        secure_aggregation=secure,
        incidents=[{"kind": "outage", "twin": "ct-02", "at": 2, "until": 4, "unit": "rounds"}],
    )
    start, clients = read_inputs(scenario)
    names = [client.name for client in clients]
    result = run_scenario(scenario)
    schedule = [[names.index(name) for name in mean.twins] for mean in result.of(CloudMerged)]
    assert set(map(len, schedule)) == {3, 4}
    expected = run_reference(start, clients, schedule)
    assert_saved_models_equal(result, dict(zip(names, expected, strict=True)))


@pytest.mark.slow
@pytest.mark.parametrize("case", ["scaffold", "feddyn"])
def test_scaffold_and_feddyn_with_client_sampling_equal_reference_pytorch_loops(
    case: str, tmp_path: Path
) -> None:
    settings, run_reference = CASES[case]
    scenario = write_textbook_scenario(tmp_path, **settings, cloud={"fraction": 0.5})
    start, clients = read_inputs(scenario)
    names = [client.name for client in clients]
    result = run_scenario(scenario)
    schedule = [[names.index(name) for name in mean.twins] for mean in result.of(CloudMerged)]
    assert [len(sample) for sample in schedule] == [2] * ROUNDS
    expected = run_reference(start, clients, schedule)
    assert_saved_models_equal(result, dict(zip(names, expected, strict=True)))

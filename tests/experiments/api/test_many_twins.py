"""The work of a round grows with the twins that take part in it. Nothing here is timed."""

from collections import Counter
from typing import Any

import pytest
import torch
from torch import nn

import p2pftl
from p2pftl.data.datasets.catalogue import DatasetSample
from p2pftl.twin.settings import PANEL_SIZE

ROUNDS = 3
RING = {"method": "gossip", "topology": {"use": "ring"}}


def run_sites(sites: int, **settings: Any) -> tuple[p2pftl.Run, Counter[int]]:
    """Run sites with one validation and two test items, and count the items scored by round."""
    scored = Counter[int]()
    started = [0]
    generator = torch.Generator().manual_seed(0)

    def train(network: nn.Module, loader: Any, round: Any) -> None:
        started.append(round.number)
        for inputs, _ in loader:
            network.weight.data += inputs.mean(0)

    def evaluate(network: nn.Module, loader: Any) -> dict[str, float]:
        scored[max(started)] += len(loader.dataset)
        return {"size": float(network.weight.norm())}

    def make(count: int) -> dict[str, Any]:
        inputs = torch.randn(sites, count, 4, generator=generator)
        return {f"s{k:02}": (inputs[k], torch.zeros(count)) for k in range(sites)}

    run = p2pftl.run(
        model=nn.Linear(4, 1),
        data=make(4),
        validation=make(1),
        test=make(2),
        train=train,
        evaluate=evaluate,
        monitor={"size": "max"},
        update_filter=False,  # a twin would also score the wild steps of this `train`
        **{"rounds": ROUNDS, "seed": 1, "quiet": True, "report": False, **settings},
    )
    return run, scored


def list_tested_twins(run: p2pftl.Run) -> list[set[str]]:
    tests = run.curves[run.curves.split == "test"]
    return [{*one.twin} for _, one in tests.groupby("round")]


@pytest.mark.slow
@pytest.mark.parametrize("sites", [20, pytest.param(40, marks=pytest.mark.slow)])
def test_panel_is_tested_before_the_last_round_and_every_twin_after_it(sites: int) -> None:
    run, scored = run_sites(sites, **RING)
    first, second, last = list_tested_twins(run)
    assert first == second
    assert len(first) == PANEL_SIZE
    assert last == {*run.twins}
    assert scored[1] + scored[2] <= 2 * (sites + PANEL_SIZE * 2 * (sites + 1))
    finals = [twin["test"]["size"] for twin in run.summary["twins"].values()]
    assert len({*finals}) == sites
    for name in ("size", "size_by_time", "size_by_bytes"):
        figure = run.figures[name]
        assert f"{PANEL_SIZE} of the {sites}" in figure.title
        assert figure.chart.bands[-1].twins == PANEL_SIZE
    assert [band.twins for band in run.figures["validation_size"].chart.bands] == [sites] * ROUNDS


@pytest.mark.slow
def test_equal_models_of_the_panel_are_tested_once() -> None:
    _, scored = run_sites(20, method="fedavg")
    assert scored[1] + scored[2] <= 2 * (20 + 2 * 20 + 2 * PANEL_SIZE)


@pytest.mark.slow
def test_twins_that_leave_are_tested_also_outside_the_panel() -> None:
    leaving = [f"s{k:02}" for k in range(PANEL_SIZE + 1)]
    incidents = [{"kind": "leave", "twin": name, "at": 1.5} for name in leaving]
    run, _ = run_sites(20, **RING, incidents=incidents, live={"round_seconds": 1})
    twins = run.summary["twins"]
    assert all(twins[name]["rounds"] < ROUNDS for name in leaving)
    assert all(twin["test"]["size"] for twin in twins.values())


@pytest.mark.slow
def test_panel_holds_no_attacker() -> None:
    attackers = [f"s{k:02}" for k in range(4)]
    attacks = [{"use": "sign_flip", "twins": attackers}]
    run, _ = run_sites(20, **RING, attacks=attacks, rounds=2)
    assert list_tested_twins(run)[0] == {*run.twins} - {*attackers}


@pytest.mark.slow
def test_sampled_run_validates_and_sends_for_the_sample_and_tests_each_mean_once() -> None:
    sites = 30
    run, scored = run_sites(sites, method="fedavg", cloud={"fraction": 0.1}, rounds=5)
    assert scored[2] <= 2 * 3 + 2 * sites + 2 * 3
    assert [*map(len, list_tested_twins(run))] == [3, 3, 3, 3, sites]
    assert len({twin["model"] for twin in run.summary["twins"].values()}) == 1
    assert run.summary["status"] == "done"
    assert run.summary["missed_rounds"] == {}
    by_round, by_bytes = (run.figures[name].chart.bands for name in ("size", "size_by_bytes"))
    assert [band.mean for band in by_bytes] == [band.mean for band in by_round]
    sent = [band.x for band in by_bytes]
    assert sent[-1] - sent[-2] > 3 * (sent[2] - sent[1])


@pytest.mark.slow
def test_starting_twins_looks_at_each_test_sample_a_fixed_number_of_times(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hashed = Counter[int]()
    compute_hash = DatasetSample.__hash__

    def count_hash(sample: DatasetSample) -> int:
        hashed[sites] += 1
        return compute_hash(sample)

    monkeypatch.setattr(DatasetSample, "__hash__", count_hash)
    for sites in (5, 20):
        run_sites(sites, method="fedavg", rounds=1, out=f"run{sites}")
    assert 0 < hashed[20] <= 4 * hashed[5]


def test_each_mean_scores_a_test_item_once_for_the_common_and_the_own_test_set() -> None:
    sites = 4
    _, scored = run_sites(sites, method="fedavg")
    assert scored.total() == ROUNDS * sites * (1 + 2)

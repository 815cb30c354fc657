"""The user's loaders, data sets and numbers are used as they were given."""

import copy
import logging
import random
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import p2pftl
from p2pftl.core import codes
from p2pftl.errors import P2pftlError
from p2pftl.experiments.trackers.curves import CurveBuilder
from p2pftl.learning import user_loop
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from tests.support.cases import slow


@pytest.fixture(autouse=True)
def own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def make_dataset(count: int, seed: int = 0) -> TensorDataset:
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, (inputs.sum(1) > 0).long())


def make_sites(**settings: Any) -> dict[str, DataLoader[Any]]:
    sizes = {"a": 65, "b": 100}
    return {name: DataLoader(make_dataset(size, size), **settings) for name, size in sizes.items()}


def count_batches(network: nn.Module, loader: Any, round: object = None) -> dict[str, int]:
    sizes = [len(labels) for _, labels in loader]
    return {"largest": max(sizes), "items": sum(sizes)}


def run(**keys: Any) -> p2pftl.Run:
    defaults = {
        "model": nn.Linear(8, 2),
        "train": count_batches,
        "evaluate": count_batches,
        "monitor": {"largest": "max", "items": "max"},
        "rounds": 1,
        "seed": 1,
        "quiet": True,
        "report": False,
    }
    return p2pftl.run(**(defaults | keys))


def read_numbers(result: p2pftl.Run, split: str) -> dict[str, tuple[float, float]]:
    twins = result.summary["twins"]
    return {name: (one[split]["largest"], one[split]["items"]) for name, one in twins.items()}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("settings", "keys", "expected"),
    [
        ({"batch_size": 32}, {}, {"a": (32, 65), "b": (32, 100)}),
        ({"batch_size": 32, "drop_last": True}, {}, {"a": (32, 64), "b": (32, 96)}),
        (
            {"batch_size": 32, "drop_last": True},
            {"training": {"batch": 16}},
            {"a": (16, 64), "b": (16, 96)},
        ),
        ({"batch_size": 32}, {"twins.b.training.batch": 7}, {"a": (32, 65), "b": (7, 100)}),
    ],
)
def test_training_loader_keeps_its_batches_unless_a_batch_size_is_stated(
    settings: dict[str, Any], keys: dict[str, Any], expected: dict[str, tuple[int, int]]
) -> None:
    result = run(data=make_sites(**settings), validation=0, test=make_dataset(9), **keys)
    assert read_numbers(result, "train") == expected


def test_each_site_and_split_keeps_its_own_loader() -> None:
    def make_loaders(seed: int, *sizes: int) -> dict[str, DataLoader[Any]]:
        return {
            name: DataLoader(make_dataset(21, seed + size), size, drop_last=True)
            for name, size in zip("ab", sizes, strict=True)
        }

    result = run(
        data=make_loaders(0, 10, 20), validation=make_loaders(50, 4, 6), test=make_loaders(90, 1, 1)
    )
    assert read_numbers(result, "train") == {"a": (10, 20), "b": (20, 20)}
    assert read_numbers(result, "validation") == {"a": (4, 20), "b": (6, 18)}
    assert read_numbers(result, "test")["a"] == (1, 21)


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_pooled_training_has_the_loader_of_most_items_and_mixes_the_sites(order: str) -> None:
    def count_mixed_batches(network: nn.Module, loader: Any, round: object) -> dict[str, int]:
        mixed = sum(len(labels.unique()) == 2 for _, labels in loader)
        return {"largest": count_batches(network, loader)["largest"], "items": mixed}

    loaders = {
        name: DataLoader(
            TensorDataset(make_dataset(size, size)[:][0], torch.full([size], k)), batch
        )
        for k, (name, size, batch) in enumerate([("a", 80, 2), ("b", 120, 40)])
    }
    data = {name: loaders[name] for name in order}
    result = run(
        data=data, method="pooled", train=count_mixed_batches, validation=0, test=make_dataset(9)
    )
    assert [*read_numbers(result, "train").values()] == [(40, 5)]


@pytest.mark.slow
def test_runs_of_a_comparison_keep_the_batch_size_of_the_loader() -> None:
    result = p2pftl.compare(
        model=nn.Linear(8, 2),
        data=make_sites(batch_size=33),
        validation=0,
        test=make_dataset(9),
        train=count_batches,
        methods=["fedavg", "pooled"],
        rounds=1,
        seeds=1,
        quiet=True,
    )
    assert read_numbers(p2pftl.open(result.path / "fedavg/seed-1"), "train")["b"] == (33, 100)
    pooled = read_numbers(p2pftl.open(result.path / "pooled/seed-1"), "train")
    assert [*pooled.values()] == [(33, 165)]


@pytest.mark.parametrize(
    "make_data",
    [
        lambda data: DataLoader(data, 8, sampler=RandomSampler(data, replacement=True)),
        lambda data: DataLoader(data, 8, sampler=RandomSampler(data, num_samples=10)),
        lambda data: DataLoader(data, 64, drop_last=True),  # more than a twin's part
    ],
)
def test_loader_that_cannot_be_kept_is_refused(make_data: Callable[[Any], Any]) -> None:
    with pytest.raises(P2pftlError, match=r"E30[14] data"):
        run(data=make_data(make_dataset(100)), topology={"use": "ring", "twins": 3})


def train(network: nn.Module, loader: Any, round: object = None) -> None:
    optimizer = torch.optim.SGD(network.parameters(), 0.1, momentum=0.9)
    for inputs, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(network(inputs), labels).backward()
        optimizer.step()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("drop_last", [False, slow(True)])
@pytest.mark.parametrize("keys", [{"train": train}, {"training": {"optimizer": "sgd", "lr": 0.1}}])
def test_fedavg_without_validation_equals_a_plain_script(
    keys: dict[str, Any], drop_last: bool
) -> None:
    loaders = make_sites(batch_size=32, drop_last=drop_last)
    network = nn.Sequential(nn.Linear(8, 6), nn.Tanh(), nn.Linear(6, 2))
    result = p2pftl.run(
        model=network,
        data=loaders,
        validation=0,
        test=make_dataset(30),
        method="fedavg",
        rounds=3,
        quiet=True,
        report=False,
        **keys,
    )
    for _ in range(3):
        copies = [copy.deepcopy(network) for _ in loaders]
        for own, loader in zip(copies, loaders.values(), strict=True):
            train(own, loader)
        first, second = (own.state_dict() for own in copies)
        network.load_state_dict({key: (65 * first[key] + 100 * second[key]) / 165 for key in first})
    trained = result.twin("a").model().state_dict()
    torch.testing.assert_close(trained, network.state_dict(), atol=1e-6, rtol=0)
    assert result.summary["status"] == "done"
    assert result.summary["twins"]["a"]["best"] is None


@pytest.mark.parametrize(
    "keys",
    [
        {"stop": {"metric": "loss", "patience": 1}},
        {"evaluate": {"threshold": "youden"}},
        {"validation": make_sites(batch_size=4), "data.validation": 0},
    ],
)
def test_setting_that_needs_validation_data_is_refused_without_them(keys: dict[str, Any]) -> None:
    data = {"a": make_dataset(40, 1), "b": make_dataset(40, 2)}
    with pytest.raises(P2pftlError, match=r"data\.validation"):
        p2pftl.run(model=nn.Linear(8, 2), data=data, quiet=True, **({"validation": 0} | keys))


def test_tuning_is_refused_without_validation_data() -> None:
    tune = {"trials": 2, "values": {"training.lr": [0.1, 0.2]}}
    with pytest.raises(P2pftlError, match="E128 tune"):
        p2pftl.compare(model=nn.Linear(8, 2), data=make_sites(), validation=0, tune=tune)


class Numbered(TensorDataset):
    """Items that each site numbers from 0, with an attribute as a COCO data set has one."""

    def __init__(self, count: int, seed: int) -> None:
        super().__init__(make_dataset(count, seed).tensors[0], torch.arange(count))
        self.score = seed


def test_evaluate_gets_one_site_at_a_time_and_scores_are_weighted_means() -> None:
    def evaluate(network: nn.Module, loader: Any) -> dict[str, float | None]:
        ids = torch.cat([ids for _, ids in loader])
        score = loader.dataset.score
        only_b = score if score == 5 else None
        return {"distinct": len(ids.unique()) / len(ids), "score": score, "only_b": only_b}

    result = run(
        data=make_sites(batch_size=8),
        validation=0,
        test={"a": Numbered(30, 1), "b": Numbered(10, 5)},
        evaluate=evaluate,
        monitor={"distinct": "max", "score": "max", "only_b": "max"},
    )
    scores = result.summary["twins"]["a"]["test"]
    assert (scores["distinct"], scores["score"], scores["only_b"]) == (1, 2, 5)


def make_remembering_network() -> nn.Module:
    network = nn.Sequential(nn.Linear(8, 2), nn.BatchNorm1d(2))
    network.sizes = []
    network.generator = random.Random(1)
    return network


def change_running_mean(network: nn.Module) -> float:
    nn.functional.batch_norm(
        torch.ones(2, 2), network[1].running_mean, torch.ones(2), training=True
    )
    return network[1].running_mean.sum()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "change",
    [
        lambda network: network[0].bias.data.add_(1).sum(),
        change_running_mean,
        lambda network: network.sizes.append(1) or len(network.sizes),
        lambda network: network.generator.random(),
        lambda network: (network.training, network.train())[0],
        lambda network: (network(torch.ones(2, 8)).sum(), network.double())[0],
        lambda network: network.pop(1).weight.sum(),
    ],
    ids=["weight", "statistic", "list", "generator", "mode", "type", "layer"],
)
def test_evaluate_that_changes_its_network_affects_no_other_site(change) -> None:
    def evaluate(network: nn.Module, loader: Any) -> dict[str, float | None]:
        return {"a": None, "b": None} | {"ab"[loader.dataset.score]: float(change(network))}

    result = run(
        model=make_remembering_network,
        data=make_sites(batch_size=8),
        validation=0,
        test={"a": Numbered(30, 0), "b": Numbered(10, 1)},
        evaluate=evaluate,
        monitor={"a": "max", "b": "max"},
    )
    scores = result.summary["twins"]["a"]["test"]
    assert scores["a"] == scores["b"] is not None


def test_sites_share_one_copy_of_a_network_that_evaluate_leaves_alone(monkeypatch) -> None:
    networks = []
    evaluate_site = user_loop._evaluate_site

    def note_network(function, model, network, *others):
        networks.append(network)
        return evaluate_site(function, model, network, *others)

    monkeypatch.setattr(user_loop, "_evaluate_site", note_network)
    sites = {"a": Numbered(30, 0), "b": Numbered(10, 1)}
    run(model=make_remembering_network, data=make_sites(batch_size=8), validation=0, test=sites)
    assert len(networks) == 2 * len({*networks}) > 0


def test_named_numbers_of_train_reach_curves_summary_report_and_trackers() -> None:
    def report_numbers(network: nn.Module, loader: Any, round: Any) -> Mapping[str, object]:
        return {"loss": torch.tensor(0.5), "dp/epsilon": 2.0 * round.number, "skipped": None}

    result = run(data=make_sites(batch_size=8), train=report_numbers, rounds=2, report=True)
    curve = result.curves.query("split == 'train' and twin == 'a' and metric == 'dp/epsilon'")
    assert list(curve["value"]) == [2, 4]
    assert result.summary["twins"]["a"]["train"] == {"loss": 0.5, "dp/epsilon": 4}
    assert "Training dp/epsilon" in (result.path / "report.html").read_text(encoding="utf-8")
    assert "training_dp_epsilon" in result.figures
    builder = CurveBuilder()
    events = (event for _, event in read_events(result.path / EVENTS_FILE))
    points = [point for event in events for point in builder.add_event(event)]
    assert any("epsilon" in point.name and point.value == 4 for point in points)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("returned", [{"name": "text"}, {"losses": torch.ones(2)}, {1: 2}, (1, 2)])
def test_train_that_returns_other_than_numbers_is_refused(returned: object) -> None:
    with pytest.raises(P2pftlError, match="E140"):
        run(data=make_sites(batch_size=8), train=lambda network, loader, round: returned)


@dataclass
class Record:
    features: Tensor


def draw(seed: int) -> Tensor:
    return torch.randn(8, generator=torch.Generator().manual_seed(seed))


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "make_item",
    [
        lambda seed: {"img": draw(seed), "seg": torch.zeros(8)},
        lambda seed: (draw(seed), {"boxes": torch.ones(1, 4)}),
        lambda seed: Record(draw(seed)),
        lambda seed: {"tokens": torch.tensor([seed, 2, 3]), "text": f"report {seed}"},
    ],
    ids=["dictionary", "detection", "object", "small"],
)
@pytest.mark.parametrize("first_test_seed", [0, 100])
def test_test_set_that_equals_the_training_set_is_noticed_for_any_items(
    make_item: Callable[[int], object], first_test_seed: int
) -> None:
    def make_data(first: int) -> p2pftl.Data:
        return p2pftl.Data([make_item(seed) for seed in range(first, first + 20)], collate_fn=list)

    result = run(
        data=make_data(0),
        test=make_data(first_test_seed),
        topology={"use": "ring", "twins": 2},
        train=lambda network, loader, round: None,
        evaluate=lambda network, loader: {"largest": 1, "items": 1},
    )
    is_noticed = any(one.code == codes.DUPLICATE_IMAGE for one in result.findings)
    assert is_noticed == (first_test_seed == 0)


def test_twin_whose_function_makes_no_progress_is_named_in_the_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("p2pftl.core.utils.progress.STALL_SECONDS", 0.2)
    monkeypatch.setattr("p2pftl.experiments.runner.stalled_functions.POLL_SECONDS", 0.05)
    is_named = threading.Event()

    def notice(record: logging.LogRecord) -> bool:
        if record.getMessage().startswith("b: "):
            is_named.set()
        return True

    def wait_until_named(network: nn.Module, loader: Any, round: Any) -> None:
        assert round.twin != "b" or is_named.wait(60)

    logger = logging.getLogger("p2pftl.experiments.runner.stalled_functions")
    monkeypatch.setattr(logger, "filters", [notice])
    result = run(data=make_sites(batch_size=8), train=wait_until_named)
    assert "b: training.function has taken no batch" in (result.path / "p2pftl.log").read_text()


def test_steps_of_a_loader_without_shuffling_go_on_in_the_next_round() -> None:
    def report_ids(network: nn.Module, loader: Any, round: object) -> dict[str, Tensor]:
        assert loader.drop_last
        ids = torch.cat([ids for _, ids in loader])
        return {"first": ids[0], "last": ids[-1]}

    data = {name: DataLoader(Numbered(16, 1 + k), 3, drop_last=True) for k, name in enumerate("ab")}
    keys = {"validation": 0, "test": make_dataset(9), "training": {"steps": 2}, "rounds": 3}
    curves = run(data=data, train=report_ids, **keys).curves
    values = curves.query("split == 'train' and twin == 'a'")["value"]
    assert list(values) == [0, 5, 6, 11, 12, 2]


def test_tiny_score_and_infinite_number_are_not_lost() -> None:
    result = run(
        data=make_sites(batch_size=8),
        train=lambda network, loader, round: {"epsilon": float("inf")},
        evaluate=lambda network, loader: {"error": 1.5e-7},
        monitor={"error": "min"},
        report=True,
    )
    assert result.headline.value == pytest.approx(1.5e-7)
    assert list(result.curves.query("metric == 'epsilon'")["value"]) == [float("inf")] * 2
    assert result.summary["twins"]["a"]["train"] == {"epsilon": None}


def test_common_test_set_is_evaluated_only_as_a_whole() -> None:
    result = run(
        data=make_sites(batch_size=8),
        validation=0,
        test=Numbered(33, 3),
        evaluate=lambda network, loader: {"score": loader.dataset.score},
        monitor={"score": "max"},
        report=True,
    )
    assert result.headline.value == 3
    assert not {"E832", "E833", "E844"} & {one.code for one in result.findings}

"""Test runs with the user's own functions `train` and `evaluate`."""

import copy
import runpy
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader, TensorDataset
from typer.testing import CliRunner

import p2pftl
from p2pftl.errors import P2pftlError
from p2pftl.learning.networks.model_file import read_card
from p2pftl.policies import TrainingRound
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.experiments.api import Net, make_sites

EXAMPLES = Path(__file__).parents[3] / "examples" / "projects"
SIZES = {"a": 24, "b": 40, "c": 16}
RECORDS: list[Any] = []
SYNTHETIC = {
    "topology": {"use": "complete", "twins": 2},
    "data": {"use": "synthetic_ct", "task": "ggo", "patients": 20, "slices": 1, "split": "iid"},
}


class TwoInputs(nn.Module):
    """A regression network that p2pftl could not call, since it takes two arguments."""

    def __init__(self, out_features: int = 1) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh())
        self.head = nn.Linear(6, out_features)
        self.register_buffer("mask", torch.tensor([0.0, -torch.inf]))

    def forward(self, values: Tensor, offset: Tensor) -> Tensor:
        return self.head(self.body(values)).squeeze(1) + offset


def make_rows(count: int, seed: int) -> TensorDataset:
    values = torch.randn(count, 5, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(values[:, :4], values[:, 4], values.sum(1))


def make_optimizer(network: nn.Module) -> tuple[Any, Any]:
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1, momentum=0.9)
    return optimizer, LinearLR(optimizer, start_factor=0.2, total_iters=6)


def train_one_epoch(network: nn.Module, loader: Any, optimizer: Any, scheduler: Any) -> Tensor:
    network.train()
    for values, offset, target in loader:
        optimizer.zero_grad()
        loss = (network(values, offset) - target).square().mean()
        loss.backward()
        optimizer.step()
    scheduler.step()
    return loss


def train(network: nn.Module, loader: Any, round: TrainingRound) -> Tensor:
    optimizer, scheduler = make_optimizer(network)
    round.keep(optimizer, scheduler)
    return train_one_epoch(network, loader, optimizer, scheduler)


def evaluate(network: nn.Module, loader: Any) -> dict[str, Tensor]:
    errors = torch.cat([network(values, offset) - target for values, offset, target in loader])
    return {"mae": errors.abs().mean()}


def make_objects(**changes: Any) -> dict[str, Any]:
    return {
        "model": TwoInputs,
        "data": {name: make_rows(size, size) for name, size in SIZES.items()},
        "validation": {name: make_rows(6, size + 1) for name, size in SIZES.items()},
        "test": make_rows(20, 0),
        "train": train,
        "evaluate": evaluate,
        "monitor": {"mae": "min"},
        "report": False,
        "quiet": True,
    } | changes


def run_own(**changes: Any) -> p2pftl.Run:
    return p2pftl.run(**make_objects(**{"seed": 1, "rounds": 2, "force": True, **changes}))


@pytest.fixture(autouse=True)
def forget_records() -> None:
    RECORDS.clear()


@pytest.mark.slow
def test_fedavg_with_own_loop_equals_a_plain_script() -> None:
    def train_in_order(network: nn.Module, loader: Any, round: TrainingRound) -> Tensor:
        return train(network, DataLoader(loader.dataset, 8), round)

    torch.manual_seed(0)
    server = TwoInputs()
    run = run_own(model=server, train=train_in_order, method="fedavg", rounds=4)

    clients = {name: copy.deepcopy(server) for name in SIZES}
    optimizers = {name: make_optimizer(client) for name, client in clients.items()}
    for _ in range(4):
        for name, size in SIZES.items():
            clients[name].load_state_dict(server.state_dict())
            train_one_epoch(clients[name], DataLoader(make_rows(size, size), 8), *optimizers[name])
        mean = {
            key: sum(clients[name].state_dict()[key] * size for name, size in SIZES.items()) / 80
            for key in server.state_dict()
        }
        server.load_state_dict(mean)
    saved = load_file(run.path / "models/b.safetensors")
    assert saved.keys() == {key for key in mean if "num_batches" not in key}
    for key, tensor in saved.items():
        torch.testing.assert_close(tensor, mean[key], atol=1e-6, rtol=0)
    with torch.no_grad():
        expected = evaluate(server.eval(), DataLoader(make_rows(20, 0), 16))["mae"]
    assert run.headline.value == pytest.approx(float(expected), abs=1e-5)
    assert not run.headline.metric.higher_is_better
    network = run.twin("b").model()
    assert isinstance(network, TwoInputs)
    with pytest.raises(P2pftlError, match="E620"):
        run.twin("b").predict(torch.zeros(2, 4))
    with pytest.raises(P2pftlError, match="E620"):
        run.twin("b").export()


class Jittered(TensorDataset):
    def __getitem__(self, index: int) -> Any:
        values, offset, target = super().__getitem__(index)
        return values + 0.1 * torch.randn(4), offset, target


@pytest.mark.slow
@pytest.mark.parametrize(
    "executor", ["local", pytest.param("ray", marks=[pytest.mark.slow, pytest.mark.ray])]
)
def test_run_with_an_outage_has_the_same_digest_after_a_resume(executor: str) -> None:
    data = {name: Jittered(*make_rows(size, size).tensors) for name, size in SIZES.items()}
    outage = {"kind": "outage", "twin": "b", "at": 2, "until": 3, "unit": "rounds"}
    whole = run_own(data=data, incidents=[outage], rounds=5, out="whole")
    start = run_own(data=data, incidents=[outage], rounds=3, out="resumed", executor=executor)
    resumed = p2pftl.run(start.path, **make_objects(data=data), rounds=5, executor=executor)
    assert resumed.summary["digest"] == whole.summary["digest"]
    for name in SIZES:
        first, second = (
            load_file(one.path / f"models/{name}.safetensors") for one in (whole, resumed)
        )
        torch.testing.assert_close(first, second, atol=0, rtol=0)


def test_each_twin_keeps_its_own_state_and_gets_a_new_network_and_order() -> None:
    def record(network: nn.Module, loader: Any, round: TrainingRound) -> None:
        state = {"calls": 0, "total": torch.zeros(())}
        round.keep(state)
        state["calls"] += 1
        state["total"] += round.number
        assert not hasattr(network, "mark")
        network.mark = round.twin
        assert loader.batch_size == 5
        rows = torch.cat([target for _, _, target in loader]).tolist()
        RECORDS.append((round.twin, round.number, state["calls"], int(state["total"]), rows))

    run_own(train=record, rounds=3, training={"epochs": 2, "batch": 5})
    assert sorted(one[:4] for one in RECORDS) == [
        (name, number, number, total) for name in SIZES for number, total in enumerate((1, 3, 6), 1)
    ]
    orders = defaultdict(set)
    for name, *_, rows in RECORDS:
        size = SIZES[name]
        assert sorted(rows) == sorted(make_rows(size, size).tensors[2].tolist() * 2)
        orders[name] |= {tuple(rows[:size]), tuple(rows[size:])}
    assert {len(own) for own in orders.values()} == {6}


def test_own_loop_gets_the_training_settings_of_its_twin() -> None:
    def record(network: nn.Module, loader: Any, round: TrainingRound) -> None:
        RECORDS.append((round.twin, round.lr, [len(batch[0]) for batch in loader]))

    twins = {"a": {"training": {"steps": 2, "batch": 3, "lr": 0.5}}}
    run_own(train=record, twins=twins, rounds=1, training={"lr": 0.1})
    assert sorted(RECORDS) == [("a", 0.5, [3, 3]), ("b", 0.1, [16, 16, 8]), ("c", 0.1, [16])]


def test_kept_optimizer_takes_a_new_rate_and_otherwise_continues_with_its_own() -> None:
    def record(network: nn.Module, loader: Any, round: TrainingRound) -> None:
        by_round = torch.optim.SGD(network.parameters(), 1 / round.number)
        by_hand = torch.optim.SGD(network.parameters(), 1.0)
        round.keep(by_round, by_hand)
        if round.twin == "a":
            RECORDS.append([one.param_groups[0]["lr"] for one in (by_round, by_hand)])
        by_hand.param_groups[0]["lr"] /= 4

    run_own(train=record, rounds=3)
    assert RECORDS == [[1, 1], [1 / 2, 1 / 4], [1 / 3, 1 / 16]]


def test_transfer_policy_freezes_layers_and_their_statistics_in_an_own_loop() -> None:
    def train_and_record(network: TwoInputs, loader: Any, round: TrainingRound) -> None:
        train(network, loader, round)
        RECORDS.append(network.body[1].running_mean)

    start = TwoInputs()
    run = run_own(model=start, train=train_and_record, transfer="head")
    saved = load_file(run.path / "models/a.safetensors")
    changed = {key for key in saved if not torch.equal(saved[key], start.state_dict()[key])}
    assert changed == {"head.weight", "head.bias"}
    assert not torch.cat(RECORDS).any()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("has_backbone", [False, True])
def test_run_names_the_feature_cache_only_if_frozen_layers_fill_it(
    has_backbone: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("P2PFTL_CACHE", str(tmp_path / "cache"))
    backbone = [nn.Linear(4, 4), nn.Tanh()] if has_backbone else []
    network = nn.Sequential(*backbone, nn.Linear(4, 2))
    data = {
        name: TensorDataset(make_rows(size, size).tensors[0], torch.arange(size) % 2)
        for name, size in SIZES.items()
    }
    p2pftl.run(
        model=network, data=data, transfer="head", rounds=1, seed=1, executor="local", report=False
    )
    assert any(tmp_path.glob("cache/features/*/*")) == has_backbone
    assert ("p2pftl cache" in " ".join(capsys.readouterr().out.split())) == has_backbone


def test_sites_with_own_test_sets_are_scored_within_sites() -> None:
    def count_items(network: nn.Module, loader: Any) -> dict[str, int]:
        return {"items": len(loader.dataset)}

    test = {name: make_rows(10, size + 2) for name, size in SIZES.items()}
    run = run_own(test=test, evaluate=count_items, monitor={"items": "max"})
    assert run.headline.value == 10
    assert run.summary["mean"]["items"] == 10  # the mean of three sites
    assert "E832" not in {finding.code for finding in run.findings}


def test_twin_with_an_infinite_score_is_named_in_a_warning() -> None:
    def mark(network: TwoInputs, loader: Any, round: TrainingRound) -> None:
        network.head.bias.data.fill_(round.twin == "b")

    def invert(network: TwoInputs, loader: Any) -> dict[str, Tensor]:
        return {"mae": 1 / (1 - network.head.bias)}

    run = run_own(train=mark, evaluate=invert, method="local")
    (finding,) = [one for one in run.findings if one.code == "E844"]
    assert finding.is_grave
    assert " b " in finding.text


def test_layers_name_the_head_of_a_network_that_registers_it_first() -> None:
    def build() -> nn.Module:
        network = TwoInputs()
        body = network.body
        del network.body
        network.body = body
        return network

    run = run_own(model={"use": build, "layers": ["body", "head"]}, transfer="head")
    assert run.twin("a").card["head_tensors"] == ["head.weight", "head.bias"]


def test_network_of_a_custom_task_keeps_its_default_number_of_outputs() -> None:
    data = p2pftl.Data(make_rows(90, 1), labels=[0, 1, 2] * 30)
    section = {"use": data, "split": "dirichlet"}
    run = run_own(data=section, validation=None, test=None, topology={"twins": 2})
    assert run.twin("ct-01").model().head.out_features == 1


def train_classifier(network: nn.Module, loader: Any, round: TrainingRound) -> None:
    optimizer = torch.optim.SGD(network.parameters(), round.lr)
    for images, labels in loader:
        RECORDS.append(images)
        optimizer.zero_grad()
        nn.functional.cross_entropy(network(images), labels).backward()
        optimizer.step()


@pytest.mark.slow
def test_own_loop_on_built_in_data_gets_the_inputs_on_which_the_network_is_scored() -> None:
    class Probe(nn.Sequential):
        def __init__(self) -> None:
            super().__init__(nn.AdaptiveAvgPool2d(4), nn.Flatten(), nn.Linear(16, 2))

    model = {"use": Probe, "mean": [-10.0], "std": [1.0]}
    training = {"steps": 3, "lr": 0.001}
    settings = {"model": model, "training": training, "rounds": 1, "report": False}
    run = p2pftl.run(SYNTHETIC, train=train_classifier, **settings)
    assert len(RECORDS) == 6
    assert 10 <= torch.cat(RECORDS).min() < torch.cat(RECORDS).max() <= 11
    assert "auroc" in run.summary["mean"]


@pytest.mark.parametrize(
    "settings",
    [
        {"privacy": {"epsilon": 3}},
        {"method": "scaffold"},
        {"method": "fedprox"},
        {"method": "def_kt"},
        {"training": {"rescan": 1}},
        {"training": {"schedule": "cosine"}},
    ],
    ids=str,
)
def test_settings_that_need_the_built_in_loop_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(P2pftlError, match=r"E128.*training.function replaces"):
        p2pftl.run(SYNTHETIC, train=train_classifier, rounds=2, **settings)


def fail(*arguments: object) -> None:
    raise KeyError("Jane " + "Doe")


def change_body(network: TwoInputs, loader: Any, round: TrainingRound) -> None:
    network.body[0].weight.data += 1


def keep_twice(network: nn.Module, loader: Any, round: TrainingRound) -> None:
    for one in make_optimizer(network):
        round.keep(one)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"train": None}, "E128.*training.function"),
        ({"evaluate": None, "monitor": None}, "E333.*`evaluate`"),
        ({"monitor": None}, "monitor"),
        ({"model": "compact"}, "E128.*own network"),
        ({"method": "gossip_lda"}, "E128"),
        ({"train": fail}, r"E140 .*training.function: KeyError at test_own_loop.py:\d+"),
        ({"evaluate": fail}, "E140 .*task.evaluate"),
        ({"train": lambda network, loader, round: network}, "E140.*returns a TwoInputs"),
        ({"train": keep_twice}, "E140.*once in each round"),
        ({"train": lambda network, loader, round: round.keep({"a": fail})}, "E140.*no pickle"),
        ({"train": change_body, "transfer": "head"}, "E140.*body.0.weight, which is frozen"),
        ({"train": lambda network, loader, round: round.keep(network.head)}, "E140.*undo"),
        ({"training": {"lr": 0.3}}, "E140.*round.lr"),
        ({"evaluate": lambda *_: 0.5}, "E140.*returns a float"),
        ({"evaluate": lambda *_: {"mae": 1, "loss": 2}}, "E140.*mae and loss"),
        ({"evaluate": lambda *_: {"mae": torch.ones(2)}}, "E140.*single number"),
    ],
)
def test_mistake_in_own_functions_gets_one_error(changes: dict[str, Any], error: str) -> None:
    with pytest.raises(P2pftlError, match=error) as raised:
        run_own(**changes)
    assert "Doe" not in str(raised.value)
    for file in Path().rglob("*"):
        assert file.is_dir() or b"Jane Doe" not in file.read_bytes()


@pytest.mark.slow
def test_text_of_an_exception_is_only_in_the_traceback_that_the_user_asks_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    source = (EXAMPLES / "table.py").read_text()
    Path("table.py").write_text(source.replace("round.lr,", "{}['Jane ' + 'Doe'],"))
    Path("table.yaml").write_text((EXAMPLES / "table.yaml").read_text())
    for debug in ("", "1"):
        monkeypatch.setenv("P2PFTL_DEBUG", debug)
        command = ["run", "table.yaml", "--executor=local", "--no-report", f"--out=run{debug}"]
        result = CliRunner().invoke(app, command)
        assert result.exit_code == 2
        assert ("Jane Doe" in result.output) == bool(debug)


def test_diverged_own_training_is_rejected_and_does_not_reach_the_neighbours() -> None:
    def diverge(network: TwoInputs, loader: Any, round: TrainingRound) -> None:
        train(network, loader, round)
        if round.twin == "a":
            network.head.bias.data.fill_(torch.nan)

    run = run_own(train=diverge)
    assert run.summary["status"] == "degraded"
    assert load_file(run.path / "models/b.safetensors")["head.bias"].isfinite().all()


class WithStep(Net):
    def training_step(self, batch: Any, index: int) -> None: ...


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("model", [WithStep, lambda: nn.Sequential(WithStep())])
def test_training_step_is_refused_unless_the_user_gives_a_training_function(model: Any) -> None:
    start = partial(p2pftl.run, model=model, data=make_sites(), rounds=1, report=False)
    with pytest.raises(P2pftlError, match=r"(?s)E128 model: .*training_step.*Trainer.*\.fit"):
        start(out="refused")
    assert start(train=train_classifier).summary["status"] == "done"


@pytest.mark.slow
def test_compare_orders_methods_by_the_direction_of_the_monitored_number() -> None:
    arguments = make_objects(methods=["fedavg", "pooled"], seeds=2, rounds=2)
    del arguments["report"]
    table = p2pftl.compare(**arguments).table.query("metric == 'mae'")
    assert {*table["variant"]} == {"fedavg", "pooled"}
    assert table["mean"].between(0, 3).all()


@pytest.mark.slow
def test_table_example_runs_from_its_scenario_file_and_writes_a_report() -> None:
    run = p2pftl.run(EXAMPLES / "table.yaml", quiet=True)
    assert run.headline.value < 0.6  # the mean of all rows is wrong by 2.2
    assert "mae" in (run.path / "report.html").read_text()
    audit = CliRunner().invoke(app, ["audit", str(run.path), "--trust"])
    assert audit.exit_code == 2
    assert "E632" in audit.output


@pytest.mark.filterwarnings("ignore:::lightning", "ignore:::monai")
@pytest.mark.parametrize(
    ("name", "bound"),
    [("classifier", 0.95), slow("monai_segmentation", 0.6), slow("lightning_module", 0.2)],
)
def test_example_project_learns(name: str, bound: float) -> None:
    if name.startswith("monai"):
        pytest.importorskip("monai")
    headline = runpy.run_path(str(EXAMPLES / f"{name}.py"), run_name="__main__")["run"].headline
    assert headline.metric.is_better(headline.value, bound)


@pytest.mark.parametrize("file", sorted(EXAMPLES.glob("*.py")), ids=lambda file: file.stem)
def test_example_project_has_at_most_20_lines_for_p2pftl(file: Path) -> None:
    project, _, own = file.read_text().partition("# Everything below is specific to p2pftl.")
    assert "p2pftl." not in project
    scenario = file.with_suffix(".yaml")
    own += scenario.read_text() if scenario.exists() else ""
    lines = [line for line in map(str.strip, own.splitlines()) if line and line[0] != "#"]
    assert 0 < len(lines) < 20  # one more imports p2pftl


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the written bytes")
def test_local_run_without_checkpoints_writes_nothing_large_but_each_model_file_once() -> None:
    before = psutil.Process().io_counters().write_chars
    run = p2pftl.run(
        model=nn.Linear(1000, 1000),
        data={site: (torch.randn(10, 1000), torch.zeros(10)) for site in "ab"},
        train=lambda network, loader, round: network.weight.data.add_(1).mean(),
        evaluate=lambda network, loader: {"mean": network.weight.mean()},
        monitor={"mean": "max"},
        method="fedavg",
        rounds=3,
        checkpoint={"seconds": None},
        quiet=True,
        report=False,
    )
    written = psutil.Process().io_counters().write_chars - before
    files = [*run.path.rglob("*.safetensors")]
    assert written == pytest.approx(sum(file.stat().st_size for file in files), rel=0.1)
    assert all(read_card(file)["caveats"] for file in files)


@pytest.mark.parametrize(
    ("executor", "compute", "threads"),
    [
        ("local", {}, 1),
        ("local", {"threads": 3}, 3),
        pytest.param("ray", {"threads": 3}, 3, marks=[pytest.mark.slow, pytest.mark.ray]),
    ],
)
def test_twins_train_and_score_with_the_stated_threads(
    executor: Any, compute: dict[str, int], threads: int
) -> None:
    run = p2pftl.run(
        model=nn.Linear(4, 1),
        data={site: make_rows(10, seed) for seed, site in enumerate("ab")},
        train=lambda network, loader, round: {"threads": torch.get_num_threads()},
        evaluate=lambda network, loader: {"threads": torch.get_num_threads()},
        monitor={"threads": "max"},
        rounds=2,
        compute={"device": "cpu", **compute},
        executor=executor,
        quiet=True,
        report=False,
    )
    curves = run.curves[run.curves.metric == "threads"]
    assert {*curves.split} == {"train", "validation", "test"}
    assert {*curves.value} == {threads}

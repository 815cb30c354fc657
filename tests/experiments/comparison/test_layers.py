"""Every run has the value of the last layer that set it: presets, file, overrides, variant."""

import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import networkx as nx
import pytest
import torch
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from typer.testing import CliRunner

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.experiments.comparison.process_pool import RunProcessPool
from p2pftl.experiments.comparison.run_matrix import RunSpec
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario
from tests.support.cli.app import app
from tests.support.experiments.api import Net, make_sites

Layer = Mapping[str, Any]

BASE = {
    "seed": 1,
    "rounds": 1,
    "topology": {"use": "ring", "twins": 3},
    "data": {"use": "synthetic_ct", "patients": 15, "slices": 1},
}
CHOICES = {
    "method": ["gossip", "gossip_robust", "fedavg", "fedadam", "hybrid", "local"],
    "rounds": [1, 2],
    "topology.use": ["complete", "star"],
    "training.lr": [0.01, 0.02, 0.03],
    "training.batch": [2, 4, 8],
    "training.steps": [1, 2],
    "training.loss": ["balanced", "cross_entropy"],
    "links.latency": [0.1, 0.2],
    "data.test": [0.2, 0.3],
}
ROBUST_PRESETS = {"training.steps": 5, "training.loss": "balanced"}
LAYERS = st.fixed_dictionaries(
    {}, optional={key: st.sampled_from(values) for key, values in CHOICES.items()}
)


@pytest.fixture(autouse=True)
def own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def nest(layer: Layer, base: Layer | None = None) -> dict[str, Any]:
    """Return dotted keys as nested mappings, merged into `base`."""
    nested: dict[str, Any] = json.loads(json.dumps(base or {}))
    for key, value in layer.items():
        section, _, name = key.rpartition(".")
        (nested.setdefault(section, {}) if section else nested)[name] = value
    if "topology" in nested:
        nested["topology"]["twins"] = 3  # `use` replaces the whole section
    return nested


def expect(*layers: Layer) -> dict[str, Any]:
    stated = {key: value for layer in layers for key, value in layer.items()}
    return (ROBUST_PRESETS if stated.get("method") == "gossip_robust" else {}) | stated


def read_saved(file: Path, keys: Layer) -> dict[str, Any]:
    saved = yaml.safe_load(file.read_text(encoding="utf-8"))
    paths = {key: key.rpartition(".") for key in keys}
    return {key: saved.get(section, saved)[name] for key, (section, _, name) in paths.items()}


def start(route: str, command: str, file: Path, overrides: Layer, **options: Any) -> None:
    """Call `run` or `compare` from the command line, or from Python with a file or a mapping."""
    if route == "command line":
        words = [f"--{key}={value}" for key, value in options.items()]
        words += [f"--set={key}={value}" for key, value in overrides.items()]
        result = CliRunner().invoke(app, [command, str(file), "--quiet", *words])
        assert result.exit_code != 2, result.output
        return
    scenario = file if route == "file in Python" else yaml.safe_load(file.read_text())
    getattr(p2pftl, command)(scenario, quiet=True, **options, **nest(overrides))


def check_layers(route: str, file_layer: Layer, overrides: Layer, variant: Layer) -> None:
    folder = Path(tempfile.mkdtemp(dir="."))
    file = folder / "layers.yaml"
    variant = {**variant, "links.jitter": 0.01}  # so that it is never the scenario itself
    content = nest(file_layer, BASE) | {"variants": {"own": {}, "changed": nest(variant)}}
    file.write_text(yaml.safe_dump(content), encoding="utf-8")
    for command, options, runs in (
        ("run", {}, {"": (file_layer, overrides)}),
        ("run", {"variant": "changed"}, {"": (file_layer, variant, overrides)}),
        (
            "compare",
            {"seeds": 1},
            {
                "own/seed-1": (file_layer, overrides),
                "changed/seed-1": (file_layer, overrides, variant),
            },
        ),
    ):
        out = folder / "-".join([command, *options])
        try:
            start(route, command, file, overrides, out=out, **options)
        except Saved:
            assert out.is_dir()
        for name, layers in runs.items():
            expected = expect(*layers)
            assert read_saved(out / name / "scenario.yaml", expected) == expected, (command, name)


class Saved(BaseException):
    """Ends a command once its scenarios are saved, past its error handling."""


@pytest.fixture
def only_save(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let runs save their scenario, but not train."""

    def save(folder: Path, text: str) -> None:
        folder.mkdir(parents=True)
        (folder / "scenario.yaml").write_text(text, encoding="utf-8")

    def save_run(scenario: Scenario, out: Path, **_: object) -> None:
        save(out, dump_scenario(scenario))
        raise Saved

    def save_runs(_: RunProcessPool, specs: Sequence[RunSpec], *__: object) -> None:
        for spec in specs:
            save(spec.folder, spec.scenario_text)
        if specs:
            raise Saved

    monkeypatch.setattr("p2pftl.experiments.runner.run.run_scenario", save_run)
    monkeypatch.setattr(RunProcessPool, "execute_runs", save_runs)


ROUTES = ["command line", "file in Python", "mapping in Python"]


@pytest.mark.quick_cases(1)
@pytest.mark.usefixtures("only_save")
@pytest.mark.parametrize("route", ROUTES)
def test_planned_scenario_has_the_value_of_the_last_layer(route: str) -> None:
    settings(max_examples=12)(given(LAYERS, LAYERS, LAYERS)(check_layers))(route)


@pytest.mark.slow_cases(1)
@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES[::-1])  # the command line costs most
def test_scenario_saved_by_a_finished_run_has_the_value_of_the_last_layer(route: str) -> None:
    settings(max_examples=3)(given(LAYERS, LAYERS, LAYERS)(check_layers))(route)


def make_train(rate: float) -> Any:
    def train(network: nn.Module, loader: Any, round: object) -> None:
        optimizer = torch.optim.SGD(network.parameters(), rate)
        for inputs, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(network(inputs), labels).backward()
            optimizer.step()

    return train


@pytest.mark.slow
def test_variant_in_python_replaces_keywords_and_its_result_differs(
    capsys: pytest.CaptureFixture[str],
) -> None:
    inputs = torch.randn(200, 8, generator=torch.Generator().manual_seed(0))
    labels = inputs[:, :4].argmax(1)
    variants = {
        "graph": {"topology": {"use": "complete", "twins": 5}},
        "loop": {"training": {"function": make_train(0.01)}},
        "network": {"model": nn.Sequential(nn.Linear(8, 6), nn.Linear(6, 4))},
        "skew": {"data": {"split": {"use": "dirichlet", "alpha": 0.5}}},
        "batch-0.5": {"training": {"batch": 8}},
        "fedavg": {"method": "fedavg"},
        "fedprox": {"method": "fedprox", "training": {"function": None, "proximal": 0.5}},
    }
    comparison = p2pftl.compare(
        model=nn.Linear(8, 4),
        data=(inputs, labels),
        train=make_train(0.3),
        method="gossip",
        topology={"use": "ring", "twins": 5},
        training={"batch": 16},
        rounds=1,
        variants=variants,
        seeds=1,
        quiet=True,
    )
    losses = comparison.table.query("metric == 'loss'").set_index("variant")["mean"]
    assert list(losses.index) == ["gossip", *variants]
    assert not any(losses[name] == losses["gossip"] for name in variants)
    printed = capsys.readouterr().out
    assert "graph: replaces topology" in printed
    assert "--set" not in printed
    described = json.loads((comparison.path / "compare.json").read_text())["variants"]
    assert described["batch-0.5"] == "training.batch: 8"


def read_planned(call: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    result = p2pftl.compare(**call, model=Net, rounds=1, seeds=1, quiet=True)
    for file in sorted(result.path.glob("*/seed-1/scenario.yaml")):
        yield yaml.safe_load(file.read_text(encoding="utf-8"))


@pytest.mark.slow
def test_graph_of_a_variant_gets_the_names_of_the_datasets() -> None:
    sites = make_sites() | {"west": make_sites()["north"]}
    path = nx.path_graph(["west", "north", "south"])
    variants = {"path": {"topology": path}, "star": {"topology": "star"}}
    saved = list(read_planned({"data": sites, "variants": variants}))
    assert [one["topology"]["use"] for one in saved] == ["complete", "edges", "star"]
    assert all(set(one["topology"]["names"]) == set(sites) for one in saved)


@pytest.mark.slow
def test_each_variant_gets_the_default_rate_of_its_optimizer() -> None:
    variants = {"adam": {"training": {"optimizer": "adam"}}, "scaffold": {"method": "scaffold"}}
    saved = read_planned({"data": make_sites(), "variants": variants})
    rates = {(one["training"]["optimizer"], one["training"]["lr"]) for one in saved}
    assert rates == {("adam", 0.001), ("sgd", 0.05)}


@pytest.mark.slow
def test_tune_keyword_takes_dotted_keys() -> None:
    tune = {"trials": 2, "values": {"training.lr": [0.02, 0.04]}}
    saved = list(read_planned({"data": make_sites(), "methods": ["gossip", "local"], "tune": tune}))
    assert [one["training"]["lr"] in (0.02, 0.04) for one in saved] == [True, True]


@pytest.mark.parametrize(
    "keywords",
    [
        {"rounds": 0},
        {"rouds": 3},
        {"training": {"lr": float("nan")}},
        {"rounds.x": 1},
        {"method": "fedavg", "partners": "all"},
        {"variants": {"a": {"training": {"batch": 0}}}},
    ],
)
@pytest.mark.parametrize("command", ["run", "compare"])
def test_error_in_python_does_not_mention_the_set_option(command: str, keywords: Layer) -> None:
    with pytest.raises(P2pftlError) as caught:
        getattr(p2pftl, command)(BASE, **keywords)
    assert caught.value.where == "keyword argument"
    assert "--set" not in str(caught.value)


def test_methods_and_variants_as_keywords_are_refused_together() -> None:
    with pytest.raises(P2pftlError, match="E613"):
        p2pftl.compare(BASE, methods=["gossip", "fedavg"], variants={"long": {"rounds": 2}})

"""Test that a method's name selects the same scenario in every command and in Python."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.experiments.comparison.methods import load_methods
from p2pftl.experiments.comparison.run_matrix import expand_grid, load_variants
from p2pftl.hospital.live_scenario import make_live_settings
from p2pftl.scenario.load import list_setting_findings, load_scenario
from p2pftl.scenario.methods import METHODS
from p2pftl.scenario.pretraining import pin_pretrained_model
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario
from tests.support.cases import keep_fast
from tests.support.cli.app import app
from tests.support.scenario.scenario_files import write

LDA = {
    "method": "gossip_lda",
    "rounds": 3,
    "model": {"backbone": "compact", "weights": "SYNTHETIC_CT_V1"},
    "knowledge": {"shrink": 0.25},
    "models": "none",
}


class Started(BaseException):
    """Carries the scenario out of a command, past its error handling."""


@pytest.fixture(autouse=True)
def interrupt_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(scenario: Scenario, *_: object, **__: object) -> None:
        raise Started(scenario)

    monkeypatch.setattr("p2pftl.experiments.runner.run.run_scenario", interrupt)
    monkeypatch.setattr("p2pftl.experiments.runner.preview.preview_plan", interrupt)
    monkeypatch.setattr("p2pftl.hospital.rehearsal.run_live_rehearsal", interrupt)


def capture(start: Callable[[], object]) -> Scenario:
    with pytest.raises(Started) as caught:
        start()
    return caught.value.args[0]


def capture_command(*words: object) -> Scenario:
    return capture(lambda: CliRunner().invoke(app, [str(word) for word in words]))


def has_closed_form_head(scenario: Scenario) -> bool:
    return bool(scenario.knowledge and scenario.knowledge.has_closed_form_head)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "method", keep_fast(METHODS, "gossip", "hybrid", "fedavgm", "gossip_universal")
)
def test_method_name_loads_same_scenario_by_every_route(tmp_path: Path, method: str) -> None:
    file = write(tmp_path, **LDA, variants={"v": {"method": method}})
    routes = {
        "run": capture_command("run", file, "--method", method),
        "run --set": capture_command("run", file, "--set", f"method={method}"),
        "plan": capture_command("plan", file, "--method", method),
        "python": capture(lambda: p2pftl.run(file, method=method, out=tmp_path / "run")),
        "variant": load_scenario(file, variant="v"),
        "compare": load_variants(file, ())[-1].scenario,
        "compare --methods": load_methods(file, (), f"gossip_lda,{method}")[-1].scenario,
        "compare --grid": expand_grid(file, (), [f"method={method}"])[0].scenario,
    }
    texts = {
        route: dump_scenario(pin_pretrained_model(replace(scenario, name="s", variants={})))
        for route, scenario in routes.items()
    }
    for route, text in texts.items():
        assert text == texts["run"], route
    assert routes["run"].method == method
    assert has_closed_form_head(routes["run"]) == (method in ("gossip_lda", "local", "pooled"))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ([], (False, 200, True, "balanced")),
        (["rounds=7", "training.loss=cross_entropy"], (False, 7, True, "cross_entropy")),
        (["training={lr: 0.1}"], (False, 200, True, "balanced")),
        (["stop.patience=9"], (False, 200, True, "balanced")),
        (["stop=null"], (False, 30, False, "balanced")),
    ],
)
def test_overrides_win_over_the_presets_of_a_trained_head(
    tmp_path: Path, settings: list[str], expected: tuple[object, ...]
) -> None:
    file = write(tmp_path, **LDA)
    compared = load_methods(file, settings, "fedavg")[0].scenario
    for one in (load_scenario(file, settings, method="fedavg"), compared):
        assert (
            has_closed_form_head(one),
            one.rounds,
            bool(one.stop),
            one.training.loss,
        ) == expected


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"rounds": 9}, (False, 9)),
        ({"knowledge": "lda"}, (True, 3)),
        ({"transfer": "full"}, (False, 3)),
        ({"fine_tune": 1}, (False, 30)),
    ],
)
def test_variant_keys_win_over_its_method(
    tmp_path: Path, keys: dict[str, Any], expected: tuple[bool, int]
) -> None:
    file = write(tmp_path, **LDA, variants={"v": {"method": "fedavg", **keys}})
    scenario = load_scenario(file, variant="v")
    assert (has_closed_form_head(scenario), scenario.rounds) == expected


@pytest.mark.parametrize(
    "setting", ["knowledge=lda", "knowledge.use=lda", "knowledge={use: 'lda'}"]
)
def test_closed_form_head_is_kept_if_it_is_stated_with_the_method(
    tmp_path: Path, setting: str
) -> None:
    scenario = load_scenario(write(tmp_path, **LDA), [setting], method="fedavg")
    assert (has_closed_form_head(scenario), scenario.rounds, scenario.stop) == (True, 3, None)


def test_two_different_methods_for_one_run_are_refused(tmp_path: Path) -> None:
    with pytest.raises(P2pftlError, match="E613"):
        load_scenario(write(tmp_path), ["method=fedprox"], method="fedavg")


def test_file_keeps_its_stated_training_when_a_trained_head_replaces_the_closed_form(
    tmp_path: Path,
) -> None:
    training = {"lr": 0.02, "epochs": 2, "momentum": 0.5, "loss": "cross_entropy"}
    file = write(tmp_path, **LDA | {"rounds": 300}, training=training, evaluate={"every": 2})
    scenario = load_scenario(file, method="fedavg")
    assert {key: getattr(scenario.training, key) for key in training} == training
    assert (scenario.training.steps, scenario.rounds, scenario.evaluate.every) == (None, 300, 2)


def test_notes_name_only_the_keys_that_the_switch_chose(tmp_path: Path) -> None:
    file = write(tmp_path, **LDA)
    command = ["validate", str(file), "--method", "fedavg"]
    assert "rounds 200" in CliRunner().invoke(app, command).output
    note, left_out = list_setting_findings(load_scenario(file, ["rounds=9"], method="fedavg"))
    assert "knowledge" in left_out.text
    assert "stop.patience" in note.text
    assert "rounds" not in note.text
    assert not list_setting_findings(load_scenario(file, method="local"))


def test_fedavg_with_explicit_closed_form_head_gets_a_note(tmp_path: Path) -> None:
    file = write(tmp_path, method="fedavg", transfer="head", knowledge="lda")
    (note,) = list_setting_findings(load_scenario(file, method="fedavg"))
    assert "knowledge: lda" in note.text


def test_live_run_trains_switched_method_without_early_stopping(tmp_path: Path) -> None:
    scenario = capture_command("run", write(tmp_path, **LDA), "--live", "--method", "fedavg")
    values, _ = make_live_settings(scenario)
    assert (values["knowledge"], values["rounds"], values["stop"]) == (None, 30, None)


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("method", METHODS)
def test_saved_scenario_gives_method_same_head(tmp_path: Path, method: str) -> None:
    file = write(tmp_path, **LDA)
    expected = load_scenario(file, method=method)
    file.write_text(dump_scenario(load_scenario(file)))
    found = load_scenario(file, method=method)
    for key in ("knowledge", "transfer"):
        assert getattr(found, key) == getattr(expected, key), key


@pytest.mark.parametrize("method", ["local", "fedavg", "gossip_universal"])
def test_method_switch_keeps_stated_settings_of_inherited_transfer_policy(
    tmp_path: Path, method: str
) -> None:
    file = write(tmp_path, method="universal", transfer={"blocks": 2})
    switched = load_scenario(file, [f"method={method}"])
    assert switched.transfer == load_scenario(file).transfer

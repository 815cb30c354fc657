"""Named methods set their keys, yield to explicit keys, and can replace each other."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import p2pftl
from benchmarks.guard import list_hub_models
from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.experiments.comparison.methods import load_methods
from p2pftl.experiments.comparison.run_matrix import expand_grid, load_variants
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import (
    METHODS,
    describe_method,
    describe_overridden_method,
    identify_method,
)
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_method, dump_scenario
from tests.support.cases import keep_fast, slow
from tests.support.cli.app import app
from tests.support.hub import require_hub_model
from tests.support.scenario.scenario_files import write

SCENARIOS = Path(__file__).parents[2] / "scenarios"


def name_policies(scenario: Scenario) -> tuple[str, str | None]:
    cloud = scenario.cloud and get_policy_name(scenario.cloud.coordinator)
    return get_policy_name(scenario.partners), cloud


@pytest.mark.parametrize(
    ("method", "keys"),
    [
        ("gossip", {}),
        ("fedavg", {"partners": "none", "cloud": "fedavg"}),
        ("fedprox", {"partners": "none", "cloud": "fedavg", "training": {"proximal": 0.01}}),
        ("scaffold", {"partners": "none", "cloud": "fedavg", "algorithm": "scaffold"}),
        ("clustered", {"partners": "none", "cloud": "clustered"}),
        ("local", {"partners": "none"}),
        ("pooled", {"partners": "none", "pooled": True}),
    ],
)
def test_method_preset_equals_its_explicit_settings(
    tmp_path: Path, method: str, keys: dict[str, Any]
) -> None:
    by_name = load_scenario(write(tmp_path, method=method))
    by_keys = load_scenario(write(tmp_path, **keys))
    assert dump_scenario(by_name).replace(f"method: {method}", "method: null") == dump_scenario(
        by_keys
    )


@pytest.mark.parametrize("method", METHODS)
def test_every_method_preset_loads_is_identified_and_round_trips(
    tmp_path: Path, method: str
) -> None:
    scenario = load_scenario(write(tmp_path, method=method))
    assert identify_method(dump_method(scenario)) == method
    (tmp_path / "resolved.yaml").write_text(dump_scenario(scenario))
    assert load_scenario(tmp_path / "resolved.yaml") == scenario


@pytest.mark.parametrize("former", keep_fast(METHODS, "gossip"))
def test_switching_method_removes_settings_specific_to_previous_method(
    tmp_path: Path, former: str
) -> None:
    """The resolved file spells out every key of the former method."""
    resolved = tmp_path / "resolved.yaml"
    resolved.write_text(dump_scenario(load_scenario(write(tmp_path, method=former))))
    for method in ("gossip", "fedavg"):
        shared = dict(METHODS[former].conditions)
        if shared.pop("knowledge", None):  # a trained head replaces the closed-form head
            shared["training"] = shared.get("training", {}) | {"loss": "balanced"}
        expected = dump_method(load_scenario(write(tmp_path, method=method, **shared)))
        assert dump_method(load_scenario(resolved, method=method)) == expected


def test_partial_section_sets_parameters_of_method_preset_policy(tmp_path: Path) -> None:
    file = write(tmp_path, method="fedprox", cloud={"every": 2})
    scenario = load_scenario(file, ["training.proximal=0.5"])
    assert name_policies(scenario) == ("none", "fedavg")
    assert (scenario.cloud.every, scenario.training.proximal) == (2, 0.5)
    assert not describe_overridden_method(dump_method(scenario))


def test_zero_proximal_weight_is_never_ignored(tmp_path: Path) -> None:
    zero = ["training.proximal=0"]
    assert load_scenario(write(tmp_path, method="fedprox"), zero).training.proximal == 0


@pytest.mark.parametrize(
    ("keys", "changes", "overrides", "expected"),
    [
        ({"training": {"proximal": 0.5}}, {"method": "fedprox"}, [], 0.5),
        ({"training": {"proximal": 0}}, {"method": "fedprox"}, [], 0.01),
        ({"method": "fedprox"}, {"method": "fedprox"}, ["training.proximal=0.3"], 0.3),
    ],
)
def test_proximal_weight_after_method_switch(
    tmp_path: Path,
    keys: dict[str, Any],
    changes: dict[str, Any],
    overrides: list[str],
    expected: float,
) -> None:
    file = write(tmp_path, **keys, variants={"a": changes})
    assert load_scenario(file, overrides, variant="a").training.proximal == expected


def test_fedprox_keeps_proximal_term_with_another_transfer_policy(tmp_path: Path) -> None:
    scenario = load_scenario(write(tmp_path, method="fedprox", transfer="head"))
    assert scenario.transfer.trains_only_head
    assert scenario.training.proximal == 0.01
    assert identify_method(dump_method(scenario)) == "fedprox"


def test_explicit_setting_overrides_method_preset_and_plan_warns(tmp_path: Path) -> None:
    file = write(tmp_path, method="fedavg", partners="all")
    assert name_policies(load_scenario(file)) == ("all", "fedavg")
    printed = CliRunner().invoke(app, ["plan", str(file)], env={"COLUMNS": "200"}).output
    assert "warning E843 method: fedavg" in printed
    assert "hybrid (partners: all, cloud: fedavg)" in printed


def test_switching_method_keeps_shared_settings_and_drops_method_specific_ones(
    tmp_path: Path,
) -> None:
    file = write(
        tmp_path,
        partners={"use": "random", "k": 1},
        cloud={"use": "fedavgm", "every": 3, "wait": 7},
        transfer="head",
        incidents=[{"kind": "outage", "twin": name, "at": 1} for name in ("cloud", "ct-01")],
    )
    gossip, fedavg, local = (
        row.scenario for row in load_methods(file, ["cloud.deadline=5"], "gossip,fedavg,local")
    )
    assert [name_policies(each) for each in (gossip, fedavg, local)] == [
        ("random", None),
        ("none", "fedavg"),
        ("none", None),
    ]
    assert (fedavg.cloud.every, fedavg.cloud.wait, fedavg.cloud.deadline) == (1, 7, 5)
    assert [len(each.incidents) for each in (gossip, fedavg, local)] == [1, 2, 1]
    for each in (gossip, fedavg, local):
        assert get_policy_name(each.transfer) == "head"


@pytest.mark.parametrize(
    "setting", ["partners=all", "method=local", "cloud=clustered", "pooled=true"]
)
def test_cli_override_cannot_turn_compared_method_into_another_method(
    tmp_path: Path, setting: str
) -> None:
    file = write(tmp_path, variants={"fedprox": {"method": "fedprox"}})
    rows = [*load_methods(file, [setting], "gossip,fedavg"), load_variants(file, [setting])[-1]]
    for row in rows:
        assert identify_method(dump_method(row.scenario)) == row.name


def test_cli_override_applies_to_all_variants_using_that_policy(tmp_path: Path) -> None:
    variants = {"lda": {"method": "fedavg", "knowledge": "lda"}, "local": {"method": "local"}}
    file = write(tmp_path, method="gossip_lda", variants=variants)
    rows = load_variants(file, ["knowledge.shrink=0.25"])
    assert [row.scenario.knowledge.shrink for row in rows] == [0.25] * 3


def test_cli_override_takes_precedence_over_method_preset_in_single_run(tmp_path: Path) -> None:
    incidents = [{"kind": "outage", "twin": name, "at": 1} for name in ("cloud", "ct-01", "ct-02")]
    file = write(
        tmp_path, method="fedavg", incidents=incidents, variants={"v": {"method": "local"}}
    )
    for choice in ({"method": "local"}, {"variant": "v"}):
        scenario = load_scenario(file, ["partners=all", "incidents.1.at=9"], **choice)
        assert name_policies(scenario) == ("all", None)
        assert [(each.twin, each.at) for each in scenario.incidents] == [("ct-01", 9), ("ct-02", 1)]


def test_robust_gossip_preset_fixes_local_steps_and_comparison_flags_it(tmp_path: Path) -> None:
    plain, robust = load_methods(write(tmp_path), (), "gossip,gossip_robust")
    assert (plain.scenario.training.steps, robust.scenario.training.steps) == (None, 5)
    assert {text.split()[1] for text in robust.caveats} == {"training.steps", "training.loss"}
    file = write(tmp_path, method="gossip_robust", training={"steps": 9})
    for row in load_methods(file, (), "gossip_robust,gossip,local"):
        assert (row.scenario.training.steps, row.scenario.training.loss) == (9, "balanced")


def test_comparison_flags_method_that_overrides_shared_settings(tmp_path: Path) -> None:
    file = write(tmp_path, transfer="head", training={"optimizer": "adam"})
    rows = load_methods(file, (), "fedavg,fedprox,scaffold")
    assert [len(row.caveats) for row in rows] == [0, 0, 1]
    assert not load_methods(write(tmp_path), (), "gossip,fedprox")[1].caveats


@pytest.mark.parametrize(
    ("keys", "caveat"),
    [
        ({"aggregator": {"use": "median", "attackers": 1}}, "aggregator"),
        slow({"training": {"proximal": 0.01}}, "training.proximal"),
    ],
)
def test_comparison_flags_gossip_settings_that_fedavg_drops(
    tmp_path: Path, keys: dict[str, Any], caveat: str
) -> None:
    file = write(tmp_path, **keys)
    _, fedavg, local = load_methods(file, (), "gossip,fedavg,local")
    assert identify_method(dump_method(fedavg.scenario)) == "fedavg"
    assert [text.split()[1] for text in fedavg.caveats] == [caveat]
    assert not local.caveats
    printed = CliRunner().invoke(app, ["validate", str(file), "--method", "fedavg"]).output
    assert f"note E843 fedavg has {caveat}" in printed


def test_compared_server_methods_share_aggregation_interval_or_are_flagged(tmp_path: Path) -> None:
    file = write(tmp_path, method="fedavg", cloud={"every": 3})
    rows = load_methods(file, (), "fedavg,fedavgm,scaffold")
    assert [(row.scenario.cloud.every, len(row.caveats)) for row in rows] == [
        (3, 0),
        (3, 0),
        (1, 1),
    ]


def test_local_and_pooled_baselines_do_not_inherit_method_of_scenario_file(tmp_path: Path) -> None:
    rows = load_methods(write(tmp_path, method="scaffold"), (), "local,gossip,pooled")
    assert [(row.bound, row.scenario.knowledge) for row in rows] == [
        ("lower", None),
        ("", None),
        ("upper", None),
    ]


def test_grid_search_expands_over_methods(tmp_path: Path) -> None:
    file = write(tmp_path, partners="all", cloud={"use": "fedavg", "every": 3})
    rows = expand_grid(file, (), ["method=gossip,fedavg,local", "rounds=2,3"])
    assert [(identify_method(dump_method(row.scenario)), row.scenario.rounds) for row in rows] == [
        (method, rounds) for method in ("gossip", "fedavg", "local") for rounds in (2, 3)
    ]


@pytest.mark.slow
def test_python_api_method_argument_overrides_scenario(
    tmp_path: Path, synthetic_cache: Path
) -> None:
    data = {"use": "synthetic_ct", "patients": 12, "slices": 1, "cache": str(synthetic_cache)}
    file = write(tmp_path, partners="all", topology={"use": "ring", "twins": 2}, data=data)
    run = p2pftl.run(file, method="local", out=tmp_path / "run", rounds=1, training={"steps": 1})
    assert run.summary["bytes_sent"] == 0


@pytest.mark.parametrize(
    "file",
    keep_fast(sorted(SCENARIOS.glob("*.yaml")), SCENARIOS / "attack.yaml"),
    ids=lambda file: file.stem,
)
def test_every_bundled_scenario_loads_with_gossip_fedavg_local_and_pooled(
    file: Path, provide_data: Callable[[Path], None]
) -> None:
    provide_data(file)
    for name in list_hub_models(file.read_text()):
        require_hub_model(name)
    # Plain gossip has no sum over all twins that could be masked.
    gossip = "gossip_exact" if "\nsecure_aggregation:" in file.read_text() else "gossip"
    # Unlike networks have no parameters in common to average.
    methods = "fedmd,local" if file.stem == "unlike" else f"{gossip},fedavg,local,pooled"
    rows = load_methods(file, (), methods)
    assert [identify_method(dump_method(row.scenario)) for row in rows] == [r.name for r in rows]


@pytest.mark.parametrize(
    ("keys", "name"),
    [
        ({}, "gossip"),
        ({"cloud": "fedavg"}, "hybrid"),
        ({"method": "fedavg", "transfer": "head", "knowledge": "lda"}, "fedavg-lda"),
        ({"method": "scaffold"}, "scaffold"),
        ({"partners": "none", "cloud": "robust"}, "robust"),
        ({"variants": {"gossip": {"rounds": 3}}}, "gossip-default"),
        ({"variants": {"mine": {}}}, "mine"),
    ],
)
def test_comparison_names_base_scenario_after_its_method(
    tmp_path: Path, keys: dict[str, Any], name: str
) -> None:
    assert load_variants(write(tmp_path, **keys), ())[0].name == name


@pytest.mark.parametrize("value", ["fedawg", {"use": "fedavg"}, 3])
def test_unknown_method_error_includes_file_location(tmp_path: Path, value: Any) -> None:
    for keys in ({"method": value}, {"variants": {"v": {"method": value}}}):
        with pytest.raises(P2pftlError) as caught:
            load_scenario(write(tmp_path, **keys))
        assert caught.value.code == "E126"
        assert "s.yaml:" in caught.value.where


@pytest.mark.parametrize("is_switched", [False, True])
@pytest.mark.parametrize(
    ("method", "keys", "training"),
    [
        (
            "gossip_robust",
            {"training": {"epochs": 2}},
            {"epochs": 2, "steps": None, "loss": "balanced"},
        ),
        ("gossip_robust", {"privacy": {"epsilon": 3}}, {"steps": 5, "loss": "cross_entropy"}),
        ("gossip_exact", {"algorithm": "scaffold"}, {"drift_correction": 0}),
        ("gossip_exact", {"training": {"drift_correction": 0.2}}, {"drift_correction": 0.2}),
    ],
)
def test_method_preset_defaults_give_way_to_explicit_settings(
    tmp_path: Path, method: str, keys: dict[str, Any], training: dict[str, Any], is_switched: bool
) -> None:
    file = write(tmp_path, method="gossip" if is_switched else method, **keys)
    scenario = load_scenario(file, method=method if is_switched else None)
    assert {key: getattr(scenario.training, key) for key in training} == training
    file.write_text(dump_scenario(scenario))
    assert load_scenario(file) == scenario  # as when the run is resumed


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ({"method": "gossip", "secure_aggregation": {}}, "secure_aggregation"),
        ({"method": "scaffold", "privacy": {"epsilon": 3}}, "privacy"),
        ({"method": "hybrid", "aggregator": "push_sum"}, "aggregator"),
        ({"method": "gossip_robust", "training": {"steps": 5, "epochs": 2}}, "training.steps"),
        ({"method": "universal", "codec": "int8"}, "codec"),
        ({"method": "scaffold", "training": {"optimizer": "adam"}}, "training.optimizer"),
        ({"exchange": "records"}, "exchange"),
    ],
)
def test_settings_conflict_error_points_to_key_written_by_user(
    tmp_path: Path, keys: dict[str, Any], named: str
) -> None:
    file = write(tmp_path, **keys)
    with pytest.raises(P2pftlError) as caught:
        load_scenario(file)
    assert caught.value.problem.startswith(f"{named}:")
    line = file.read_text().splitlines()[int(caught.value.where.split(":")[-2]) - 1]
    assert named.rpartition(".")[2] in line


@pytest.mark.parametrize("former", METHODS)
@pytest.mark.slow
def test_any_method_preset_can_be_switched_to_any_other(tmp_path: Path, former: str) -> None:
    rows = load_methods(write(tmp_path, method=former), (), ",".join(METHODS))
    assert [identify_method(dump_method(row.scenario)) for row in rows] == [*METHODS]


def test_differential_privacy_drops_inherited_lda_head_but_rejects_explicit_one(
    tmp_path: Path,
) -> None:
    file, privacy = write(tmp_path, method="gossip_lda"), "privacy.epsilon=3"
    assert load_scenario(file, [privacy], method="fedavg").knowledge is None
    for written in ("knowledge=lda", "knowledge.use=lda"):
        with pytest.raises(P2pftlError, match="privacy"):
            load_scenario(file, [privacy, written], method="fedavg")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "key"), [("gossip_robust", "training.steps"), ("scaffold", "training.optimizer")]
)
def test_python_api_reports_settings_that_conflict_with_method_preset(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], method: str, key: str
) -> None:
    file = write(tmp_path, training={"epochs": 2, "optimizer": "adam"})
    run = p2pftl.run(file, method=method, rounds=1, out=tmp_path / "run", report=False)
    assert key in capsys.readouterr().out.partition("round 1/1")[0]
    assert any(key in one.text for one in run.findings if one.code == codes.SETTING_NOTE)


def test_custom_server_is_described_by_its_class_without_checksum() -> None:
    values = {"partners": "none", "cloud": {"use": f"mine:Echo@sha256:{'0' * 64}"}}
    assert describe_method(values) == "Echo (partners: none, cloud: mine:Echo)"

"""Named methods set their keys, refuse those of other methods, and can replace each other."""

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
from p2pftl.scenario.load import list_setting_findings, load_scenario
from p2pftl.scenario.methods import METHODS, POLICY_KEYS, describe_method
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario, dump_sections
from tests.support.cases import keep_fast, slow
from tests.support.cli.app import app
from tests.support.hub import require_hub_model
from tests.support.scenario.scenario_files import write

SCENARIOS = Path(__file__).parents[2] / "scenarios"


def dump_method(scenario: Scenario) -> dict[str, Any]:
    return dump_sections(scenario, ("method", *POLICY_KEYS, "pooled", "training"))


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
def test_every_method_preset_loads_has_its_name_and_round_trips(
    tmp_path: Path, method: str
) -> None:
    scenario = load_scenario(write(tmp_path, method=method))
    assert describe_method(scenario) == method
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
        shared.pop("knowledge", None)  # a trained head replaces the closed-form head
        expected = dump_method(load_scenario(write(tmp_path, method=method, **shared)))
        assert dump_method(load_scenario(resolved, method=method)) == expected


def test_partial_section_sets_parameters_of_method_preset_policy(tmp_path: Path) -> None:
    file = write(tmp_path, method="fedprox", cloud={"every": 2})
    scenario = load_scenario(file, ["training.proximal=0.5"])
    assert name_policies(scenario) == ("none", "fedavg")
    assert (scenario.cloud.every, scenario.training.proximal) == (2, 0.5)
    assert describe_method(scenario) == "fedprox"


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
    assert describe_method(scenario) == "fedprox (transfer: head)"


@pytest.mark.parametrize(
    ("method", "keys", "other", "key"),
    [
        ("fedavg", {"partners": "all"}, "hybrid", "partners"),
        ("fedavg", {"cloud": "fedadam"}, "fedadam", "cloud"),
        ("fedavg", {"cloud": None}, "local", "cloud"),
        ("fedavg", {"algorithm": "scaffold"}, "scaffold", "algorithm"),
        ("fedavg", {"training": {"proximal": 0.1}}, "fedprox", "training.proximal"),
        (
            "fedavg",
            {"cloud": "clustered", "transfer": "head", "knowledge": "lda"},
            "clustered",
            "cloud",
        ),
        ("fedprox", {"training": {"proximal": 0}}, "fedavg", "training.proximal"),
        ("clustered", {"cloud": "fedavg"}, "fedavg", "cloud"),
        ("gossip", {"cloud": "fedavg"}, "hybrid", "cloud"),
        ("gossip", {"partners": "none"}, "local", "partners"),
        ("gossip", {"pooled": True}, "pooled", "pooled"),
        ("gossip", {"exchange": "tree"}, "gossip_exact", "exchange"),
        ("gossip", {"knowledge": "predictions"}, "fedmd", "knowledge"),
        ("gossip_exact", {"exchange": None}, "gossip", "exchange"),
        ("gossip_robust", {"aggregator": "weighted_mean"}, "gossip", "aggregator"),
        ("local", {"partners": "all"}, "gossip", "partners"),
        ("pooled", {"pooled": False}, "local", "pooled"),
    ],
)
def test_key_that_makes_another_method_is_refused_with_its_name(
    tmp_path: Path, method: str, keys: dict[str, Any], other: str, key: str
) -> None:
    with pytest.raises(P2pftlError) as caught:
        load_scenario(write(tmp_path, method=method, **keys))
    assert caught.value.code == codes.CONFLICTING_SETTINGS
    assert caught.value.problem.startswith(f"{key}:")
    assert f"method {other}," in caught.value.problem
    assert "s.yaml:" in caught.value.where


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, "gossip"),
        ({"method": "gossip", "aggregator": "nnm"}, "gossip (aggregator: nnm)"),
        ({"method": "gossip", "partners": "random"}, "gossip (partners: random)"),
        ({"method": "gossip", "knowledge": "distil"}, "gossip (knowledge: distil)"),
        ({"method": "gossip_robust", "aggregator": "median"}, "gossip_robust (aggregator: median)"),
        ({"method": "fedavg", "cloud": "robust"}, "fedavg (cloud: robust)"),
        (
            {"method": "fedavg", "training": {"drift_correction": 0.5}},
            "fedavg (training.drift_correction: on)",
        ),
        ({"method": "fedadam", "training": {"proximal": 1}}, "fedadam (training.proximal: on)"),
        (
            {"method": "hybrid", "cloud": "fedavgm", "codec": "half"},
            "hybrid (cloud: fedavgm, codec: half)",
        ),
        ({"partners": "none", "cloud": "fedavg"}, "custom (partners: none, cloud: fedavg)"),
    ],
)
def test_swapped_policy_is_named_beside_the_method(
    tmp_path: Path, keys: dict[str, Any], expected: str
) -> None:
    assert describe_method(load_scenario(write(tmp_path, **keys))) == expected


@pytest.mark.slow
def test_results_of_a_run_carry_the_method_and_its_swapped_policy(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = write(tmp_path, rounds=1, training={"steps": 1})
    run = p2pftl.run(file, method="fedavg", cloud="robust", out=tmp_path / "run")
    assert run.summary["method"] == "fedavg (cloud: robust)"
    assert "fedavg (cloud: robust)" in " ".join(capsys.readouterr().out.split())
    assert "fedavg (cloud: robust)" in (run.path / "report.html").read_text(encoding="utf-8")


def test_later_method_keeps_a_swapped_policy_unless_it_is_defined_by_its_own(
    tmp_path: Path,
) -> None:
    file = write(tmp_path, method="fedavg", cloud={"use": "robust", "every": 2})
    assert describe_method(load_scenario(file, method="fedprox")) == "fedprox (cloud: robust)"
    fedadam = load_scenario(file, method="fedadam")
    assert (describe_method(fedadam), fedadam.cloud.every) == ("fedadam", 2)
    assert ["cloud.use" in note.text for note in list_setting_findings(fedadam)] == [True]


def test_switching_method_keeps_shared_settings_and_drops_method_specific_ones(
    tmp_path: Path,
) -> None:
    file = write(
        tmp_path,
        method="hybrid",
        partners={"use": "random", "k": 1},
        cloud={"use": "fedavg", "every": 3, "wait": 7},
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
        assert describe_method(row.scenario) == row.name


def test_override_configures_the_policy_of_those_methods_that_have_it(tmp_path: Path) -> None:
    file = write(tmp_path, method="gossip_lda")
    lda, fedavg = load_methods(
        file, ["knowledge.shrink=0.25", "cloud.every=2"], "gossip_lda,fedavg"
    )
    assert (lda.scenario.knowledge.shrink, lda.scenario.cloud) == (0.25, None)
    assert (fedavg.scenario.knowledge, fedavg.scenario.cloud.every) == (None, 2)
    assert "--set cloud.every=2" in lda.notes[0]
    assert "--set knowledge.shrink=0.25" in fedavg.notes[0]


def test_override_of_a_single_run_edits_incidents_before_those_of_the_cloud_are_dropped(
    tmp_path: Path,
) -> None:
    incidents = [{"kind": "outage", "twin": name, "at": 1} for name in ("cloud", "ct-01", "ct-02")]
    file = write(
        tmp_path, method="fedavg", incidents=incidents, variants={"v": {"method": "local"}}
    )
    for choice in ({"method": "local"}, {"variant": "v"}):
        scenario = load_scenario(file, ["incidents.1.at=9"], **choice)
        assert [(each.twin, each.at) for each in scenario.incidents] == [("ct-01", 9), ("ct-02", 1)]


def test_robust_gossip_preset_fixes_local_steps_and_comparison_flags_it(tmp_path: Path) -> None:
    plain, robust = load_methods(write(tmp_path), (), "gossip,gossip_robust")
    assert (plain.scenario.training.steps, robust.scenario.training.steps) == (None, 5)
    assert {text.split()[1] for text in robust.caveats} == {"training.steps"}
    file = write(tmp_path, method="gossip_robust", training={"steps": 9})
    for row in load_methods(file, (), "gossip_robust,gossip,local"):
        assert (row.scenario.training.steps, row.scenario.training.loss) == (9, "balanced")


def test_method_that_needs_sgd_refuses_a_stated_optimizer(tmp_path: Path) -> None:
    file = write(tmp_path, transfer="head", training={"optimizer": "adam"})
    with pytest.raises(P2pftlError, match=r"E128 .*training\.optimizer"):
        load_methods(file, (), "fedavg,scaffold")
    rows = load_methods(file, ["training.optimizer=sgd"], "fedavg,fedprox,scaffold")
    assert not any(row.caveats for row in rows)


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
    assert describe_method(fedavg.scenario) == "fedavg"
    assert [text.split()[1] for text in fedavg.caveats] == [caveat]
    assert not local.caveats
    printed = CliRunner().invoke(app, ["validate", str(file), "--method", "fedavg"]).output
    assert f"note E843 {caveat}" in printed


def test_compared_server_methods_share_aggregation_interval_or_are_refused(tmp_path: Path) -> None:
    file = write(tmp_path, method="fedavg", cloud={"every": 3})
    rows = load_methods(file, (), "fedavg,fedavgm")
    assert [(row.scenario.cloud.every, len(row.caveats)) for row in rows] == [(3, 0), (3, 0)]
    with pytest.raises(P2pftlError, match=r"E128 .*cloud\.every"):
        load_methods(file, (), "fedavg,scaffold")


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
    assert [(describe_method(row.scenario), row.scenario.rounds) for row in rows] == [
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
    assert [row.scenario.method for row in rows] == [r.name for r in rows]


@pytest.mark.parametrize(
    ("keys", "name"),
    [
        ({}, "gossip"),
        ({"cloud": "fedavg"}, "custom"),
        ({"aggregator": {"use": "nnm", "attackers": 1}}, "gossip-nnm"),
        ({"method": "fedavg", "transfer": "head", "knowledge": "lda"}, "fedavg-lda"),
        ({"method": "scaffold"}, "scaffold"),
        ({"method": "fedavg", "cloud": "robust"}, "fedavg-robust"),
        ({"variants": {"mine": {"method": "gossip"}}}, "mine"),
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


@pytest.mark.quick_cases(4)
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
    assert [row.scenario.method for row in rows] == [*METHODS]


def test_differential_privacy_drops_inherited_lda_head_but_rejects_explicit_one(
    tmp_path: Path,
) -> None:
    file, privacy = write(tmp_path, method="gossip_lda"), "privacy.epsilon=3"
    assert load_scenario(file, [privacy], method="fedavg").knowledge is None
    for written in ("knowledge=lda", "knowledge.use=lda"):
        with pytest.raises(P2pftlError, match="privacy"):
            load_scenario(file, [privacy, written], method="fedavg")


@pytest.mark.slow
def test_python_api_reports_preset_that_gives_way_to_a_stated_setting(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = write(tmp_path, training={"epochs": 2})
    run = p2pftl.run(file, method="gossip_robust", rounds=1, out=tmp_path / "run", report=False)
    assert "training.steps" in capsys.readouterr().out.partition("round 1/1")[0]
    notes = [one.text for one in run.findings if one.code == codes.SETTING_NOTE]
    assert any("training.steps" in text for text in notes)

"""Test --set and --variant, and the location that their errors report."""

from pathlib import Path

import pytest

from p2pftl.core.errors import P2pftlError, ScenarioError
from p2pftl.experiments.comparison.run_matrix import load_first_grid_point, load_variants
from p2pftl.scenario.load import ScenarioLayers, load_scenario
from p2pftl.scenario.serialize import dump_scenario
from tests.support.scenario.scenario_text import Refusal, Write

VARIANTS = (
    "{alone: {partners: {use: none}, cloud: null}, often: {cloud: {use: fedavg, every: 1}}, slow:"
    " {links: {latency: 9}}}"
)


def test_cli_override_replaces_values_and_creates_missing_sections(write: Write) -> None:
    scenario = load_scenario(
        write(),
        [
            "rounds=9",
            "training.lr=1e-3",
            "twins.ct-02.dose=0.5",
            "cloud.use=fedavg",
            "cloud.links.latency=3",
            "seeds=[1, 2]",
        ],
    )
    assert (
        scenario.rounds,
        scenario.training.lr,
        scenario.twins["ct-02"].dose,
        scenario.seeds,
    ) == (
        9,
        0.001,
        0.5,
        (1, 2),
    )
    assert scenario.cloud is not None
    assert scenario.cloud.links is not None
    assert scenario.cloud.links.latency == 3.0


def test_cli_override_accepts_yaml_flow_lists_and_mappings(write: Write) -> None:
    scenario = load_scenario(
        write(), ["topology={use: star, twins: 3}", "incidents=[{kind: leave, twin: ct-02, at: 4}]"]
    )
    assert type(scenario.topology).__name__ == "Star"
    assert scenario.incidents[0].time_span()[0] == 4.0


def test_last_cli_override_wins_and_list_indices_are_zero_based(write: Write) -> None:
    path = write(incidents="[{kind: leave, twin: ct-02, at: 4}, {kind: crash, twin: ct-03, at: 5}]")
    scenario = load_scenario(
        path, ["incidents.1.at=6", "incidents.1.at=7", "incidents.0.twin=ct-01"]
    )
    assert [incident.time_span()[0] for incident in scenario.incidents] == [4.0, 7.0]
    assert scenario.incidents[0].participants() == ("ct-01",)


def test_cli_override_sets_parameter_of_policy_given_in_shorthand(write: Write) -> None:
    assert (
        load_scenario(write(partners="random"), ["partners.k=3"]).partners
        == load_scenario(write(partners="{use: random, k: 3}")).partners
    )


def test_cli_override_with_empty_value_sets_null(write: Write) -> None:
    assert load_scenario(write(cloud="{use: fedavg}"), ["cloud="]).cloud is None


@pytest.mark.parametrize(
    ("override", "code", "says"),
    [
        ("rouds=3", "E109", "did you mean rounds?"),
        ("training.learning_rate=3", "E109", "training.learning_rate: unknown key"),
        ("incidents.0.at=3", "E110", "must be a list"),
        ("rounds.x=3", "E109", "has no key x; set rounds itself"),
        ("seeds.5=3", "E109", "seeds has 2 entries"),
        ("seeds.x=3", "E109", "the first entry has the number 0"),
        ("rounds", "E105", "KEY=VALUE"),
        ("=3", "E105", "KEY=VALUE"),
        ("a..b=3", "E105", "KEY=VALUE"),
        ("rounds=ten", "E110", 'rounds = "ten"'),
        ("training.lr=-1", "E118", "must be > 0"),
        ("training={lr: 1", "E105", "bracket"),
        ("name=010", "E111", "leading zero"),
        ("training.lr=.nan", "E113", "finite"),
        ("name=!!str x", "E116", "tags"),
        ("rounds=1\n---\n2", "E106", "second document"),
        ("topology.use=rng", "E126", "did you mean ring?"),
        ("twins.ct-77.dose=1", "E120", "no twin ct-77"),
    ],
)
def test_invalid_cli_override_error_points_to_option_not_file(
    refusal: Refusal, override: str, code: str, says: str
) -> None:
    error = refusal(overrides=(override,), seeds="[1, 2]")
    assert (error.code, error.where) == (code, "--set " + " ".join(override.split()))
    assert says in str(error)


def test_scenario_variant_merges_sections_but_replaces_named_policies(write: Write) -> None:
    path = write(
        variants=VARIANTS,
        cloud="{use: fedavg, every: 5, wait: 99}",
        links="{loss: 0.1}",
        partners="{use: random, k: 3}",
    )
    alone, often, slow = (load_scenario(path, variant=name) for name in ("alone", "often", "slow"))
    assert (type(alone.partners).__name__, alone.cloud) == ("NoPartners", None)
    assert often.cloud is not None
    assert (often.cloud.every, often.cloud.wait) == (1, None)
    assert (slow.links.latency, slow.links.loss) == (9.0, 0.1)
    assert (alone.name, alone.variants, alone.seeds) == ("small-alone", {}, ())


def test_cli_override_takes_precedence_over_scenario_variant(write: Write) -> None:
    assert (
        load_scenario(write(variants=VARIANTS), ["links.latency=1"], variant="slow").links.latency
        == 1.0
    )


def test_shared_cli_override_does_not_re_enable_section_disabled_by_variant(write: Write) -> None:
    path = write(privacy="{epsilon: 8}", variants="{same: {}, plain: {privacy: null}}")
    for change in ("privacy.randomness=system", "privacy.epsilon=4"):
        scenario, variants = ScenarioLayers(path, [change, "rounds=2"]).load_with_variants(
            ["same", "plain"]
        )
        assert variants["same"].privacy == scenario.privacy != load_scenario(path).privacy
        assert (variants["plain"].privacy, variants["plain"].rounds) == (None, 2)
    assert load_scenario(path, ["privacy.epsilon=4"], variant="plain").privacy


def test_scenario_variant_without_cloud_drops_cloud_incidents(write: Write) -> None:
    incidents = (
        "[{kind: outage, twin: cloud, at: 1}, {kind: leave, twin: ct-01, at: 2}, {kind: cut_link,"
        " link: [cloud, ct-02], at: 3}]"
    )
    path = write(cloud="{use: fedavg}", incidents=incidents, variants="{alone: {cloud: null}}")
    assert len(load_scenario(path).incidents) == 3
    assert [
        incident.participants() for incident in load_scenario(path, variant="alone").incidents
    ] == [("ct-01",)]
    with pytest.raises(ScenarioError, match=r"variant alone: incidents\.0\.twin") as caught:
        load_scenario(path, ["variants.alone.topology={use: ring, names: [a, b]}"])
    assert caught.value.where.endswith(f":7:{f'incidents: {incidents}'.index('ct-01') + 1}")


def test_empty_scenario_variant_inherits_base_settings(write: Write) -> None:
    path = write(variants="{same: {}}")
    assert load_scenario(path, variant="same").rounds == load_scenario(path).rounds == 5


def test_unselected_scenario_variants_are_validated(refusal: Refusal) -> None:
    error = refusal(variants="{a: {}, b: {rounds: 0}}")
    assert (error.code, error.where.rpartition("s.yaml:")[2]) == (
        "E118",
        f"6:{len('variants: {a: {}, b: {rounds: 0')}",
    )
    assert error.problem.startswith("variant b: rounds = 0")


@pytest.mark.parametrize("key", ["seeds", "tune", "variants", "version"])
def test_scenario_variant_cannot_set_seeds_variants_or_version(refusal: Refusal, key: str) -> None:
    error = refusal(variants=f"{{a: {{{key}: 1}}}}")
    assert error.code == "E109"
    assert f"variants.a.{key}" in error.problem


def test_load_scenario_rejects_unknown_variant(write: Write) -> None:
    with pytest.raises(ScenarioError, match=r"E109 .*slo\b.*slow"):
        load_scenario(write(variants=VARIANTS), variant="slo")
    with pytest.raises(ScenarioError, match="has no variants"):
        load_scenario(write(), variant="slow")


def test_error_names_variant_that_invalidates_base_scenario_key(
    write: Write, tmp_path: Path
) -> None:
    with pytest.raises(P2pftlError, match=r"E120 .*s\.yaml:6:\d+: variant few: .*ct-08"):
        load_scenario(
            write(
                incidents="[{kind: leave, twin: ct-08, at: 1}]",
                variants="{few: {topology: {twins: 4}}}",
            )
        )


SIZES = "{few: {topology: {twins: 2}}, many: {topology: {twins: 20}}}"


def test_override_need_not_suit_variant_that_does_not_run(write: Write) -> None:
    path = write(variants=SIZES)
    third = ["twins.ct-03.speed=2"]
    scenario = load_scenario(path, third)
    assert scenario.twins["ct-03"].speed == 2
    with pytest.raises(P2pftlError, match=r"E120 .*variant few"):
        load_scenario(path, third, variant="few")
    with pytest.raises(P2pftlError, match=r"E120 .*variant few"):
        load_variants(path, third)
    path.write_text(dump_scenario(scenario))
    assert load_scenario(path).twins == scenario.twins


def test_override_need_not_suit_base_scenario_if_only_a_variant_runs(write: Write) -> None:
    path = write(variants=SIZES)
    last = ["twins.ct-20.speed=2", "seeds=[4]"]
    assert load_scenario(path, last, variant="many").twins["ct-20"].speed == 2
    base, many = load_variants(path, last, "many")
    assert many.scenario.twins["ct-20"].speed == 2
    assert load_first_grid_point(path, last, ()).seeds == (4,)
    with pytest.raises(P2pftlError, match="E120"):
        load_variants(path, last, f"many,{base.name}")

"""Test that the local and pooled baselines share the data, start and budget of the method."""

from dataclasses import replace
from pathlib import Path

import pytest

from p2pftl.core.errors import UsageError
from p2pftl.experiments.comparison.bounds import (
    add_reference_variants,
    apply_seed,
    match_training_budget,
)
from p2pftl.experiments.comparison.fairness_checks import (
    check_fairness,
    describe_differences,
    get_fairness_conditions,
)
from p2pftl.experiments.comparison.run_matrix import Variant, build_run_specs, load_variants
from p2pftl.learning.batching import samples_seen
from p2pftl.policies.partners import NoPartners
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario

EIGHT = """
name: eight
seed: 4
rounds: 3
topology: {use: ring, twins: 8}
data: {use: synthetic_ct, patients: 90, slices: 3, split: {use: dirichlet, alpha: 0.7}}
training: {batch: 8, epochs: 2}
cloud: {use: fedavg, every: 2}
twins: {ct-03: {vendor: GE, kernel: bone, dose: 0.5}, ct-05: {speed: 0.5}}
incidents:
  - {kind: outage, twin: cloud, at: 1}
  - {kind: outage, twin: ct-02, at: 1, until: 2}
"""


FILE = Path("eight.yaml")  # only its folder matters


def make_local_bound(scenario: Scenario) -> Scenario:
    return add_reference_variants([Variant("method", scenario)], FILE)[1].scenario


def make_pooled_bound(scenario: Scenario) -> Scenario:
    return add_reference_variants([Variant("method", scenario)], FILE)[2].scenario


@pytest.fixture
def eight(tmp_path: Path) -> Path:
    path = tmp_path / "eight.yaml"
    path.write_text(EIGHT, encoding="utf-8")
    return path


@pytest.fixture
def method(eight: Path) -> Scenario:
    return load_variants(eight, ())[0].scenario


def test_pooled_baseline_uses_same_test_set_and_union_of_training_data(
    method: Scenario,
) -> None:
    apart, together = compile_plan(method), compile_plan(make_pooled_bound(method))
    (name,) = together.shards
    whole = together.shards[name]
    assert whole.test == next(iter(apart.shards.values())).test
    for part in ("train", "validation"):
        mine, theirs = (
            getattr(whole, part),
            [sample for shard in apart.shards.values() for sample in getattr(shard, part)],
        )
        assert sorted(mine, key=repr) == sorted(theirs, key=repr)
        assert len(set(mine)) == len(mine)
    assert together.catalogue == apart.catalogue
    assert {sample.patient for sample in whole.train}.isdisjoint(
        sample.patient for sample in whole.test
    )


def test_pooled_baseline_keeps_original_scanner_of_each_patient(method: Scenario) -> None:
    apart, together = compile_plan(method), compile_plan(make_pooled_bound(method))
    assert (together.acquired_shards, together.acquired_by) == (apart.shards, apart.scanners)
    assert together.scanners[together.topology.names[0]].speed == 7.5


def test_local_and_pooled_baselines_match_method_conditions_except_data_split(
    method: Scenario,
) -> None:
    mine = get_fairness_conditions(compile_plan(method))
    assert (
        describe_differences(get_fairness_conditions(compile_plan(make_local_bound(method))), mine)
        == []
    )
    assert describe_differences(
        get_fairness_conditions(compile_plan(make_pooled_bound(method))), mine
    ) == ["splits the studies differently"]


def test_pooled_baseline_matches_total_samples_seen_when_training_by_epochs(
    method: Scenario,
) -> None:
    apart, together = compile_plan(method), compile_plan(make_pooled_bound(method))
    lesson = apart.transfer.plan(0, apart.layout)
    (whole,) = together.shards.values()
    assert samples_seen(together.scenario.training, lesson, len(whole.train)) == sum(
        samples_seen(method.training, lesson, len(shard.train)) for shard in apart.shards.values()
    )


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("steps", [1, 5, 12, 40])
def test_pooled_baseline_step_count_best_matches_total_samples_seen(
    method: Scenario, steps: int
) -> None:
    method = replace(method, training=replace(method.training, steps=steps))
    apart = compile_plan(method)
    lesson = apart.transfer.plan(0, apart.layout)
    target = sum(
        samples_seen(method.training, lesson, len(shard.train)) for shard in apart.shards.values()
    )
    found = match_training_budget(make_pooled_bound(method), apart).training
    whole = sum(len(shard.train) for shard in apart.shards.values())

    def off(count: int | None) -> int:
        return abs(samples_seen(replace(found, steps=count), lesson, whole) - target)

    assert found.steps is not None
    assert off(found.steps) <= method.training.batch
    assert off(found.steps) <= min(off(found.steps + 1), off(max(1, found.steps - 1)))


def test_local_baseline_keeps_twin_outages_and_drops_server_outages(
    method: Scenario,
) -> None:
    alone = make_local_bound(method)
    assert [getattr(incident, "twin", "") for incident in alone.incidents] == ["ct-02"]
    assert isinstance(alone.partners, NoPartners)
    assert alone.cloud is None


def test_baseline_scenarios_round_trip_through_yaml(
    eight: Path, method: Scenario, tmp_path: Path
) -> None:
    for scenario in (make_local_bound(method), make_pooled_bound(method)):
        file = tmp_path / "bound.yaml"
        file.write_text(dump_scenario(scenario), encoding="utf-8")
        assert load_scenario(file) == scenario


def test_local_and_pooled_baselines_are_added_once_and_their_names_are_reserved(
    eight: Path, method: Scenario
) -> None:
    rows = add_reference_variants([Variant("hybrid", method)], FILE)
    assert [(row.name, row.bound, row.match_budget) for row in rows] == [
        ("hybrid", "", False),
        ("local", "lower", False),
        ("pooled", "upper", True),
    ]
    own = Variant("local", make_local_bound(method))
    assert [row.name for row in add_reference_variants([Variant("hybrid", method), own], FILE)] == [
        "hybrid",
        "local",
        "pooled",
    ]
    for name in ("local", "pooled"):
        with pytest.raises(UsageError, match="E617"):
            add_reference_variants([Variant("hybrid", method), Variant(name, method)], FILE)


def test_fairness_check_rejects_local_baseline_with_different_round_count(
    eight: Path, method: Scenario, tmp_path: Path
) -> None:
    rows = add_reference_variants(
        [
            Variant("hybrid", method),
            Variant("local", replace(make_local_bound(method), rounds=9)),
        ],
        FILE,
    )
    with pytest.raises(UsageError, match="E617"):
        check_fairness(
            build_run_specs(rows, [1], tmp_path, apply_seed), "hybrid", {"local": "hybrid"}
        )

"""Every method treats absent, returning and slow twins by the same rule."""

import math
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core import events
from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import LocalTrainingResult
from p2pftl.policies.aggregators import PushSum, WeightedMean
from p2pftl.policies.cloud.clustered import ClusteredFL
from p2pftl.policies.cloud.robust import RobustCloud
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import DisjointPairs, NoPartners
from p2pftl.policies.robust import GeometricMedian, NearestNeighbourMixing
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.topology.incidents import Crash, CutLink, Join, Leave, Outage, Partition
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete, Line, OnePeerExponential, Ring, Star
from p2pftl.topology.uplink import Uplinks
from p2pftl.twin.absence import can_be_late
from p2pftl.twin.client_sampling import ClientSampling
from p2pftl.twin.interfaces import SharedModel, WeightedUpdate
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.settings import CloudSettings
from tests.support.cases import cross, slow
from tests.support.history import check_history
from tests.support.toys import Outcome, Pull, Toy, Wire, conduct, simulate, toy

ROUNDS = 12
DEADLINE = 3.0
SERVER = CloudSettings(every=1, wait=2 * DEADLINE, deadline=DEADLINE)
FEDAVG = {"cloud": SERVER, "partners": NoPartners()}
SECURE = {"secure_aggregation": SecureAggregation(k=3)}
METHODS: dict[str, dict[str, Any]] = {
    "gossip": {},
    "push-sum": {"aggregator": PushSum()},
    "tree": {"exchange": SpanningTree()},
    "secure tree": {"exchange": SpanningTree(), **SECURE},
    "fedavg": FEDAVG,
    "secure fedavg": FEDAVG | SECURE,
    "clustered": FEDAVG,
    "hybrid": {"cloud": SERVER},
}
RING = Ring(twins=5).build(1)
each_method = pytest.mark.parametrize("method", METHODS)


@dataclass(frozen=True)
class Count(Pull):
    """Twin k adds 1 to element k, so a model's sum is the number of rounds of training in it."""

    def initial_parameters(self) -> Vector:
        return np.zeros(self.layout.size, np.float32)

    def train_locally(self, vector: Vector, *_: Any) -> LocalTrainingResult:
        trained = vector.copy()
        trained[int(self.name[-1])] += 1
        return LocalTrainingResult(trained, 0.0, self.samples, 1, 1.0)


def build_run(method: str, **changes: Any) -> Toy:
    keys = {"topology": RING, "rounds": ROUNDS, "task": Count, "pace": Synchronous(DEADLINE)}
    run = toy(**(keys | METHODS[method] | changes))
    return replace(run, coordinator=ClusteredFL(after=99)) if method == "clustered" else run


def find_end(outcome: Outcome) -> float:
    return max(event.t for event in outcome.of(events.RoundDone))


RETURNS: dict[str, dict[str, Any]] = {
    "join": {"incidents": [Join("ct-04", 61.0)]},
    "two neighbours join": {"incidents": [Join("ct-04", 61.0), Join("ct-05", 61.0)]},
    "outage": {"incidents": [Outage("ct-04", 0.2, 69.9)]},
    "crash": {"incidents": [Crash("ct-04", 0.2, 60.0)]},
    "by round": {"absent_rounds": {"ct-04": [(0, 7)], "ct-05": [(2, 7)]}},
}


@pytest.mark.quick_cases(1)
@cross(absence={name: name for name in RETURNS}, method={name: name for name in METHODS})
def test_returning_twin_undoes_no_training_and_contributes_again(
    method: str, absence: str, tmp_path: Path
) -> None:
    run = build_run(method, round_seconds=10.0, **RETURNS[absence])
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    model = outcome.vectors["ct-03"]
    assert model.sum() == pytest.approx(ROUNDS, abs=1e-3)
    assert model[4] > 0.15


def test_push_sum_trains_no_faster_when_a_leaf_is_absent(tmp_path: Path) -> None:
    absent = {"ct-03": [(1, math.inf)]}
    run = build_run("push-sum", topology=Star(twins=5).build(1), absent_rounds=absent)
    assert simulate(run, tmp_path).vectors["ct-01"].sum() == pytest.approx(ROUNDS, abs=1)


def test_tree_leaves_out_a_chain_of_twins_that_return_together(tmp_path: Path) -> None:
    outages = [Outage(name, 15.0, 70.0) for name in ("ct-04", "ct-05")]
    run = build_run("tree", topology=Line(twins=5).build(1), round_seconds=10.0, incidents=outages)
    assert simulate(run, tmp_path).vectors["ct-01"].sum() == pytest.approx(ROUNDS)


def test_asynchronous_twin_that_joins_takes_the_model_of_its_peers(tmp_path: Path) -> None:
    run = build_run("gossip", pace=Asynchronous(), incidents=[Join("ct-04", 4.0)])
    merges = simulate(run, tmp_path).of(events.Merged)
    first = next(merge for merge in merges if merge.twin == "ct-04")
    assert first.weights == {"ct-03": 0.5, "ct-05": 0.5}
    assert min(merge.t for merge in merges if "ct-04" in merge.weights) > first.t + 0.5


@pytest.mark.quick_cases(1)
@each_method
def test_twin_that_leaves_costs_one_deadline_at_most(method: str, tmp_path: Path) -> None:
    keys = {"topology": Complete(twins=4).build(1), "rounds": 6}
    whole = simulate(build_run(method, **keys), tmp_path)
    reduced = simulate(build_run(method, incidents=[Leave("ct-03", 0.1)], **keys), tmp_path)
    assert find_end(reduced) < find_end(whole) + 1.1 * DEADLINE


def test_silent_sender_of_one_way_link_is_awaited_twice(tmp_path: Path) -> None:
    pair = OnePeerExponential(twins=2).build(1)
    outcome = simulate(
        build_run("push-sum", topology=pair, incidents=[Leave("ct-02", 0.1)]), tmp_path
    )
    assert [one.round for one in outcome.of(events.Merged) if one.missing] == [0, 1]


@pytest.mark.quick_cases(2)
@each_method
def test_twin_that_leaves_by_round_keeps_its_last_model(method: str, tmp_path: Path) -> None:
    run = build_run(method, rounds=4, absent_rounds={"ct-04": [(2, math.inf)]})
    outcome = simulate(run, tmp_path)
    assert outcome.vectors["ct-04"].sum() == pytest.approx(2, abs=1e-3)
    merges = [one for one in outcome.of(events.Merged) if one.twin == "ct-04"]
    assert [merge.round for merge in merges if merge.weights] == [0, 1]


STRAGGLERS: dict[str, dict[str, Any]] = {
    "just late": {"speeds": {"ct-04": 0.5 / 4}},
    "rounds late": {"speeds": {"ct-04": 0.5 / 9}},
    "two neighbours": {"speeds": {"ct-04": 0.5 / 9, "ct-05": 0.5 / 6}},
    "between paced rounds": {"speeds": {"ct-04": 0.5 / 5}, "round_seconds": 10.0},
    "all train longer than the deadline": {
        "speeds": dict.fromkeys(RING.names, 0.5 / 10) | {"ct-04": 0.5 / 25}
    },
}


@pytest.mark.quick_cases(1)
@cross(case={name: name for name in STRAGGLERS}, method={name: name for name in METHODS})
def test_slow_twin_contributes_even_if_it_misses_every_deadline(
    method: str, case: str, tmp_path: Path
) -> None:
    run = build_run(method, **STRAGGLERS[case])
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    model = outcome.vectors["ct-02"]
    assert model[4] > 0.15
    if method != "push-sum":  # it merges the updates of earlier rounds too
        assert model.sum() == pytest.approx(ROUNDS, abs=1e-3)


def test_twin_that_resends_its_late_training_waits_while_its_partners_train(tmp_path: Path) -> None:
    run = build_run("gossip", **STRAGGLERS["all train longer than the deadline"])
    outcome = simulate(run, tmp_path)
    resent = next(one for one in outcome.of(events.TrainingCarriedOver) if one.twin == "ct-04")
    merges = {(one.twin, one.round): one for one in outcome.of(events.Merged)}
    assert merges["ct-04", resent.round].weights == pytest.approx({"ct-03": 1 / 3, "ct-05": 1 / 3})


def test_slow_twin_contributes_over_one_way_links(tmp_path: Path) -> None:
    topology = OnePeerExponential(twins=5).build(1)
    run = build_run("gossip", topology=topology, **STRAGGLERS["rounds late"])
    assert simulate(run, tmp_path).vectors["ct-02"][4] > 0.15


@pytest.mark.slow
@pytest.mark.parametrize("method", ["secure tree", slow("secure fedavg"), slow("fedavg")])
def test_late_training_enters_exactly_one_mean(method: str, tmp_path: Path) -> None:
    outcome = simulate(build_run(method, **STRAGGLERS["between paced rounds"]), tmp_path)
    trainings = [one for one in outcome.of(events.TrainingFinished) if one.twin == "ct-04"]
    assert outcome.vectors["ct-01"][4] == pytest.approx(len(trainings) / 5, abs=1e-3)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("rule", [GeometricMedian(), slow(NearestNeighbourMixing())])
@pytest.mark.parametrize("absence", ["join", "two neighbours join", "by round"])
def test_robust_twin_with_enough_neighbours_returns_without_undoing_training(
    rule: Any, absence: str, tmp_path: Path
) -> None:
    keys = {"topology": Complete(twins=5).build(1), "round_seconds": 10.0, **RETURNS[absence]}
    outcome = simulate(build_run("gossip", aggregator=rule, **keys), tmp_path)
    assert outcome.vectors["ct-04"].sum() == pytest.approx(ROUNDS, abs=0.01)


@pytest.mark.parametrize("rule", [GeometricMedian(), NearestNeighbourMixing()])
@pytest.mark.parametrize("honest", range(4))
def test_attacker_cannot_capture_a_robust_twin_that_catches_up(rule: Any, honest: int) -> None:
    updates = [
        WeightedUpdate(f"ct-0{k}", 0, SharedModel(np.full(2, value, np.float32)), 0.2, 1, 0.0)
        for k, value in enumerate([99, *[5] * honest])
    ]
    merged, _ = rule.catch_up(SharedModel(np.zeros(2, np.float32)), updates)
    assert merged.vector.max() < 5.01


def test_late_majority_does_not_build_on_the_model_of_one_early_twin(tmp_path: Path) -> None:
    speeds = dict.fromkeys(RING.names[1:], 0.1)
    outcome = simulate(build_run("fedavg", rounds=1, speeds=speeds), tmp_path)
    assert outcome.vectors["ct-02"][1:6].tolist() == [0, 0.25, 0.25, 0.25, 0.25]


@pytest.mark.parametrize("name", ["ct-01", "ct-05"])
def test_returning_twin_takes_the_model_of_its_own_cluster(name: str, tmp_path: Path) -> None:
    run = build_run("fedavg", rounds=7, task=Pull, rate=0.3, absent_rounds={name: [(5, 6)]})
    eager = ClusteredFL(after=0, gamma=0.0, eps1=1e9, eps2=1e-9)
    outcome = simulate(replace(run, coordinator=eager), tmp_path)
    groups = outcome.of(events.CloudMerged)[-1].groups
    scores = {
        one.twin: one.metrics["accuracy"] for one in outcome.of(events.Scored) if one.round == 5
    }
    assert len(groups) > 1
    assert tuple(sorted(twin for twin in scores if scores[twin] == scores[name])) in groups


def test_cloud_answers_at_once_if_its_whole_sample_is_absent(tmp_path: Path) -> None:
    sampling = ClientSampling(RING.names, count=1, every=1, seed=1)
    (first,) = sampling.draw_twins(0)
    run = build_run("fedavg", sampling=sampling, absent_rounds={first: [(0, math.inf)]})
    outcome = simulate(run, tmp_path)
    assert not outcome.of(events.CloudMissed)
    assert find_end(outcome) < 0.7 * ROUNDS


def test_twin_cut_off_from_cloud_by_round_returns_after_one_round(tmp_path: Path) -> None:
    run = build_run("fedavg")
    network = replace(run.simulated_network, round_incidents=(CutLink(("ct-04", CLOUD), 3, 6),))
    outcome = simulate(replace(run, simulated_network=network), tmp_path)
    means = outcome.of(events.CloudMerged)
    assert [mean.round for mean in means if "ct-04" not in mean.twins] == [2, 3, 4, 5]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("overrules", [False, True])
def test_hybrid_twin_without_cloud_contributes_through_its_neighbours(
    overrules: bool, tmp_path: Path
) -> None:
    cut = CutLink(("ct-01", CLOUD), 0.0, None)
    run = build_run("hybrid", incidents=[cut], cloud_overrules_gossip=overrules)
    outcome = simulate(run, tmp_path)
    share = outcome.vectors["ct-03"][1] / ROUNDS
    assert share == 0 if overrules else share > 0.1
    assert find_end(outcome) < 0.7 * ROUNDS + DEADLINE
    last = [merge for merge in outcome.of(events.Merged) if merge.twin == "ct-02"][-1]
    assert last.weights == pytest.approx(
        {CLOUD: 1} if overrules else {CLOUD: 2 / 3, "ct-01": 1 / 3}
    )


def build_unequal_task(name: str, seed: int, rate: float) -> Pull:
    return Pull(name, seed, 0.3, samples=3 * int(name[-1]))


@settings(deadline=None, max_examples=25)
@given(
    topology=st.sampled_from([RING, Complete(twins=5).build(1), Star(twins=5).build(1)]),
    absent=st.lists(st.sets(st.sampled_from(RING.names)), min_size=2, max_size=6),
)
@pytest.mark.slow
def test_fedavg_and_tree_give_equal_models_under_the_same_absences(
    topology: Topology, absent: list[set[str]], tmp_path_factory: pytest.TempPathFactory
) -> None:
    script = {
        name: [(round, round + 1) for round, names in enumerate(absent) if name in names]
        for name in topology.names
    }
    keys = {"topology": topology, "rounds": len(absent), "absent_rounds": script}
    folder = tmp_path_factory.mktemp("run")
    server = simulate(build_run("fedavg", task=build_unequal_task, **keys), folder)
    tree = simulate(build_run("tree", task=build_unequal_task, **keys), folder)
    for name in topology.names:
        np.testing.assert_allclose(tree.vectors[name], server.vectors[name], rtol=0, atol=1e-5)


@pytest.mark.parametrize("method", ["fedavg", "secure fedavg"])
@pytest.mark.parametrize("incident", [Outage(CLOUD, 0.0), CutLink(("ct-04", CLOUD), 0.0)])
def test_twin_waits_twice_for_unreachable_cloud_and_then_keeps_the_usual_pace(
    method: str, incident: Any, tmp_path: Path
) -> None:
    run = build_run(method, rounds=5, incidents=[incident], cloud_round_time=0.7)
    misses = simulate(run, tmp_path).of(events.CloudMissed)
    ends = [miss.t for miss in misses if miss.twin == "ct-04"]
    assert np.diff([0, *ends]) == pytest.approx([6.5, 6.5, 0.7, 0.7, 0.7])


def test_slow_twin_is_not_absent_if_its_call_queues_behind_the_replies(tmp_path: Path) -> None:
    run = build_run("fedavg", cloud=replace(SERVER, wait=60.0), rounds=6, speeds={"ct-05": 0.1})
    network = replace(run.simulated_network, uplinks=Uplinks(cloud=500))
    outcome = simulate(replace(run, simulated_network=network), tmp_path)
    call = next(sent for sent in outcome.of(events.MessageSent) if sent.to == "ct-05")
    assert call.arrives > call.t + DEADLINE
    assert outcome.vectors["ct-01"][5] > 0.1


def test_cloud_that_lags_with_one_twin_does_not_set_the_majority_back(tmp_path: Path) -> None:
    run = build_run("hybrid")
    split = Partition((("ct-04", CLOUD),), 2, 9)
    network = replace(run.simulated_network, round_incidents=(split,))
    outcome = simulate(replace(run, simulated_network=network), tmp_path)
    assert outcome.vectors["ct-01"].sum() > ROUNDS - 1.5


@pytest.mark.parametrize("seed", range(3))
def test_returning_twin_sends_nothing_until_a_partner_is_drawn_for_it(
    seed: int, tmp_path: Path
) -> None:
    keys = {"topology": Complete(twins=4).build(1), "partners": DisjointPairs(), "seed": seed}
    outcome = simulate(build_run("gossip", absent_rounds={"ct-04": [(0, 4)]}, **keys), tmp_path)
    assert outcome.vectors["ct-01"].sum() == pytest.approx(ROUNDS)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("every", [1, 3, 4])
def test_absent_hybrid_twin_takes_a_model_only_just_before_it_returns(
    every: int, tmp_path: Path
) -> None:
    run = build_run("hybrid", cloud=replace(SERVER, every=every), absent_rounds={"ct-04": [(2, 5)]})
    outcome = simulate(run, tmp_path)
    merges = [one for one in outcome.of(events.Merged) if one.twin == "ct-04"]
    assert [merge.round for merge in merges if not merge.weights] == [2, 3]
    assert outcome.vectors["ct-04"].sum() == pytest.approx(ROUNDS)


@pytest.mark.quick_cases(1)
@each_method
def test_roles_of_a_twin_that_is_absent_by_round_are_events(method: str, tmp_path: Path) -> None:
    outcome = simulate(build_run(method, rounds=6, absent_rounds={"ct-04": [(1, 4)]}), tmp_path)
    assert [(one.twin, one.round, one.role) for one in outcome.of(events.RoleChanged)] == [
        ("ct-04", 1, "sits_out"),
        ("ct-04", 3, "catches_up"),
        ("ct-04", 4, "contributes"),
    ]


@pytest.mark.parametrize("every", [1, 3])
@pytest.mark.parametrize("topology", [Complete(twins=4).build(1), RING])
@pytest.mark.slow
def test_hybrid_on_lossy_links_loses_less_than_one_round_of_training(
    topology: Topology, every: int, tmp_path: Path
) -> None:
    keys = {"link": Link(loss=0.3, timeout=0), "cloud": replace(SERVER, every=every)}
    kept = []
    for seed in (1, 2, 3):
        outcome = simulate(build_run("hybrid", topology=topology, seed=seed, **keys), tmp_path)
        kept += [model.sum() for model in outcome.vectors.values()]
        assert any(CLOUD in merge.weights for merge in outcome.of(events.Merged))
    assert np.mean(kept) > ROUNDS - 1


def build_lossy_robust_run(method: str, seed: int, **changes: Any) -> Toy:
    keys = {
        "topology": Complete(twins=4).build(1),
        "link": Link(loss=0.3, timeout=0),
        "aggregator": NearestNeighbourMixing(),
        "cloud_overrules_gossip": True,
    }
    return replace(build_run(method, seed=seed, **(keys | changes)), coordinator=RobustCloud())


@pytest.mark.slow
@pytest.mark.parametrize("topology", [Complete(twins=4).build(1), RING], ids=["complete", "ring"])
def test_robust_hybrid_on_lossy_links_keeps_as_much_training_as_its_worse_part(
    topology: Topology, tmp_path: Path
) -> None:
    kept = {}
    for method in ("gossip", "fedavg", "hybrid"):
        runs = [build_lossy_robust_run(method, seed, topology=topology) for seed in range(1, 21)]
        models = [model for run in runs for model in simulate(run, tmp_path).vectors.values()]
        kept[method] = np.mean([model.sum() for model in models])
    assert kept["hybrid"] > min(kept["gossip"], kept["fedavg"]) - 1


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("rule", [WeightedMean(), NearestNeighbourMixing()], ids=["mean", "nnm"])
def test_robust_cloud_leaves_twins_their_newer_models_only_if_gossip_is_robust(
    rule: Any, tmp_path: Path
) -> None:
    wire = Wire()
    conduct(build_lossy_robust_run("hybrid", 1, aggregator=rule), wire, tmp_path)
    headers = [vars(message.head) for message in wire.messages]
    replies = [one for one in headers if one["kind"] == "answer" and one["reply_to"] >= 0]
    assert all(reply["ranges"] for reply in replies) == isinstance(rule, WeightedMean)


@pytest.mark.parametrize("began", [0.1, 1.2, 7.3, 1000.7])
def test_training_of_exactly_the_deadline_is_not_late_whenever_it_begins(began: float) -> None:
    settings = toy(Ring(twins=3).build(1), pace=Synchronous(0.7)).settings
    assert not can_be_late(settings, (began + 0.7) - began)
    assert can_be_late(settings, 0.700001)


@pytest.mark.slow
def test_name_of_the_run_changes_no_event(tmp_path: Path) -> None:
    run = build_run("hybrid")
    short, long = (replace(run, settings=replace(run.settings, run="n" * k)) for k in (1, 40))
    assert simulate(short, tmp_path / "a").events == simulate(long, tmp_path / "b").events


def test_cloud_averages_a_hybrid_twin_that_caught_up_by_gossip(tmp_path: Path) -> None:
    run = build_run("hybrid", cloud=replace(SERVER, every=3), absent_rounds={"ct-04": [(2, 5)]})
    means = simulate(run, tmp_path).of(events.CloudMerged)
    assert ["ct-04" in mean.twins for mean in means] == [False, True, True, True]


def test_hybrid_twin_that_is_too_slow_only_for_the_cloud_contributes(tmp_path: Path) -> None:
    run = build_run(
        "hybrid", pace=Synchronous(60.0), topology=Ring(twins=6).build(1), speeds={"ct-04": 0.5 / 4}
    )
    assert simulate(run, tmp_path).vectors["ct-01"][4] > 0.5

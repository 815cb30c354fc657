"""Test whole gossip runs against theory, and under network and process faults."""

import math
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core import events as facts
from p2pftl.core.params import Vector
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.codecs import Dense, Half
from p2pftl.policies.mixing import Metropolis, Uniform
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import (
    AllNeighbours,
    NoPartners,
    RandomNeighbours,
)
from p2pftl.policies.spectrum import build_mixing_matrix, spectral_gap
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.event_queue import StepResult
from p2pftl.simulation.interfaces import MessageDelivered
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.topology import topologies
from p2pftl.topology.graph import Topology
from p2pftl.topology.incidents import CutLink, Join, Outage, Partition, SlowLink, SlowScanner
from p2pftl.topology.links import Link
from p2pftl.twin.settings import CloudSettings
from tests.support.cases import cross, keep_fast, slow
from tests.support.history import check_history
from tests.support.toys import (
    LAYOUT,
    Outcome,
    Poison,
    Pull,
    Toy,
    make_faulty_run,
    simulate,
    toy,
)

Matrix = npt.NDArray[np.float64]


GRAPHS = {
    "ring": topologies.Ring(twins=8),
    "complete": topologies.Complete(twins=5),
    "star": topologies.Star(twins=6),
    "grid": topologies.Grid(rows=2, columns=4),
    "erdos_renyi": topologies.ErdosRenyi(p=0.5, twins=8),
    "clusters": topologies.Clusters(hospitals=3, clusters=3),
    "pair": topologies.Line(twins=2),
}
every_graph = pytest.mark.parametrize("graph", GRAPHS.values(), ids=GRAPHS)
FLOAT = 1e-6


def registered(seam: str) -> dict[str, str]:
    return {name: name for name in sorted(list_policies(seam))}


def paces(deadline: float) -> dict[str, Any]:
    return {"synchronous": Synchronous(deadline), "asynchronous": Asynchronous()}


def stacked(vectors: Mapping[str, Vector]) -> Matrix:
    return np.stack([vectors[name] for name in sorted(vectors)]).astype(np.float64)


def start(run: Toy) -> Matrix:
    return stacked({name: run(name).vector for name in run.settings.everyone})  # type: ignore[attr-defined]


def end(run: Toy, folder: Path) -> Matrix:
    return stacked(simulate(run, folder).vectors)


def disagreement(models: Matrix) -> float:
    return float(np.square(models - models.mean(axis=0)).sum())


def dwindle(run: Toy) -> tuple[Matrix, float, Outcome]:
    """Play `run`.

    Return its last models, how far their mean is from the first one, and what happened.
    """
    with tempfile.TemporaryDirectory() as folder:
        outcome = simulate(run, Path(folder))
    models = stacked(outcome.vectors)
    return models, float(np.abs(models.mean(axis=0) - start(run).mean(axis=0)).max()), outcome


# ---------------------------------------------------------------------- lossless averaging is the
# matrix


@pytest.mark.quick_cases(2)
@every_graph
@pytest.mark.parametrize(
    "mixing",
    [find_policy("mixing", name)() for name in sorted(list_policies("mixing"))],
    ids=lambda mixing: type(mixing).__name__,
)
def test_synchronous_gossip_equals_multiplication_by_mixing_matrix(
    graph: Any, mixing: Metropolis, tmp_path: Path
) -> None:
    run = toy(graph.build(1), rounds=4, mixing=mixing)
    weights = build_mixing_matrix(run.simulated_network.topology.graph(), mixing).toarray()
    assert (
        np.abs(end(run, tmp_path) - np.linalg.matrix_power(weights, 4) @ start(run)).max() < FLOAT
    )


@pytest.mark.parametrize("graph", keep_fast(GRAPHS.values(), GRAPHS["ring"]), ids=GRAPHS)
def test_gossip_consensus_error_contracts_within_spectral_gap_bound(
    graph: Any, tmp_path: Path
) -> None:
    topology = graph.build(1)
    factor = (1 - spectral_gap(build_mixing_matrix(topology.graph(), Metropolis()))) ** 2
    before = disagreement(start(toy(topology)))
    for rounds in range(1, 4):
        after = disagreement(end(toy(topology, rounds=rounds), tmp_path))
        assert after <= factor * before * (1 + FLOAT) + 1e-9
        before = after


def test_unequal_twin_speeds_change_duration_but_not_synchronous_gossip_result(
    tmp_path: Path,
) -> None:
    topology = topologies.Grid(rows=2, columns=3).build(1)
    speeds = {name: 0.3 + k for k, name in enumerate(topology.names)}
    even, uneven = (
        simulate(toy(topology), tmp_path),
        simulate(toy(topology, speeds=speeds, link=Link(jitter=3.0, latency=0.0)), tmp_path),
    )
    assert stacked(even.vectors).tobytes() == stacked(uneven.vectors).tobytes()
    assert even.events[-1].t < uneven.events[-1].t


@pytest.mark.parametrize("n", [2, 8, 16])
def test_one_peer_exponential_graph_reaches_exact_mean_in_log2_n_rounds(
    n: int, tmp_path: Path
) -> None:
    run = toy(topologies.OnePeerExponential(twins=n).build(1), rounds=int(math.log2(n)))
    models = end(run, tmp_path)
    assert np.abs(models - start(run).mean(axis=0)).max() < FLOAT


def test_epidemic_gossip_preserves_mean_and_reduces_consensus_error(tmp_path: Path) -> None:
    run = toy(topologies.Epidemic(s=2, twins=10).build(1), rounds=12)
    models = end(run, tmp_path)
    assert np.abs(models.mean(axis=0) - start(run).mean(axis=0)).max() < FLOAT
    assert disagreement(models) < 0.01 * disagreement(start(run))


@pytest.mark.slow
def test_uniform_mixing_preserves_mean_only_on_regular_graphs(tmp_path: Path) -> None:
    """The test proves its own power: on a star the mean moves."""
    for graph, kept in (
        (topologies.Regular(k=3, twins=8), True),
        (topologies.Star(twins=6), False),
    ):
        run = toy(graph.build(1), rounds=8, mixing=Uniform())
        assert (
            np.abs(end(run, tmp_path).mean(axis=0) - start(run).mean(axis=0)).max() < FLOAT
        ) == kept


def test_fp16_codec_shifts_model_mean_by_at_most_rounding_error(tmp_path: Path) -> None:
    run = toy(rounds=6, codec=Half())
    drift = np.abs(end(run, tmp_path).mean(axis=0) - start(run).mean(axis=0)).max()
    assert drift < 6 * 2**-11 * np.abs(start(run)).max()


@pytest.mark.slow
@cross(codec=registered("codec"), pace=paces(4.0))
def test_run_with_combined_faults_is_valid_and_deterministic_for_every_codec(
    codec: str, pace: Any, tmp_path: Path
) -> None:
    run = make_faulty_run(pace=pace, codec=find_policy("codec", codec)())
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    assert len(outcome.of(facts.TwinDone)) == 8
    assert not [
        event for event in outcome.of(facts.MessageRefused) if event.code in ("E414", "E415")
    ]
    assert simulate(run, tmp_path, shuffle=3).digest == outcome.digest


def test_twins_without_gossip_partners_send_and_merge_nothing(tmp_path: Path) -> None:
    run = toy(partners=NoPartners())
    outcome = simulate(run, tmp_path)
    assert stacked(outcome.vectors).tobytes() == start(run).tobytes()
    assert not outcome.of(facts.MessageSent)
    assert len(outcome.of(facts.RoundDone)) == 8 * 5


# ---------------------------------------------------------------------- the mean survives whatever
# the world does


@st.composite
def worlds(draw: st.DrawFn, *, ties: bool = False) -> Toy:
    """A lockstep, undirected run in a hostile world.

    `ties`: times that coincide, so that messages arrive exactly at deadlines.
    """
    topology = draw(st.sampled_from(list(GRAPHS.values()))).build(draw(st.integers(0, 3)))
    moments = st.integers(0, 30).map(lambda k: k / 4) if ties else st.floats(0, 8)
    link = Link(
        latency=draw(st.sampled_from([0.25, 0.5, 1.0] if ties else [0.0, 0.05, 0.7])),
        bandwidth=1e15 if ties else 1e5,
        jitter=0.0 if ties else draw(st.sampled_from([0.0, 0.5, 3.0])),
        loss=draw(st.sampled_from([0.0, 0.1, 0.4])),
        duplication=draw(st.sampled_from([0.0, 0.3])),
        timeout=draw(st.sampled_from([0.0, 60.0])),
    )
    return toy(
        topology,
        rounds=draw(st.integers(1, 8)),
        link=link,
        incidents=[draw(incidents(topology, moments)) for _ in range(draw(st.integers(0, 4)))],
        pace=Synchronous(draw(st.sampled_from([0.25, 0.5, 1.0, 4.0, 60.0])), catch_up=False),
        partners=draw(st.sampled_from([AllNeighbours(), RandomNeighbours(1), RandomNeighbours(2)])),
        speeds={name: draw(st.sampled_from([0.25, 0.5, 1.0, 2.0])) for name in topology.names},
        seed=draw(st.integers(0, 10**6)),
    )


@st.composite
def incidents(draw: st.DrawFn, topology: Topology, moments: st.SearchStrategy[float]) -> Any:
    twin, at = draw(st.sampled_from(topology.names)), draw(moments)
    until = at + draw(moments) + 0.25
    edge = draw(st.sampled_from(sorted(topology.union_graph().edges)))
    return draw(
        st.sampled_from(
            [
                Outage(twin, at, until),
                Partition(((twin,),), at, until),
                CutLink(edge, at, until),
                SlowLink(edge, at, until, 8.0),
                SlowScanner(twin, at, until, 5.0),
                Join(twin, at),
            ]
        )
    )


def keeps_the_mean(run: Toy) -> None:
    models, drift, outcome = dwindle(run)
    assert drift < FLOAT
    assert disagreement(models) <= disagreement(start(run)) + FLOAT
    assert len(outcome.of(facts.TwinDone)) == len(run.settings.everyone)
    check_history(outcome, run)


hostile = settings(deadline=None, max_examples=12)


@hostile
@given(worlds())
@pytest.mark.slow
def test_synchronous_gossip_preserves_mean_under_network_faults(
    run: Toy,
) -> None:
    keeps_the_mean(run)


@pytest.mark.slow
@hostile
@given(worlds(ties=True))
def test_synchronous_gossip_preserves_mean_with_simultaneous_events(run: Toy) -> None:
    keeps_the_mean(run)


@settings(deadline=None, max_examples=500)
@given(st.booleans().flatmap(lambda ties: worlds(ties=ties)))
@pytest.mark.sweep
def test_synchronous_gossip_preserves_mean_in_500_random_fault_scenarios(run: Toy) -> None:
    keeps_the_mean(run)


def test_two_updates_arriving_exactly_at_deadline_are_both_merged(tmp_path: Path) -> None:
    """Merging at the first of them would drop the second here, while its sender counts it."""
    run = toy(
        topologies.Complete(twins=3).build(1),
        rounds=1,
        pace=Synchronous(0.5),
        link=Link(latency=0.5, bandwidth=1e300),
    )
    assert np.abs(end(run, tmp_path) - start(run).mean(axis=0)).max() < FLOAT


@pytest.mark.slow
def test_synchronous_gossip_preserves_mean_under_heavy_loss_and_reordering(tmp_path: Path) -> None:
    """Lost messages let peers run ahead.

    A message of theirs that is overtaken by their next ones still counts, at both ends.
    """
    link, pace = Link(latency=0.05, jitter=8.0, loss=0.5, timeout=0), Synchronous(catch_up=False)
    for seed in range(12):
        for topology, rounds in ((topologies.Line(twins=2), 30), (topologies.Ring(twins=4), 8)):
            keeps_the_mean(toy(topology.build(1), rounds=rounds, link=link, pace=pace, seed=seed))


@hostile
@given(worlds(), st.sampled_from([0.3, 1.0, 5.0]))
@pytest.mark.slow
def test_gossip_preserves_mean_while_waiting_for_unresponsive_cloud(run: Toy, wait: float) -> None:
    """Gossip was over at its deadline, which the other end counts with."""
    with_cloud = replace(run.settings, cloud=CloudSettings(every=1, wait=wait, deadline=1.0))
    keeps_the_mean(
        replace(
            run,
            settings=with_cloud,
            simulated_network=replace(run.simulated_network, cloud_link=Link(latency=1000.0)),
        )
    )


@pytest.mark.quick_cases(1)
@cross(
    pace=registered("pace"),
    aggregator=registered("aggregator"),
    partners={
        "all": AllNeighbours(),
        "random": RandomNeighbours(2),
        "one way": RandomNeighbours(2, directed=True),
    },
)
def test_merged_weights_stay_within_range_of_initial_models(
    pace: str, aggregator: str, partners: Any, tmp_path: Path
) -> None:
    run = toy(
        topologies.Complete(twins=5).build(1),
        rounds=10,
        speeds={"ct-01": 0.1, "ct-02": 9.0},
        partners=partners,
        link=Link(jitter=0.5),
        pace=find_policy("pace", pace)(),
        aggregator=find_policy("aggregator", aggregator)(),
    )
    models, first = end(run, tmp_path), start(run)
    assert (models >= first.min(axis=0) - FLOAT).all()
    assert (models <= first.max(axis=0) + FLOAT).all()


@pytest.mark.slow
def test_twin_skips_to_current_round_of_peers_after_outage(tmp_path: Path) -> None:
    """It does not wait out its own deadline in each round that the others have closed."""
    run = toy(rounds=30, incidents=[Outage("ct-03", 2.6, 9.0)], pace=Synchronous(1.0))
    outcome = simulate(run, tmp_path)
    ends = [event.t for event in outcome.of(facts.TwinDone)]
    assert max(ends) - min(ends) < 0.1
    rounds = [event.round for event in outcome.of(facts.RoundDone) if event.twin == "ct-03"]
    assert rounds[-1] == 29
    assert len(rounds) < 30
    check_history(outcome, run)


@pytest.mark.parametrize("catch_up", [True, False])
def test_twin_returning_after_peers_finish_merges_their_models_only_with_catch_up(
    catch_up: bool, tmp_path: Path
) -> None:
    run = toy(
        topologies.Complete(twins=3).build(1),
        rounds=20,
        incidents=[Outage("ct-03", 0.1, 12.0)],
        pace=Synchronous(1.0, catch_up=catch_up),
    )
    models, first = end(run, tmp_path), start(run)
    agreed = first[:2].mean(axis=0)
    assert models[:2] == pytest.approx(np.stack([agreed, agreed]), abs=1e-5)
    expected = agreed if catch_up else first[2]
    assert models[2] == pytest.approx(expected, abs=1e-5)


# ---------------------------------------------------------------------- push-sum


class Tapped(LocalExecutor):
    """Keeps the header and the values of every message that was delivered."""

    def start_participants(self, *brief: Any) -> list[StepResult]:
        self.messages: dict[tuple[str, str, int], tuple[float, Matrix]] = {}
        return super().start_participants(*brief)

    def _deliver(self, turn: int) -> MessageDelivered:
        parcel = self._in_flight[turn]
        assert parcel.payload is not None
        said = vars(parcel.head)
        if said["mass"]:  # the header for a skipped round has neither mass nor values
            values = Dense().decode(parcel.payload.data, LAYOUT.size).values.astype(np.float64)
            self.messages[parcel.sender, parcel.receiver, said["round"]] = (
                said["mass"],
                said["mass"] * values,
            )
        return super()._deliver(turn)


def mass_and_sum(run: Toy, folder: Path) -> tuple[float, Matrix, Matrix]:
    """Sum of w and of w z over all twins, and what came to a twin that was done already.

    And the models.
    """
    swarm = Tapped()
    events = list(
        Scheduler(
            run.simulated_network,
            swarm,
            swarm.start_participants(run, [run.names], CheckpointStore(folder)),
        )
    )
    twins: Sequence[Any] = [swarm.worker.members[name].twin for name in run.settings.everyone]
    shares = [
        (
            twin.shared_model.mass,
            twin.shared_model.mass * twin.shared_model.vector.astype(np.float64),
        )
        for twin in twins
    ]
    merged_or_late = {
        (event.sender, event.twin, event.round)
        for event in events
        if isinstance(event, facts.MessageReceived)
    }
    shares += [share for message, share in swarm.messages.items() if message not in merged_or_late]
    models = stacked({twin.name: twin.vector for twin in twins})
    return (
        math.fsum(mass for mass, _ in shares),
        np.sum([product for _, product in shares], axis=0),
        models,
    )


def test_push_sum_keeps_the_mass_of_updates_that_an_outage_has_delayed(tmp_path: Path) -> None:
    run = toy(
        topologies.Ring(twins=5).build(1),
        rounds=12,
        round_seconds=10.0,
        aggregator=PushSum(),
        pace=Synchronous(3.0),
        incidents=[Outage("ct-04", 0.2, 69.9)],
    )
    mass, _, _ = mass_and_sum(run, tmp_path)
    assert mass == pytest.approx(5, rel=1e-12)


DIRECTED = {
    "one-way partners": (topologies.Complete(twins=7), RandomNeighbours(2, directed=True)),
    "one-way partners on a star": (topologies.Star(twins=6), RandomNeighbours(1, directed=True)),
    "one-peer exponential graph": (topologies.OnePeerExponential(twins=7), AllNeighbours()),
    "exponential graph": (topologies.Exponential(twins=7), AllNeighbours()),
    "epidemic graph": (topologies.Epidemic(s=2, twins=8), AllNeighbours()),
    "undirected star": (topologies.Star(twins=6), AllNeighbours()),
    "random neighbours": (topologies.ErdosRenyi(p=0.5, twins=8), RandomNeighbours(1)),
}


@pytest.mark.quick_cases(1)
@cross(
    case=DIRECTED,
    pace=paces(5.0) | {"synchronous": Synchronous(5.0, catch_up=False)},
    loss={"lossless": 0.0, "lossy": 0.3},
)
def test_push_sum_conserves_mass_and_sum_on_directed_and_time_varying_graphs(
    case: Any, pace: Any, loss: float, tmp_path: Path
) -> None:
    """The share of a message known to be lost stays with its sender."""
    graph, partners = case
    run = toy(
        graph.build(1),
        rounds=6,
        aggregator=PushSum(),
        partners=partners,
        link=Link(loss=loss, jitter=0.3),
        pace=pace,
    )
    mass, product, _ = mass_and_sum(run, tmp_path)
    n = len(run.settings.everyone)
    assert mass == pytest.approx(n, rel=1e-12)
    assert np.abs(product - start(run).sum(axis=0)).max() < n * FLOAT


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    keep_fast(
        [case for case in DIRECTED if case != "one-way partners on a star"], "one-way partners"
    ),
)
def test_push_sum_converges_to_initial_mean_on_directed_and_irregular_graphs(
    case: str, tmp_path: Path
) -> None:
    graph, partners = DIRECTED[case]
    run = toy(
        graph.build(1), rounds=40, aggregator=PushSum(), partners=partners, pace=Synchronous(5.0)
    )
    first, models = start(run), end(run, tmp_path)
    assert np.abs(models - first.mean(axis=0)).max() < 1e-3


@pytest.mark.slow
def test_push_sum_stays_bounded_when_one_twin_is_50_times_faster(
    tmp_path: Path,
) -> None:
    """Asynchronous, one scanner fifty times as fast: its weight falls to nothing, its model must
    not blow up.
    """
    run = toy(
        topologies.Ring(twins=4).build(1),
        rounds=60,
        rate=0.3,
        pace=Asynchronous(),
        aggregator=PushSum(),
        speeds={"ct-01": 50.0},
    )
    models = end(run, tmp_path)
    assert np.abs(models).max() < 10


# ---------------------------------------------------------------------- whatever is registered

ROOM = {"one_peer_exponential": topologies.Complete(twins=6)}


@pytest.mark.quick_cases(2)
@cross(
    2, pace=registered("pace"), aggregator=registered("aggregator"), partners=registered("partners")
)
def test_gossip_policy_combinations_finish_and_keep_equal_models_equal(
    pace: str, aggregator: str, partners: str, tmp_path: Path
) -> None:
    chosen = {
        seam: find_policy(seam, name)()
        for seam, name in (("pace", pace), ("aggregator", aggregator), ("partners", partners))
    }
    link = Link(jitter=0.2, loss=0.2, duplication=0.2)
    run = toy(
        ROOM.get(partners, topologies.Ring(twins=6)).build(1),
        rounds=5,
        link=link,
        speeds={"ct-02": 3.0},
        task=Same,
        **chosen,
    )
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    assert len(outcome.of(facts.TwinDone)) == 6
    models = stacked(outcome.vectors)
    assert np.abs(models - models[0]).max() < FLOAT, "equal models stay equal"


def Same(name: str, seed: int, rate: float) -> Any:  # noqa: N802 (a task)
    return Pull("everybody", seed, rate)


# ---------------------------------------------------------------------- separate faults


@pytest.mark.parametrize(
    "pace", [Synchronous(4.0), slow(Asynchronous())], ids=["synchronous", "asynchronous"]
)
def test_run_with_combined_faults_finishes_with_consistent_event_history(
    pace: Any, tmp_path: Path
) -> None:
    run = make_faulty_run(pace=pace)
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    assert not outcome.degraded
    assert len(outcome.of(facts.TwinDone)) == 8
    revived = {event.twin: (event.t, event.incarnation) for event in outcome.of(facts.Revived)}
    assert revived == {"ct-03": (3.8, 2), "cloud": (pytest.approx(7.8), 2)}


@pytest.mark.parametrize(
    "pace", [Synchronous(1.0), slow(Asynchronous())], ids=["synchronous", "asynchronous"]
)
def test_network_partition_blocks_gossip_and_twins_reach_consensus_after_healing(
    pace: Any, tmp_path: Path
) -> None:
    ring, left = topologies.Ring(twins=4).build(1), ("ct-01", "ct-02")
    cut = Partition((left,), 0.0, 6.0)
    during = toy(ring, rounds=4, incidents=[Partition((left,), 0.0, None)], pace=pace)
    outcome = simulate(during, tmp_path)
    assert not [
        event
        for event in outcome.of(facts.MessageReceived)
        if (event.sender in left) != (event.twin in left)
    ]
    halves = stacked(outcome.vectors)
    for half, first in ((halves[:2], start(during)[:2]), (halves[2:], start(during)[2:])):
        assert disagreement(half) < 0.3 * disagreement(first), "each part goes on"
    healed = toy(ring, rounds=24, incidents=[cut], pace=pace, link=Link(timeout=2))
    outcome = simulate(healed, tmp_path)
    check_history(outcome, healed)
    assert disagreement(stacked(outcome.vectors)) < 1e-3 * disagreement(halves)
    assert {event.lost for event in outcome.of(facts.MessageSent)} == {"", "partition"}


@pytest.mark.quick_cases(1)
@cross(aggregator=registered("aggregator"), pace=paces(2.0))
def test_nan_updates_are_rejected_by_neighbours_and_run_continues(
    aggregator: str, pace: Any, tmp_path: Path
) -> None:
    run = toy(rounds=6, task=Poison, pace=pace, aggregator=find_policy("aggregator", aggregator)())
    outcome = simulate(run, tmp_path)
    poisoned = outcome.of(facts.MessageRefused)
    assert {(event.twin, event.sender) for event in poisoned if event.code == "E415"} == {
        ("ct-02", "ct-01"),
        ("ct-08", "ct-01"),
    }
    assert sum(event.code == "E415" for event in poisoned) >= 6
    assert all(
        np.isfinite(vector).all() for name, vector in outcome.vectors.items() if name != "ct-01"
    )
    assert len(outcome.of(facts.TwinDone)) == 8


def test_duplicate_messages_are_rejected_without_changing_models(tmp_path: Path) -> None:
    single, doubled = (
        simulate(toy(rounds=5, link=Link(duplication=share)), tmp_path) for share in (0.0, 0.99)
    )
    copies = sum(event.copies == 2 for event in doubled.of(facts.MessageSent))
    refused = doubled.of(facts.MessageRefused)
    assert copies > 50
    assert len([event for event in refused if event.code == "E407"]) == copies
    assert stacked(single.vectors).tobytes() == stacked(doubled.vectors).tobytes()


def test_partitioned_twin_matches_local_only_training(tmp_path: Path) -> None:
    run = toy(rounds=5, rate=0.2, incidents=[Partition((("ct-03",),), 0.0, None)])
    alone = toy(rounds=5, rate=0.2, partners=NoPartners())
    assert (
        simulate(run, tmp_path).vectors["ct-03"] == simulate(alone, tmp_path).vectors["ct-03"]
    ).all()


# ---------------------------------------------------------------------- nobody's luck depends on
# another


def losses(run: Toy, folder: Path) -> dict[tuple[str, str, int], bool]:
    return {
        (event.twin, event.to, event.round): event.lost == "loss"
        for event in simulate(run, folder).of(facts.MessageSent)
    }


@pytest.mark.slow
def test_adding_twin_or_cloud_does_not_change_random_loss_of_other_messages(tmp_path: Path) -> None:
    link = Link(loss=0.3, jitter=0.2)
    few = losses(toy(topologies.Star(twins=5).build(1), rounds=8, link=link), tmp_path)
    many = losses(toy(topologies.Star(twins=6).build(1), rounds=8, link=link), tmp_path)
    with_cloud = losses(
        toy(
            topologies.Star(twins=5).build(1), rounds=8, link=link, cloud=CloudSettings(2, 5.0, 2.0)
        ),
        tmp_path,
    )
    for more in (many, with_cloud):
        shared = few.keys() & more.keys()
        assert len(shared) > 40
        assert {message: few[message] for message in shared} == {
            message: more[message] for message in shared
        }


def test_adding_twin_does_not_change_local_training_of_other_twins(tmp_path: Path) -> None:
    few, many = (
        simulate(
            toy(topologies.Star(twins=n).build(1), rate=0.3, partners=NoPartners()), tmp_path
        ).vectors
        for n in (5, 6)
    )
    assert all((few[name] == many[name]).all() for name in few)

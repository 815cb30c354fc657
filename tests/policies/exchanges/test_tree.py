"""Test the mean over a spanning tree against FedAvg, without and with faults."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import codes, events
from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.learning.interfaces import CurrentData, RoundWorkload
from p2pftl.policies.cloud.fedavg import average_uploads
from p2pftl.policies.exchanges import tree_parts as tree
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.exchanges.tree_parts import PartialMean
from p2pftl.policies.pace import Synchronous
from p2pftl.policies.partners import NoPartners
from p2pftl.topology import topologies
from p2pftl.topology.incidents import Crash, Leave, Outage, Partition
from p2pftl.topology.links import Link
from p2pftl.twin import io
from p2pftl.twin.absence import RoundState
from p2pftl.twin.cloud_interfaces import Upload
from p2pftl.twin.settings import CloudSettings
from p2pftl.twin.spanning_tree import LAST_ATTEMPT
from p2pftl.twin.transport.messages import PlainMessage
from p2pftl.twin.twin import Twin
from tests.support.cases import keep_fast, slow
from tests.support.history import check_history
from tests.support.toys import Outcome, Pull, Toy, simulate, toy

LAYOUT = ParameterLayout(
    ("body.weight", "norm.running_var", "head.weight", "lda.counts"),
    ((40, 30), (3,), (5,), (4,)),
    ("weight", "statistic", "weight", "sum"),
    (0, 0, 1, 1),
)
MODEL_BYTES = 4 * LAYOUT.size
DEADLINE = 5.0


@dataclass(frozen=True)
class Unequal(Pull):
    """Twin k has 10 + k samples; its model has norm statistics and sums."""

    layout: ParameterLayout = LAYOUT

    def __post_init__(self) -> None:
        object.__setattr__(self, "samples", 10 + int(self.name[3:]))

    def initial_parameters(self) -> Vector:
        return np.abs(super().initial_parameters())

    def train_locally(self, *arguments: Any) -> Any:
        result = super().train_locally(*arguments)
        return replace(result, vector=np.abs(result.vector))


@dataclass(frozen=True)
class Listening(Unequal):
    """The twin in the middle of a line of five only receives."""

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        return replace(super().workload(round, data), receive_only=self.name == "ct-03")


@dataclass(frozen=True)
class Exploding(Unequal):
    """The model of ct-02 becomes so large that its neighbours would refuse it."""

    def train_locally(self, *arguments: Any) -> Any:
        result = super().train_locally(*arguments)
        return replace(result, vector=result.vector * (1e20 if self.name == "ct-02" else 1))


def make_run(policy: Any = topologies.Ring(8), **options: Any) -> Toy:
    options = {"rounds": 1, "task": Unequal, "pace": Synchronous(DEADLINE)} | options
    return toy(policy.build(1), exchange=SpanningTree(), **options)


def average_starts(names: Iterable[str]) -> Vector:
    """Return the cloud's mean of the initial models."""
    tasks, whole = [Unequal(name) for name in names], ((0, LAYOUT.size),)
    uploads = {t.name: Upload(t.initial_parameters(), whole, t.samples) for t in tasks}
    return average_uploads(uploads, LAYOUT)


def assert_one_model(outcome: Outcome, names: Iterable[str], expected: Vector) -> None:
    vectors = [outcome.vectors[name] for name in names]
    assert len({vector.tobytes() for vector in vectors}) == 1
    np.testing.assert_allclose(vectors[0], expected, rtol=2e-6)


def count_models(outcome: Outcome) -> int:
    return sum(event.bytes > MODEL_BYTES for event in outcome.of(events.MessageSent))


def find_end(outcome: Outcome, names: Iterable[str]) -> float:
    return float(max(event.t for event in outcome.of(events.TwinDone) if event.twin in names))


@pytest.mark.parametrize(
    "policy",
    [
        topologies.Ring(8),
        slow(topologies.Line(2)),
        slow(topologies.Star(5)),
        slow(topologies.Complete(5)),
        slow(topologies.Grid(3, 3)),
    ],
    ids=lambda policy: type(policy).__name__,
)
def test_tree_aggregation_matches_fedavg_with_predicted_message_count(
    policy: Any, tmp_path: Path
) -> None:
    run = make_run(policy, rounds=3, rate=0.3)
    served = toy(
        policy.build(1), rounds=3, rate=0.3, task=Unequal, partners=NoPartners(),
        cloud=CloudSettings(1, 60.0, 30.0),
    )  # fmt: skip
    outcome = simulate(run, tmp_path)
    assert_one_model(outcome, run.names, simulate(served, tmp_path).vectors["ct-01"])
    check_history(outcome, run)
    cost = SpanningTree().predict_cost(run.simulated_network.topology.graph(), 3, MODEL_BYTES)
    assert count_models(outcome) == cost.full_messages == 3 * 2 * (len(run.names) - 1)
    assert len(outcome.of(events.MessageSent)) == cost.full_messages + cost.small_messages


@pytest.mark.slow
def test_tree_aggregation_completes_when_total_latency_exceeds_deadline(tmp_path: Path) -> None:
    run = make_run(topologies.Line(13), link=Link(latency=DEADLINE / 3))
    outcome = simulate(run, tmp_path)
    assert find_end(outcome, run.names) > 6 * DEADLINE
    assert_one_model(outcome, run.names, average_starts(run.names))
    assert count_models(outcome) == 2 * 12


@pytest.mark.parametrize("seed", keep_fast(range(3), 0))
def test_tree_aggregation_tolerates_lost_duplicated_and_reordered_messages(
    seed: int, tmp_path: Path
) -> None:
    link = Link(jitter=0.5, loss=0.2, duplication=0.3, timeout=0.0)
    run = make_run(topologies.Grid(3, 3), link=link)
    outcome = simulate(
        replace(run, simulated_network=replace(run.simulated_network, seed=seed)), tmp_path
    )
    assert any(event.lost for event in outcome.of(events.MessageSent))
    assert_one_model(outcome, run.names, average_starts(run.names))


def test_tree_aggregation_averages_each_connected_component_separately(tmp_path: Path) -> None:
    away = [Outage("ct-01", 0.0, 1000.0), Outage("ct-05", 0.0, 1000.0)]
    outcome = simulate(make_run(incidents=away), tmp_path)
    for part in (("ct-02", "ct-03", "ct-04"), ("ct-06", "ct-07", "ct-08")):
        assert_one_model(outcome, part, average_starts(part))
        assert find_end(outcome, part) < DEADLINE


def test_tree_aggregation_routes_through_non_contributing_twin(tmp_path: Path) -> None:
    run = make_run(topologies.Line(5), task=Listening)
    assert_one_model(simulate(run, tmp_path), run.names, average_starts({*run.names} - {"ct-03"}))


def test_tree_aggregation_excludes_and_replaces_diverged_model(tmp_path: Path) -> None:
    run = make_run(topologies.Line(5), task=Exploding)
    assert_one_model(simulate(run, tmp_path), run.names, average_starts({*run.names} - {"ct-02"}))


def test_tree_aggregation_finishes_when_partial_sum_of_child_is_rejected(tmp_path: Path) -> None:
    run = make_run(topologies.Line(5), max_samples={"ct-05": 1})
    outcome, others = simulate(run, tmp_path), run.names[:4]
    assert_one_model(outcome, others, average_starts(others))
    assert find_end(outcome, others) < (LAST_ATTEMPT + 2) * DEADLINE


@pytest.mark.slow
@pytest.mark.parametrize("dead", ["root", slow("relay"), slow("leaf")])
@pytest.mark.parametrize(
    "moments",
    [range(0, 16, 5), slow(range(24))],
    ids=["some", "all"],
)
def test_tree_aggregation_recovers_from_node_failure_after_one_timeout(
    dead: str, moments: range, tmp_path: Path
) -> None:
    """Training ends after 0.55 to 0.9 s, and the mean has come down after 1.35 s."""
    run = make_run()
    depths = tree.measure_hops_from_centre(run.simulated_network.topology.graph())
    wanted = {"root": 0, "relay": 2, "leaf": 4}[dead]
    name = next(name for name in run.names if depths[name] == wanted)
    others = {*run.names} - {name}
    usual, found = find_end(simulate(run, tmp_path), others), Counter[int]()
    for moment in moments:
        outcome = simulate(make_run(incidents=[Leave(name, 0.52 + moment * usual / 24)]), tmp_path)
        # The dead twin is in the mean or not, and nothing else is missing.
        size = 8 if np.allclose(outcome.vectors[min(others)], average_starts(run.names)) else 7
        assert_one_model(outcome, others, average_starts(run.names if size == 8 else others))
        assert find_end(outcome, others) < 2 * usual + DEADLINE
        found[size] += 1
    assert found.keys() == {7, 8}


@pytest.mark.parametrize("at", keep_fast([0.6, 0.7, 0.8, 0.9, 1.0, 1.1, 1.2, 1.3], 0.6))
def test_tree_aggregation_counts_twin_restarted_mid_round_once(at: float, tmp_path: Path) -> None:
    speeds = {"ct-08": 0.3}  # so that the sweep is still under way
    run = make_run(topologies.Grid(2, 4), incidents=[Crash("ct-02", at, 0.1)], speeds=speeds)
    assert_one_model(simulate(run, tmp_path), run.names, average_starts(run.names))


@pytest.mark.parametrize("back", [40.0, slow(40.3), slow(40.6), slow(40.9), slow(41.2)])
def test_tree_aggregation_excludes_stale_model_of_returning_twin(
    back: float, tmp_path: Path
) -> None:
    run = make_run(
        topologies.Ring(4), rounds=10, round_seconds=5.0, incidents=[Outage("ct-02", 0.1, back)],
        link=Link(timeout=0.0),
    )  # fmt: skip
    outcome = simulate(run, tmp_path)
    assert_one_model(outcome, run.names, average_starts({*run.names} - {"ct-02"}))
    assert count_models(outcome) <= 2 * 2 * 8 + 2 * 3 * 2 + 1


def test_tree_aggregation_sends_final_model_to_twin_returning_after_last_round(
    tmp_path: Path,
) -> None:
    run = make_run(rounds=3, incidents=[Outage("ct-02", 0.1, 500.0)])
    assert_one_model(simulate(run, tmp_path), run.names, average_starts({*run.names} - {"ct-02"}))


@pytest.mark.slow
def test_tree_aggregation_merges_both_sides_after_network_partition_heals(tmp_path: Path) -> None:
    left = ("ct-01", "ct-02", "ct-03")
    run = make_run(
        topologies.Line(8), rounds=12, incidents=[Partition((left,), 0.0, 7.0)],
        link=Link(timeout=0.0),
    )  # fmt: skip
    outcome = simulate(run, tmp_path)
    assert len({vector.tobytes() for vector in outcome.vectors.values()}) == 1
    ends = average_starts(left), average_starts({*run.names} - {*left})
    share = np.median((outcome.vectors["ct-01"] - ends[1]) / (ends[0] - ends[1]))
    assert 0.2 < share < 0.5


# ---------------------------------------------------------------------- messages that are refused

ONES = np.ones(LAYOUT.size, np.float32)
GOOD: dict[str, Any] = {
    "sender": "ct-02", "kind": "sum", "wave": (0, 0), "flags": 1, "members": b"\x06",
    "samples": 25, "values": ONES, "ranges": ((0, LAYOUT.size),), "cut": 0,
}  # fmt: skip


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({}, None),
        ({"sender": "ct-04"}, codes.NOT_A_NEIGHBOUR),
        ({"kind": "update"}, codes.FORBIDDEN_MESSAGE_KIND),
        ({"kind": "wave"}, codes.INVALID_PAYLOAD),
        ({"cut": 1}, codes.INVALID_PAYLOAD),
        ({"cut": MODEL_BYTES}, codes.INVALID_PAYLOAD),
        ({"cut": MODEL_BYTES + 9}, codes.INVALID_PAYLOAD),
        ({"wave": (0, 8)}, codes.INVALID_PAYLOAD),
        ({"wave": (9, 0)}, codes.INVALID_PAYLOAD),
        ({"flags": 16}, codes.INVALID_PAYLOAD),
        ({"members": b"\x06\x01"}, codes.INVALID_PAYLOAD),
        ({"members": b""}, codes.INVALID_PAYLOAD),
        ({"samples": 26}, codes.INVALID_SAMPLE_COUNT),
        ({"samples": 1}, codes.INVALID_SAMPLE_COUNT),
        ({"values": ONES * np.nan}, codes.NON_FINITE_VALUES),
        ({"values": -ONES}, codes.NEGATIVE_VARIANCE),
        ({"values": ONES[:5], "ranges": ((0, 5),)}, codes.MODEL_MISMATCH),
    ],
)
def test_tree_aggregation_rejects_invalid_messages(
    change: dict[str, Any], code: str | None
) -> None:
    run, said = make_run(max_samples={"ct-02": 12, "ct-03": 13}), GOOD | change
    sender, receiver = run(said["sender"]), run("ct-01")
    assert isinstance(sender, Twin)
    payload = tree.pack_payload(
        said["wave"], said["flags"], PartialMean(said["members"], 0, said["values"])
    )
    payload = payload[: len(payload) - said["cut"]]
    about = RoundState(0, 0, False, training_samples=said["samples"])
    draft = sender.outbox.build_header(said["kind"], 0.0, about)
    header = replace(draft, receiver="ct-01", ranges=said["ranges"])
    message = PlainMessage(header, payload, 0)  # an attacker ignores the topology
    [event] = receiver.handle(0.1, io.Received(sender.name, message, 0.0))
    assert getattr(event, "code", None) == code

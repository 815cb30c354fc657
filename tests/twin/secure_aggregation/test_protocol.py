"""Test the secure sum of models along a tree and at the cloud, without and with dropouts."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.policies.cloud.optimizers import FedAvgM
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.pace import Synchronous
from p2pftl.policies.partners import NoPartners
from p2pftl.topology.incidents import Crash, Leave, Outage
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Exponential, Line, Star
from p2pftl.twin.secure_aggregation import wire
from p2pftl.twin.secure_aggregation.masking import Roster
from p2pftl.twin.secure_aggregation.wire import FEW_SITES, SILENT
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.settings import CloudSettings
from tests.support.cases import keep_fast, slow
from tests.support.toys import Large, Outcome, Pull, Toy, Wire, conduct, simulate, toy

METHODS: dict[str, dict[str, Any]] = {
    "tree": {"exchange": SpanningTree()},
    "cloud": {"partners": NoPartners(), "cloud": CloudSettings(1, 9.0, 3.0)},
}
with_each_method = pytest.mark.parametrize("method", METHODS)


@dataclass(frozen=True)
class Unequal(Pull):
    """Twin k has 7 + k samples."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "samples", 7 + int(self.name[3:]))


def make_run(method: str, topology: Any = None, *, secure: bool = True, **options: Any) -> Toy:
    defaults = {
        "rounds": 3, "rate": 0.2, "task": Unequal, "pace": Synchronous(3.0),
        "link": Link(latency=0.1), "secure_aggregation": SecureAggregation() if secure else None,
    }  # fmt: skip
    return toy((topology or Star(twins=4)).build(1), **(defaults | METHODS[method] | options))


def list_sums(outcome: Outcome, twin: str = "ct-02") -> list[object]:
    """Return the number of members of each of a twin's sums, or why it was aborted."""
    return [
        event.members
        if isinstance(event, events.SecureSumCompleted)
        else (event.reason, *event.silent)
        for event in outcome.events
        if isinstance(event, events.SecureSumCompleted | events.SecureSumAborted)
        and event.twin == twin
    ]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("method", "topology"),
    [("tree", Line(twins=5)), ("tree", Exponential(twins=8)), ("cloud", None)],
    ids=["line", "exponential", "cloud"],
)
def test_secure_aggregation_gives_same_models_as_plain_aggregation(
    method: str, topology: Any, tmp_path: Path
) -> None:
    secure, plain = (
        simulate(replace(make_run(method, topology, secure=on), coordinator=FedAvgM()), tmp_path)
        for on in (True, False)
    )
    assert len({vector.tobytes() for vector in secure.vectors.values()}) == 1
    np.testing.assert_allclose(secure.vectors["ct-01"], plain.vectors["ct-01"], atol=1e-6)
    assert list_sums(secure) == [len(secure.vectors)] * 3
    assert not secure.of(events.MessageRefused)


@with_each_method
def test_secure_aggregation_hides_individual_models_at_50_percent_more_traffic(
    method: str, tmp_path: Path
) -> None:
    sizes = []
    for secure in (True, False):
        run, wire = make_run(method, secure=secure, task=Large, rounds=1, rate=0.0), Wire()
        outcome = conduct(run, wire, tmp_path)
        model = Large("ct-02").initial_parameters()[-1000:]
        scaled = np.rint(10 * model.astype(np.float64) * 2**24).astype("<i8")
        sent = b"".join(m.payload.tobytes() for m in wire.messages if m.payload is not None)
        assert (model[:4].tobytes() in sent or scaled[:2].tobytes() in sent) != secure
        sizes.append(sum(event.bytes for event in outcome.of(events.MessageSent)))
    assert sizes[0] / sizes[1] == pytest.approx(1.5, abs=0.02)


@with_each_method
def test_secure_sum_completes_when_twin_leaves_before_participants_are_fixed(
    method: str, tmp_path: Path
) -> None:
    outcome = simulate(make_run(method, incidents=[Leave("ct-04", 0.1)]), tmp_path)
    assert list_sums(outcome) == [3, 3, 3]


@with_each_method
def test_secure_sum_aborts_and_names_twin_that_drops_out_mid_protocol(
    method: str, tmp_path: Path
) -> None:
    has_offered = {"tree": 0.75, "cloud": 0.7}[method]
    outcome = simulate(make_run(method, incidents=[Leave("ct-04", has_offered)]), tmp_path)
    assert list_sums(outcome) == [(SILENT, "ct-04"), 3, 3]


@with_each_method
def test_secure_sum_aborts_without_merging_when_only_two_sites_remain(
    method: str, tmp_path: Path
) -> None:
    incidents = [Leave("ct-03", 0.1), Leave("ct-04", 0.1)]
    outcome = simulate(make_run(method, incidents=incidents), tmp_path)
    assert list_sums(outcome) == [(FEW_SITES,)] * 3
    assert not any(merged.weights for merged in outcome.of(events.Merged))


@pytest.mark.parametrize("method", keep_fast(METHODS, "tree"))
@pytest.mark.parametrize(
    "incident", [Crash("ct-04", 1.5, 5.0), slow(Outage("ct-04", 1.5, 7.0))], ids=type
)
def test_twin_rejoining_secure_aggregation_ends_with_global_model(
    method: str, incident: Any, tmp_path: Path
) -> None:
    outcome = simulate(make_run(method, incidents=[incident], rounds=12), tmp_path)
    assert list_sums(outcome)[-1] == 4
    assert len({vector.tobytes() for vector in outcome.vectors.values()}) == 1


@pytest.mark.parametrize(
    "members",
    [{"ct-04": 0}, *({"ct-01": 0, "ct-02": 0, "ct-03": 0, "ct-04": late} for late in (2, 999))],
    ids=["too small", "the last round", "no round of the run"],
)
def test_forged_participant_list_does_not_disrupt_secure_sums_of_honest_twins(
    members: dict[str, int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pack_status = wire.SecureSumSerializer.pack_status
    lie = wire.SubtreeAvailability((), Roster((*members.items(),)), ("ct-04",), present=1)

    def pack_lie(self: wire.SecureSumSerializer, status: wire.TreeSumStatus, *rest: Any) -> Any:
        if status.round == 0 and status.call.offers == ("ct-04",):
            status = replace(status, call=lie)
        return pack_status(self, status, *rest)

    monkeypatch.setattr(wire.SecureSumSerializer, "pack_status", pack_lie)
    outcome = simulate(make_run("tree"), tmp_path)
    assert list_sums(outcome) == [3, 4, 4]
    assert not outcome.of(events.MessageRefused)

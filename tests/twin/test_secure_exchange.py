"""Test secure aggregation in whole runs: the same result, and only sums are revealed."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.pace import Synchronous
from p2pftl.simulation.event_queue import Envelope, QueueEventKind
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.participant import SimulatedParticipant
from p2pftl.topology.incidents import Absences, Crash, Leave, Partition, SlowLink
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete, Exponential, Grid
from p2pftl.twin.io import Peer
from p2pftl.twin.secure_aggregation.pairwise import (
    SecureAggregation,
    ViewMember,
    Words,
    decode_sum,
    pack_members,
)
from p2pftl.twin.transport.messages import MessageHeader, hash_payload, read_message_header
from tests.history import check_history
from tests.policies.own_policies import OneWay, SampleWeighted
from tests.simulation.test_resume import play_with_restarts
from tests.toys import LAYOUT, Poison, Pull, Together, Toy, Wire, conduct, play, toy

FIVE = Complete(twins=5).build(1)
RECEIVER, *SENDERS = FIVE.names


def secure_toy(topology: Any = FIVE, **options: Any) -> Toy:
    return toy(
        topology, **{"rounds": 2, "rate": 0.2, "secure_aggregation": SecureAggregation(), **options}
    )


def secure_toy_storm(seed: int, rounds: int = 6) -> Toy:
    topology = Exponential(twins=6).build(seed)
    incidents = (
        *Absences(0.2, 2.5, 10).draw_outages(topology.names[2:], seed),
        Crash("ct-01", 1.0 + seed % 7 * 0.37, 0.5),
        Leave("ct-02", 12.0),
        Partition((("ct-05", "ct-06"),), 4.0, 5.0),
        SlowLink(("ct-01", "ct-03"), 1.0, 6.0, 9.0),
    )
    link = Link(0.05, 1e5, jitter=0.1, loss=0.1, duplication=0.1, timeout=60 * (seed % 2))
    return secure_toy(
        topology, rounds=rounds, incidents=incidents, link=link, pace=Synchronous(2.0), seed=seed,
        speeds={"ct-03": 0.5, "ct-04": 3.0},
    )  # fmt: skip


def read_header(run: Toy, message: Envelope) -> MessageHeader:
    assert message.payload is not None
    expectation = run.settings.message_expectation(message.receiver, LAYOUT)
    return read_message_header(message.head, message.payload.data, expectation)


def list_openings(messages: list[Words]) -> list[tuple[int, ...]]:
    """Attack: try every sum and difference of padded messages; return those without pads."""
    signs = np.array(list(product((0, 1, -1), repeat=len(messages)))[1:])
    totals = signs.astype(np.uint64) @ np.array(messages)
    is_small = (np.abs(totals.view(np.int64).astype(float)) < 2.0**45).mean(axis=1) > 0.5
    return [tuple(row) for row in signs[is_small].tolist() if max(row) > 0]


def tap(run: Toy, wire: Wire, receiver: str) -> list[tuple[MessageHeader, Words]]:
    """Return all padded values that reached `receiver`, in time or not."""
    messages = [(read_header(run, f), f.payload) for f in wire.messages if f.receiver == receiver]
    return [(h, p.view(np.uint64)) for h, p in messages if p is not None and h.kind == "padded"]


@pytest.mark.parametrize(
    "options",
    [
        {
            "topology": Grid(rows=2, columns=3).build(1),
            "secure_aggregation": SecureAggregation(k=2),
        },
        {"aggregator": SampleWeighted()},
        {"partners": OneWay(4)},
        {"incidents": [Leave("ct-05", 0.1)]},
        {"incidents": [Leave("ct-05", 0.1)], "pace": Synchronous(catch_up=False)},
        {"encrypt": True, "fine_tune": 1},
    ],
    ids=lambda options: "+".join(options),
)
@pytest.mark.slow_after_first
def test_the_result_is_that_without_secure_aggregation(
    options: dict[str, Any], tmp_path: Path
) -> None:
    run = secure_toy(**options)
    outcome, plain = (
        play(run, tmp_path),
        play(secure_toy(**options | {"secure_aggregation": None}), tmp_path),
    )
    check_history(outcome, run)
    assert outcome.of(events.SecureSumCompleted)
    assert not outcome.of(events.SecureSumAborted) + outcome.of(events.MessageRefused)
    for name, vector in plain.vectors.items():
        np.testing.assert_allclose(outcome.vectors[name], vector, rtol=0, atol=2e-7)


class StalenessWeighted(WeightedMean):
    """Linear, with weights that fall while a twin waits for its sum."""

    def merge(self, own: Any, updates: Any) -> Any:
        return super().merge(
            own, [replace(one, weight=one.weight / (1 + one.staleness)) for one in updates]
        )


def test_equal_models_stay_as_they_are_if_weights_depend_on_the_time(tmp_path: Path) -> None:
    run = secure_toy(rounds=1, rate=0.0, task=Together, aggregator=StalenessWeighted())
    outcome = play(run, tmp_path)
    assert len(outcome.of(events.SecureSumCompleted)) == 5
    np.testing.assert_allclose(outcome.vectors[RECEIVER], run(RECEIVER).vector, rtol=0, atol=1e-6)


def test_messages_hold_sums_only_and_keys_change_no_event(tmp_path: Path) -> None:
    runs, wires = [secure_toy(rounds=2), secure_toy(rounds=2)], [Wire(), Wire()]
    first, second = (conduct(run, wire, tmp_path) for run, wire in zip(runs, wires, strict=True))
    assert first.digest == second.digest
    tapped = [words for _, words in tap(runs[0], wires[0], RECEIVER)]
    assert not np.isin(tapped, [words for _, words in tap(runs[1], wires[1], RECEIVER)]).any()
    assert {opening[:4] for opening in list_openings(tapped)} == {(0,) * 4, (1,) * 4, (-1,) * 4}
    others = [
        f for f in wires[0].messages if read_header(runs[0], f).kind not in ("padded", "view")
    ]
    assert {f.payload.nbytes for f in others if f.payload is not None} == {0, 24}


def test_a_twin_that_goes_before_the_roll_call_costs_no_sum(tmp_path: Path) -> None:
    outcome = play(secure_toy(rounds=1, incidents=[Leave("ct-05", 0.52)]), tmp_path)
    assert [event.members for event in outcome.of(events.SecureSumCompleted)] == [3] * 4
    assert {w for event in outcome.of(events.Merged) for w in event.weights.values()} == {0.25}


def test_a_late_message_opens_nothing_but_the_sum_that_was_aborted(tmp_path: Path) -> None:
    slow = SlowLink((RECEIVER, "ct-05"), 0.68, 9.0, 200.0)  # from after the view is sent
    run, wire = secure_toy(rounds=2, incidents=[slow], pace=Synchronous(2.0)), Wire()
    outcome = conduct(run, wire, tmp_path)
    lost = next(event for event in outcome.of(events.SecureSumAborted) if event.twin == RECEIVER)
    assert (lost.round, lost.reason, lost.silent) == (0, "a member fell silent", ("ct-05",))
    tapped = tap(run, wire, RECEIVER)
    assert [header.round for header, _ in tapped] == [0, 0, 0, 0, 1, 1, 1]
    openings = list_openings([words for _, words in tapped])
    assert (1, 1, 1, 1, 0, 0, 0) in openings
    assert all(len({*signs[:4]}) == len({*signs[4:]}) == 1 for signs in openings)


class CuriousReceiver:
    """Plays ct-01 against honest twins that have announced their first round."""

    def __init__(self, run: Toy) -> None:
        self.run, self.t, self.seq = run, 1.0, 100
        self.twins: dict[str, Any] = {name: run(name) for name in run.names}
        self.saved = {name: bytes(twin.snapshot()) for name, twin in self.twins.items()}
        self.members: dict[str, SimulatedParticipant] = {}
        for twin in self.twins.values():
            self.announce(twin, 0.0)
        self.draft = replace(self.twins[RECEIVER].exchange.offers[0].header, closes=1e6)

    def announce(self, twin: Peer, at: float) -> None:
        member = self.members[twin.name] = SimulatedParticipant(twin, self.run.world)
        member.begin(at)
        while member.event_queue.next_time_of(QueueEventKind.DEADLINE) > 1e9:
            member.advance(at + 0.6)

    def ask(self, name: str, kind: str, content: bytes = b"", **changes: Any) -> Any:
        """Return the payload of the answer, or the code of the refusal."""
        payload, self.seq, self.t = np.frombuffer(content, np.uint8), self.seq + 1, self.t + 1
        header = replace(
            self.draft, kind=kind, receiver=name, seq=self.seq, sent_at=self.t,
            sha256=hash_payload(payload), **changes,
        )  # fmt: skip
        sent = self.twins[RECEIVER].endpoint.send(header, payload).message
        envelope = Envelope(
            RECEIVER, name, (self.t + 0.1,), self.seq, sent.head, sent.payload,
            signature=sent.signature, sent_at=self.t,
        )  # fmt: skip
        self.members[name].post(envelope)
        step = self.members[name].advance(self.t + 0.5)
        refused = [event.code for event in step.events if isinstance(event, events.MessageRefused)]
        return refused[0] if refused else step.envelopes[0].payload if step.envelopes else None

    def make_view(self, names: list[str], weights: tuple[float, ...] = (0.2,) * 4) -> bytes:
        nonces = [
            bytes(self.twins[n].exchange.offers[0].nonce) if self.twins[n].exchange.offers else b""
            for n in names
        ]
        return pack_members(list(map(ViewMember, names, nonces, weights)), self.run.names)

    def collect(self, names: list[str]) -> list[Any]:
        view = self.make_view(names)
        return [self.ask(name, "view", view) for name in names]


def test_a_second_view_of_one_round_is_refused() -> None:
    curious = CuriousReceiver(secure_toy())
    whole = decode_sum(np.sum([one.view(np.uint64) for one in curious.collect(SENDERS)], axis=0))
    assert curious.collect(SENDERS[:3]) == ["E431"] * 3
    assert curious.ask("ct-02", "view", curious.make_view(SENDERS), round=1) == "E431"
    assert curious.ask("ct-02", "roll_call").nbytes == 0
    # The attack has power: if the twins forgot their view, the difference would be ct-05's model.
    for name in SENDERS:
        curious.twins[name].exchange.offers[0].views.clear()
        curious.twins[name].exchange.offers[0].delivered.clear()
    part = decode_sum(np.sum([one.view(np.uint64) for one in curious.collect(SENDERS[:3])], axis=0))
    assert whole is not None and part is not None  # noqa: PT018
    np.testing.assert_allclose((whole - part) / 0.2, curious.twins["ct-05"].vector, atol=1e-6)


@pytest.mark.parametrize("left_out", [(0, 0), (2, 2), (0, 2)])
def test_different_views_for_different_members_open_nothing(left_out: tuple[int, int]) -> None:
    curious, answers = CuriousReceiver(secure_toy()), []
    for name, gone in zip(SENDERS, (*left_out, 0, 0), strict=True):
        others = [other for other in SENDERS if other != name]
        view = curious.make_view([member for member in SENDERS if member != others[gone]])
        answers.append(curious.ask(name, "view", view).view(np.uint64))
    assert all(np.count_nonzero(signs) >= 3 for signs in list_openings(answers))


def test_views_that_would_show_a_single_twin_are_refused() -> None:
    curious = CuriousReceiver(secure_toy(Exponential(twins=8).build(1)))
    for names, weights in (
        (["ct-02"], (0.2,)),
        (["ct-02", "ct-03"], (0.2, 0.2)),
        (["ct-01", "ct-02", "ct-03"], (0.2, 0.2, 0.2)),  # the receiver itself
        (["ct-02", "ct-04", "ct-06"], (0.2, 0.2, 0.2)),  # friends from afar
        (["ct-02", "ct-03", "ct-05"], (0.9, 1e-6, 1e-6)),
    ):
        assert curious.ask("ct-02", "view", curious.make_view(names, weights)) == "E430"
    view = curious.make_view(["ct-02", "ct-03", "ct-05"])
    assert curious.ask("ct-02", "view", view, ranges=((0, 3),)) == "E430"
    assert curious.ask("ct-02", "padded", bytes(8 * LAYOUT.size + 8)) == "E409"
    assert curious.ask("ct-02", "update", bytes(4 * LAYOUT.size)) == "E414"
    assert curious.ask("ct-02", "view", view).nbytes == 8 * LAYOUT.size + 8


def test_a_roll_call_gets_no_signature_for_a_later_round() -> None:
    curious = CuriousReceiver(secure_toy(rounds=50))
    curious.ask("ct-02", "roll_call", round=40)
    assert curious.twins["ct-02"].endpoint.signer.proofs.confirmed == 0


def test_revived_twins_do_not_give_the_same_values_to_a_second_view() -> None:
    curious = CuriousReceiver(secure_toy())
    curious.collect(SENDERS)
    view = curious.make_view(SENDERS[:3])
    for name in SENDERS[:3]:
        before, twin = curious.twins[name].vector, curious.run(name)
        twin.restore(curious.saved[name], 2)
        curious.twins[name] = twin
        curious.announce(twin, curious.t)
        assert np.array_equal(curious.twins[name].vector, before)
        assert curious.ask(name, "roll_call").nbytes == 0
        assert curious.ask(name, "view", view) == "E409"


def test_other_values_get_other_pads_with_the_same_keys(tmp_path: Path) -> None:
    run, wires = secure_toy(rounds=1), [Wire(), Wire()]
    conduct(run, wires[0], tmp_path)
    conduct(replace(run, rate=0.3), wires[1], tmp_path)
    messages = [words for wire in wires for _, words in tap(run, wire, RECEIVER)]
    assert all(len({*signs[:4]}) == len({*signs[4:]}) == 1 for signs in list_openings(messages))


def test_values_beyond_fixed_point_stay_out_of_the_sums(tmp_path: Path) -> None:
    outcome = play(secure_toy(task=Poison, rounds=3), tmp_path)
    assert [(e.twin, e.round) for e in outcome.of(events.OfferWithheld)] == [(RECEIVER, 2)]
    assert all(np.isfinite(outcome.vectors[name]).all() for name in SENDERS)


def test_a_member_with_wrong_pads_spoils_no_model(tmp_path: Path) -> None:
    class WrongKeys(LocalExecutor):
        def start(self, *arguments: Any) -> Any:  # type: ignore[override]
            steps = super().start(*arguments)
            twin: Any = self.worker.members["ct-05"].twin
            twin.keys.derive_pairwise_key = lambda peer, context: bytes(32)
            return steps

    outcome = conduct(secure_toy(rounds=1), WrongKeys(), tmp_path)
    assert [event.reason for event in outcome.of(events.SecureSumAborted)] == [
        "pads did not cancel"
    ] * 4
    assert all(np.abs(vector).max() < 10 for vector in outcome.vectors.values())


@pytest.mark.slow
def test_the_rank_audit_names_a_real_attack(tmp_path: Path) -> None:
    """On the exponential graph of eight, ct-01 finds ct-05 from its own first five models."""
    topology = Exponential(twins=8).build(1)
    models = [Pull("ct-01").initial_parameters()]
    models += [
        play(secure_toy(topology, rounds=k, rate=0.0), tmp_path).vectors["ct-01"]
        for k in (1, 2, 3, 4)
    ]
    mixing = np.array([[(a - b) % 8 not in (3, 5) for a in range(8)] for b in range(8)]) / 6
    rows = np.array([np.linalg.matrix_power(mixing, k)[0] for k in range(5)])
    found = np.linalg.lstsq(rows.T, np.eye(8)[4])[0] @ models
    np.testing.assert_allclose(found, Pull("ct-05").initial_parameters(), atol=1e-3)


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 13))]
)
def test_under_faults_each_value_is_in_one_sum_of_at_least_k(seed: int, tmp_path: Path) -> None:
    run, wire = secure_toy_storm(seed), Wire()
    outcome = conduct(run, wire, tmp_path)
    check_history(outcome, run)
    assert {event.code for event in outcome.of(events.MessageRefused)} <= {"E407", "E408", "E409"}
    assert min(event.members for event in outcome.of(events.SecureSumCompleted)) >= 3
    assert "pads did not cancel" not in {
        event.reason for event in outcome.of(events.SecureSumAborted)
    }
    versions = defaultdict(set)
    for receiver in run.names:
        for header, words in tap(run, wire, receiver):
            versions[header.sender, receiver, header.round].add(words.tobytes())
    assert {len(found) for found in versions.values()} == {1}


@pytest.mark.slow
def test_most_sums_survive_absences_and_lost_messages(tmp_path: Path) -> None:
    topology = Exponential(twins=8).build(1)
    incidents = Absences(0.3, 6, 300).draw_outages(topology.names, 1)
    link, pace = Link(0.1, loss=0.1, timeout=0), Synchronous(5)
    outcome = play(
        secure_toy(topology, rounds=8, incidents=incidents, link=link, pace=pace), tmp_path
    )
    assert len(outcome.of(events.SecureSumCompleted)) > len(outcome.of(events.SecureSumAborted)) > 0


@pytest.mark.slow
def test_a_run_with_restarts_ends_like_one_without(tmp_path: Path) -> None:
    run = secure_toy_storm(2, rounds=3)
    restarted = play_with_restarts(run, tmp_path, 60, shuffle=1)
    assert restarted.digest == play(run, tmp_path / "once").digest

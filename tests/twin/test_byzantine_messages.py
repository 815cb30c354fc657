"""Test Byzantine participants that send false claims in correctly signed messages."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.core.errors import MessageError
from p2pftl.gossip_lda.heads import fit_heads
from p2pftl.gossip_lda.record import DenseRecord
from p2pftl.learning.interfaces import TrainingDiverged
from p2pftl.learning.lda.ridge import Penalty
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.policies.codecs import Dense
from p2pftl.policies.pace import Synchronous
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.incidents import Outage, Partition
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete, Ring
from p2pftl.twin.endpoint import Endpoint
from p2pftl.twin.interfaces import DecodedPayload
from p2pftl.twin.sealing import Sealer
from p2pftl.twin.settings import CloudSettings
from p2pftl.twin.transport.messages import DISHONEST_CODES, MessageHeader
from p2pftl.twin.transport.value_checks import check_variances, clip_variances
from p2pftl.twin.transport.wire_format import Message
from tests.fuzzing.fuzz import NORM_LAYOUT, NormTask
from tests.support.cases import cross, slow
from tests.support.toys import Outcome, Toy, make_faulty_run, seal_messages, simulate, toy

ATTACKER, HONEST = "ct-04", ("ct-01", "ct-02", "ct-03")
WITH_CLOUD = CloudSettings(1, 5.0, 2.0)
Forgery = Callable[[MessageHeader], dict[str, Any]]
PlayWithAttacker = Callable[..., Outcome]


@pytest.fixture
def simulate_with_attacker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> PlayWithAttacker:
    """Plays a toy in which `forge` returns the false fields of each header, or "values"."""
    send = Endpoint.send

    def act(run: Toy, forge: Forgery, *attackers: str) -> Outcome:
        def send_forge(self: Endpoint, header: MessageHeader, payload: Any, *more: Any) -> Any:
            changes = forge(header) if self.name in (attackers or [ATTACKER]) else {}
            if "values" in changes:
                payload = Dense().encode(np.full(NORM_LAYOUT.size, changes.pop("values")))
            return send(self, header, payload, *more[:1], forged=replace(header, **changes))

        monkeypatch.setattr(Endpoint, "send", send_forge)
        return simulate(seal_messages(run), tmp_path)

    return act


def four(**options: Any) -> Toy:
    return toy(Complete(twins=4).build(1), task=NormTask, **({"rounds": 3} | options))


def list_trainings(outcome: Outcome, name: str) -> list[int]:
    return [
        training.round for training in outcome.of(events.TrainingFinished) if training.twin == name
    ]


def list_accusations(outcome: Outcome) -> set[tuple[str, str]]:
    refusals = outcome.of(events.MessageRefused)
    return {(one.sender, one.code) for one in refusals if one.code in DISHONEST_CODES}


def test_own_codec_may_reuse_the_array_that_it_has_sent(tmp_path: Path) -> None:
    class Reusing(Dense):
        buffer = np.zeros(NORM_LAYOUT.size, np.float32)

        def encode(self, vector):
            self.buffer[:] = vector
            return self.buffer.view(np.uint8)

    expected = simulate(four(), tmp_path / "dense").vectors
    np.testing.assert_equal(simulate(four(codec=Reusing()), tmp_path / "own").vectors, expected)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("kind", "changes", "code"),
    [
        ("update", {"sender": "ct-01", "incarnation": 9}, "E420"),
        ("update", {"sender": CLOUD, "kind": "answer"}, "E420"),
        ("update", {"kind": "answer", "reply_to": 1 << 40 | 4}, "E421"),
        ("update", {"kind": "upload"}, "E421"),
        ("update", {"sent_at": 2e9, "closes": 1e9}, "E425"),
        ("update", {"degree": 4}, "E425"),
        ("update", {"values": -1.0}, "E424"),
        ("update", {"values": 3e38}, "E416"),
        ("upload", {"incarnation": 2**31}, "E412"),
        ("upload", {"seq": 2**63}, "E412"),
        ("upload", {"kind": "update"}, "E421"),
        ("upload", {"round": 3}, "E423"),
        ("upload", {"values": -1.0}, "E424"),
        ("answer", {"reached_round": 7}, "E423"),
        ("answer", {"kind": "update"}, "E421"),
    ],
)
def test_forged_message_is_rejected_and_attributed_to_real_sender(
    simulate_with_attacker: PlayWithAttacker, kind: str, changes: dict[str, Any], code: str
) -> None:
    attacker = CLOUD if kind == "answer" else ATTACKER
    outcome = simulate_with_attacker(
        four(cloud=WITH_CLOUD),
        lambda header: dict(changes) if header.kind == kind else {},
        attacker,
    )
    refusals = [one for one in outcome.of(events.MessageRefused) if one.code != "E409"]
    assert {(one.sender, one.code) for one in refusals} == {(attacker, code)}
    receivers = {one.twin for one in outcome.of(events.MessageReceived) if one.sender == attacker}
    assert receivers == {"update": {CLOUD}, "upload": set(HONEST), "answer": set()}[kind]
    assert all(list_trainings(outcome, name) == [0, 1, 2] for name in HONEST)


@pytest.mark.parametrize(
    ("name", "shown"), [("ct-01", "ct-01"), ("\x1b[2J", "an unknown participant")]
)
def test_impersonation_rejection_names_signer_and_claimed_sender(
    simulate_with_attacker: PlayWithAttacker, name: str, shown: str
) -> None:
    outcome = simulate_with_attacker(four(rounds=1), lambda header: {"sender": name})
    reasons = {one.reason for one in outcome.of(events.MessageRefused)}
    assert reasons == {f"ct-04 signed the message, but used the name of {shown} as its sender"}


def test_signature_copied_from_a_twin_of_the_same_process_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sign = Sealer.seal
    overheard: list[Message] = []

    def sign_or_copy(self: Sealer, *arguments: Any) -> Message:
        message = sign(self, *arguments)
        if self.keys.name != ATTACKER:
            overheard.append(message)
            return message
        # Both the header and the signature are genuine, but they do not belong together.
        return replace(message, signature=overheard[0].signature)

    monkeypatch.setattr(Sealer, "seal", sign_or_copy)
    outcome = simulate(seal_messages(four()), tmp_path)
    assert {one.code for one in outcome.of(events.MessageRefused)} - {"E409"} == {"E419"}
    assert {one.sender for one in outcome.of(events.MessageReceived)} == set(HONEST)


@pytest.mark.parametrize("cloud", [None, WITH_CLOUD])
def test_forged_timestamps_are_treated_as_clock_skew_and_leave_models_unchanged(
    simulate_with_attacker: PlayWithAttacker, cloud: Any
) -> None:
    run = four(cloud=cloud)
    honest = simulate_with_attacker(run, lambda header: {})
    outcome = simulate_with_attacker(
        run, lambda header: {"sent_at": header.sent_at + 1e9, "closes": header.closes + 1e9}
    )
    assert not outcome.of(events.MessageRefused)
    assert all(np.array_equal(outcome.vectors[name], honest.vectors[name]) for name in HONEST)
    true, seen = ([e.staleness for e in o.of(events.MessageReceived)] for o in (honest, outcome))
    assert seen == pytest.approx(true, abs=1e-6)


def test_plaintext_message_is_rejected_when_encryption_is_enabled() -> None:
    run = seal_messages(four())
    sender = run.simulate("ct-03")
    sender.start_peer(0.0)
    sender.advance(1e9)  # training has begun
    receiver = replace(run, settings=replace(run.settings, encrypt=True)).simulate("ct-01")
    receiver.enqueue_message(sender.advance(1e9).envelopes[0])
    assert [getattr(event, "code", "") for event in receiver.advance(1e9).events] == ["E411"]


@pytest.mark.parametrize("seals_first", [False, True])
def test_run_can_be_resumed_where_messages_are_sealed_otherwise(seals_first: bool) -> None:
    plain = four()
    encrypted = replace(plain, settings=replace(plain.settings, encrypt=True))
    before, after = (encrypted, plain) if seals_first else (plain, encrypted)
    sender = before.simulate("ct-03")
    sender.start_peer(0.0)
    sender.advance(1e9)  # training has begun
    to_first = sender.advance(1e9).envelopes[0]
    relay = after.simulate("ct-01")
    relay.start_peer(0.0)
    relay.enqueue_message(to_first)
    while not relay.twin.mailbox.waiting:
        relay.advance(to_first.arrival_times[0] + 1e-9)
    header = replace(
        relay.twin.outbox.build_header("update", 1.0, relay.twin.get_round()),
        receiver="ct-02",
        round=1,
    )
    send = relay.twin.endpoint.send(header, to_first.payload[: 4 * NORM_LAYOUT.size] * 0)
    receiver = after.simulate("ct-02")
    receiver.enqueue_message(relay._fill_envelope(send, (2.0,)))
    assert [type(event) for event in receiver.advance(1e9).events] == [events.MessageReceived]
    assert {proof.signer for proof in receiver.twin.endpoint.proofs.leaders} == {"ct-01", "ct-03"}


def test_update_from_non_neighbour_is_rejected() -> None:
    everywhere = four()
    sender = everywhere.simulate("ct-03")
    sender.start_peer(0.0)
    sender.advance(1e9)  # training has begun
    receiver = replace(
        everywhere, simulated_network=toy(Ring(twins=4).build(1)).simulated_network
    ).simulate("ct-01")
    receiver.enqueue_message(sender.advance(1e9).envelopes[0])
    assert [getattr(event, "code", "") for event in receiver.advance(1e9).events] == ["E422"]


@pytest.mark.quick_cases(7)
@pytest.mark.parametrize("topology", [Complete(twins=4), Ring(twins=4)])
@pytest.mark.parametrize("cloud", [None, WITH_CLOUD])
@pytest.mark.parametrize("claim", [lambda r: 5, lambda r: 5 if r == 2 else r, lambda r: r + 2])
def test_single_attacker_cannot_make_honest_twins_skip_rounds(
    simulate_with_attacker: PlayWithAttacker, topology: Any, cloud: Any, claim: Callable[[int], int]
) -> None:
    run = toy(topology.build(1), rounds=6, cloud=cloud, speeds={ATTACKER: 8.0, "ct-01": 0.3})
    outcome = simulate_with_attacker(
        run, lambda header: {"round": claim(header.round), "last_merged": -1}
    )
    assert all(list_trainings(outcome, name) == list(range(6)) for name in HONEST)
    assert {sender for sender, _ in list_accusations(outcome)} <= {ATTACKER}


@pytest.mark.quick_cases(1)
@cross(
    topology={"complete": Complete(twins=6), "ring": Ring(twins=6)},
    cloud={"no cloud": None, "cloud": WITH_CLOUD},
    attackers={"two": 2, "three": 3},
)
def test_round_skipping_attack_needs_more_attackers_than_required_witnesses(
    simulate_with_attacker: PlayWithAttacker, topology: Any, cloud: Any, attackers: int
) -> None:
    def list_honest_trainings(witnesses: int, claim: int) -> list[list[int]]:
        # At equal speeds, a twin would hear its waiting neighbours exactly at its deadline.
        pace = Synchronous(witnesses=witnesses)
        run = toy(
            topology.build(1), rounds=6, cloud=cloud, pace=pace, speeds={"ct-02": 0.8, "ct-03": 0.9}
        )
        outcome = simulate_with_attacker(
            run, lambda _: {"round": claim}, *run.settings.everyone[-attackers:]
        )
        return [list_trainings(outcome, name) for name in HONEST]

    all_rounds = 3 * [list(range(6))]
    assert list_honest_trainings(attackers, claim=5) == all_rounds
    assert list_honest_trainings(attackers - 1, claim=5) != all_rounds
    assert list_honest_trainings(attackers - 1, claim=6) == all_rounds  # after the last round


def test_conflicting_updates_from_one_sender_for_same_round_are_all_discarded(
    simulate_with_attacker: PlayWithAttacker,
) -> None:
    outcome = simulate_with_attacker(four(), lambda header: {"round": 2})
    assert list_accusations(outcome) == {(ATTACKER, "E418")}
    assert not any(ATTACKER in merged.weights for merged in outcome.of(events.Merged))


def test_upload_claiming_last_round_does_not_lock_honest_twins_out_of_cloud(
    simulate_with_attacker: PlayWithAttacker,
) -> None:
    run = four(rounds=6, cloud=CloudSettings(1, 5.0, 0.1), speeds={ATTACKER: 8.0})
    outcome = simulate_with_attacker(
        run, lambda header: {"round": 5} if header.kind == "upload" else {}
    )
    assert sum("ct-01" in merged.twins for merged in outcome.of(events.CloudMerged)) >= 4


@pytest.mark.parametrize("aggregator", [PushSum()])
def test_merging_extreme_push_sum_mass_does_not_get_honest_twins_flagged(
    simulate_with_attacker: PlayWithAttacker, aggregator: Any
) -> None:
    run = toy(Ring(twins=4).build(1), rounds=12, aggregator=aggregator)
    assert not list_accusations(simulate_with_attacker(run, lambda header: {"mass": 1e12}))


@pytest.mark.parametrize(
    ("incident", "speeds", "behind"),
    [
        (Outage("ct-02", 1.0, 6.0), {}, {"ct-02"}),
        slow(
            Partition((("ct-01", "ct-02", "ct-03"),), 1.0, 6.0),
            {"ct-02": 0.3},
            {"ct-01", "ct-02", "ct-03"},  # ct-02 hears of it from its own side only
        ),
    ],
)
@pytest.mark.parametrize("witnesses", [1, slow(2)])
def test_lagging_honest_twins_catch_up_after_outage_or_partition(
    incident: Any, speeds: dict[str, float], behind: set[str], witnesses: int, tmp_path: Path
) -> None:
    options: dict[str, Any] = {"incidents": [incident], "speeds": speeds, "link": Link(timeout=0)}
    run = toy(Ring(twins=6).build(1), rounds=16, pace=Synchronous(witnesses=witnesses), **options)
    outcome = simulate(run, tmp_path)
    assert {name for name in run.names if len(list_trainings(outcome, name)) < 16} == behind
    assert all(len(one.weights) == 2 for one in outcome.of(events.Merged) if one.round == 15)


@pytest.mark.slow
def test_message_encryption_does_not_change_run_result(tmp_path: Path) -> None:
    assert (
        simulate(make_faulty_run(encrypt=True), tmp_path / "a").digest
        == simulate(make_faulty_run(), tmp_path / "b").digest
    )


def test_negative_batchnorm_variances_are_detected_and_clipped_in_partial_model() -> None:
    ranges, values = ((10, 20),), np.array([-1, -1, 1, 1, 1, -1, -1, -1, -1, -1], np.float32)
    check_variances(DecodedPayload(values), NORM_LAYOUT, ranges)  # variances: 2, 3 and 4 of these
    with pytest.raises(MessageError, match="E424"):
        check_variances(DecodedPayload(-values), NORM_LAYOUT, ranges)
    clipped = clip_variances(np.full(10, -1, np.float32), NORM_LAYOUT, ranges)
    assert clipped.tolist() == [-1, -1, 0, 0, 0, -1, -1, -1, -1, -1]


def test_twin_clips_negative_batchnorm_variances_received_from_cloud(
    simulate_with_attacker: PlayWithAttacker,
) -> None:
    outcome = simulate_with_attacker(four(cloud=WITH_CLOUD), lambda header: {"values": -1.0}, CLOUD)
    assert outcome.vectors["ct-01"][11:16].tolist() == [-1, 0, 0, 0, -1]


@pytest.mark.parametrize("loss", [None, np.nan])
def test_non_finite_scores_are_reported_as_none_and_run_continues(
    loss: Any, tmp_path: Path
) -> None:
    class Overflows(NormTask):
        def score(self, *arguments: Any, **options: Any) -> Any:
            return {"loss": loss, "accuracy": np.inf}

    run = replace(four(cloud=WITH_CLOUD), task=Overflows)
    outcome = simulate(run, tmp_path)
    assert list_trainings(outcome, "ct-01") == [0, 1, 2]
    assert {value for one in outcome.of(events.Scored) for value in one.metrics.values()} == {None}


def test_run_continues_when_server_side_training_diverges(tmp_path: Path) -> None:
    class Diverges(FedAvg):
        def aggregate(self, *arguments: Any, **options: Any) -> Any:
            raise TrainingDiverged("E340", "its training diverged")

    outcome = simulate(replace(four(cloud=WITH_CLOUD), coordinator=Diverges()), tmp_path)
    assert [one.twin for one in outcome.of(events.TrainingRejected)] == [CLOUD] * 3
    assert list_trainings(outcome, "ct-01") == [0, 1, 2]


@pytest.mark.parametrize(
    "values",
    [[0, 0, 0, 0, 3, 0, -2, 1, 1], [1e30, 0, 0, 0, 1, 0, 1, 1, 1]],
    ids=["indefinite", "overflow"],
)
def test_lda_head_is_unchanged_by_indefinite_or_overflowing_class_statistics(
    values: list[float],
) -> None:
    assert fit_heads(DenseRecord(np.array(values, np.float32), 2), Penalty(0.5)) == [None]

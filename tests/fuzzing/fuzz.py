"""Runs the random scenarios of the simulator with one participant that sends bad messages, too."""

import math
import warnings
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal
from unittest.mock import patch

import numpy as np

from p2pftl.core import events
from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.core.utils.state_codec import pack_state
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.policies.cloud.optimizers import FedAdam, FedAvgM
from p2pftl.policies.mixing import Similarity
from p2pftl.policies.pace import Synchronous
from p2pftl.simulation.event_queue import MessageInTransit
from p2pftl.simulation.held_events import build_incident_events
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.participant import SimulatedParticipant
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin import io
from p2pftl.twin.sealing import Sealer
from p2pftl.twin.security.signing import sign_message
from p2pftl.twin.transport.messages import DISHONEST_CODES, PlainMessage
from p2pftl.twin.transport.round_proofs import pack_round_proofs
from p2pftl.twin.transport.wire_format import Message, hash_payload, pack_message_header
from tests.fault_simulator.scenario import draw_scenario
from tests.fault_simulator.simulate import MemoryStore
from tests.fault_simulator.task import GoalTask
from tests.fuzzing.mutations import choose, damage_message, draw_lie, mutate_bytes
from tests.support.toys import Toy, make_outcome

Mode = Literal["damaged", "mutated", "forged"]
"""damaged: bytes change on the link; mutated: before the attacker signs; forged: well-formed."""

MESSAGES_PER_SEND = {"damaged": 200, "mutated": 200, "forged": 8}
NORM_LAYOUT = ParameterLayout(
    ("body.weight", "norm.running_var", "head.weight"),
    ((4, 3), (3,), (5,)),
    ("weight", "statistic", "weight"),
    (0, 0, 1),
)
OTHER_COORDINATORS = (FedAvg(), FedAvgM(), FedAdam())


@dataclass(frozen=True)
class NormTask(GoalTask):
    """Has running variances, which no training makes negative."""

    layout: ParameterLayout = NORM_LAYOUT

    def initial_parameters(self) -> Vector:
        return np.abs(super().initial_parameters())

    def train_locally(self, *arguments: Any, **options: Any) -> Any:
        result = super().train_locally(*arguments, **options)
        return replace(result, vector=np.abs(result.vector))


@dataclass
class FuzzedRun:
    """Builds the participants of a run; before each message of the attacker go some bad ones.

    Attributes:
        outcomes: number of bad messages by the code of their refusal, "accepted" for none
    """

    toy: Toy
    attacker: str
    mode: Mode
    generator: np.random.Generator
    outcomes: Counter[str] = field(default_factory=Counter)
    sent: int = 0

    def build_member(
        self, peer: Any, simulated_network: SimulatedNetwork, speed: float
    ) -> SimulatedParticipant:
        """Return a participant that counts bad messages and, as the attacker, sends them."""
        member: Any = SimulatedParticipant(peer, simulated_network, speed)
        receive = peer.endpoint.receive
        transmit, pop = member._transmit, member.event_queue.pop
        arrived: Any = None

        def transmit_more(request: io.Send) -> Any:
            receipt = transmit(request)
            if receipt.delivered_at is not None:
                true = member._envelopes[-1]
                for _ in range(MESSAGES_PER_SEND[self.mode]):
                    member._envelopes.insert(-1, self._spoil(member.sealer, true, request.message))
            return receipt

        def note_arrival() -> Any:
            nonlocal arrived
            t, kind, arrived = pop()
            return t, kind, arrived

        def count(*arguments: Any) -> Any:
            event, update = receive(*arguments)
            if arrived.message_number < 0:
                self.outcomes[getattr(event, "code", "accepted")] += 1
            return event, update

        member.event_queue.pop, peer.endpoint.receive = note_arrival, count
        if peer.name == self.attacker:
            member._transmit = transmit_more
        built: SimulatedParticipant = member
        return built

    def _spoil(
        self, sealer: Sealer, envelope: MessageInTransit, plain: PlainMessage
    ) -> MessageInTransit:
        self.sent += 1
        if self.mode == "damaged":
            assert envelope.payload is not None
            true = Message(envelope.head, envelope.payload, envelope.signature)
            message = damage_message(self.generator, true)
        else:
            message = self._sign_bad_message(sealer, plain)
            if self.toy.settings.encrypt:
                message = sealer.cipher.encrypt(message, envelope.receiver)
        return MessageInTransit(
            envelope.sender, envelope.receiver, envelope.arrival_times[:1], -self.sent,
            message.head, message.payload, signature=message.signature, sent_at=envelope.sent_at,
        )  # fmt: skip

    def _sign_bad_message(self, sealer: Sealer, plain: PlainMessage) -> Message:
        generator = self.generator
        header, payload = replace(plain.header, seq=2**20 + self.sent), plain.payload
        sha256 = hash_payload(payload)
        if self.mode == "forged":
            header, payload = draw_lie(generator, header, payload, self.toy.settings, NORM_LAYOUT)
            sha256 = generator.bytes(32) if generator.random() < 0.03 else hash_payload(payload)
        head = pack_message_header(header, payload.nbytes, sha256)
        witnesses = pack_round_proofs(plain.witnesses)
        if generator.random() < 0.1:
            witnesses = mutate_bytes(generator, witnesses)
        elif self.mode == "mutated":
            head = mutate_bytes(generator, head)
        return sign_message(sealer.keys, head, payload, max(header.round, 0), witnesses)


def fuzz_seed(seed: int, mode: Mode) -> Counter[str]:
    """Run the scenario of `seed` with an attacker; return what became of its bad messages.

    Raises:
        AssertionError: it harmed an honest participant
        Exception: a participant crashed, or a computation overflowed
    """
    generator = make_generator(seed, "fuzzing", mode)
    toy = _vary_toy(draw_scenario(seed).toy, generator)
    run = FuzzedRun(toy, choose(generator, toy.names), mode, generator)
    swarm = LocalExecutor()
    with (
        warnings.catch_warnings(),
        patch("p2pftl.simulation.worker.SimulatedParticipant", run.build_member),
    ):
        warnings.simplefilter("error")
        first = swarm.start_participants(toy, [toy.names], MemoryStore(Path()))
        scheduler = Scheduler(
            toy.simulated_network,
            swarm,
            first,
            build_incident_events(toy.simulated_network.timeline()),
        )
        outcome = make_outcome(list(scheduler), scheduler)
    for name, member in swarm.worker.members.items():
        if name != run.attacker:
            pack_state(member.save_checkpoint())
    for event in outcome.events:
        events.pack_event(event)
    problems = list(_find_harm(outcome.events, run))
    assert not problems, problems[0]
    assert not outcome.degraded, outcome.degraded
    assert all(np.isfinite(vector).all() for vector in outcome.vectors.values())
    if mode == "damaged":
        assert not run.outcomes.keys() & {"accepted", *DISHONEST_CODES}, run.outcomes
    return run.outcomes


def _vary_toy(toy: Toy, generator: np.random.Generator) -> Toy:
    """Return the toy with variances, and now and then with what the simulator does not draw."""
    settings = replace(toy.settings, encrypt=generator.random() < 0.3, has_forged_headers=True)
    if generator.random() < 0.2:
        settings = replace(settings, mixing=Similarity())
    if isinstance(settings.pace, Synchronous) and generator.random() < 0.3:
        settings = replace(settings, pace=replace(settings.pace, witnesses=2))
    if settings.exchange:  # a tree refuses more samples than a twin can have
        settings = replace(settings, max_samples=dict.fromkeys(settings.everyone, NormTask.samples))
    coordinator = choose(generator, (*OTHER_COORDINATORS, *5 * [toy.coordinator]))
    return replace(toy, settings=settings, task=NormTask, coordinator=coordinator)


def _find_harm(told: list[events.Event], run: FuzzedRun) -> Iterator[str]:
    """Find honest twins that are accused, skip to a round that no honest one is in, or stop."""
    settings, reached = run.toy.settings, -1
    ends = {event.twin: event for event in told if isinstance(event, events.TwinDone)}
    for event in told:
        if event.twin == run.attacker:
            continue
        if isinstance(event, events.MessageRefused):
            if event.sender != run.attacker and event.code in DISHONEST_CODES:
                yield f"{event.twin} calls {event.sender} an attacker: {event.reason}"
            if not event.reason.isprintable():
                yield f"the text of a header is in an event: {event.reason!r}"
        if isinstance(event, events.Merged) and not all(map(math.isfinite, event.weights.values())):
            yield f"{event.twin} merges with weights {event.weights}"
        if isinstance(event, events.TrainingStarted | events.RoundDone):
            if event.round > reached + 1 and len(settings.everyone) > 2:
                yield f"{event.twin} is in round {event.round}, no honest twin beyond {reached}"
            reached = max(reached, event.round)
    for name in set(settings.everyone) - {run.attacker}:
        end = ends.get(name)
        has_left = end and run.toy.simulated_network.next_recovery_time(name, end.t) == math.inf
        if end is None or (end.rounds < settings.rounds and not has_left):
            yield f"{name} does not end its rounds"

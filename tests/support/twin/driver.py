"""A minimal driver for the input and output interface of twins."""

import heapq
from dataclasses import dataclass, field, replace
from itertools import count, cycle
from typing import Any

from p2pftl.core.utils.rng import make_generator
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.pace import Synchronous
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.topologies import Complete
from p2pftl.twin import io
from p2pftl.twin.jobs import ScoringJob
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.settings import CloudSettings
from tests.support.toys import Outcome, Toy, toy

ROUNDS, DEADLINE, LATENCY = 3, 5.0, 0.01
MODES: dict[str, dict[str, Any]] = {
    "plain": {},
    "cloud": {"cloud": CloudSettings(1, 9.0, 4.0)},
    "secure": {"secure_aggregation": SecureAggregation(), "exchange": SpanningTree()},
}


def make_run(mode: str, twins: int = 4, **options: Any) -> Toy:
    defaults = {"rounds": ROUNDS, "rate": 0.2, "pace": Synchronous(DEADLINE)}
    return toy(Complete(twins=twins).build(1), **(defaults | MODES[mode] | options))


@dataclass
class Driver:
    """Runs a toy in one queue. No peer learns another's clock, or when a message was sent.

    Attributes:
        clocks: what the clocks show at the start, s; the peers take them in turn
        receipt_delay: seconds from sending to the receipt
        denied: kind of messages that arrive, although their receipts say otherwise
        loss: share of the messages that are lost, although their receipts say otherwise
        vacant: twins that have no keys in the ring, and do not run
    """

    run: Toy
    clocks: tuple[float, ...] = (0.0,)
    training_time: float = 1.0
    receipt_delay: float = 0.0
    denied: str = ""
    loss: float = 0.0
    vacant: tuple[str, ...] = ()
    sent: list[io.Send] = field(default_factory=list)
    lost: int = 0

    def play(self) -> Outcome:
        peers: dict[str, Any] = {n: self.run(n) for n in self.run.names if n not in self.vacant}
        for peer in peers.values():
            ring = peer.keys.ring
            public = {name: keys for name, keys in ring.public.items() if name not in self.vacant}
            peer.keys.ring = replace(ring, public=public)
        clocks = dict(zip(peers, cycle(self.clocks)))
        generator, order, told = make_generator(1, "loss"), count(), []
        queue: list[tuple[float, int, str, float, io.Input]] = []

        def push(name: str, now: float, event: io.Input) -> None:
            heapq.heappush(queue, (now - clocks[name], next(order), name, now, event))

        for name in peers:
            push(name, clocks[name], io.Start())
        while queue:
            t, _, name, now, event = heapq.heappop(queue)
            for output in peers[name].handle(now, event):
                match output:
                    case io.SetTimer():
                        push(name, output.at, output.event)
                    case io.StartTraining():
                        job = peers[name].work.describe_training()
                        push(name, now + self.training_time, io.TrainingEnded(job and job.run()))
                    case ScoringJob():
                        scored = io.ScoringEnded(output, output.run())
                        told += scored.events
                        assert not peers[name].handle(now, scored)
                    case io.Send(header):
                        self.sent.append(output)
                        delivered_at = None if header.kind == self.denied else now + LATENCY
                        receipt = io.Receipt(output.number, delivered_at)
                        push(name, now + self.receipt_delay, receipt)
                        arrival = t + LATENCY + clocks[header.receiver]
                        if generator.random() < self.loss:
                            self.lost += 1
                        else:
                            push(
                                header.receiver, arrival, io.Received(name, output.message, arrival)
                            )
                    case _:
                        told.append(output)
        return Outcome(told, {n: peer.vector for n, peer in peers.items() if n != CLOUD}, [])

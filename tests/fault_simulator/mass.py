"""Adds up the push-sum mass of a whole run: of its twins, and of all messages on their way."""

from collections.abc import Iterable, Iterator, Mapping

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector
from p2pftl.simulation.event_queue import MessageInTransit
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import MessageHeader
from tests.fault_simulator.merges import MergeLog


def sum_mass(
    logs: Mapping[str, MergeLog], sent: Iterable[MessageInTransit]
) -> tuple[float, npt.NDArray[np.float64]]:
    """Return the sum of all masses, and of all models times their mass.

    Args:
        logs: log of each twin
        sent: messages that are on their way, or in the event queue of their receiver
    """
    masses, weighted = 0.0, np.zeros(1)
    for mass, vector in _list_masses(logs, sent):
        if mass:  # a withheld update has none, and no vector
            masses += mass
            weighted = weighted + mass * vector.astype(np.float64)
    return masses, weighted


def _list_masses(
    logs: Mapping[str, MergeLog], sent: Iterable[MessageInTransit]
) -> Iterator[tuple[float, Vector]]:
    envelopes = {envelope.envelope_id: envelope for envelope in sent}
    for log in logs.values():
        twin = log.twin
        yield twin.shared_model.mass, twin.vector
        updates: list[ReceivedUpdate] = [*twin.mailbox.waiting, *log.unusable.values()]
        for update in updates:
            yield update.header.mass, update.payload.values
    for envelope in envelopes.values():
        log = logs[envelope.receiver]
        if envelope.envelope_id not in log.accepted:
            assert envelope.payload is not None
            expectation = log.twin.mailbox.expectation
            header = envelope.head
            assert isinstance(header, MessageHeader)
            if not header.withheld:
                codec = expectation.codecs[header.kind]
                values = codec.decode(envelope.payload.data, expectation.layout.size).values
                yield header.mass, values

"""Adds up the push-sum mass of a whole run: of its twins, and of all frames on their way."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

import numpy as np
import numpy.typing as npt

from p2pftl.params import Vector
from p2pftl.protocol.event_queue import Message, QueueEventKind
from p2pftl.protocol.transport.mailbox import ReceivedUpdate
from p2pftl.protocol.transport.messages import read_frame_header
from tests.fault_simulator.merges import MergeLog


def sum_mass(
    logs: Mapping[str, MergeLog], sent: Iterable[Message]
) -> tuple[float, npt.NDArray[np.float64]]:
    """Return the sum of all masses, and of all models times their mass.

    Args:
        logs: log of each twin
        sent: messages that have not reached their receiver's process
    """
    masses, weighted = 0.0, np.zeros(1)
    for mass, vector in _list_masses(logs, sent):
        if mass:  # a withheld update has none, and no vector
            masses += mass
            weighted = weighted + mass * vector.astype(np.float64)
    return masses, weighted


def _list_masses(
    logs: Mapping[str, MergeLog], sent: Iterable[Message]
) -> Iterator[tuple[float, Vector]]:
    messages = {message.message_id: message for message in sent}
    for log in logs.values():
        twin = log.twin
        yield twin.shared_model.mass, twin.vector
        updates: list[ReceivedUpdate] = [*twin.mailbox.waiting, *log.unusable.values()]
        for update in updates:
            yield update.header.mass, update.payload.values
        queued = [
            entry.content
            for entry in twin.event_queue.entries
            if entry.key[1] is QueueEventKind.FRAME
        ]
        messages |= {message.message_id: message for message in queued}
    for message in messages.values():
        log = logs[message.receiver]
        if message.message_id not in log.accepted:
            assert message.payload is not None
            expectation = log.twin.mailbox.expectation
            header = read_frame_header(message.head, message.payload.data, expectation)
            if not header.withheld:
                codec = expectation.codecs[header.kind]
                values = codec.decode(message.payload.data, expectation.layout.size).values
                yield header.mass, values

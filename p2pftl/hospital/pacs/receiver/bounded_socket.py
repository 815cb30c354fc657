"""Limit what a DICOM peer can make pynetdicom hold in memory.

pynetdicom reads a protocol data unit (PDU) of any announced length, up to 4 GB, before it calls an
event handler. It also reads from a peer that it has rejected, and queues any number of messages.
"""

import math
from collections.abc import Callable
from typing import Any

from p2pftl.hospital.connections import shut_down_socket

# 128 contexts with all transfer syntaxes take 160 kB. Decoding may take 64 times the length.
MAX_REQUEST_BYTES = 2**18
# Above the negotiated length, for senders that ignore it and put a whole slice into one PDU.
MAX_READ_BYTES = 2**20
# States of the upper layer, PS3.8 section 9.2.1
_STATES_BEFORE_REQUEST = ("Sta1", "Sta2")
# The peer's request awaits our decision, or the association is over.
_STATES_WITHOUT_INPUT = ("Sta3", "Sta13")


class BoundedSocket:
    """A wrapper of pynetdicom's `AssociationSocket` that ends the connection of a greedy peer.

    Args:
        association: a pynetdicom association whose connection has just been opened
        max_message_bytes: limit of one DIMSE message, over all its fragments
        on_excess: called when an accepted peer exceeds a limit
    """

    def __init__(
        self,
        association: Any,
        max_message_bytes: float = math.inf,
        on_excess: Callable[[], None] = lambda: None,
    ) -> None:
        self._association = association
        self._transport = association.dul.socket
        self._max_message_bytes = max_message_bytes
        self._on_excess = on_excess

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    @property
    def ready(self) -> bool:
        """Whether to read the next PDU. It stays in the network while a message is queued."""
        return bool(self._association.dimse.msg_queue.empty() and self._transport.ready)

    def recv(self, nr_bytes: int) -> bytearray:
        """Read a PDU's header, or its body, which pynetdicom requests by its announced length.

        Raises:
            ConnectionAbortedError: instead of reading, if the peer may not send these bytes
        """
        message = self._association.dimse.message
        held = message.encoded_command_set.tell() + message.data_set.tell() if message else 0
        state = self._association.dul.state_machine.current_state
        limit = MAX_REQUEST_BYTES if state in _STATES_BEFORE_REQUEST else MAX_READ_BYTES
        fits = nr_bytes <= limit and held <= self._max_message_bytes
        if fits and state not in _STATES_WITHOUT_INPUT:
            return bytearray(self._transport.recv(nr_bytes))
        if not fits and self._association.is_established:
            self._on_excess()
        shut_down_socket(self._transport.socket)
        raise ConnectionAbortedError

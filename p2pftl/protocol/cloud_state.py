"""Checkpoint of the cloud."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from p2pftl.protocol.cloud_interfaces import CoordinatorMemory
from p2pftl.state_codec import join_pieces, pack_state, unpack_state


@dataclass(frozen=True)
class CloudState:
    """State from which the cloud resumes after a crash.

    Attributes:
        completed: number of answers so far
        incarnations: highest known incarnation of each twin
    """

    completed: int
    incarnations: Mapping[str, int]
    memory: CoordinatorMemory

    def to_bytes(self) -> memoryview:
        """Serialize the state, see `p2pftl.state_codec`."""
        return join_pieces(pack_state(self))

    @classmethod
    def from_bytes(cls, saved: bytes | memoryview) -> CloudState:
        """Return the state that `to_bytes` saved.

        Raises:
            CheckpointError: E502 if it is damaged, E505 if it has another schema
        """
        state: CloudState = unpack_state(saved, [cls])
        return state

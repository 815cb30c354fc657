"""Public copies of neighbours' models, for gossip with top-k sparsification.

CHOCO-SGD (Koloskova, Stich, Jaggi 2019, algorithm 2), with copies for each edge instead of each
twin, so that partners may change and messages may be lost.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from p2pftl.params import Vector
from p2pftl.protocol.interfaces import Codec, DecodedPayload

Payload = npt.NDArray[np.uint8]


@dataclass
class PublicCopies:
    """Copies of the shared model, one pair for each neighbour.

    Both ends of an edge hold the same two copies: what each has told the other so far. A merge
    moves the twin by W_ij step (copy of j - copy that j has of this twin). The other end moves by
    the opposite, so the mean of all twins is conserved, whatever was left out.

    Attributes:
        sent: what each neighbour knows of this twin
        heard: what this twin knows of each neighbour
        payloads: payload sent to each neighbour whose own update was not merged yet
    """

    sent: dict[str, Vector] = field(default_factory=dict)
    heard: dict[str, Vector] = field(default_factory=dict)
    payloads: dict[str, Payload] = field(default_factory=dict)

    def encode(
        self, codec: Codec, vector: Vector, receivers: Iterable[str], initial: Vector
    ) -> list[tuple[Payload, tuple[str, ...]]]:
        """Return the payloads of a round with their receivers, who know the same of this twin.

        Args:
            vector: shared parameters of the twin
            receivers: names of the neighbours that get a message
            initial: initial values of the shared parameters, which all twins know
        """
        groups: dict[bytes, list[str]] = {}
        for receiver in receivers:
            groups.setdefault(self.sent.get(receiver, initial).tobytes(), []).append(receiver)
        messages = []
        for known, names in groups.items():
            payload = codec.encode(vector, np.frombuffer(known, np.float32))
            self.payloads.update(dict.fromkeys(names, payload))
            messages.append((payload, tuple(names)))
        return messages

    def merge(
        self, codec: Codec, sender: str, update: DecodedPayload, own: Vector, initial: Vector,
        *, in_step: bool,
    ) -> Vector:  # fmt: skip
        """Learn what an update says, and return the model to merge with weight W_ij.

        Args:
            own: shared parameters of this twin
            initial: initial values of the shared parameters
            in_step: whether both ends merged the same updates before; else both start again from
                the initial values
        """
        sent, heard = (
            copies.get(sender, initial) if in_step else initial
            for copies in (self.sent, self.heard)
        )
        if sender in self.payloads:
            told = codec.decode(self.payloads.pop(sender).data, len(own))
            sent = told.fill_gaps_from(sent)
        self.sent[sender] = sent
        self.heard[sender] = heard = update.fill_gaps_from(heard)
        # CHOCO's gamma: larger steps diverge on dense graphs, smaller ones are slow.
        step = np.float32(math.sqrt(len(update.values) / max(len(own), 1)))
        return step * heard + (own - step * sent)  # exact if everything was sent

    def realign(self, convert: Callable[[Vector], Vector]) -> list[str]:
        """Apply `convert` to all copies, because other parameters are shared from now on.

        Returns:
            neighbours with which the twin must start again: they may have merged its last payload
            or not, and it says nothing of the other parameters
        """
        pending = list(self.payloads)
        for copies in (self.sent, self.heard):
            for name in pending:
                copies.pop(name, None)
            copies.update({name: convert(copy) for name, copy in copies.items()})
        self.payloads.clear()
        return pending

    @classmethod
    def from_state(cls, state: Mapping[str, Mapping[str, npt.NDArray[np.generic]]]) -> PublicCopies:
        """Return the copies that `vars` gave."""
        return cls(**{name: dict(copies) for name, copies in state.items()})  # type: ignore[arg-type]

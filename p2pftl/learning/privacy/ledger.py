"""The record of what a twin has released, which survives crashes. Imports no torch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pftl.data.cohort import Cohort

RowMask = npt.NDArray[np.bool_]
"""Selects images of a cohort, [images]."""


class ReleaseLedger(ABC):
    """Books the releases of one twin in one federation.

    What a method has written is durable when it returns, so a release is booked before it is sent.
    The `state` is the twin's own record of its releases, such as values that it may have to send
    again; the ledger only stores it.
    """

    @abstractmethod
    def find_unreleased(self, cohort: Cohort) -> RowMask:
        """Return the images of patients who are in no private release yet, and have budget left."""

    @abstractmethod
    def book(self, cohort: Cohort, rows: RowMask, state: bytes) -> bool:
        """Charge the patients of `rows` one private release and store `state`, in one transaction.

        Returns:
            False, and nothing is written, if one of them is no longer unreleased. Another twin of
            the site may have the same patient.
        """

    @abstractmethod
    def write_state(self, state: bytes) -> None:
        """Store `state` without charging any patient."""

    @abstractmethod
    def read_state(self) -> bytes:
        """Return the state that was stored last; empty if there is none."""


@dataclass(frozen=True)
class LedgerContent:
    """Content of a `SimulatedLedger`; `released` holds numbers of `Cohort.patients`."""

    released: tuple[int, ...] = ()
    state: bytes = b""


class SimulatedLedger(ReleaseLedger):
    """Ledger in memory. The simulator saves its `content` before the twin's messages leave."""

    def __init__(self) -> None:
        self.content = LedgerContent()

    def find_unreleased(self, cohort: Cohort) -> RowMask:
        return ~np.isin(cohort.get_patients(), self.content.released)

    def book(self, cohort: Cohort, rows: RowMask, state: bytes) -> bool:
        if not self.find_unreleased(cohort)[rows].all():
            return False
        released = {*self.content.released, *cohort.get_patients()[rows].tolist()}
        self.content = LedgerContent(tuple(sorted(released)), state)
        return True

    def write_state(self, state: bytes) -> None:
        self.content = LedgerContent(self.content.released, state)

    def read_state(self) -> bytes:
        return self.content.state

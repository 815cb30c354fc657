"""The record of what a twin has released, which survives crashes. Imports no torch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from p2pftl.data.cohort import Cohort
from p2pftl.data.patients import hash_pixels
from p2pftl.learning.privacy.patient_groups import (
    OfferedImage,
    PatientGroup,
    ReleasedPatient,
    select_groups,
)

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
        """Return the images of patients who are in no batch yet, and have budget left."""

    @abstractmethod
    def find_released(self, cohort: Cohort) -> RowMask:
        """Return the images of patients who are in a batch of this federation."""

    @abstractmethod
    def book(self, cohort: Cohort, rows: RowMask, state: bytes) -> bool:
        """Charge the patients of `rows` one batch and store `state`, in one transaction.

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

    @abstractmethod
    def select_exact(self, cohort: Cohort, allowed: RowMask, min_patients: int) -> RowMask:
        """Return those `allowed` images that statistics without noise may hold, and record them.

        See `select_groups`. With `min_patients` 1 these are all key slices that are allowed.
        """


@dataclass(frozen=True)
class LedgerContent:
    """Content of a `SimulatedLedger`; `released` holds numbers of `Cohort.patients`."""

    released: tuple[int, ...] = ()
    state: bytes = b""
    groups: tuple[PatientGroup, ...] = ()


LEDGER_TYPES = (LedgerContent, ReleasedPatient)
"""The dataclasses in a saved `LedgerContent`."""


class SimulatedLedger(ReleaseLedger):
    """Ledger in memory. The simulator saves its `content` before the twin's messages leave."""

    def __init__(self) -> None:
        self.content = LedgerContent()

    def find_unreleased(self, cohort: Cohort) -> RowMask:
        return ~self.find_released(cohort)

    def find_released(self, cohort: Cohort) -> RowMask:
        return np.isin(cohort.get_patients(), self.content.released)

    def book(self, cohort: Cohort, rows: RowMask, state: bytes) -> bool:
        if not self.find_unreleased(cohort)[rows].all():
            return False
        released = {*self.content.released, *cohort.get_patients()[rows].tolist()}
        self.content = replace(self.content, released=tuple(sorted(released)), state=state)
        return True

    def write_state(self, state: bytes) -> None:
        self.content = replace(self.content, state=state)

    def read_state(self) -> bytes:
        return self.content.state

    def select_exact(self, cohort: Cohort, allowed: RowMask, min_patients: int) -> RowMask:
        is_key = cohort.find_key_slices()
        if min_patients == 1:
            return allowed & is_key
        rows = np.flatnonzero(allowed)
        patients = cohort.get_patients().tolist()
        offered = [
            OfferedImage(
                patients[row], hash_pixels(cohort.pixels[row]), str(cohort.labels[row]), is_key[row]
            )
            for row in rows
        ]
        selection = select_groups(self.content.groups, offered, min_patients)
        if selection.groups != self.content.groups:
            self.content = replace(self.content, groups=selection.groups)
        return np.isin(np.arange(len(cohort)), rows[np.array(selection.is_used, np.bool_)])

"""The crash-safe ledger of the statistics that a twin has released. Imports no torch."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.data.cohort import Cohort
from p2pftl.data.patients import hash_pixels
from p2pftl.learning.privacy.patient_groups import (
    CandidateImage,
    PatientGroup,
    ReleasedPatient,
    select_groups,
)

RowMask = npt.NDArray[np.bool_]
"""Selects images of a cohort, [images]."""
NoisyValues = npt.NDArray[np.float64]
ReleasePlan = tuple[tuple[int, ...], int, float]
"""The patients of a release, its number of values, and the deviation of its noise."""


def make_candidate_image(
    cohort: Cohort, row: int, patient: int, image: bytes, label: str
) -> CandidateImage:
    """Describe one image for `select_groups`, given its patient, hash and class in the ledger."""
    targets = tuple(cohort.targets[row].tolist()) if cohort.targets.size else ()
    candidate = CandidateImage(patient, image, label, targets=targets)
    if not (bags := cohort.bags):
        return candidate
    bag = int(bags.bag_indices[row])
    return candidate._replace(
        is_key=None if bags.is_key is None else bool(bags.is_key[row]),
        bag=bag if len(bags.rows[bag]) > 1 else None,
    )


class ReleaseLedger(ABC):
    """A privacy ledger of the patients whose statistics a twin has shared with a federation.

    Every write is durable when the method returns, so a release is recorded before it is sent. The
    ledger also stores an opaque `state` for the twin, such as noisy values that the twin may have
    to resend.
    """

    def allows_release(self) -> bool:
        """Return whether the site's operator now lets the twin share any patient's statistics."""
        return True

    def has_lost_release(self) -> bool:
        """Return whether a restore has lost a batch that was sent, so that no other may follow.

        The twin no longer knows its patients, its noise or the masks that it has used.
        """
        return False

    def is_cohort_current(self) -> bool:
        """Return whether the twin has loaded the cohort that its operator wants to release."""
        return True

    def draw_release(self, plan: ReleasePlan, draw: Callable[[], NoisyValues]) -> NoisyValues:
        """Return the twin's next release, which `draw` computes with new secret noise."""
        return draw()

    @abstractmethod
    def mask_unreleased_images(self, cohort: Cohort) -> RowMask:
        """Return an image mask of the patients with unshared statistics and privacy budget left."""

    @abstractmethod
    def mask_released_images(self, cohort: Cohort) -> RowMask:
        """Return an image mask of the patients whose statistics this federation has been sent."""

    @abstractmethod
    def charge_privacy_budget(self, cohort: Cohort, rows: RowMask, state: bytes) -> bool:
        """Charge the selected patients' privacy budgets and save `state`, in one atomic step.

        Returns:
            False, with nothing written, if one of the patients can no longer be released. This
            can happen when another twin of the site has the same patient.
        """

    @abstractmethod
    def write_state(self, state: bytes) -> None:
        """Store `state` without spending any patient's privacy budget."""

    @abstractmethod
    def read_state(self) -> bytes:
        """Return the most recently stored state, or empty bytes if there is none."""

    @abstractmethod
    def select_images_for_noiseless_sharing(
        self, cohort: Cohort, allowed: RowMask, min_patients: int
    ) -> RowMask:
        """Choose and record the images whose class statistics may be shared without noise.

        See `select_groups`. With `min_patients` 1 these are all images that are allowed. If the
        cohort proposes key slices (`Bags.is_key`), the result holds only key slices.
        """


@dataclass(frozen=True)
class LedgerContent:
    """The saved state of a `SimulatedLedger`.

    `released` holds patient numbers from `Cohort.patients`, and `draws` counts the releases with
    secret noise.
    """

    released: tuple[int, ...] = ()
    state: bytes = b""
    groups: tuple[PatientGroup, ...] = ()
    draws: int = 0


LEDGER_TYPES = (LedgerContent, ReleasedPatient)
"""The dataclasses in a saved `LedgerContent`."""


class SimulatedLedger(ReleaseLedger):
    """An in-memory ledger, which the simulator saves before it sends the twin's messages.

    A resumed run sets `content` back to a checkpoint, and repeats the rounds after it. New noise
    would then spend the same patients' budgets again, so the twin repeats its earlier releases.

    Attributes:
        releases: all releases with secret noise, in order. They are never set back.
    """

    def __init__(self) -> None:
        self.content = LedgerContent()
        self.releases: tuple[tuple[ReleasePlan, NoisyValues], ...] = ()

    def draw_release(self, plan: ReleasePlan, draw: Callable[[], NoisyValues]) -> NoisyValues:
        """Return the next release, which is drawn only if the run has not been this far before.

        Raises:
            CheckpointError: E168 if the run has made another release at this point, E511 if
                earlier releases are missing
        """
        if self.content.draws > len(self.releases):
            problem = "the record of the statistics that the run has released is missing"
            fix = "restore the run's folder privacy/, or start a new run"
            raise CheckpointError(codes.DAMAGED_PRIVACY_BUDGET, problem, where="privacy", fix=fix)
        if self.content.draws == len(self.releases):
            self.releases = (*self.releases, (plan, draw()))
        earlier_plan, values = self.releases[self.content.draws]
        if earlier_plan != plan:
            problem = (
                "the resumed run would release other statistics than before, which could spend a"
                " patient's privacy budget twice"
            )
            fix = "resume with the run's first settings, or start a new run"
            raise CheckpointError(codes.PRIVACY_BUDGET_CHANGED, problem, where="privacy", fix=fix)
        self.content = replace(self.content, draws=self.content.draws + 1)
        return values.copy()

    def mask_unreleased_images(self, cohort: Cohort) -> RowMask:
        return ~self.mask_released_images(cohort)

    def mask_released_images(self, cohort: Cohort) -> RowMask:
        return np.isin(cohort.get_patients(), self.content.released)

    def charge_privacy_budget(self, cohort: Cohort, rows: RowMask, state: bytes) -> bool:
        if not self.mask_unreleased_images(cohort)[rows].all():
            return False
        released = {*self.content.released, *cohort.get_patients()[rows].tolist()}
        self.content = replace(self.content, released=tuple(sorted(released)), state=state)
        return True

    def write_state(self, state: bytes) -> None:
        self.content = replace(self.content, state=state)

    def read_state(self) -> bytes:
        return self.content.state

    def select_images_for_noiseless_sharing(
        self, cohort: Cohort, allowed: RowMask, min_patients: int
    ) -> RowMask:
        if min_patients == 1:
            return allowed & cohort.find_key_slices()
        rows = np.flatnonzero(allowed)
        patients = cohort.get_patients().tolist()
        offered = [
            make_candidate_image(
                cohort,
                int(row),
                patients[row],
                hash_pixels(cohort.pixels[row]),
                str(cohort.labels[row]),
            )
            for row in rows
        ]
        selection = select_groups(self.content.groups, offered, min_patients)
        if selection.groups != self.content.groups:
            self.content = replace(self.content, groups=selection.groups)
        return np.isin(np.arange(len(cohort)), rows[np.array(selection.is_used, np.bool_)])

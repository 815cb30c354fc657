"""Release class statistics in disjoint batches of patients.

Gossip LDA uses batches under secure aggregation and under differential privacy. Publishing updated
statistics of the same patients would reveal the difference between versions, or spend their privacy
budget again. Instead, each patient belongs to at most one batch, which the ledger records before it
is sent. A twin that has released 40 patients and gains 10 releases only those 10. The head is
computed from the sum of all batches.

A secure sum has the form [class statistics | one signed flag for each twin]. A twin sets its flag
if it adds patients, see `contributor_flags`.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import ClassVar, cast

import numpy as np

from p2pftl.core import events
from p2pftl.core.params import Vector
from p2pftl.gossip_lda.contributor_flags import SLOT_LENGTH, read_signed_flags, sign_flag
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.heads import ALL_PEERS, PeersByBlock
from p2pftl.gossip_lda.install_heads import (
    HeadRule,
    SharedHead,
    install_shared_head,
    install_site_head,
)
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.gossip_lda.record import Record, add_records
from p2pftl.learning.privacy.ledger import RowMask
from p2pftl.twin.secure_aggregation.contributor import SecureSumInput, Total
from p2pftl.twin.secure_aggregation.masking import (
    Roster,
    Values,
    fits_fixed_point,
    list_possible_noise_totals,
)
from p2pftl.twin.twin import Twin

STATISTICS_PURPOSE = "statistics"
UNSIGNED_FLAGS = (
    "its list of contributors is not signed by them (a member has altered it, or half of the sites"
    " have left or renewed their keys since)"
)


class ClassStatisticsInput(SecureSumInput):
    """A twin's input to secure aggregation: the class statistics it has not shared yet."""

    is_cumulative: ClassVar[bool] = True

    def __init__(self, twin: Twin, head: HeadRule) -> None:
        self.twin = twin
        self.learner = cast(LdaLearner, twin.task)
        self._head = head
        self._rows: RowMask = np.zeros(0, np.bool_)  # from `compute_value` to `record_in_ledger`
        self._problems: dict[Roster, str] = {}  # of each checked total, "" if it is possible

    def get_vector_length(self, round: int) -> int:
        return self.learner.record_format.size + SLOT_LENGTH * len(self.twin.settings.everyone)

    def has_value(self) -> bool:
        return bool(find_releasable_images(self.twin).any())

    def compute_value(self, roster: Roster, noise_share: float) -> Values:
        self._rows = find_releasable_images(self.twin)
        values = compute_batch(self.twin, self._rows, noise_share)
        # Private statistics always fit the fixed-point range. Exact statistics that exceed it come
        # from a network that overflows, so they are replaced by zeros.
        twins = len(self.twin.settings.everyone)
        if not fits_fixed_point(values, twins):
            return self.pack_value(np.zeros(0), roster, STATISTICS_PURPOSE, is_member=False)
        return self.pack_value(values, roster, STATISTICS_PURPOSE, is_member=bool(self._rows.any()))

    def pack_value(
        self, values: Values, roster: Roster, purpose: str, *, is_member: bool
    ) -> Values:
        """Return the vector to mask: `values`, zeros for the remaining parts, and the flags."""
        flags = sign_flag(is_member, roster, purpose, self.twin.settings.everyone, self.twin.keys)
        zeros = np.zeros(self.get_vector_length(0) - len(values) - len(flags))
        return np.concatenate((values, zeros, flags))

    def list_members(self, total: Total) -> tuple[str, ...] | None:
        everyone = self.twin.settings.everyone
        return read_signed_flags(total, self.find_purpose(total), everyone, self.twin.keys.ring)

    def find_purpose(self, total: Total) -> str:
        """Return the purpose for which the flags of a total must be signed."""
        return STATISTICS_PURPOSE

    def read_statistics(self, total: Total) -> Record:
        """Return the class statistics in a total."""
        record_format = self.learner.record_format
        return record_format.decode(total.values[: record_format.size])

    @property
    def has_noise(self) -> bool:
        return get_estimator(self.twin).epsilon is not None

    def record_in_ledger(self, now: float, state: bytes) -> bool:
        return record_release(self.twin, now, self._rows, state)

    def convert_unmasked_sum(self, total: Values, round: int) -> Vector:
        return total.astype(np.float32)

    def apply_sums_to_model(self, now: float, totals: tuple[Total, ...]) -> dict[str, float]:
        twin = self.twin
        if twin.settings.is_absent(twin.name, twin.get_round().number):
            return {}
        # A total without a proven list must not show that a member has published nothing.
        contributors = {name for total in totals for name in _list_possible_members(total)}
        totals = self._drop_impossible_totals(now, totals)
        members = {name for total in totals for name in total.members or ()}
        batches = [self.read_statistics(total) for total in totals]
        summed = add_records(batches, [1.0] * len(batches)) if batches else None
        shared = install_shared_head(twin, get_estimator(twin), summed)
        expected = sorted(twin.settings.awaited or twin.settings.everyone)
        known = filter(twin.keys.has_public_keys, expected)
        twin.emit(
            events.RecordsMerged(
                t=now, twin=twin.name, round=twin.get_round().number, head=shared.digest,
                temperature=shared.mean_temperature, used=len(members), missing=(),
                silent=tuple(name for name in known if name not in contributors), excluded={},
                suspects=(), dropped=False, is_adapted=True,
            )
        )  # fmt: skip
        install_site_head_from_total(twin, now, self._head, shared, members)
        return {name: 1 / len(members) for name in sorted(members - {twin.name})}

    def explain_invalid_sum(self, total: Total) -> str:
        """Return why honest twins cannot have produced a secure sum's result, or "" if they can."""
        twin = self.twin
        roster = total.roster
        if total.members is None:
            return UNSIGNED_FLAGS
        if roster not in self._problems:
            shares = list_possible_noise_totals(roster, twin.settings.everyone, twin.keys.ring)
            record = self.read_statistics(total)
            self._problems[roster] = get_estimator(twin).explain_invalid_sum(record, shares)
        return self._problems[roster]

    def _drop_impossible_totals(self, now: float, totals: tuple[Total, ...]) -> tuple[Total, ...]:
        """Return the secure sums that honest twins could have produced, and report the others."""
        twin = self.twin
        refused = []
        for total in totals:
            if problem := self.explain_invalid_sum(total):
                number = total.roster.round + 1
                refused.append(f"the total of round {number} is impossible: {problem}")
        accepted = tuple(total for total in totals if not self.explain_invalid_sum(total))
        members = {name for total in accepted for name in total.members or ()}
        report_validated_sums(twin, now, members, refused)
        return accepted


def _list_possible_members(total: Total) -> tuple[str, ...]:
    return total.roster.names if total.members is None else total.members


def get_estimator(twin: Twin) -> Estimator:
    """Return the estimator of a twin's current images."""
    return cast(LdaLearner, twin.task).get_estimator(twin.get_data())


def report_validated_sums(
    twin: Twin, now: float, members: Iterable[str], refused: Iterable[str]
) -> None:
    """Report whose statistics a twin's shared head uses, and why any secure sums were rejected."""
    twin.emit(
        events.TotalsChecked(
            t=now,
            twin=twin.name,
            round=twin.get_round().number,
            members={name: twin.keys.ring.get_site(name) for name in sorted(members)},
            refused=tuple(refused),
        )
    )


def find_releasable_images(twin: Twin) -> RowMask:
    """Return a mask of the training images whose statistics a twin may share now."""
    learner = cast(LdaLearner, twin.task)
    cohort = learner.base.cohort("train", twin.get_data())
    if not twin.get_round().role.sends_model or not len(cohort):
        return np.zeros(len(cohort), np.bool_)
    unreleased = twin.ledger.mask_unreleased_images(cohort)
    return get_estimator(twin).select_images_to_release(cohort, unreleased)


def install_site_head_from_total(
    twin: Twin, now: float, rule: HeadRule, shared: SharedHead, members: Collection[str]
) -> None:
    """Install the site head, with the sum of all other twins' batches as the only peer.

    Args:
        members: the twins whose releases are part of the shared head's total
    """

    def list_peers() -> PeersByBlock:
        assert shared.total is not None
        images = shared.estimator.statistics.site.images
        released = twin.ledger.mask_released_images(images) & (twin.name in members)
        others = shared.estimator.subtract_own_statistics(shared.total, released)
        others = replace(others, sites=max(1, len({*members} - {twin.name})))
        return [{ALL_PEERS: replace(others, record=block)} for block in others.record.blocks]

    install_site_head(twin, now, rule, shared, list_peers)


def compute_batch(twin: Twin, rows: RowMask, noise_share: float) -> Values:
    """Compute the class statistics to release for the training images `rows`."""
    values = get_estimator(twin).compute_batch(rows, twin.get_round().number, noise_share)
    return np.asarray(twin.attack_hooks.forge_statistics(values), np.float64)


def record_release(
    twin: Twin, now: float, rows: RowMask, state: bytes, split: str = "train"
) -> bool:
    """Record in the privacy ledger which images of `split` are released, and report the epsilon.

    Returns:
        False if the ledger refuses the release.
    """
    learner = cast(LdaLearner, twin.task)
    if not twin.ledger.charge_privacy_budget(
        learner.base.cohort(split, twin.get_data()), rows, state
    ):
        return False
    # Batches have no patient in common, so their epsilons do not add up.
    if (epsilon := get_estimator(twin).epsilon) is not None:
        number = twin.get_round().number
        twin.emit(
            events.PrivacySpent(
                t=now,
                twin=twin.name,
                round=number,
                steps=1,
                epsilon=epsilon,
                exhausted=False,
            )
        )
    return True

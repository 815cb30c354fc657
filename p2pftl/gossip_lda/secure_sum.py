"""Release class statistics in disjoint batches of patients.

Gossip LDA uses batches under secure aggregation and under differential privacy. Publishing updated
statistics of the same patients would reveal the difference between versions, or spend their privacy
budget again. Instead, each patient belongs to at most one batch, which the ledger records before it
is sent. A twin that has released 40 patients and gains 10 releases only those 10. The head is
computed from the sum of all batches.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, ClassVar, cast

import numpy as np
import numpy.typing as npt

from p2pftl.core import events
from p2pftl.core.params import Vector, count_elements, weighted_sum
from p2pftl.gossip_lda.heads import ALL_PEERS, PeerStatistics
from p2pftl.gossip_lda.install_heads import (
    HeadRule,
    SharedHead,
    install_shared_head,
    install_site_head,
)
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.learning.privacy.ledger import RowMask
from p2pftl.twin.secure_aggregation.contributor import SecureSumInput, Total
from p2pftl.twin.secure_aggregation.masking import (
    Roster,
    Values,
    fits_fixed_point,
    list_possible_noise_totals,
)
from p2pftl.twin.twin import Twin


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
        layout = self.learner.layout
        shared = count_elements(layout.ranges(layout.extra_names))
        return self.learner.policy.count_masked_values(shared, layout)

    def has_value(self) -> bool:
        return bool(find_releasable_images(self.twin).any())

    def compute_value(self, noise_share: float) -> Values:
        self._rows = find_releasable_images(self.twin)
        values = self._compute_batch(noise_share)
        # Private statistics always fit the fixed-point range. Exact statistics that exceed it come
        # from a network that overflows, so they are replaced by zeros.
        twins = len(self.twin.settings.everyone)
        return values if fits_fixed_point(values, twins) else np.zeros_like(values)

    def _compute_batch(self, noise_share: float) -> Values:
        return compute_batch(self.twin, self._rows, noise_share)

    def record_in_ledger(self, now: float, state: bytes) -> bool:
        return record_release(self.twin, now, self._rows, state)

    def convert_unmasked_sum(self, total: Values, round: int) -> Vector:
        return total.astype(np.float32)

    def apply_sums_to_model(self, now: float, totals: tuple[Total, ...]) -> dict[str, float]:
        twin = self.twin
        contributors = {name for total in totals for name in total.roster.names}
        totals = self._drop_impossible_totals(now, totals)
        members = {name for total in totals for name in total.roster.names}
        shared = self._install_shared_head(now, totals)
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
        if totals:
            list_peers = partial(self._list_peers, shared, totals)
            install_site_head(twin, now, self._head, shared, list_peers)
        return {name: 1 / len(members) for name in sorted(members - {twin.name})}

    def _install_shared_head(self, now: float, totals: Sequence[Total]) -> SharedHead:
        return install_shared_head(
            self.twin, self.learner, sum_batch_statistics(totals) if totals else None
        )

    def _list_peers(self, shared: SharedHead, totals: Sequence[Total]) -> dict[str, PeerStatistics]:
        is_member = any(self.twin.name in total.roster.names for total in totals)
        return get_other_twins_statistics(self.twin, shared.learner, is_member=is_member)

    def _list_records(self, total: Total) -> Sequence[Vector]:
        """Return the class statistics vectors contained in the result of a secure sum."""
        return [total.values]

    def explain_invalid_sum(self, total: Total) -> str:
        """Return why honest twins cannot have produced a secure sum's result, or "" if they can."""
        twin = self.twin
        roster = total.roster
        if roster not in self._problems:
            shares = list_possible_noise_totals(roster, twin.settings.everyone, twin.keys.ring)
            problems = (
                self.learner.explain_invalid_sum(record, shares)
                for record in self._list_records(total)
            )
            self._problems[roster] = next(filter(None, problems), "")
        return self._problems[roster]

    def _drop_impossible_totals(self, now: float, totals: tuple[Total, ...]) -> tuple[Total, ...]:
        """Return the secure sums that honest twins could have produced, and report the others."""
        twin = self.twin
        refused = []
        for total in totals:
            if problem := self.explain_invalid_sum(total):
                number = total.roster.round + 1
                refused.append(f"the total of round {number} is impossible: {problem}")
        accepted = tuple(total for total in totals if not self._problems[total.roster])
        members = {name for total in accepted for name in total.roster.names}
        report_validated_sums(twin, now, members, refused)
        return accepted


def sum_batch_statistics(totals: Sequence[Total]) -> Vector:
    """Add up the secure-sum results of one or more batches of patients."""
    return weighted_sum([one.values for one in totals], [1.0] * len(totals))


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
    if twin.get_round().sends_nothing or not len(cohort):
        return np.zeros(len(cohort), np.bool_)
    return learner.select_images_to_release(cohort, twin.ledger.mask_unreleased_images(cohort))


def get_other_twins_statistics(
    twin: Twin, learner: LdaLearner, *, is_member: bool
) -> dict[str, PeerStatistics]:
    """Return the summed statistics of the other twins, treated as a single peer.

    Args:
        is_member: whether the twin's own releases are part of the sum that it holds
    """
    data = twin.get_data()
    released = twin.ledger.mask_released_images(learner.base.cohort("train", data)) & is_member
    number = twin.get_round().number
    return {ALL_PEERS: learner.subtract_own_statistics(twin.vector, number, data, released)}


def compute_batch(twin: Twin, rows: RowMask, noise_share: float) -> Values:
    """Compute the class statistics to release for the training images `rows`."""
    learner = cast(LdaLearner, twin.task)
    number = twin.get_round().number
    values = learner.compute_batch(twin.vector, number, twin.get_data(), rows, noise_share)
    return np.asarray(apply_attacks(twin, values), np.float64)


def apply_attacks(twin: Twin, record: npt.NDArray[Any]) -> Vector:
    """Return the statistics as forged by a simulated attacker, or unchanged for an honest twin."""
    learner = cast(LdaLearner, twin.task)
    if not learner.policy.compares_pooling:
        return twin.attack_hooks.forge_outgoing_model(record)
    # An attack expects all shared values, which end with the choices of pooling.
    shared = np.pad(record, (0, learner.record_format.blocks))
    return twin.attack_hooks.forge_outgoing_model(shared)[: len(record)]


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
    if learner.epsilon is not None:
        number = twin.get_round().number
        twin.emit(
            events.PrivacySpent(
                t=now,
                twin=twin.name,
                round=number,
                steps=1,
                epsilon=learner.epsilon,
                exhausted=False,
            )
        )
    return True

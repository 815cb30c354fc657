"""Evaluate the public model in a second secure sum, without revealing any site's scores.

With `privacy.evaluate`, the twins make exactly two sums. The first adds their class statistics. A
twin that holds its total scores its test patients with the public head, and offers a noisy
histogram of the scores (`core.score_histogram`) for the second. Both sums have the form

    [class statistics | histogram, noise variance | one signed flag for each twin],

in which the parts of the other sum are 0. In the second sum, a flag shows consent.

Invariants:

- The masks of a histogram depend on the first total. They cancel neither with class statistics nor
  with the histogram of another head, so no sum reveals a value with only a share of its noise.
- A twin without consent or without test patients still adds its share of the noise. Its messages
  therefore do not show whether it has patients.
- A twin that has declined adds only noise, and only if the sum would otherwise have too few sites.
- Test patients are charged like a batch of training patients, so each patient pays only once.
"""

import hashlib
import math
from typing import ClassVar, cast

import numpy as np

from p2pftl.core import events
from p2pftl.core.score_histogram import BINS
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.features import embed_cohort
from p2pftl.gossip_lda.private.checks import explain_invalid_histogram
from p2pftl.gossip_lda.private.estimator import PrivateEstimator
from p2pftl.gossip_lda.secure_sum import (
    STATISTICS_PURPOSE,
    UNSIGNED_FLAGS,
    ClassStatisticsInput,
    get_estimator,
    record_release,
)
from p2pftl.learning.privacy.ledger import RowMask
from p2pftl.learning.privacy.settings import RELEASED_TEST
from p2pftl.twin.secure_aggregation.contributor import ContributorState, Total
from p2pftl.twin.secure_aggregation.masking import Roster, Values, list_possible_noise_totals
from p2pftl.twin.secure_aggregation.tree import TreeSum

RELEASE_LENGTH = 2 * BINS + 1
SCORES_PURPOSE = "test scores"


class StatisticsAndScoresInput(ClassStatisticsInput):
    """A twin's input to two secure sums: its class statistics, and then its test scores."""

    needed_sums: ClassVar[int] = 2

    def get_vector_length(self, round: int) -> int:
        return super().get_vector_length(round) + RELEASE_LENGTH

    def has_value(self) -> bool:
        state = self._state
        if not state.totals:
            return super().has_value()
        is_due = len(state.totals) == 1 and not self._holds_scores(state.totals[0])
        return is_due and state.totals_at_answer < 1 and (self._is_awaited() or self._lacks_sites())

    def get_mask_derivation_context(self) -> bytes:
        return b"".join(hashlib.sha256(total.values.data).digest() for total in self._state.totals)

    def compute_value(self, roster: Roster, noise_share: float) -> Values:
        if not self._state.totals:
            return super().compute_value(roster, noise_share)
        twin = self.twin
        current = twin.get_round()
        data = twin.get_data()
        total = self._state.totals[0]
        takes_part = (
            twin.settings.shares_test_scores
            and self.has_value()
            and self._is_awaited()
            and twin.ledger.allows_release()
            and current.role.sends_model
            and not self.explain_invalid_sum(total)
        )
        cohort = self.learner.base.cohort(RELEASED_TEST, data)
        self._rows = np.zeros(len(cohort), np.bool_)
        if takes_part:
            self._rows = twin.ledger.mask_unreleased_images(cohort)
        release = self.release_test_scores(total, cohort, self._rows, noise_share)
        values = np.pad(release, (self.learner.record_format.size, 0))
        return self.pack_value(values, roster, SCORES_PURPOSE, is_member=takes_part)

    def find_purpose(self, total: Total) -> str:
        return SCORES_PURPOSE if self._holds_scores(total) else STATISTICS_PURPOSE

    def release_test_scores(
        self, total: Total, cohort: Cohort, rows: RowMask, noise_share: float
    ) -> Values:
        """Return the noisy histogram of the public head's scores on the selected test images."""
        record_format = self.learner.record_format
        images = None
        if rows.any():
            images = embed_cohort(self.learner.base, cohort, record_format)[0].select_rows(rows)
        record = self.read_statistics(total)
        number = self.twin.get_round().number
        return self._estimator.release_test_scores(record, images, number, noise_share)

    def record_in_ledger(self, now: float, state: bytes) -> bool:
        split = RELEASED_TEST if self._state.totals else "train"
        return record_release(self.twin, now, self._rows, state, split)

    def apply_sums_to_model(self, now: float, totals: tuple[Total, ...]) -> dict[str, float]:
        statistics = [one for one in totals if not self._holds_scores(one)]
        weights = super().apply_sums_to_model(now, tuple(statistics))
        # Parts of a split network can each make a total. No histogram describes their joint head.
        if len(statistics) == 1 and (scores := next(filter(self._holds_scores, totals), None)):
            self._report_scores(now, scores)
        return weights

    def _report_scores(self, now: float, total: Total) -> None:
        twin = self.twin
        everyone = twin.settings.everyone
        start = self.learner.record_format.size
        release = total.values[start : start + RELEASE_LENGTH].astype(np.float64)
        shares = list_possible_noise_totals(total.roster, everyone, twin.keys.ring)
        variances = self._estimator.list_noise_variances(shares)
        problem = explain_invalid_histogram(release, variances)
        twin.emit(
            events.ScoresSummed(
                t=now,
                twin=twin.name,
                round=twin.get_round().number,
                members=total.members or (),
                histogram=tuple(map(tuple, release[:-1].reshape(2, BINS).round(3).tolist())),
                noise=round(math.sqrt(abs(release[-1])), 4),
                problem=UNSIGNED_FLAGS if total.members is None else problem,
            )
        )

    def _holds_scores(self, total: Total) -> bool:
        return bool(total.values.any() and not self.read_statistics(total).values.any())

    def _is_awaited(self) -> bool:
        awaited = self.twin.settings.awaited
        return awaited is None or self.twin.name in awaited

    def _lacks_sites(self) -> bool:
        settings = self.twin.settings
        assert settings.secure_aggregation is not None
        sites = self.twin.keys.ring.count_sites(settings.awaited or ())
        return sites < settings.secure_aggregation.k

    @property
    def _estimator(self) -> PrivateEstimator:
        return cast(PrivateEstimator, get_estimator(self.twin))

    @property
    def _state(self) -> ContributorState:
        return cast(TreeSum, self.twin.exchange).contributor.state

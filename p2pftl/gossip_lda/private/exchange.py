"""A round with differential privacy but without a secure sum, so each twin adds the full noise."""

from collections.abc import Container
from typing import cast

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.gossip_lda.calibration import STATISTICS
from p2pftl.gossip_lda.checks import StatisticsCheckResult
from p2pftl.gossip_lda.exchange import RecordExchange
from p2pftl.gossip_lda.install_heads import install_shared_head
from p2pftl.gossip_lda.private.estimator import PrivateEstimator
from p2pftl.gossip_lda.secure_sum import (
    compute_batch,
    find_releasable_images,
    get_estimator,
    install_site_head_from_total,
    record_release,
    report_validated_sums,
)


class PrivateRecordExchange(RecordExchange):
    """Exchange in which a twin's record is the sum of its noisy releases.

    The record is stored in the twin's ledger, so it survives a crash.
    """

    def list_record_sizes(self) -> Container[int]:
        return (4 * self.learner.record_format.size,)

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        self.twin.get_round().training_samples = 0  # the header must not hold the exact count
        super().share(now, receivers, vector)

    def publish_statistics(self, now: float) -> None:
        twin = self.twin
        self.store.drop_former_members()
        own = np.frombuffer(twin.ledger.read_state(), "<f4")
        if twin.ledger.has_lost_release():
            # With the lowest version, the later record that the peers hold replaces this one.
            if (twin.name, STATISTICS) not in self.store.records:
                self.store.sign_and_store(STATISTICS, own, least_version=1)
            return
        if (rows := find_releasable_images(twin)).any():
            release = compute_batch(twin, rows, noise_share=1.0)
            grown = (release + own if len(own) else release).astype("<f4")
            own = grown if record_release(twin, now, rows, grown.tobytes()) else own
        self.replica.publish(now, STATISTICS, own)

    def measure_losses(self) -> dict[int, Vector]:
        return {}  # no noise would cover them

    def merge(self, now: float) -> StatisticsCheckResult:
        twin = self.twin
        estimator = cast(PrivateEstimator, get_estimator(twin))
        records = {
            name: self.learner.record_format.decode(signed.values, signed.stamp.digest)
            for name, signed in self.store.select_by_type(STATISTICS).items()
            if len(signed.body)
        }
        # A twin releases at most one batch per round.
        verdict = estimator.check_releases(records, max_batches=twin.settings.rounds)
        refused = [
            f"the total of {name} is impossible: {problem}"
            for name, problem in verdict.refused.items()
        ]
        report_validated_sums(twin, now, verdict.weights, refused)
        total = estimator.sum_accepted_records(records, verdict).total if verdict.weights else None
        shared = install_shared_head(twin, estimator, total)
        self.report_merge(now, shared, verdict)
        install_site_head_from_total(twin, now, self.head_rule, shared, verdict.weights)
        return verdict

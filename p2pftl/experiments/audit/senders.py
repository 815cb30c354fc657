"""Rebuild the twins of a gossip_lda run, so that an audit can recompute their releases."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import cast

import numpy as np
import numpy.typing as npt

from p2pftl.data.cohort import Cohort, number_patients
from p2pftl.experiments.audit.leverage import compute_log_leverage, compute_reference_whitening
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.features import embed_cohort
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.gossip_lda.private.estimator import PrivateEstimator
from p2pftl.gossip_lda.private.statistics import project_to_sphere, unpack_noisy_statistics
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.class_statistics import unpack_statistics
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.privacy.ledger import RowMask, SimulatedLedger
from p2pftl.scenario.plan import Plan

Patients = npt.NDArray[np.int64]
"""Patient numbers, as in `Cohort.patients`."""


@dataclass(frozen=True)
class AuditedTwin:
    """An audited twin that can compute its shared statistics for any subset of its patients.

    Attributes:
        estimator: the twin's estimator, with the images of the training and validation patients
        is_training: whether an image is a training image of the run, [images]
        features: feature vectors that the statistics are computed from, [images, width]. Each slice
            of a labelled study has the vector of that study.
        usual_leverage: log leverage under the test images, which the attacker is given, [images]
    """

    estimator: Estimator
    cohort: Cohort
    is_training: RowMask
    features: Floats
    usual_leverage: Floats

    def mask_patient_images(self, patients: Patients) -> RowMask:
        """Return a mask of the images that belong to the given patients."""
        return np.isin(self.cohort.get_patients(), patients)

    def list_patients(self, rows: RowMask) -> Patients:
        """Return the unique patients of the images selected by `rows`."""
        return np.unique(self.cohort.get_patients()[rows])

    def with_new_ledger(self) -> AuditedTwin:
        """Return a copy of this twin that behaves as if it had not shared any statistics yet."""
        limits = replace(self.estimator.statistics.limits, ledger=SimulatedLedger())
        statistics = replace(self.estimator.statistics, limits=limits)
        return replace(self, estimator=replace(self.estimator, statistics=statistics))

    def select_images_to_release(
        self, offered: RowMask, released: RowMask | None = None
    ) -> RowMask:
        """Return a mask of the available images that the twin would include in its statistics.

        The twin's ledger records the selected groups of patients.

        Args:
            released: images of earlier batches; None for a whole record, or the first batch
        """
        selected = np.zeros_like(offered)
        if offered.any():
            images = self.cohort.select(np.flatnonzero(offered))
            unreleased = offered if released is None else ~released
            selected[offered] = self.estimator.select_images_to_release(images, unreleased[offered])
        return selected

    def compute_shared_statistics(self, rows: RowMask, noise_share: float, draw: int = 0) -> Floats:
        """Compute the statistics that the twin would share for the selected images.

        Each value of `draw` gives different noise.
        """
        return self.estimator.compute_batch(rows, draw, noise_share)

    def unpack_gram_matrix(self, total: npt.NDArray[np.floating]) -> Floats:
        """Extract the sum of feature outer products from the twins' summed statistics."""
        record_format = self.estimator.statistics.record_format
        width = self.features.shape[1]
        if isinstance(self.estimator, PrivateEstimator):
            return unpack_noisy_statistics(total.astype(np.float64), record_format.classes, width)[
                1
            ]
        # Average the blocks of several labels, and drop the column of a regression target.
        mean = total.reshape(record_format.blocks, -1).mean(0)
        return unpack_statistics(mean, record_format.classes)[1][:width, :width]


def load_audited_twins(plan: Plan, names: Sequence[str]) -> Iterator[tuple[str, AuditedTwin]]:
    """Yield the name and `AuditedTwin` of each named twin that has data to release."""

    def project_features(embeddings: Floats) -> Floats:
        return project_to_sphere(embeddings, plan.projection) if plan.projection else embeddings

    factory = plan.make_participant_factory(None)
    references = dict[object, Floats]()
    for name in names:
        shard = plan.shards[name]
        samples = (*shard.train, *shard.validation)
        cohort = replace(factory.read_samples(name, samples), patients=number_patients(samples))
        cohorts = {"train": cohort, "validation": factory.read_samples(name, ())}
        task = cast(LdaLearner, factory.build_task(name, cohorts))
        estimator = task.get_estimator(CurrentData())
        embeddings = estimator.statistics.site.train[0].embeddings
        # The test images are the attacker's reference sample. Twins may share a test set.
        if shard.test not in references:
            test = factory.source.read(shard.test)
            others = embed_cohort(task.base, test, task.record_format)[0].embeddings
            references[shard.test] = compute_reference_whitening(project_features(others))
        rows = embeddings
        privacy = plan.scenario.privacy
        if cohort.bags and not (privacy and privacy.unit == "image"):
            rows = cohort.bags.average(embeddings)[cohort.bags.bag_indices]
        features = project_features(rows)
        usual = compute_log_leverage(features, references[shard.test])
        is_training = np.arange(len(samples)) < len(shard.train)
        sender = AuditedTwin(estimator, cohort, is_training, features, usual)
        if sender.with_new_ledger().select_images_to_release(is_training).any():
            yield name, sender

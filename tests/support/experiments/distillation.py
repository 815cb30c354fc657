"""Twins that learn from each other by distillation."""

from dataclasses import dataclass

from p2pftl.learning.config import FeatureCache, ModelSpec, TrainingConfig
from p2pftl.learning.distillation.interfaces import DistillationPolicy
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.tasks.classification.task import ClassificationLearner
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full, Transfer
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import build_classifier

prepare_torch()
MODEL, MATE = (build_model(ModelSpec(), 2, 1) for _ in range(2))
START = MODEL.to_vector()
FEATURES = CachedFeatures(MODEL, FeatureCache())
NAMES = ("ct-01", "ct-02", "ct-03", "ct-04")


@dataclass(frozen=True)
class Teach:
    """Makes the tasks of a run: shards of 16 blobs."""

    knowledge: DistillationPolicy | None
    transfer: Transfer = Full()  # noqa: RUF009

    def __call__(self, name: str, seed: int, rate: float) -> ClassificationLearner:
        cohorts = {
            "train": blobs(16, seed=int(name[-1])),
            "validation": blobs(0),
            "test": blobs(20, seed=99),
        }
        training_config = TrainingConfig(lr=0.02, batch=8)
        return build_classifier(
            name,
            MODEL,
            START,
            cohorts,
            training_config,
            self.transfer,
            seed,
            2,
            FEATURES,
            self.knowledge,
            MATE,
        )

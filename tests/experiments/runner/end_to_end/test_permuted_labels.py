"""Test Def-KT against averaging on two groups of twins with contradictory labels."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.distillation.interfaces import DistillationPolicy
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.tasks.classification.task import ClassificationLearner
from p2pftl.learning.transfer import Head
from p2pftl.policies.aggregators import KeepOwn
from p2pftl.policies.knowledge.mutual import Mutual
from p2pftl.policies.partners import AllNeighbours, DisjointPairs
from p2pftl.topology.topologies import Complete
from tests.support.learning.classifiers import build_classifier, score_model
from tests.support.policies.planted_clusters import NAMES, PLANTED, cohorts, model, start
from tests.support.toys import simulate, toy

__all__ = ["cohorts", "model", "start"]  # fixtures


@dataclass(frozen=True)
class Contradicted:
    """Makes the tasks of a run: heads on features from a first stage on other patients."""

    cohorts: dict[str, Cohort]
    model: FlatModule
    start: Vector
    knowledge: DistillationPolicy | None

    def __call__(self, name: str, seed: int, rate: float) -> ClassificationLearner:
        own = self.cohorts[name]
        none = replace(own, pixels=own.pixels[:0], labels=own.labels[:0])
        cohorts = {"train": own, "validation": none, "test": own}
        mate = build_model(ModelSpec(), 2, 3)
        return build_classifier(
            name,
            self.model,
            self.start,
            cohorts,
            TrainingConfig(lr=0.02, batch=8, epochs=2),
            Head(),
            3,
            2,
            None,
            self.knowledge,
            mate,
        )


@pytest.mark.slow
def test_mutual_learning_beats_averaging_when_groups_have_conflicting_labels(
    tmp_path: Path, cohorts: dict[str, Cohort], model: FlatModule, start: Vector
) -> None:
    """Every twin's model is asked for the slices of the two others of its group, none of which it
    had as its own.
    """

    def right(knowledge: DistillationPolicy | None, **policies: Any) -> float:
        make = Contradicted(cohorts, model, start, knowledge)
        vectors = simulate(
            toy(
                Complete(names=NAMES).build(1),
                task=make,
                knowledge=knowledge,
                rounds=15,
                **policies,
            ),
            tmp_path,
        ).vectors
        asked = [
            (name, peer) for group in PLANTED for name in group for peer in group if peer != name
        ]
        return float(
            np.mean(
                [
                    score_model(model, vectors[name], cohorts[peer], 2)["accuracy"]
                    for name, peer in asked
                ]
            )
        )

    averaged = right(None, partners=AllNeighbours())
    mutual = right(Mutual(), partners=DisjointPairs(), aggregator=KeepOwn())
    print(f"averaging {averaged:.3f}, Def-KT {mutual:.3f}")
    assert averaged < 0.6
    assert mutual > 0.8

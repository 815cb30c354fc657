"""Test that clustered FL separates two groups with opposed labels on synthetic CT."""

import pytest

from p2pftl.core.params import Vector, gather_ranges, scatter_ranges
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.transfer import Head
from p2pftl.policies.cloud.clustered import ClusteredFL
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.twin.cloud_interfaces import Coordinator, CoordinatorMemory, Upload
from tests.support.learning.classifiers import fit_model, score_model
from tests.support.policies.planted_clusters import (
    NAMES,
    PLANTED,
    cohorts,
    model,
    start,
)

__all__ = ["cohorts", "model", "start"]  # fixtures


def learnt(
    policy: Coordinator,
    model: FlatModule,
    start: Vector,
    cohorts: dict[str, Cohort],
    rounds: int = 15,
) -> tuple[tuple[tuple[str, ...], ...], list[float]]:
    """Return the groups, and each twin's accuracy on its own slices."""
    models = dict.fromkeys(NAMES, start)
    memory: CoordinatorMemory = {}
    lesson = Head().plan(0, model.layout)
    ranges = model.layout.ranges(lesson.shared)

    for round in range(rounds):
        uploads = {}
        for name in NAMES:
            training_config = TrainingConfig(lr=0.02, batch=8, epochs=2)
            done = fit_model(
                model,
                models[name],
                cohorts[name],
                training_config,
                lesson,
                Head(),
                seed=3,
                twin=name,
                round=round,
            )
            uploads[name] = Upload(gather_ranges(done.vector, ranges), ranges, len(cohorts[name]))
        reply = policy.aggregate(uploads, model.layout, memory)
        memory = reply.memory
        for name, part in reply.models.items():
            models[name] = scatter_ranges(models[name], ranges, part)
    return reply.groups, [
        score_model(model, models[name], cohorts[name], 2)["accuracy"] or 0.0 for name in NAMES
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "policy",
    [
        ClusteredFL(after=3),
        ClusteredFL(after=3, gamma=0.0),
    ],
    ids=repr,
)
def test_clustered_fl_recovers_groups_with_opposite_labels_on_synthetic_ct(
    policy: Coordinator, model: FlatModule, start: Vector, cohorts: dict[str, Cohort]
) -> None:
    groups, right = learnt(policy, model, start, cohorts)
    assert groups == PLANTED
    assert min(right) > 0.85


@pytest.mark.slow
def test_fedavg_is_at_chance_level_on_groups_with_opposite_labels(
    model: FlatModule, start: Vector, cohorts: dict[str, Cohort]
) -> None:
    _, right = learnt(FedAvg(), model, start, cohorts)
    assert sum(right) / len(right) < 0.6

"""Save the public model of a run with private statistics.

The public model is the initial network with the head of the noisy total. Its file depends only on
the scenario and on the noisy totals, so it costs no further privacy budget and may be published.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path
from typing import cast

from p2pftl.core.params import Vector
from p2pftl.experiments.runner.final_models import FrozenWeights, save_whole_model
from p2pftl.experiments.runner.run_folder import PUBLIC_MODEL_FILE
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.learning.interfaces import CurrentData, Task
from p2pftl.learning.tasks.interfaces import DataShape, TaskPolicy
from p2pftl.learning.tasks.probes import record_probe_predictions
from p2pftl.reporting.results.run_state import RunState
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.interfaces import ModelSource
from p2pftl.simulation.worker import ModelQuery


def choose_twin_for_public_model(plan: Plan, state: RunState, twins: Collection[str]) -> str | None:
    """Choose the twin from which to save the run's differentially private, publishable model.

    Returns:
        The twin whose secure sum has most contributors, or None if the run has no public model.
    """
    if not plan.scenario.releases_private_statistics or plan.scenario.models != "all":
        return None
    totals = state.records.totals
    holders = [name for name in twins if name in totals and totals[name].members]
    return max(holders, key=lambda name: len(totals[name].members), default=None)


def save_public_model(
    plan: Plan,
    twin: str,
    source: ModelSource,
    folder: Path,
    card: Mapping[str, object],
    frozen: FrozenWeights,
) -> None:
    """Save the publishable model that is fitted only to differentially private statistics.

    The statistics are the noisy sum that `twin` holds. The file goes in the run's model folder.

    Args:
        card: the result of `describe_public_model`

    Raises:
        CheckpointError: E509 if the file cannot be written
    """
    build = partial(_build_public_model, plan.scenario.task, plan.data_shape)
    ((vector, predictions),) = source.query_models(twin, ModelQuery(build, with_best=False))
    checked_card = {**card, "answers": predictions}
    save_whole_model(plan, vector, folder / PUBLIC_MODEL_FILE, checked_card, frozen)


def _build_public_model(
    policy: TaskPolicy, shape: DataShape, task: Task, vector: Vector, data: CurrentData
) -> tuple[Vector, object]:
    """Build the publishable model's parameters from differentially private statistics.

    Returns:
        The parameters, and the model's predictions for the synthetic probe images.
    """
    public = cast(LdaLearner, task).build_public_model_vector(vector)
    return public, record_probe_predictions(policy, shape, task, public)

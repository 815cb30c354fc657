"""Save the public model of a run with private statistics.

The public model is the initial network with the head of the noisy total. Its file depends only on
the scenario and on the noisy totals, so it costs no further privacy budget and may be published.
A run with seeded noise has none.

One member can ruin that model with valid statistics of false data. The site therefore tests it on
its own patients. The result depends on them, so it is stored outside the model's file and folder.
"""

import json
from collections.abc import Collection, Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import cast

import numpy as np

from p2pftl.core.formats.runs import PUBLIC_CHECK
from p2pftl.core.formats.stored_format import FORMAT_KEY
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.experiments.runner.final_models import FrozenWeights, save_whole_model
from p2pftl.experiments.runner.run_folder import PUBLIC_CHECKS_FOLDER, PUBLIC_MODEL_FILE
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.learning.interfaces import CurrentData, Task
from p2pftl.learning.tasks.interfaces import DataShape, TaskPolicy
from p2pftl.learning.tasks.probes import record_probe_predictions
from p2pftl.reporting.results.chance import ChanceTestResult, compare_multilabel_to_chance
from p2pftl.reporting.results.run_state import RunState
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.simulation.interfaces import ModelSource
from p2pftl.simulation.worker import ModelQuery


def choose_twin_for_public_model(plan: Plan, state: RunState, twins: Collection[str]) -> str | None:
    """Choose the twin from which to save the run's differentially private, publishable model.

    Returns:
        The twin whose secure sum has most contributors, or None if the run has no public model.
    """
    if not plan.scenario.releases_private_statistics or plan.scenario.models != "all":
        return None
    if plan.scenario.privacy and plan.scenario.privacy.randomness == "seed":
        return None  # whoever knows or guesses the seed can remove the noise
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
    ((vector, predictions, check),) = source.query_models(twin, ModelQuery(build, with_best=False))
    checked_card = {**card, "answers": predictions}
    save_whole_model(plan, vector, folder / PUBLIC_MODEL_FILE, checked_card, frozen)
    file = folder.parent / PUBLIC_CHECKS_FOLDER / f"{twin}.json"
    with translate_disk_errors("the check of the public model"):
        make_private_folder(file.parent)
        write_atomically(file, json.dumps(PUBLIC_CHECK.stamp(asdict(check))))


def list_public_model_warnings(run: Path) -> list[str]:
    """Return a warning for each local twin whose patients do not show the public model to work."""
    checks = {}
    for file in sorted((run / PUBLIC_CHECKS_FOLDER).glob("*.json")):
        try:
            stored = PUBLIC_CHECK.read_json(file)
            del stored[FORMAT_KEY]
            checks[file.stem] = ChanceTestResult(**stored)
        except OSError, TypeError, ValueError:
            checks[file.stem] = ChanceTestResult("unproven", f"{file} cannot be read")
    if not checks:
        return ["this run has not tested the public model on local patients"]
    findings = {"chance": "fails", "unproven": "is not shown to beat chance"}
    return [
        f"the public model {findings[check.verdict]} on the patients of {twin} ({check.reason})"
        for twin, check in checks.items()
        if check.verdict in findings
    ]


def _build_public_model(
    policy: TaskPolicy, shape: DataShape, task: Task, vector: Vector, data: CurrentData
) -> tuple[Vector, object, ChanceTestResult]:
    """Build the publishable model's parameters from differentially private statistics.

    Returns:
        The parameters, the predictions for the synthetic probe images, and the local test.
    """
    learner = cast(LdaLearner, task)
    public = learner.build_public_model_vector(vector)
    probes = record_probe_predictions(policy, shape, task, public)
    return public, probes, _test_on_own_patients(learner, vector, data)


def _test_on_own_patients(
    learner: LdaLearner, vector: Vector, data: CurrentData
) -> ChanceTestResult:
    """Test the public head's ranking of the twin's training patients against chance.

    They are in the total, which favours the head. A failure is therefore all the more serious.
    """
    cases = learner.get_estimator(data).statistics.site.train[0].average_bags()
    if len(np.unique(cases.labels)) < 2:
        return ChanceTestResult("unproven", "the twin has fewer than two classes")
    logits = cases.apply_head(learner.read_public_head(vector))
    truth = np.eye(cases.classes)[cases.labels]
    margins = logits - logits.mean(1, keepdims=True)
    return compare_multilabel_to_chance(truth, margins, cases.patients)

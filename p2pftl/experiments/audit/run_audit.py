"""Run membership inference attacks on the final models of a run.

Members are the training patients of a twin, non-members its validation patients: both are whole
patients, drawn at random from the same site. Test patients may be from other scanners, or labelled
otherwise, so an attack could tell them apart without any leak.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError
from safetensors.numpy import load_file

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.audit.attacks import score_patients
from p2pftl.experiments.audit.candidates import Candidates
from p2pftl.experiments.audit.statistics import (
    Scores,
    compute_chance_rate,
    convert_to_quantiles,
    measure_attack,
)
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER
from p2pftl.learning.privacy.settings import Privacy, group_rows
from p2pftl.learning.tasks.local_task import LocalTask
from p2pftl.reporting.report.pages.run_report import write_run_report
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.privacy import AUDIT_FILE
from p2pftl.scenario.plan import Plan

RISK = 0.05  # that the lower bound of epsilon of any attack is too high
PATCH_DRAWS = 8
ENOUGH_NON_MEMBERS = 100


def audit_run(
    run: Path, shadows: int = 8, progress: Callable[[int], None] = lambda _: None
) -> dict[str, Any]:
    """Attack the final models of a run, write audit.json, and add the figures to the report.

    Args:
        run: folder of the run; its data must still be there
        shadows: number of shadow models, even and at least 4; 0 for the attack by loss alone
        progress: called with the number of each shadow model before it is trained

    Returns:
        The content of audit.json (docs/how-to/privacy.md); it says nothing of a single patient.

    Raises:
        P2pftlError: E630 if the run has no final models, E631 if it has no non-members, E632 if its
            task has no loss for a patient, E503 if its data have changed
    """
    summary = load_run(run).summary
    files = {file.stem: file for file in sorted((run / MODELS_FOLDER).glob("*.safetensors"))}
    if not files or summary["status"] not in ("done", "degraded"):
        fix = "let it finish, with models: all or trained"
        raise UsageError(
            codes.AUDIT_NEEDS_MODELS, "the run has no final models", where=str(run), fix=fix
        )
    plan = restore_plan(run)
    twins = dict(_read_candidates(plan))
    models = {
        name: _load_vector(twin.task, files[name])
        for name, twin in twins.items()
        if name in files and not twin.is_member.all()
    }
    if not models:
        problem = "no twin has validation patients, with whom its own are compared"
        raise UsageError(
            codes.AUDIT_NEEDS_VALIDATION,
            problem,
            where=str(run),
            fix="give twins at least 3 patients",
        )
    scenario = replace(plan.scenario, rounds=summary.get("stopped_after") or plan.scenario.rounds)
    scores = score_patients(scenario, twins, models, shadows, progress)
    is_member = np.concatenate([twins[name].is_member for name in models])
    document = _measure_attacks(scores, is_member, summary.get("privacy"))
    document |= {"digest": summary["digest"], "shadows": shadows}
    document["group"] = plan.catalogue.group
    document["notes"] = list(_list_notes(plan, document))
    try:
        write_atomically(run / AUDIT_FILE, json.dumps(document, indent=2) + "\n")
    except OSError as error:
        problem = f"cannot be written (errno {error.errno})"
        raise CheckpointError(
            codes.OUTPUT_NOT_WRITABLE, problem, where=str(run / AUDIT_FILE)
        ) from None
    write_run_report(run)
    return document


def _read_candidates(plan: Plan) -> Iterator[tuple[str, Candidates]]:
    """Yield name and candidates of each twin that trained."""
    factory, source = plan.make_participant_factory(None), plan.scenario.data.source
    factory = replace(factory, settings=replace(factory.settings, knowledge=None))
    for name, shard in plan.shards.items():
        if name in plan.held_out_twins:
            continue
        samples = (*shard.train, *shard.validation)
        cohort = source.read(samples)
        if name in plan.scenario.data.permuted_labels:
            cohort = replace(cohort, labels=len(factory.class_names) - 1 - cohort.labels)
        task = factory.build_task(name, {"train": cohort})
        if not isinstance(task, LocalTask):
            problem, fix = "the task has no loss for one image", "derive it from NetworkTask"
            raise UsageError(codes.AUDIT_UNSUPPORTED_TASK, problem, where="task", fix=fix)
        patients = group_rows(samples, "patient")
        is_member = np.array([rows[0] < len(shard.train) for rows in patients])
        labels = np.array([samples[rows[0]].label for rows in patients])
        mechanism = plan.privacy[name].mechanism if plan.privacy else None
        draws = PATCH_DRAWS if source.has_masks else 1
        yield name, Candidates(task, patients, is_member, labels, mechanism, draws)


def _load_vector(task: LocalTask, file: Path) -> Vector:
    """Return all parameters of a model; those that the file lacks were never trained."""
    layout = task.layout
    initial = layout.unflatten(task.initial_parameters())
    try:
        saved = load_file(file)
    except (OSError, SafetensorError):
        saved = {}
    known = saved.keys() & initial.keys()
    if not known or any(saved[name].shape != initial[name].shape for name in known):
        fix = "run the scenario again"
        raise CheckpointError(
            codes.DAMAGED_STATE, "is no model of this run", where=str(file), fix=fix
        )
    return layout.flatten({name: saved.get(name, values) for name, values in initial.items()})


def _measure_attacks(
    scores: Mapping[str, Mapping[str, Scores]],
    is_member: npt.NDArray[np.bool_],
    privacy: Mapping[str, Any] | None,
) -> dict[str, Any]:
    """Return the figures of each attack over the patients of all twins, and what is claimed."""
    delta, attacks = privacy["delta"] if privacy else Privacy.delta, {}
    for attack, by_twin in scores.items():
        generator = make_generator(0, "audit", "ties")
        pooled = np.concatenate([convert_to_quantiles(own, generator) for own in by_twin.values()])
        risk = RISK / len(scores)
        attacks[attack] = measure_attack(pooled[is_member], pooled[~is_member], delta, risk)
    return {
        "members": int(is_member.sum()),
        "non_members": int((~is_member).sum()),
        "chance_tpr": round(compute_chance_rate(int((~is_member).sum())), 4),
        "attacks": attacks,
        "epsilon_bound": max(figures["epsilon_bound"] for figures in attacks.values()),
        "claimed": privacy and {key: privacy[key] for key in ("epsilon", "delta", "unit")},
    }


def _list_notes(plan: Plan, document: Mapping[str, Any]) -> Iterator[str]:
    """Yield what limits the meaning of the figures."""
    scenario, shards = plan.scenario, plan.shards.values()
    if document["non_members"] < ENOUGH_NON_MEMBERS:
        yield (
            f"{document['non_members']} non-members are too few for a rate of 1 %, and only a gross"
            " leak shows; more data, or a larger data.validation, sharpen the audit"
        )
    if any(sample.split == "val" for shard in shards for sample in shard.validation):
        yield "the data name their own validation part; unless it is random, attacks gain by it"
    if scenario.stop:
        yield "the non-members had a say in the models (stop), so attacks may be too weak"
    if document["shadows"] and (scenario.knowledge or scenario.arrivals):
        yield "shadow models learn without `knowledge` and `arrivals`, so that attack may be weak"
    if scenario.privacy and scenario.privacy.unit == "image" != (group := plan.catalogue.group):
        yield f"the audit is about {group}s, which lose more than epsilon if they have many images"

"""Run membership inference attacks on a run's final models and transmitted statistics.

The members are a twin's training patients, and the non-members are its validation patients. Both
are whole patients drawn at random from the same site. Test patients are not used: they may come
from other scanners or be labelled differently, so an attack could recognise them without any leak.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file
from scipy.stats import norm

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError, describe_os_error
from p2pftl.core.formats.runs import AUDIT
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.audit.attacks import compute_membership_scores
from p2pftl.experiments.audit.candidates import CandidatePatients
from p2pftl.experiments.audit.release_attacks import (
    INFORMED,
    TRIALS,
    ObservedStatistics,
    attack_by_leverage,
    list_observed_statistics,
    simulate_worst_case_membership_attack,
)
from p2pftl.experiments.audit.senders import load_audited_twins
from p2pftl.experiments.audit.statistics import (
    AttackScores,
    bound_epsilon,
    compute_attack_metrics,
    convert_to_quantiles,
)
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER
from p2pftl.learning.privacy.settings import Privacy, group_privacy_units
from p2pftl.learning.tasks.learner import Learner
from p2pftl.reporting.report.pages.run_report import write_run_report
from p2pftl.reporting.results.audit import AUDIT_FILE
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.formatting import format_count
from p2pftl.scenario.plan import Plan

RISK = 0.05  # probability that any attack's lower bound on epsilon is too high
PATCH_DRAWS = 8
ENOUGH_NON_MEMBERS = 100

Outcomes = Mapping[str, Sequence[AttackScores]]
"""The outcomes of each attack, by attack name."""


def audit_run(
    run: Path, shadows: int = 8, progress: Callable[[int], None] = lambda _: None
) -> dict[str, Any]:
    """Run the privacy attacks on a run, write audit.json and add the results to the report.

    Args:
        run: folder of the run; the training data must still be available
        shadows: number of shadow models, even and at least 4; 0 skips the likelihood ratio attack
        progress: called with the number of each shadow model before it is trained

    Returns:
        The content of audit.json (see docs/how-to/privacy.md), which has no per-patient data.

    Raises:
        P2pftlError: E630 if the run has no final models, E631 if it has no non-members, E632 if its
            task has no loss for a patient, E503 if its data have changed
    """
    summary = load_run(run).summary
    files = {file.stem: file for file in sorted((run / MODELS_FOLDER).glob("*.safetensors"))}
    if not files or summary["status"] not in ("done", "degraded"):
        fix = "let the run finish, with `models: all` or `models: trained`"
        raise UsageError(
            codes.AUDIT_NEEDS_MODELS, "the run has no final models", where=str(run), fix=fix
        )
    plan = restore_plan(run)
    twins = dict(_read_candidates(plan))
    # Only twins with both a saved model and non-members can be attacked.
    models = {
        name: _load_vector(twin.task, files[name])
        for name, twin in twins.items()
        if name in files and not twin.is_member.all()
    }
    if not models:
        problem = "no twin has validation patients, which the audit needs as non-members"
        raise UsageError(
            codes.AUDIT_NEEDS_VALIDATION,
            problem,
            where=str(run),
            fix="give twins at least 3 patients",
        )
    # Shadow models train for as many rounds as the run did, which may have stopped early.
    scenario = replace(plan.scenario, rounds=summary.get("stopped_after") or plan.scenario.rounds)
    scores = compute_membership_scores(scenario, twins, models, shadows, progress)
    on_models = {
        attack: [AttackScores(own, twins[name].is_member) for name, own in by_twin.items()]
        for attack, by_twin in scores.items()
    }
    on_messages, views = _attack_messages(plan, summary)
    document = _measure_attacks(plan, on_models, on_messages, summary.get("privacy"))
    document |= {"digest": summary["digest"], "shadows": shadows}
    document["group"] = plan.catalogue.group
    document["notes"] = [*_list_notes(plan, document), *_list_message_notes(plan, document, views)]
    try:
        write_atomically(run / AUDIT_FILE, json.dumps(AUDIT.stamp(document), indent=2) + "\n")
    except OSError as error:
        problem = f"the audit file cannot be written ({describe_os_error(error)})"
        raise CheckpointError(
            codes.OUTPUT_NOT_WRITABLE, problem, where=str(run / AUDIT_FILE)
        ) from None
    write_run_report(run)
    return document


def _read_candidates(plan: Plan) -> Iterator[tuple[str, CandidatePatients]]:
    """Yield the name and the candidate patients of each twin that trained."""
    factory = plan.make_participant_factory(None)
    source = plan.scenario.data.source
    factory = replace(factory, settings=replace(factory.settings, knowledge=None))
    factory = replace(factory, scenario=replace(factory.scenario, algorithm=None))
    for name, shard in plan.shards.items():
        if name in plan.held_out_twins:
            continue
        samples = (*shard.train, *shard.validation)
        task = factory.build_task(name, {"train": factory.read_samples(name, samples)})
        if not isinstance(task, Learner) or plan.scenario.training.function:
            problem = "the task has no per-image loss, which the audit needs"
            fix = "use p2pftl's training loop, with a task that derives from NetworkTask"
            raise UsageError(codes.AUDIT_UNSUPPORTED_TASK, problem, where="task", fix=fix)
        patients = group_privacy_units(samples, "patient")
        is_member = np.array([rows[0] < len(shard.train) for rows in patients])
        labels = np.array([samples[rows[0]].label for rows in patients])
        mechanism = plan.privacy[name].mechanism if plan.privacy else None
        draws = PATCH_DRAWS if source.has_masks else 1
        yield name, CandidatePatients(task, patients, is_member, labels, mechanism, draws)


def _load_vector(task: Learner, file: Path) -> Vector:
    """Load a model's parameter vector, using initial values for tensors not in the file."""
    layout = task.layout
    initial = layout.unflatten(task.initial_parameters())
    try:
        saved = load_file(file)
    except OSError, SafetensorError:
        saved = {}
    known = saved.keys() & initial.keys()
    if not known or any(np.atleast_1d(saved[name]).shape != initial[name].shape for name in known):
        fix = "run the scenario again"
        raise CheckpointError(
            codes.DAMAGED_STATE,
            "the file is not a valid model of this run",
            where=str(file),
            fix=fix,
        )
    return layout.flatten({name: saved.get(name, values) for name, values in initial.items()})


def _attack_messages(
    plan: Plan, summary: Mapping[str, Any]
) -> tuple[Outcomes, Mapping[str, Sequence[ObservedStatistics]]]:
    """Attack the sent class statistics, and return each attack's outcomes and inputs."""
    scenario = plan.scenario
    if not (scenario.sends_statistics_once and scenario.exchanges_models):
        return {}, {}
    names = [name for name in plan.shards if name not in plan.held_out_twins]
    if scenario.privacy:
        names = [name for name in names if summary["privacy"]["twins"][name]["steps"]]
    senders = dict(load_audited_twins(plan, names))
    views = list_observed_statistics(plan, senders)
    outcomes = {name: found for name, seen in views.items() if (found := attack_by_leverage(seen))}
    if scenario.privacy and views:
        outcomes[INFORMED] = [simulate_worst_case_membership_attack(plan, senders)]
    return outcomes, views


def _measure_attacks(
    plan: Plan, on_models: Outcomes, on_messages: Outcomes, privacy: Mapping[str, Any] | None
) -> dict[str, Any]:
    """Return each attack's metrics, pooled over all twins, and the run's privacy claim."""
    delta = privacy["delta"] if privacy else Privacy.delta
    attacks = {}
    risk = RISK / (len(on_models) + len(on_messages))  # Bonferroni correction
    for attack, outcomes in {**on_models, **on_messages}.items():
        generator = make_generator(0, "audit", "ties")
        pooled = np.concatenate([convert_to_quantiles(one.scores, generator) for one in outcomes])
        is_member = np.concatenate([one.is_member for one in outcomes])
        is_private = attack in on_messages or plan.scenario.uses_dp_sgd
        # All attacks but INFORMED target whole patients, whom a per-image claim does not cover.
        is_unit = privacy and (attack == INFORMED or privacy["unit"] == plan.catalogue.group)
        attacks[attack] = compute_attack_metrics(
            pooled[is_member], pooled[~is_member], delta, risk
        ) | {
            "target": "messages" if attack in on_messages else "models",
            "is_covered": bool(is_private and is_unit),
            "members": int(is_member.sum()),
            "non_members": int((~is_member).sum()),
        }
    # If the privacy claim covers some attacks, only those count for the overall bound.
    judged = [one for one in attacks.values() if one["is_covered"]] or attacks.values()
    target = "models" if plan.scenario.uses_dp_sgd else "messages"
    claim = privacy and {key: privacy[key] for key in ("epsilon", "delta", "unit")}
    return {
        "members": attacks["loss"]["members"],
        "non_members": attacks["loss"]["non_members"],
        "attacks": attacks,
        "epsilon_bound": max(figures["epsilon_bound"] for figures in judged),
        "claimed": claim and {**claim, "target": target},
    }


def _list_notes(plan: Plan, document: Mapping[str, Any]) -> Iterator[str]:
    """Yield caveats about the results of the attacks on the models."""
    scenario = plan.scenario
    shards = plan.shards.values()
    group = plan.catalogue.group
    if document["non_members"] < ENOUGH_NON_MEMBERS:
        yield (
            f"with only {document['non_members']} validation {group}s to compare with, the audit"
            " can miss a small leak; use more data, or raise data.validation"
        )
    if any(sample.split == "val" for shard in shards for sample in shard.validation):
        yield (
            f"the data fix which {group}s are for validation; unless they were chosen at random,"
            " an attack can tell them apart without any leak"
        )
    if scenario.stop:
        yield f"validation {group}s decided when training stopped, so the attacks may miss a leak"
    if document["shadows"] and (scenario.knowledge or scenario.algorithm or scenario.arrivals):
        yield (
            "the shadow models are trained in the ordinary way and on fixed data, unlike the models"
            " of this run, so the likelihood ratio attack may miss a leak"
        )
    if scenario.privacy and scenario.privacy.unit == "image" != group:
        yield f"epsilon protects single images here, so a {group} with many is protected less"


def _list_message_notes(
    plan: Plan, document: Mapping[str, Any], views: Mapping[str, Sequence[ObservedStatistics]]
) -> Iterator[str]:
    """Yield caveats about the attacks on messages, including which were not attacked."""
    scenario = plan.scenario
    attacks = document["attacks"]
    group = plan.catalogue.group
    if not views:
        if scenario.exchanges_models and not scenario.sends_statistics_once:
            yield "the models or updates that travel in each round were not attacked"
        return
    changes = [view for name in ("added", "withdrawn") for view in views.get(f"patient_{name}", ())]
    if changes:
        fewest = format_count(min(view.patients for view in changes), group)
        yield f"each update of the statistics adds or removes at least {fewest}"
    if plan.compares_pooling:
        yield "only the statistics of study means were attacked, not those of key slices"
    if "patient_added" not in attacks:
        yield f"the twins have too few {group}s to test what the arrival of new ones reveals"
    if scenario.arrivals or scenario.attacks or scenario.incidents:
        yield "the audit made the statistics anew, without the run's arrivals, attacks or incidents"
    if scenario.privacy:
        yield from _list_noise_notes(scenario.privacy, RISK / len(attacks))


def _list_noise_notes(privacy: Privacy, risk: float) -> Iterator[str]:
    halves = np.ones(TRIALS // 2), np.zeros(TRIALS // 2)
    yield (
        f'the attack "knows all others" was repeated {TRIALS:,} times with new noise, enough to'
        f" show an epsilon up to {bound_epsilon(*halves, privacy.delta, risk):.1f}; in theory its"
        " AUC is at most"
        f" {norm.cdf(1 / privacy.plan_release()[0] / 2**0.5):.3f}"
    )
    if privacy.randomness == "system":
        yield "that noise came from the seed, so the system's random generator was not tested"
    yield "the claim does not cover the final models, which have no noise and stay at their sites"

"""Estimate the wall time of a run on this machine, by scaling up a short trial."""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence, Sized
from contextlib import suppress
from statistics import fmean
from typing import TYPE_CHECKING

from p2pftl.core.events.learning import PANEL_TEST
from p2pftl.core.utils.rng import make_generator
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.learning.batching import samples_seen
from p2pftl.learning.config import find_feature_folder
from p2pftl.scenario.cost import MAX_INSPECTED_ROUNDS, count_processed_images
from p2pftl.scenario.plan import Plan

if TYPE_CHECKING:
    from p2pftl.experiments.runner.timing_trial import RoundCosts

# CPU time of starting Ray, of starting one actor and of the report, relative to that of importing
# torch and building the network. Estimated from idle runs with forked actors on two cores.
RAY_START_COST = 6.0
ACTOR_START_COST = 0.6
REPORT_COST = 2.0
# Rough costs of signing, sending, checking and merging messages, which the trial does not measure.
SECONDS_PER_MESSAGE = 0.003
BYTES_PER_SECOND = 1e8
RENDERED_PER_CORE = 4  # synthetic studies whose rendering is timed
MAX_TWIN_ROUNDS = 100_000  # pairs of a twin and a round that are added up one by one


def describe_wall_time(plan: Plan, source: Plan | None, cores: int, actor_seconds: float) -> str:
    """Estimate from a short benchmark how long a run will take, and describe it in one line.

    The estimate is for a run on Ray. This function imports torch.

    Args:
        source: the plan of a source task that runs first
        actor_seconds: CPU time that a process takes to import torch and build the network
    """
    actors = len(plan.assign_worker_processes(cores).workers)
    start_cost = RAY_START_COST / min(cores, 2) + ACTOR_START_COST * max(1.0, actors / cores)
    parts = {"start and report": actor_seconds * (start_cost + REPORT_COST)}
    if source:
        parts["source task"] = sum(_estimate_stage(source, cores).values())
    parts |= _estimate_stage(plan, cores)
    listed = [f"{name} {_format_roughly(value)}" for name, value in parts.items() if value >= 1]
    total = _format_roughly(sum(parts.values()))
    return f"about {total} here, on {format_count(cores, 'idle core')}: {', '.join(listed)}"


def extrapolate_to_full_run(
    plan: Plan, costs: Mapping[str, Sequence[RoundCosts]], cores: int
) -> dict[str, float]:
    """Estimate the seconds that a whole run spends on training, evaluation and other work.

    `costs` holds each twin's measured costs in the rounds of `choose_rounds`. The result has the
    wall time of each part.
    """
    scenario = plan.scenario
    workers = plan.assign_worker_processes(cores).workers
    is_on_cpu = plan.compute_device == "cpu"
    threads = min(cores, scenario.compute.threads) if is_on_cpu else 1
    parallel = min(cores // threads, len(workers)) if is_on_cpu else 1

    def estimate_seconds_per_core(work: Mapping[str, float]) -> float:
        """Estimate the wall time of the twins' work when it is spread over the CPU cores.

        This is each core's share of the work, or the work of the busiest actor if that is larger.
        Threads are assumed to share an actor's work without loss.
        """
        loads = [sum(work.get(name, 0.0) for name in names) for names in workers]
        return max(sum(loads) / parallel, *loads) / threads

    training, evaluation = _sum_twin_seconds(plan, costs)
    # Every actor needs the features of the test images. On disk, later actors find them.
    has_disk_cache = find_feature_folder(scenario.model, scenario.feature_cache) is not None
    test_passes = 1 if has_disk_cache else len(workers) / parallel
    views = (scenario.training.views or 1) * (2 if scenario.training.rescan else 1)
    own = {name: views * len(one.train) + len(one.validation) for name, one in plan.shards.items()}
    test_images = max(len(shard.test) for shard in plan.shards.values())
    images = estimate_seconds_per_core(own) + test_passes * (
        test_images + len(plan.left_out_samples)
    )
    traffic = plan.cost["messages"] * SECONDS_PER_MESSAGE + plan.cost["bytes"] / BYTES_PER_SECOND
    feature_seconds = fmean(max(cost.feature_seconds for cost in one) for one in costs.values())
    parts = {
        "feature extraction": images * feature_seconds,
        "training": estimate_seconds_per_core(training),
        "evaluation": estimate_seconds_per_core(evaluation),
        "messages": traffic / parallel,
    }
    baselines = sum(parts.values()) if scenario.transfer_baseline else 0.0
    if scenario.local_baseline:
        baselines += parts["training"] + parts["evaluation"]
        baselines += 0.0 if has_disk_cache else parts["feature extraction"]
    return parts | {"baselines": baselines}


def choose_rounds(plan: Plan) -> dict[int, float]:
    """Return the rounds that stand for the whole run, each with the number that it stands for.

    They are sorted, and include the first and the last. A long run gets a random sample, because
    even steps could coincide with the interval of the evaluations.
    """
    rounds = plan.scenario.rounds
    count = min(MAX_INSPECTED_ROUNDS, max(1, MAX_TWIN_ROUNDS // len(plan.shards)))
    if rounds <= count + 2:
        return dict.fromkeys(range(rounds), 1.0)
    drawn = make_generator(0, "wall time").choice(rounds - 2, count, replace=False) + 1
    return {0: 1.0, **dict.fromkeys(sorted(drawn.tolist()), (rounds - 2) / count), rounds - 1: 1.0}


def _sum_twin_seconds(
    plan: Plan, costs: Mapping[str, Sequence[RoundCosts]]
) -> tuple[dict[str, float], dict[str, float]]:
    """Return each twin's seconds of training and of evaluation over all rounds."""
    training = defaultdict[str, float](float)
    evaluation = defaultdict[str, float](float)
    scenarios = {name: plan.scenario.for_twin(name) for name in plan.shards}
    left_out = plan.left_out_samples
    panel = [one for site in plan.settings.panel_sites for one in plan.shards[site].own_test]
    for index, (round, weight) in enumerate(choose_rounds(plan).items()):
        training_plan = plan.transfer.plan(round, plan.layout)
        for name, shard in plan.shards.items():
            cost = costs[name][index]
            if name not in plan.held_out_twins and plan.settings.takes_part(name, round):
                own = scenarios[name]
                images = samples_seen(own.training, training_plan, len(shard.train))
                if own.public_predictions:
                    images = count_processed_images(own, training_plan, len(shard.train))
                training[name] += weight * cost.training.predict_seconds(images)
            sets: dict[str, list[Sized]] = {
                "validation": [shard.validation],
                "test": [shard.test, left_out],
                PANEL_TEST: [panel, left_out],
            }
            for split in plan.settings.list_scored_splits(name, round):
                sizes = map(len, filter(None, sets[split]))
                evaluation[name] += weight * sum(map(cost.evaluation.predict_seconds, sizes))
    return training, evaluation


def _estimate_stage(plan: Plan, cores: int) -> dict[str, float]:
    """Estimate the duration of one training run by timing each of its networks."""
    rendering = _estimate_rendering(plan, cores) if plan.catalogue.synthetic else 0.0
    costs = dict.fromkeys(plan.shards, _measure_rounds(plan))
    costs |= {name: _measure_rounds(plan.for_twin(name)) for name in plan.own_networks}
    return {"generating data": rendering} | extrapolate_to_full_run(plan, costs, cores)


def _measure_rounds(plan: Plan) -> list[RoundCosts]:
    """Return the costs of the chosen rounds. The first is timed, and the last if it differs."""
    from p2pftl.experiments.runner.timing_trial import TimingTrial  # imports torch

    trial = TimingTrial(plan)
    phases = [plan.transfer.plan(round, plan.layout).phase for round in choose_rounds(plan)]
    first = trial.measure_round(0)
    last = first if phases[-1] == phases[0] else trial.measure_round(plan.scenario.rounds - 1)
    return [first if phase == phases[0] else last for phase in phases]


def _estimate_rendering(plan: Plan, cores: int) -> float:
    """Estimate how long it will take to generate the synthetic CT studies not yet cached.

    A few of them are rendered and timed.
    """
    times: list[float] = []
    missing_share = 0.0

    def record_progress(done: int, total: int) -> None:
        nonlocal missing_share
        if done < total:
            times.append(time.perf_counter())
        if len(times) > (RENDERED_PER_CORE + 1) * cores:
            missing_share = 1 - done / total
            raise InterruptedError

    with suppress(InterruptedError):
        plan.prepare_data(record_progress)
    if not missing_share:
        return 0.0
    # The first study of each worker includes the start of its process.
    seconds_per_study = (times[-1] - times[cores]) / (RENDERED_PER_CORE * cores)
    patients = len({sample.patient for sample in plan.catalogue.samples})
    return seconds_per_study * missing_share * patients


def _format_roughly(seconds: float) -> str:
    """Format a duration as "40 s", "12 min" or "2.5 h"."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"

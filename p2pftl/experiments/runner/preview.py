"""Describe what a scenario would do, without training."""

import sys
import time
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from operator import call

from p2pftl.core.errors import P2pftlError, explain_out_of_memory
from p2pftl.core.events import RunPlanned
from p2pftl.core.utils import workers
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.resources import count_usable_cores, list_gpus, measure_usable_memory
from p2pftl.data.cohort import SiteSource
from p2pftl.experiments.runner.event_sinks import check_sinks
from p2pftl.experiments.runner.peak_memory import describe_peak_memory, measure_peak_memory
from p2pftl.experiments.runner.run_pass import make_run_planned_event
from p2pftl.experiments.runner.source_task import SourceStage
from p2pftl.experiments.runner.wall_time import describe_wall_time
from p2pftl.learning.config import MAX_THREADS
from p2pftl.reporting.results.profiles import Profiles
from p2pftl.scenario.federation import Federation, build_federation, profile_twins
from p2pftl.scenario.plan import Plan, build_plan_from_federation
from p2pftl.scenario.schema import Scenario
from p2pftl.topology.graph import CLOUD

TRIAL_MODULE = "p2pftl.experiments.runner.timing_trial"  # imports about as much as an actor


@dataclass(frozen=True)
class PlanPreview:
    """A description of a planned run, made without training.

    Attributes:
        planned: the first event that the run would record
        packing: how the twins would be packed into Ray actors on this machine, and use its cores
        security: how messages are signed, encrypted and filtered
        cache: where features would be cached, "" if none are
        wall_time: how long the run would take on this machine
        memory: how much main memory it would need, "" if that is unknown
        federation: the twins and their data
    """

    planned: RunPlanned
    packing: str
    security: str
    cache: str
    profiles: Profiles
    wall_time: str
    memory: str
    federation: Federation


def preview_plan(scenario: Scenario) -> PlanPreview:
    """Plan a run of `scenario` and describe it. Only a few trial steps are trained."""
    check_sinks(scenario.sinks)
    # Importing torch takes as long as listing a large archive, so another core does it meanwhile.
    is_here = scenario.files or "torch" in sys.modules
    with nullcontext(call) if is_here else workers.open_process(TRIAL_MODULE) as run_with_torch:
        listing_began = time.process_time()
        federation = build_federation(scenario)
        listing_seconds = time.process_time() - listing_began if is_here else 0.0
        source_plan = None
        if scenario.source is not None:
            source = SourceStage.from_target(federation)
            federation = replace(federation, source_facts=source.facts())
            source_plan = None if scenario.source.folder else source.plan
        plan = build_plan_from_federation(federation, run_with_torch, is_preview=True)
        actor_seconds = run_with_torch(time.process_time) - listing_seconds
        planned = make_run_planned_event(plan)
        cores = count_usable_cores()
        with track_activity("timing a trial step"):
            wall_time, memory = run_with_torch(
                partial(_run_trial, plan, source_plan, cores, actor_seconds)
            )
    packing = plan.assign_worker_processes(cores, list_gpus()).reason
    packing = "; ".join(filter(None, [packing, advise_on_threads(plan, cores)]))
    filters = "strict" if scenario.has_robust_rule else "on"
    if not scenario.filters_updates:
        filters = "off"
    security = f"{scenario.security.describe()}; update filter {filters}"
    cache = plan.describe_cache()
    # other sources may have to make their images first, which takes long
    profiles = profile_twins(plan, with_pixels=isinstance(scenario.data.source, SiteSource))
    return PlanPreview(planned, packing, security, cache, profiles, wall_time, memory, federation)


def advise_on_threads(plan: Plan, cores: int) -> str:
    """Suggest a value of `compute.threads` if it leaves cores idle or exceeds them, else ""."""
    threads = plan.compute.threads
    if threads > cores:
        return f"there are fewer cores than threads, which is slow: set compute.threads: {cores}"
    workers = plan.assign_worker_processes(cores).workers
    busy = sum(CLOUD not in names for names in workers)
    if sampling := plan.settings.sampling:
        busy = min(busy, sampling.count)
    fitting = min(cores // busy, MAX_THREADS)
    if plan.compute_device != "cpu" or fitting <= threads:
        return ""
    idle = cores - busy * threads
    return f"{idle} of {cores} cores would be idle: set compute.threads: {fitting}"


def _run_trial(
    plan: Plan, source: Plan | None, cores: int, actor_seconds: float
) -> tuple[str, str]:
    """Describe the wall time and the memory of a run. See `describe_wall_time`."""
    before = measure_peak_memory()
    try:
        wall_time = describe_wall_time(plan, source, cores, actor_seconds)
    except Exception as error:  # a user's task may fail on so few images, yet work in the run
        known = error if isinstance(error, P2pftlError) else explain_out_of_memory(error)
        return f"unknown, because a trial step failed: {known or type(error).__name__}", ""
    actors = len(plan.assign_worker_processes(cores).workers)
    usable = measure_usable_memory()
    return wall_time, describe_peak_memory(before, measure_peak_memory(), actors, usable)

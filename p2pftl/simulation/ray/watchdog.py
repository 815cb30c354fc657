"""Kill unresponsive actors, so that their participants can be restarted.

A process that is stopped by a signal or swapped out keeps its connections, so Ray waits for it for
ever.
"""

import contextlib
import threading
from dataclasses import dataclass

import psutil
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from p2pftl.core.utils.progress import Progress, add_progress_source
from p2pftl.simulation import processes
from p2pftl.simulation.ray.actor_pool import ActorRecord, ActorRegistry
from p2pftl.simulation.ray.reports import ActorLocation, identify_machine

CHECK_INTERVAL = 2.5  # seconds
PROGRESS_TIMEOUT = 0.2  # seconds
MAX_IDLE_CHECKS = 3
"""Consecutive checks without a reply or CPU use after which a local actor is killed."""
MAX_SILENT_CHECKS = 24
"""Consecutive checks without a reply or a sign of work after which a remote actor is killed."""
MAX_BLOCKED_CHECKS = 240
"""The same for a local actor, and for one that has not started yet."""
WORKING_LOAD = 0.04
"""Share of a core from which a process counts as working, which may hold the GIL for any time.

Ray's own threads use less.
"""


@dataclass
class _Probe:
    """A pending ping to an actor, with the actor's activity since it was sent.

    Attributes:
        answer: reference to the result of the call
        cpu_time: processor time that the process has used, in seconds
        checks: consecutive checks without a reply or a sign of work
        idle_checks: consecutive checks without a reply and without CPU use
        load: a pending measurement of the process, if it is on another machine
    """

    answer: ray.ObjectRef[list[Progress]]
    cpu_time: float
    checks: int = 0
    idle_checks: int = 0
    load: ray.ObjectRef[float] | None = None


class ActorWatchdog:
    """A background thread that pings silent actors and kills the unresponsive ones.

    Timeouts count checks, not seconds, so suspending this process does not get actors killed.
    An actor answers a ping with its progress, which the watchdog passes on to the displays.
    """

    def __init__(self, registry: ActorRegistry) -> None:
        self._registry = registry
        self._probes: dict[int, _Probe] = {}
        self._progress: list[Progress] = []
        self._machine = identify_machine()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop the watchdog thread. Call this before shutting Ray down."""
        self._stopping.set()
        self._thread.join(CHECK_INTERVAL)

    def _watch(self) -> None:
        with add_progress_source(lambda: self._progress):
            self._check_until_stopped()

    def _collect_progress(self) -> list[Progress]:
        """Return the activities of the actor that has been busy for longest, and stalled ones."""
        answers = [probe.answer for probe in self._probes.values()]
        with contextlib.suppress(Exception):  # an actor has exited, or Ray is stopping
            ready, _ = ray.wait(answers, num_returns=len(answers), timeout=PROGRESS_TIMEOUT)
            busy = [activities for activities in ray.get(ready) if activities]
            longest: list[Progress] = max(
                busy, key=lambda activities: activities[0].seconds, default=[]
            )
            others = (one for activities in busy if activities is not longest for one in activities)
            return [*longest, *(one for one in others if one.stalled_seconds)]
        return []

    def _check_until_stopped(self) -> None:
        while not self._stopping.wait(CHECK_INTERVAL):
            actors = dict(self._registry.actors)
            self._probes = {key: probe for key, probe in self._probes.items() if key in actors}
            for number, record in actors.items():
                with contextlib.suppress(Exception):  # the actor has exited, or Ray is stopping
                    if self._is_frozen(number, record):
                        record.frozen = True
                        self._kill(record)
            self._progress = self._collect_progress()

    def _is_frozen(self, number: int, record: ActorRecord) -> bool:
        if record.location is None:
            if not ray.wait([record.location_ref], timeout=0)[0]:
                record.checks_before_start += 1
                return record.checks_before_start >= MAX_BLOCKED_CHECKS
            record.location = ray.get(record.location_ref)
        if record.has_reported:  # a ping would tell nothing new
            record.has_reported = False
            self._probes.pop(number, None)
            return False
        probe = self._probes.get(number)
        if probe is None or ray.wait([probe.answer], timeout=0)[0]:
            answer = record.actor.list_progress.remote()
            self._probes[number] = _Probe(answer, self._read_cpu_time(record))
            return False
        # The last ping is still pending. CPU use shows whether it is just busy.
        probe.checks += 1
        if record.location.machine != self._machine:
            _follow_remote_load(probe, record.location)
            return probe.checks >= MAX_SILENT_CHECKS
        before = probe.cpu_time
        probe.cpu_time = self._read_cpu_time(record)
        probe.idle_checks = probe.idle_checks + 1 if probe.cpu_time == before else 0
        if probe.cpu_time - before >= WORKING_LOAD * CHECK_INTERVAL:
            probe.checks = 0
        return probe.idle_checks >= MAX_IDLE_CHECKS or probe.checks >= MAX_BLOCKED_CHECKS

    def _read_cpu_time(self, record: ActorRecord) -> float:
        """Return a local actor's CPU time in seconds, or 0 for an actor on another machine."""
        process = self._find_process(record)
        return sum(process.cpu_times()[:2]) if process else 0.0

    def _kill(self, record: ActorRecord) -> None:
        """Kill an actor, by signal if it is local, because Ray cannot end a suspended process."""
        process = self._find_process(record)
        if process is None:
            ray.kill(record.actor)
        else:
            processes.kill_processes([process])

    def _find_process(self, record: ActorRecord) -> psutil.Process | None:
        if record.location is None or record.location.machine != self._machine:
            return None
        return processes.find_process(record.location.pid, record.location.created)


def _follow_remote_load(probe: _Probe, location: ActorLocation) -> None:
    """Have a task on a silent actor's machine measure its load, and note any sign of work."""
    if probe.load is None and probe.checks >= MAX_IDLE_CHECKS:
        machine = NodeAffinitySchedulingStrategy(location.ray_machine, soft=False)
        task = ray.remote(_measure_load).options(num_cpus=0, scheduling_strategy=machine)
        probe.load = task.remote(location)
    elif probe.load is not None and ray.wait([probe.load], timeout=0)[0]:
        load = probe.load
        probe.load = None
        if ray.get(load) >= WORKING_LOAD:
            probe.checks = 0


def _measure_load(location: ActorLocation) -> float:
    """Return the share of a core that a process on this machine uses."""
    process = processes.find_process(location.pid, location.created)
    return float(process.cpu_percent(CHECK_INTERVAL)) / 100 if process else 0.0

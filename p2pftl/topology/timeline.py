"""Check a scenario's incidents against its twins and against each other."""

import math
from collections.abc import Mapping, Sequence

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.topology.incidents import (
    Crash,
    CutLink,
    DeviceFault,
    Incident,
    Join,
    Leave,
    Outage,
    ParticipantDown,
    Partition,
    SlowLink,
    SlowScanner,
)


def locate_incidents(incidents: Sequence[Incident], *, cloud: bool) -> list[tuple[str, Incident]]:
    """Return the place and the incident of each list entry, or of each row if it is a table."""
    return [
        part
        for position, incident in enumerate(incidents)
        for part in incident.list_parts(f"incidents[{position}]", cloud=cloud).items()
    ]


def check_incidents(incidents: Sequence[Incident], topology: Topology, *, cloud: bool) -> None:
    """Check that every incident can happen. Device days must be converted to seconds.

    Raises:
        ScenarioError: for the first invalid incident, with `where` like "incidents[3]": E120
            unknown twin or link; E121 ends before it begins, or comes after its twin has left for
            good; E122 no twin left; E123 partition groups that overlap or include every twin; E128
            a twin joins or leaves twice
    """
    names = (*topology.names, CLOUD) if cloud else topology.names
    known = frozenset(names)
    located = locate_incidents(incidents, cloud=cloud)
    for where, incident in located:
        for name in incident.participants():
            if name not in known:
                raise ScenarioError(
                    codes.UNKNOWN_TWIN,
                    f"{incident.kind} names unknown twin {name[:64]!a}",
                    where=where,
                    fix=suggest_name(name, names),
                )
        start, until = incident.time_span()
        if incident.is_lasting and until <= start:
            problem = (
                f"{incident.kind} ends at {incident.format_time(until)}, not after its beginning"
                f" at {incident.format_time(start)}"
            )
            raise ScenarioError(
                codes.INVALID_INCIDENT_TIME, problem, where=where, fix="until must be later than at"
            )
        _check_kind(incident, topology, where)
    # Rounds cannot be ordered against seconds before the run.
    for by_round in (False, True):
        alike = {where: one for where, one in located if one.is_by_round == by_round}
        _check_departures(alike, topology)


def _check_kind(incident: Incident, topology: Topology, where: str) -> None:
    if isinstance(incident, Partition):
        _check_groups(incident, topology, where)
    elif isinstance(incident, SlowLink | CutLink):
        first, second = incident.link
        if first == second:
            raise ScenarioError(
                codes.UNKNOWN_TWIN,
                f"{incident.kind} names {first} twice, as both ends of the link",
                where=where,
                fix="name two different participants",
            )
        possible = () if CLOUD in incident.link else topology.possible_neighbours(first)
        if CLOUD not in incident.link and second not in possible:
            raise ScenarioError(
                codes.UNKNOWN_TWIN,
                f"{incident.kind} names {first} - {second}, but the topology has no such link",
                where=where,
                fix=f"{first} has links to " + (", ".join(possible[:12]) or "no twin"),
            )
    elif CLOUD in incident.participants() and (
        isinstance(incident, SlowScanner) or _affects_scanner(incident)
    ):
        raise ScenarioError(
            codes.UNKNOWN_TWIN,
            f"{incident.kind} names the cloud, which has no scanner",
            where=where,
            fix="name a twin",
        )


def _affects_scanner(incident: Incident) -> bool:
    return any(isinstance(effect, DeviceFault) for effect in incident.effects())


def _check_groups(partition: Partition, topology: Topology, where: str) -> None:
    named = [name for group in partition.groups for name in group]
    twice = sorted({name for name in named if named.count(name) > 1})
    if twice:
        problem = "partition groups overlap: " + ", ".join(twice)
        raise ScenarioError(
            codes.INVALID_PARTITION, problem, where=where, fix="put each twin into one group only"
        )
    if not partition.groups or not all(partition.groups):
        raise ScenarioError(
            codes.INVALID_PARTITION,
            "the network partition has an empty group",
            where=where,
            fix="name at least one twin per group",
        )
    if len(partition.groups) == 1 and not set(topology.names) - set(named):
        raise ScenarioError(
            codes.INVALID_PARTITION,
            "the network partition has one group that holds every twin, so it separates nothing",
            where=where,
            fix="name only one side of the split",
        )


def _check_departures(incidents: Mapping[str, Incident], topology: Topology) -> None:
    """Check that no incident follows after a twin has left for good.

    A twin may join and leave only once, and at least one twin must stay.
    """
    # Find the time at which each participant first goes down permanently.
    gone: dict[str, float] = {}
    for incident in incidents.values():
        for effect in incident.effects():
            if isinstance(effect, ParticipantDown) and effect.stop == math.inf:
                gone[effect.twin] = min(effect.start, gone.get(effect.twin, math.inf))
    seen: set[tuple[str, str]] = set()
    for where, incident in incidents.items():
        if not isinstance(incident, Outage | Crash | Join | Leave):
            continue
        name = incident.twin
        start, stop = incident.time_span()
        if isinstance(incident, Join | Leave):
            if (incident.kind, name) in seen:
                raise ScenarioError(
                    codes.CONFLICTING_SETTINGS,
                    f"{name} has two {incident.kind} incidents, but a twin can have only one",
                    where=where,
                    fix="use outage for a temporary absence",
                )
            seen.add((incident.kind, name))
        last = gone.get(name, math.inf)
        if start > last or (start == last and stop < math.inf):
            problem = (
                f"{incident.kind} of {name} is scheduled at {incident.format_time(start)}, but"
                f" {name} leaves permanently at {incident.format_time(last)}"
            )
            raise ScenarioError(
                codes.INVALID_INCIDENT_TIME,
                problem,
                where=where,
                fix="give the earlier outage an `until`",
            )
    if topology.names and all(name in gone for name in topology.names):
        last = max(gone[name] for name in topology.names)
        raise ScenarioError(
            codes.NO_TWIN_LEFT,
            f"all twins leave the run, so no twin is left from {incident.format_time(last)} on",
            where="incidents",
            fix="let at least one twin stay",
        )

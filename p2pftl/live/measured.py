"""Write a scenario with the times, links and outages that a live run has measured."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence, Set
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from p2pftl.core import codes, events
from p2pftl.core.errors import UsageError
from p2pftl.core.plugins.policy_files import copy_policy_files
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.live.admission import find_run_folder
from p2pftl.live.live_scenario import load_values
from p2pftl.live.membership.federation_file import SCENARIO_ENTRY, Outline, Terms
from p2pftl.live.membership.site import Site
from p2pftl.live.network.status import TwinStatus
from p2pftl.live.node.view import NetworkView
from p2pftl.live.site_plan import TERMS_FOLDER, locate_data
from p2pftl.reporting.results import event_log
from p2pftl.scenario.cost import predict_training_time
from p2pftl.scenario.parsing.yaml_text import read_document
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.serialize import dump_scenario
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.links import MAX_DELAY

MAX_FACTOR = 1e6  # of an incident
_HEADING = """\
# Measured by the site {site} in the federation {name}.
# It predicts duration and traffic, not accuracy: all twins share this site's images here.
"""


def write_measured_scenario(site: Site, terms: Terms, view: NetworkView, out: Path) -> None:
    """Write the federation's scenario for the simulator, with this site's data for all twins.

    Raises:
        UsageError: E613 with private statistics, without a twin at this site or before every twin
            has done a round; E510 if the file cannot be written
    """
    if terms.outline.has_private_statistics:
        problem = "a measured scenario needs training times, which private statistics keep secret"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave out --scenario")
    statuses = {name: one for member in view.sites.values() for name, one in member.twins.items()}
    measured = {name: one for name, one in statuses.items() if one.busy_seconds and name != CLOUD}
    with_files = [twin for twin in site.config.twins.values() if not twin.learns_from_scanner]
    if not with_files or not measured:
        problem = "a measured scenario needs this site's images and a finished round"
        fix = "run it later, at a site with a twin that reads a folder"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    folder = find_run_folder(site, terms)
    path = folder / TERMS_FOLDER / SCENARIO_ENTRY
    values = read_document(path).value
    values["data"] |= locate_data(with_files[0], values["data"])
    values |= _describe_network(terms.outline, statuses, _list_outages(folder))
    plan = compile_plan(load_values(values, path))
    for name, status in measured.items():
        speed = (
            plan.scanners[name].speed
            * predict_training_time(plan, plan.layout, name)
            / status.busy_seconds
        )
        values["twins"][name] = values["twins"].get(name, {}) | {"speed": float(f"{speed:.4g}")}
    scenario = load_values(values, path)
    try:
        copy_policy_files(scenario.files, out.absolute().parent)
        write_atomically(
            out, _HEADING.format(site=site.config.name, name=terms.name) + dump_scenario(scenario)
        )
    except OSError:
        raise UsageError(codes.OUTPUT_NOT_WRITABLE, "cannot be written", where=str(out)) from None


class _Outage(NamedTuple):
    """Time from when a twin was found absent until it was heard again, s."""

    twin: str
    start: float
    stop: float


def _describe_network(
    outline: Outline, statuses: Mapping[str, TwinStatus], outages: Sequence[_Outage]
) -> dict[str, object]:
    """Return the keys `links` and `incidents`."""
    times = sorted({0.0, math.inf, *(t for outage in outages for t in outage[1:])})
    periods = {
        (start, stop): _find_pair_rates(
            statuses, {o.twin for o in outages if o.start <= start < o.stop}
        )
        for start, stop in pairwise(times)
    }
    fastest = max((rate for rates in periods.values() for rate in rates.values()), default=1e9)
    incidents = [
        _make_incident("slow_link", *period, link=list(pair), factor=_bound(fastest / rate))
        for period, rates in periods.items()
        for pair, rate in rates.items()
        if rate < fastest
    ]
    busy = {name: one.busy_seconds for name, one in statuses.items() if one.busy_seconds}
    for twin, start, stop in outages:
        incidents.append(
            _make_incident("outage" if stop < math.inf else "leave", start, stop, twin=twin)
        )
        if twin in busy and start:  # until a site is found absent, it is waited for like a slow one
            factor = _bound(outline.absent_after / busy[twin])
            silent = max(0.0, start - outline.absent_after)
            incidents.append(
                _make_incident("slow_scanner", silent, start, twin=twin, factor=factor)
            )
    vacant = sorted(outline.receivers.keys() - busy.keys() - {CLOUD, *(o.twin for o in outages)})
    incidents += [_make_incident("leave", 0.0, math.inf, twin=twin) for twin in vacant]
    # The rates include the latency, and a live sender never gives up.
    links = {"latency": 0.0, "bandwidth": float(round(fastest)), "timeout": MAX_DELAY}
    return {"links": links, "incidents": incidents}


def _find_pair_rates(
    statuses: Mapping[str, TwinStatus], absent: Set[str]
) -> dict[tuple[str, str], float]:
    """Return the bytes per second of the slower direction of each link.

    The partners of a twin share its uplink, so each gets more while others are `absent`.
    """
    rates: dict[tuple[str, str], float] = {}
    for sender, status in statuses.items():
        gain = len(status.rates) / max(1, len(status.rates.keys() - absent))
        for receiver, rate in status.rates.items():
            pair = min(sender, receiver), max(sender, receiver)
            if rate and receiver in statuses and receiver != sender:
                rates[pair] = min(rates.get(pair, math.inf), gain * rate)
    return rates


def _list_outages(folder: Path) -> list[_Outage]:
    began: dict[str, float] = {}
    outages = []
    for _, event in event_log.read_events(folder / event_log.EVENTS_FILE):
        if isinstance(event, events.IncidentBegan):
            began[event.twin] = round(event.t, 1)
        elif isinstance(event, events.IncidentEnded) and event.twin in began:
            outages.append(_Outage(event.twin, began.pop(event.twin), round(event.t + 0.1, 1)))
    return outages + [_Outage(twin, start, math.inf) for twin, start in began.items()]


def _make_incident(kind: str, start: float, stop: float, **keys: object) -> dict[str, object]:
    return {"kind": kind, **keys, "at": round(start, 1)} | (
        {"until": stop} if stop < math.inf else {}
    )


def _bound(factor: float) -> float:
    return round(min(max(factor, 1.0), MAX_FACTOR), 3)

"""Write a scenario with the times, links and outages that a live run has measured."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import combinations
from pathlib import Path
from typing import Any

from p2pftl import codes, events
from p2pftl.atomic_write import write_atomically
from p2pftl.errors import UsageError
from p2pftl.live.admission import find_run_folder
from p2pftl.live.live_scenario import load_values
from p2pftl.live.membership.federation_file import SCENARIO_ENTRY, Terms
from p2pftl.live.membership.site import Site
from p2pftl.live.network.status import TwinStatus
from p2pftl.live.node.view import NetworkView
from p2pftl.live.site_plan import TERMS_FOLDER, locate_data
from p2pftl.policy_files import copy_policy_files
from p2pftl.results import record
from p2pftl.scenario.parsing.yaml_text import read_document
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.serialize import dump_scenario
from p2pftl.world.topology import CLOUD

_HEADING = """\
# Measured by the site {site} in the federation {name}.
# It predicts duration and traffic, not accuracy: all twins share this site's images here.
"""


def write_measured_scenario(site: Site, terms: Terms, view: NetworkView, out: Path) -> None:
    """Write the federation's scenario for the simulator, with this site's data for all twins.

    Raises:
        UsageError: E613 without a twin at this site or before every twin has done a round, E510 if
            the file cannot be written
    """
    statuses = {name: one for member in view.sites.values() for name, one in member.twins.items()}
    measured = {name: one for name, one in statuses.items() if one.busy_seconds and name != CLOUD}
    if not site.config.twins or not measured:
        problem = "a measured scenario needs this site's images and a finished round"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="run it later, at a site with a twin")
    folder = find_run_folder(site, terms)
    path = folder / TERMS_FOLDER / SCENARIO_ENTRY
    values = read_document(path).value
    values["data"] |= locate_data(next(iter(site.config.twins.values())), values["data"])
    rates = _find_pair_rates(statuses)
    fastest = max(rates.values(), default=1e9)
    # The measured rates include the latency.
    values["links"] = {"latency": 0.0, "bandwidth": fastest, "timeout": 86_400.0}
    values["incidents"] = [
        *(
            {
                "kind": "slow_link",
                "link": list(pair),
                "at": 0.0,
                "factor": round(fastest / rate, 3),
            }
            for pair, rate in rates.items()
            if rate < fastest / 1.001
        ),
        *(
            {"kind": "leave", "twin": name, "at": 0.0}
            for name in sorted(terms.outline.receivers.keys() - measured.keys() - {CLOUD})
        ),
        *_list_outages(folder),
    ]
    plan = compile_plan(load_values(values, path))
    for name, status in measured.items():
        speed = plan.scanners[name].speed * plan.predict_training_time(name) / status.busy_seconds
        values["twins"][name] = values["twins"].get(name, {}) | {"speed": float(f"{speed:.4g}")}
    scenario = load_values(values, path)
    try:
        copy_policy_files(scenario.files, out.absolute().parent)
        write_atomically(
            out, _HEADING.format(site=site.config.name, name=terms.name) + dump_scenario(scenario)
        )
    except OSError:
        raise UsageError(codes.OUTPUT_NOT_WRITABLE, "cannot be written", where=str(out)) from None


def _find_pair_rates(statuses: Mapping[str, TwinStatus]) -> dict[tuple[str, str], float]:
    """Return the bytes per second of the slower direction of each link that was used."""
    rates = {}
    for a, b in combinations(sorted(statuses), 2):
        if both := [rate for rate in (statuses[a].rates.get(b), statuses[b].rates.get(a)) if rate]:
            rates[a, b] = min(both)
    return rates


def _list_outages(folder: Path) -> Iterator[dict[str, Any]]:
    began: dict[str, float] = {}
    for _, event in record.read_events(folder / record.EVENTS_FILE):
        if isinstance(event, events.IncidentBegan):
            began[event.twin] = event.t
        elif isinstance(event, events.IncidentEnded) and event.twin in began:
            yield {
                "kind": "outage",
                "twin": event.twin,
                "at": round(began.pop(event.twin), 1),
                "until": round(event.t, 1),
            }
    yield from ({"kind": "leave", "twin": name, "at": round(at, 1)} for name, at in began.items())

"""Take a snapshot of all member sites as seen by a running node."""

from datetime import UTC, datetime

import psutil

from p2pftl.hospital.node.node import Node
from p2pftl.hospital.node.remote_events import RAN_TWICE, explain_absence
from p2pftl.hospital.node.sum_waiting import SecureSumWaitStatus, get_secure_sum_wait_status
from p2pftl.hospital.node.view import NetworkView, SiteView
from p2pftl.reporting.results.profiles import Profiles


def build_network_view(
    node: Node, waiting: str, links: dict[str, str], own_profiles: Profiles | None = None
) -> NetworkView:
    """Return a node's current view of all members. See `NetworkView` for the arguments."""
    names = {node.site.config.name: None, **node.members.cards}
    process = psutil.Process()
    completed_sums = _list_completed_sums(node)
    sum_wait = (
        SecureSumWaitStatus() if node.board.leaving else get_secure_sum_wait_status(node.presence)
    )
    if completed_sums:  # the statuses count no sum while that of the test scores is still due
        sum_wait = sum_wait.model_copy(update={"follows_sum": True})
    return NetworkView(
        taken_at=datetime.now(UTC),
        process=(process.pid, process.create_time()),
        waiting=waiting,
        sites={name: _view_site(node, name) for name in names},
        pending=tuple(node.members.pending),
        links=links,
        profiles={**node.board.list_profiles(), **(own_profiles or {})},
        sum_wait=sum_wait,
        completed_sums=completed_sums,
        refused_totals=_list_refused_totals(node),
        declined=tuple(sorted(node.board.declines)),
        excused=node.members.listed.excused,
    )


def _list_completed_sums(node: Node) -> tuple[tuple[str, ...], ...]:
    """Return the sites in each completed secure sum, using the twin's name for a removed site."""
    held = (list(driver.completed_sums.values()) for driver in node.drivers.values())
    sums = max(held, key=len, default=[])
    sites = {twin: card.site for card in node.members.listed.cards for twin in card.seats}
    return tuple(
        tuple(dict.fromkeys(sites.get(twin, twin) for twin in members)) for members in sums
    )


def _list_refused_totals(node: Node) -> tuple[str, ...]:
    accumulators = (driver.accumulator for driver in node.drivers.values())
    return tuple(sorted({problem for one in accumulators for problem in one.refused_totals}))


def _view_site(node: Node, name: str) -> SiteView:
    status = node.board.get_status(name)
    is_present = node.board.is_online(name)
    problem = (
        RAN_TWICE if node.board.has_duplicate_node(name) else node.client.problems.get(name, "")
    )
    age = node.board.get_status_age(name)
    return SiteView(
        present=is_present,
        age=None if age is None or age >= 1e9 else round(age, 1),
        problem=problem if is_present else explain_absence(node, name),
        twins=status.twins if status else {},
    )

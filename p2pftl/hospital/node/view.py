"""The whole network as one node sees it, for `p2pftl site status` and for Prometheus."""

import logging
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from prometheus_client import CollectorRegistry, MetricsHandler
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from pydantic import Field

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.data.sources.profiles import DataProfile
from p2pftl.hospital.connections import LISTEN_BACKLOG, UnauthenticatedConnections
from p2pftl.hospital.membership.records import StrictModel
from p2pftl.hospital.network.status import TwinStatus
from p2pftl.hospital.node.sum_waiting import SecureSumWaitStatus
from p2pftl.simulation.processes import find_process, is_process_alive

logger = logging.getLogger(__name__)

VIEW_FILE = "status.json"
SCRAPE_SECONDS = 10.0
_TWIN_GAUGES = {
    "round": "Completed rounds",
    "incarnation": "Starts of the twin",
    "busy_seconds": "Mean time per round for training and evaluation",
    "epsilon": "Privacy spent",
}
AlertCounter = Callable[[], Mapping[tuple[str, str], int]]
"""Returns the number of this site's alerts by kind and severity."""


class SiteView(StrictModel):
    """The presence and twin statuses of one member site, as seen by this node.

    Attributes:
        age: seconds since its newest status, None if there is none
        problem: why it is absent or cannot be reached; "" if all is well
    """

    present: bool
    age: float | None
    problem: str
    twins: dict[str, TwinStatus]


class NetworkView(StrictModel):
    """A snapshot of all member sites, as seen by one node.

    Attributes:
        process: id and start time of the node's process
        waiting: why the node is waiting, or "" if it is not
        pending: sites whose cards the operator has not confirmed
        links: addresses of the dashboard and the metrics
        profiles: data profile of each twin. Only the profiles of local twins are exact.
        declined: sites that have declined the federation
        excused: sites without which the organiser has closed the roster
        completed_sums: the sites with patients in each secure sum that this site has received
        refused_totals: why this site has refused each impossible total
    """

    taken_at: datetime
    process: tuple[int, float]
    waiting: str
    sites: dict[str, SiteView]
    pending: tuple[str, ...]
    links: dict[str, str]
    profiles: dict[str, DataProfile] = Field(default_factory=dict)
    sum_wait: SecureSumWaitStatus = SecureSumWaitStatus()
    declined: tuple[str, ...] = ()
    excused: tuple[str, ...] = ()
    completed_sums: tuple[tuple[str, ...], ...] = ()
    refused_totals: tuple[str, ...] = ()

    def describe_completed_sums(self) -> str:
        """Describe the number of completed secure sums and the latest one's sites, or return ""."""
        if self.refused_totals:
            return f"refused and not used: {'; '.join(self.refused_totals)}"
        if not self.completed_sums:
            return ""
        sites = ", ".join(self.completed_sums[-1]) or "noise only"
        if len(self.completed_sums) == 1:
            return f"the first sum is complete, with {sites}"
        return f"{len(self.completed_sums)} sums are complete, the latest with {sites}"

    def describe_sites_no_longer_awaited(self) -> list[str]:
        """Return a line for each site that the others no longer wait for."""
        lines = [f"site {site} has declined this experiment" for site in self.declined]
        return lines + [f"the organiser has closed the roster without {s}" for s in self.excused]

    @property
    def is_current(self) -> bool:
        """Whether the node that wrote this view is running."""
        process = find_process(*self.process)
        return process is not None and is_process_alive(process)


def read_view(folder: Path) -> NetworkView:
    """Read the latest network view that a node saved in its run folder.

    Raises:
        UsageError: E501 if the view is missing or damaged
    """
    try:
        return NetworkView.model_validate_json((folder / VIEW_FILE).read_bytes())
    except ValueError:
        problem = "the saved status is damaged, or another version of p2pftl wrote it"
        fix = "start the node again, or use the version that ran this federation"
        raise UsageError(codes.RUN_NOT_FOUND, problem, where=str(folder), fix=fix) from None
    except OSError:
        problem = "the node has not written a status yet"
        fix = "wait until p2pftl run has read the data and started the twins"
        raise UsageError(codes.RUN_NOT_FOUND, problem, where=str(folder), fix=fix) from None


class _Collector:
    def __init__(
        self, get_view: Callable[[], NetworkView | None], count_alerts: AlertCounter
    ) -> None:
        self._get_view = get_view
        self._count_alerts = count_alerts

    def collect(self) -> Iterator[Metric]:
        view = self._get_view()
        labels = ["site", "twin"]
        present = GaugeMetricFamily("p2pftl_site_present", "1 if heard lately", labels=["site"])
        age = GaugeMetricFamily(
            "p2pftl_site_status_age_seconds", "Age of its status", labels=["site"]
        )
        gauges = {
            key: GaugeMetricFamily(f"p2pftl_twin_{key}", text, labels=labels)
            for key, text in _TWIN_GAUGES.items()
        }
        state = GaugeMetricFamily("p2pftl_twin_state", "1 for its state", labels=[*labels, "state"])
        score = GaugeMetricFamily(
            "p2pftl_twin_score", "Shared test score", labels=[*labels, "metric"]
        )
        sent = CounterMetricFamily("p2pftl_twin_sent_bytes", "Bytes of its messages", labels=labels)
        refused = CounterMetricFamily(
            "p2pftl_twin_refused", "Refused messages", labels=[*labels, "code"]
        )
        sites = view.sites if view else {}
        for name, site in sites.items():
            present.add_metric([name], site.present)
            if site.age is not None:
                age.add_metric([name], site.age)
            for twin, status in site.twins.items():
                for key, gauge in gauges.items():
                    gauge.add_metric([name, twin], getattr(status, key))
                state.add_metric([name, twin, status.state], 1)
                sent.add_metric([name, twin], status.bytes_sent)
                for code, count in status.refused.items():
                    refused.add_metric([name, twin, code], count)
                latest_scores = status.scores[-1].metrics if status.scores else {}
                for key, value in latest_scores.items():
                    if value is not None:
                        score.add_metric([name, twin, key], value)
        yield from (present, age, *gauges.values(), state, score, sent, refused)
        yield self._collect_alerts()

    def _collect_alerts(self) -> Metric:
        gauge = GaugeMetricFamily(
            "p2pftl_alerts", "Alerts of this site", labels=["kind", "severity"]
        )
        for labels, count in self._count_alerts().items():
            gauge.add_metric(labels, count)
        return gauge


class _MetricsServer(ThreadingTCPServer):
    """Prometheus server that, unlike prometheus_client's, closes idle connections."""

    allow_reuse_address = True
    request_queue_size = LISTEN_BACKLOG

    def __init__(self, port: int, registry: CollectorRegistry) -> None:
        self.connections = UnauthenticatedConnections()
        super().__init__(("127.0.0.1", port), MetricsHandler.factory(registry))

    def process_request(self, request: Any, client_address: tuple[str, int]) -> None:
        request.settimeout(SCRAPE_SECONDS)
        self.connections.add(request, client_address[0])
        super().process_request(request, client_address)

    def handle_error(self, request: object, client_address: object) -> None:
        logger.debug("a request for the metrics failed: %s", type(sys.exception()).__name__)


@contextmanager
def serve_metrics(
    port: int, get_view: Callable[[], NetworkView | None], count_alerts: AlertCounter
) -> Iterator[str]:
    """Serve Prometheus metrics on the loopback interface and yield their URL.

    Raises:
        UsageError: E603 if the port is in use
    """
    registry = CollectorRegistry()
    registry.register(_Collector(get_view, count_alerts))
    try:
        server = _MetricsServer(port, registry)
    except OSError:
        problem = f"the metrics server cannot listen on 127.0.0.1:{port}"
        fix = "change metrics_port in site.yaml"
        raise UsageError(codes.PORT_UNAVAILABLE, problem, fix=fix) from None
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_address[1]}/metrics"
    finally:
        server.shutdown()
        server.connections.shut_down_all()
        server.server_close()
        thread.join()

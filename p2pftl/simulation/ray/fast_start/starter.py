"""Starts a cluster whose workers are forked, and whose dashboard starts when it is opened."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

import ray

from p2pftl.simulation.ray.environment import set_environment
from p2pftl.simulation.ray.fast_start.dashboard import LazyDashboard
from p2pftl.simulation.ray.fast_start.prefork import PREFORK_ADDRESS_VARIABLE, take_prefork_process
from p2pftl.simulation.ray.fast_start.ray_patches import speed_up_ray_start


class FastStarter:
    """Starts one cluster.

    Attributes:
        folder: for the cluster's files; to be removed by whoever stops the cluster
    """

    def __init__(self) -> None:
        self._prefork = take_prefork_process()
        self.folder = self._prefork.folder
        self._dashboard: LazyDashboard | None = None

    def init_ray(self, **options: Any) -> str:
        """Call `ray.init` with `options`; return the URL of the dashboard, "" if there is none."""
        with (
            set_environment(**{PREFORK_ADDRESS_VARIABLE: self._prefork.address}),
            speed_up_ray_start() as deferred,
        ):
            context = ray.init(**options)
        # a dashboard that is ended while it starts is no error
        logging.getLogger("ray._private.services").setLevel(logging.CRITICAL)
        start = deferred.start_dashboard
        if start is None:  # this Ray has started it
            return f"http://{context.dashboard_url}"

        def start_dashboard() -> str:
            with set_environment(TMPDIR=str(self.folder)):
                return start()

        with suppress(OSError):  # no port is free
            self._dashboard = LazyDashboard(start_dashboard)
        return self._dashboard.url if self._dashboard else ""

    def close_dashboard(self) -> None:
        """Start no dashboard any more."""
        if self._dashboard is not None:
            self._dashboard.close()

    def stop(self) -> None:
        """End the process that forks workers, after `ray.shutdown`."""
        self._prefork.end()

"""Run a host as an actor on the site's private Ray cluster."""

import asyncio
import signal
from collections.abc import Callable
from typing import Any, Concatenate

import ray

from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.hospital.node.host import Host, HostDied, HostOutputs, raise_if_error
from p2pftl.simulation.ray.actor_log import log_events, open_actor_log
from p2pftl.simulation.ray.cluster import CHECK_INTERVAL, RayCluster
from p2pftl.simulation.ray.failures import ActorLost, classify_ray_errors


class LiveTwinActor(Host):
    """A `Host` that runs as a Ray actor. It ignores Ctrl-C, which the node handles."""

    def __init__(self, name: str) -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        tune_own_process()
        open_actor_log()
        super().__init__(name)

    def flush(self) -> HostOutputs:
        step = super().flush()
        log_events(self.name, step.events)
        return step


class RayHost:
    """Handle of a `LiveTwinActor`, which the dashboard shows under the twin's name."""

    def __init__(self, name: str, cluster: RayCluster) -> None:
        self._name = name
        self._cluster = cluster
        self._starts = 0
        self._start_actor()

    async def call[**P, T](
        self, method: Callable[Concatenate[Host, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        answer = asyncio.ensure_future(self._actor.call.remote(method.__name__, *args, **kwargs))
        try:
            while not answer.done():
                if not self._cluster.is_alive:  # the answer would never come
                    raise HostDied
                await asyncio.wait([answer], timeout=CHECK_INTERVAL)
            with classify_ray_errors():
                result: T | P2pftlError = answer.result()
        except ActorLost:
            raise HostDied from None
        finally:
            answer.cancel()  # also keeps asyncio from logging an error that nobody has read
        return raise_if_error(result)

    def restart_host(self) -> None:
        if self._cluster.is_alive:  # otherwise the node is about to end
            ray.kill(self._actor)
            self._start_actor()

    def _start_actor(self) -> None:
        self._starts += 1
        # Ray frees the name of a dead actor only later.
        title = self._name if self._starts == 1 else f"{self._name} #{self._starts}"
        # Two threads, so that a twin takes messages while it trains.
        options = {"name": title, "num_cpus": 0, "max_concurrency": 2}
        self._actor: Any = ray.remote(LiveTwinActor).options(**options).remote(self._name)

"""Run the nodes of several sites in threads of the test's process."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any
from unittest import mock


def run_in_threads[T](run_node: Callable[[T], None], sites: Sequence[T]) -> None:
    """Run one node for each site to its end.

    A real node has its own process, and computes in one thread because torch has one random
    generator per process. These nodes share that generator, so they compute in turn.
    """
    turn = threading.Lock()

    class PoolThatTakesTurns(ThreadPoolExecutor):
        def submit(self, job: Callable[..., Any], /, *arguments: Any, **named: Any) -> Future[Any]:
            def run_in_turn() -> Any:
                with turn:
                    return job(*arguments, **named)

            return super().submit(run_in_turn)

    with (
        mock.patch("p2pftl.hospital.live_run.ThreadPoolExecutor", PoolThatTakesTurns),
        ThreadPoolExecutor(len(sites)) as pool,
    ):
        [*pool.map(run_node, sites)]

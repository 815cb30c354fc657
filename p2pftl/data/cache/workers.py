"""Apply a function to many items in parallel, with one worker process per core if memory allows.

The pools of the standard library are not used. They either fork, which is unsafe with threads, or
run the user's script again in each process. Their processes also outlive a parent that is killed.
The workers of this module exit when their socket is closed.
"""

import os
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from importlib import import_module
from itertools import islice
from multiprocessing.connection import Connection, Pipe
from operator import call
from queue import SimpleQueue
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.import_path import export_import_path
from p2pftl.core.utils.resources import (
    count_usable_cores,
    measure_free_memory,
    tune_own_process,
)

BATCHES_AHEAD = 2  # queued per worker, so that no worker idles while the caller uses a result
WORKER_BYTES = 200 * 2**20  # of a worker that has imported the imaging libraries
_ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
# Without these settings glibc returns the memory of each image to the system, and page faults take
# a fifth of the time.
_KEEP_MEMORY = {"MALLOC_TRIM_THRESHOLD_": str(64 << 20), "MALLOC_MMAP_THRESHOLD_": str(16 << 20)}


def map_in_processes[Item, Result](
    function: Callable[[Item], Result], items: Sequence[Item], batch: int = 1, item_bytes: int = 0
) -> Generator[Result]:
    """Apply `function` to each item in worker processes, and yield the results in order.

    Closing the iterator stops the workers. Each worker is single-threaded, so that an item gives
    the same bytes on any number of cores.

    Args:
        function: must be picklable, like the items and the results. Its exceptions are re-raised in
            the caller.
        item_bytes: peak memory for the largest item. Only as many workers start as fit into the
            free memory, but at least one.

    Raises:
        UsageError: E610 if a process dies, for example for lack of memory
    """
    batches = [items[start : start + batch] for start in range(0, len(items), batch)]
    fitting = max(1, measure_free_memory() // (WORKER_BYTES + item_bytes))
    workers = [_Worker() for _ in range(min(count_usable_cores(), fitting, len(batches)))]
    idle: SimpleQueue[_Worker] = SimpleQueue()
    for worker in workers:
        idle.put(worker)

    def apply_in_worker(part: Sequence[Item]) -> list[Result]:
        worker = idle.get()
        try:
            return worker.call_in_worker(function, part)
        finally:
            idle.put(worker)

    # One thread waits for each worker. The threads block signals, leaving them to the caller.
    block_signals = partial(signal.pthread_sigmask, signal.SIG_BLOCK, signal.valid_signals())
    threads = ThreadPoolExecutor(max(1, len(workers)), initializer=block_signals)
    try:
        # Keep a bounded number of batches in flight: submit one for each batch that is consumed.
        submitted = (threads.submit(apply_in_worker, part) for part in batches)
        pending = deque(islice(submitted, BATCHES_AHEAD * len(workers)))
        while pending:
            results = pending.popleft().result()
            pending.extend(islice(submitted, 1))
            yield from results
    finally:
        for worker in workers:
            worker.process.kill()
        threads.shutdown(cancel_futures=True)
        for worker in workers:
            worker.close()


@contextmanager
def open_process(*modules: str) -> Iterator[Callable[[Callable[[], Any]], Any]]:
    """Start a worker process, and yield a callable that runs a function in the worker.

    The worker imports `modules` in the background.
    """
    with closing(_Worker(*modules)) as worker:
        yield lambda function: worker.call_in_worker(call, [function])[0]


class _Worker:
    """A worker subprocess that preloads the given modules and runs functions on request."""

    def __init__(self, *modules: str) -> None:
        self.connection, theirs = Pipe()
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(theirs.fileno()), *modules],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=os.environ | _ONE_THREAD | _KEEP_MEMORY | export_import_path(),
                start_new_session=True,  # Ctrl-C reaches only the parent, which ends this process
            )

    def call_in_worker[Item, Result](
        self, function: Callable[[Item], Result], items: Sequence[Item]
    ) -> list[Result]:
        try:
            self.connection.send((function, items))
            reply: list[Result] | Exception = self.connection.recv()
        except EOFError, OSError:
            self.process.kill()
            problem = f"a worker process ended with exit code {self.process.wait()}"
            fix = "free some memory and run again"
            raise UsageError(codes.PROCESS_DIED, problem, fix=fix) from None
        if isinstance(reply, Exception):
            raise reply
        return reply

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.connection.close()


def _serve(connection: Connection) -> None:
    while True:
        function, items = connection.recv()
        reply: Any
        try:
            reply = [function(item) for item in items]
        except Exception as error:
            reply = error
        connection.send(reply)


if __name__ == "__main__":
    tune_own_process()
    for module in sys.argv[2:]:
        import_module(module)
    with suppress(EOFError, OSError):  # the parent is gone
        _serve(Connection(int(sys.argv[1])))

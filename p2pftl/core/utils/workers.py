"""Call functions in worker processes, which decode images or execute the runs of a comparison.

The pools of the standard library are not used. They either fork, which is unsafe with threads, or
run the user's script again in each process. Their processes also outlive a parent that is killed.
The workers of this module exit when their socket is closed.
"""

import os
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from importlib import import_module
from itertools import islice
from multiprocessing.connection import Connection, Pipe
from pkgutil import resolve_name
from queue import SimpleQueue
from typing import IO, Any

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
    workers = [Worker() for _ in range(min(count_usable_cores(), fitting, len(batches)))]
    idle: SimpleQueue[Worker] = SimpleQueue()
    for worker in workers:
        idle.put(worker)

    def apply_in_worker(part: Sequence[Item]) -> list[Result]:
        worker = idle.get()
        try:
            results: list[Result] = worker.call(partial(_apply_to_each, function, part))
            return results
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


def _apply_to_each[Item, Result](
    function: Callable[[Item], Result], items: Sequence[Item]
) -> list[Result]:
    return [function(item) for item in items]


def call_by_name(name: str, *arguments: object) -> Any:
    """Call `module:function`, so that a worker can run code that its parent must not import."""
    return resolve_name(name)(*arguments)


@contextmanager
def open_process(*modules: str) -> Iterator[Callable[[Callable[[], Any]], Any]]:
    """Start a worker process, and yield a callable that runs a function in the worker.

    The worker imports `modules` in the background.
    """
    with closing(Worker(*modules)) as worker:
        yield worker.call


class Worker:
    """A single-threaded process that calls one function at a time.

    Args:
        modules: imported before the first call
        environment: further variables
        keep_open: file descriptors that the process inherits
        output: gets its standard output and error, in place of this process's own
    """

    def __init__(
        self,
        *modules: str,
        environment: Mapping[str, str] | None = None,
        keep_open: Sequence[int] = (),
        output: IO[bytes] | None = None,
    ) -> None:
        variables = os.environ | _ONE_THREAD | _KEEP_MEMORY | export_import_path()
        self._connection, theirs = Pipe()
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(theirs.fileno()), *modules],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[theirs.fileno(), *keep_open],
                env=variables | dict(environment or {}),
                start_new_session=True,  # Ctrl-C reaches only the parent, which ends this process
            )

    def call(self, function: Callable[[], Any]) -> Any:
        """Return the result of a picklable function; see `receive`."""
        self.submit(function)
        return self.receive()

    def submit(self, function: Callable[[], Any]) -> None:
        """Start a picklable function."""
        with suppress(OSError):  # the process has died, as `receive` will say
            self._connection.send(function)

    def is_ready(self) -> bool:
        """Return whether the function has ended, or the process has."""
        return self._connection.poll() or self.process.poll() is not None

    def receive(self) -> Any:
        """Wait for the function's result, or raise its exception.

        Raises:
            UsageError: E610 if the process has died
        """
        try:
            # A forked child of a dead worker may still hold the socket open.
            if self.process.poll() is not None and not self._connection.poll():
                raise EOFError
            reply = self._connection.recv()
        except EOFError, OSError:
            self.process.kill()
            problem = f"a worker process ended with exit code {self.process.wait()}"
            fix = "free some memory and run again"
            raise UsageError(codes.PROCESS_DIED, problem, fix=fix) from None
        if isinstance(reply, Exception):
            raise reply
        return reply

    def dismiss(self) -> None:
        """Let the process exit as soon as it is idle."""
        self._connection.close()

    def close(self) -> None:
        """Kill the process."""
        self.process.kill()
        self.process.wait()
        self.dismiss()


def _serve(connection: Connection) -> None:
    while True:
        function = connection.recv()
        try:
            reply = function()
        except Exception as error:
            reply = error
        connection.send(reply)


if __name__ == "__main__":
    tune_own_process()
    for module in sys.argv[2:]:
        import_module(module)
    with suppress(EOFError, OSError):  # the parent is gone
        _serve(Connection(int(sys.argv[1])))

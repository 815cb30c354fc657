"""Apply a function to many items in one process for each core.

The pools of the standard library either fork, which is unsafe with threads, or run the user's
script again in each process; and their processes outlive a parent that is killed. These end when
their socket is closed.
"""

from __future__ import annotations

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
from typing import Any, TypeVar

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.resources import count_usable_cores

Item = TypeVar("Item")
Result = TypeVar("Result")

BATCHES_AHEAD = 2  # for each process, so that none waits while the caller uses a result
_ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
# Else glibc releases the arrays of each image, and page faults take a fifth of the time.
_KEEP_MEMORY = {"MALLOC_TRIM_THRESHOLD_": str(64 << 20), "MALLOC_MMAP_THRESHOLD_": str(16 << 20)}


def map_in_processes(
    function: Callable[[Item], Result], items: Sequence[Item], batch: int = 1
) -> Generator[Result]:
    """Yield the result for each item, in order. Closing the iterator ends the processes.

    Each process has one thread, so that an item gives the same bytes on any number of cores.

    Args:
        function: can be pickled, as can the items and the results; what it raises is raised here

    Raises:
        UsageError: E610 if a process dies, for example for lack of memory
    """
    batches = [items[start : start + batch] for start in range(0, len(items), batch)]
    workers = [_Worker() for _ in range(min(count_usable_cores(), len(batches)))]
    idle: SimpleQueue[_Worker] = SimpleQueue()
    for worker in workers:
        idle.put(worker)

    def apply(part: Sequence[Item]) -> list[Result]:
        worker = idle.get()
        try:
            return worker.apply(function, part)
        finally:
            idle.put(worker)

    block_signals = partial(signal.pthread_sigmask, signal.SIG_BLOCK, signal.valid_signals())
    threads = ThreadPoolExecutor(max(1, len(workers)), initializer=block_signals)
    try:
        submitted = (threads.submit(apply, part) for part in batches)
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
    """Start a process that imports `modules` meanwhile; yield what calls a function in it."""
    with closing(_Worker(*modules)) as worker:
        yield lambda function: worker.apply(call, [function])[0]


class _Worker:
    """A process that runs this module, and imports some others at once."""

    def __init__(self, *modules: str) -> None:
        self.connection, theirs = Pipe()
        python_path = {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(theirs.fileno()), *modules],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=os.environ | _ONE_THREAD | _KEEP_MEMORY | python_path,
                start_new_session=True,  # Ctrl-C reaches only the parent, which ends this process
            )

    def apply(self, function: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
        try:
            self.connection.send((function, items))
            answer: list[Result] | Exception = self.connection.recv()
        except (EOFError, OSError):
            self.process.kill()
            problem = f"a worker process ended with {self.process.wait()}"
            fix = "free some memory and run again"
            raise UsageError(codes.PROCESS_DIED, problem, fix=fix) from None
        if isinstance(answer, Exception):
            raise answer
        return answer

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.connection.close()


def _serve(connection: Connection) -> None:
    while True:
        function, items = connection.recv()
        answer: Any
        try:
            answer = [function(item) for item in items]
        except Exception as error:
            answer = error
        connection.send(answer)


if __name__ == "__main__":
    for module in sys.argv[2:]:
        import_module(module)
    with suppress(EOFError, OSError):  # the parent is gone
        _serve(Connection(int(sys.argv[1])))

"""Render synthetic cases to files in separate processes.

Each process has one thread, so that the same case always gives the same bytes.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from itertools import cycle
from pathlib import Path
from typing import IO, Any, ClassVar, Protocol

from p2pftl import codes
from p2pftl.cpu_count import count_usable_cores
from p2pftl.data.cohort import ProgressCallback
from p2pftl.errors import UsageError
from p2pftl.synthetic.sources.thorax import SeriesKey, make_cache_error


class Case(Protocol):
    """Interface of a dataclass that describes one synthetic case."""

    __dataclass_fields__: ClassVar[dict[str, Any]]

    @property
    def cache_file_name(self) -> str:
        """File name in the cache: a hash of everything that changes the file."""
        ...


def render_cases(
    module: str, cases: Mapping[SeriesKey, Case], folder: Path, progress: ProgressCallback
) -> dict[SeriesKey, Path]:
    """Render the cases that the cache does not have yet, and return the file of each.

    Args:
        module: module that the processes run; it calls serve_cases()
        progress: called with the number of finished files and their total

    Raises:
        DataError: E307 if a file cannot be written
        UsageError: E610 if a process dies
    """
    files = {key: folder / case.cache_file_name for key, case in cases.items()}
    missing = {files[key]: case for key, case in cases.items() if not files[key].is_file()}
    total = len(set(files.values()))
    done = total - len(missing)
    progress(done, total)
    for _ in _render_missing_cases(module, missing):
        done += 1
        progress(done, total)
    return files


def _render_missing_cases(module: str, missing: Mapping[Path, Case]) -> Iterator[Path]:
    """Render cases in one process per core; yield each file when it is written."""
    for folder in {path.parent for path in missing}:
        _make_cache_folder(folder)
    renderers = [_start_renderer(module) for _ in range(min(count_usable_cores(), len(missing)))]
    requests = [
        json.dumps({"path": str(path), **asdict(case)}) + "\n" for path, case in missing.items()
    ]
    try:
        for i, renderer in enumerate(renderers):
            assert renderer.stdin
            renderer.stdin.write("".join(requests[i :: len(renderers)]))
            renderer.stdin.close()
        for path, renderer in zip(missing, cycle(renderers)):
            assert renderer.stdout
            response = renderer.stdout.readline()
            if not response:
                raise UsageError(
                    codes.PROCESS_DIED,
                    f"a process that renders synthetic CT ended with {renderer.wait()}",
                    fix="free some memory and run again",
                )
            if failure := json.loads(response):
                raise make_cache_error(failure)
            yield path
    finally:
        for renderer in renderers:
            renderer.kill()
            renderer.wait()
            assert renderer.stdout
            renderer.stdout.close()


def _make_cache_folder(path: Path) -> None:
    failure = ""
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as problem:
        failure = os.strerror(problem.errno or 0)
    if failure:
        raise make_cache_error(failure)


def _start_renderer(module: str) -> subprocess.Popen[str]:
    one_thread = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
    python_path = {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    return subprocess.Popen(
        [sys.executable, "-P", "-m", module],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | one_thread | python_path,
        start_new_session=True,  # Ctrl-C reaches only the parent, which ends this process
    )


def serve_cases(
    requests: IO[str], responses: IO[str], render: Callable[[Path, dict[str, Any]], None]
) -> None:
    """Render and write one case per line of JSON.

    The response to each is a line of JSON: null, or the reason why the file cannot be written.

    Args:
        requests: the cases, with the path of their file
        render: renders a case, as a dict, and writes it to a path
    """
    for line in requests:
        case = json.loads(line)
        failure = None
        try:
            render(Path(case.pop("path")), case)
        except OSError as problem:
            failure = os.strerror(problem.errno or 0)
        responses.write(json.dumps(failure) + "\n")
        responses.flush()

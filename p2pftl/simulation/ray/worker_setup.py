"""Give Ray's workers, and thereby the actors, the driver's import path and the user's home.

Ray puts the driver's working folder first on each worker's `sys.path`, so a file such as opendp.py
in that folder would run in place of a library. Ray has no option against this. The driver cannot
connect from another folder either, because its other threads use relative paths meanwhile.

A setup hook therefore sets the path when a worker starts. See
https://docs.ray.io/en/latest/ray-core/handling-dependencies.html for `worker_process_setup_hook`.
"""

import os
import sys
from collections.abc import Callable
from typing import SupportsIndex

from p2pftl.core.utils.import_path import list_import_path
from p2pftl.simulation.ray.environment import ACTOR_HOME


def make_setup_hook() -> Callable[[], None]:
    """Return a setup hook that gives a worker the present import path of this process.

    A worker whose Python is installed at another path needs its own libraries. It keeps its own
    import path, followed by that of this process. If Ray was started with a home of its own, the
    worker returns to the user's.
    """
    driver_path = list_import_path()
    driver_python = (sys.prefix, sys.base_prefix)
    working_folder = os.getcwd()
    # Ray adds the script's folder if the driver imports from it, and then the working folder.
    script_folder = os.path.dirname(os.path.realpath(sys.argv[0]))
    is_added_twice = script_folder == working_folder and script_folder in sys.path

    # Ray sends a local function with its code. It must use nothing of p2pftl, because the worker
    # could find another copy of the package before the path is set.
    def set_up_worker() -> None:
        if home := os.environ.get(ACTOR_HOME):
            os.environ["HOME"] = home
        path = driver_path
        if (sys.prefix, sys.base_prefix) != driver_python:
            path = sys.path + [entry for entry in driver_path if entry not in sys.path]

        class PathBeforeFirstTask(list[str]):
            """An import path that undoes Ray's additions, which come after the hook."""

            additions_left = 2 if is_added_twice else 1  # of the working folder

            def insert(self, index: SupportsIndex, entry: str) -> None:
                if entry != working_folder:
                    super().insert(index, entry)
                    return
                self.additions_left -= 1
                if not self.additions_left:
                    sys.path = path

        sys.path = PathBeforeFirstTask(path)

    return set_up_worker

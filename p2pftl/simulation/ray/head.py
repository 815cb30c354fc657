"""Start the processes of a private Ray cluster, and end them all when one that is vital dies.

    python -P head.py ADDRESS_FILE OPTIONS

OPTIONS are the arguments of `ray.init`, as JSON. ADDRESS_FILE appears when the cluster is ready.

A failing `ray.init` leaves processes and open files behind, ignores signals for minutes, and may
end its process without an exception. The driver therefore runs it here, in a session of its own,
and can kill that session at any moment.
"""

import json
import os
import signal
import sys
import threading
from pathlib import Path

import psutil
import ray

VITAL_PROCESSES = ("raylet", "gcs_server")  # Ray restarts neither


def main() -> None:
    """Run the cluster until the driver or a vital process ends."""
    signal.pthread_sigmask(signal.SIG_SETMASK, [])  # the driver blocks signals while Ray starts
    threading.Thread(target=_end_with_driver, daemon=True).start()
    ray.init(**json.loads(sys.argv[2]))
    vital = {child.pid for child in psutil.Process().children() if child.name() in VITAL_PROCESSES}
    draft = Path(f"{sys.argv[1]}.part")
    draft.write_text(ray.get_runtime_context().gcs_address)
    draft.replace(sys.argv[1])
    while os.wait()[0] not in vital:
        pass
    # Surviving processes would print Ray's internal log on the driver's terminal.
    os.killpg(0, signal.SIGKILL)


def _end_with_driver() -> None:
    os.read(0, 1)  # returns when the driver's end of the pipe closes
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main()

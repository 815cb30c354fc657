"""Start a Ray cluster as a user would, in another process."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pftl.simulation.ray.environment import LOOPBACK_ONLY, create_ray_home

_HEAD = """
import sys, ray
print(ray.init(address="local", include_dashboard=False).address_info["gcs_address"], flush=True)
sys.stdin.read()
"""


def prepare_own_cluster(folder: Path) -> dict[str, str]:
    """Return the variables for a cluster that keeps its files in `folder`, and contacts nobody."""
    # Unless `ray.init` starts it, a cluster reports that its usage statistics are off.
    no_reports = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_USAGE_STATS_REPORT_URL": ""}
    return LOOPBACK_ONLY | no_reports | create_ray_home(folder) | {"RAY_TMPDIR": str(folder)}


@contextmanager
def start_own_cluster(folder: Path, token: str) -> Iterator[str]:
    """Yield the address of a cluster that keeps its files in `folder`. With "", it is open."""
    settings = {"RAY_AUTH_MODE": "token" if token else "disabled", "RAY_AUTH_TOKEN": token}
    with subprocess.Popen(
        [sys.executable, "-c", _HEAD],
        env=os.environ | prepare_own_cluster(folder) | settings,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as head:
        yield head.stdout.readline().strip()

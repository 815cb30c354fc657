"""Start a Ray cluster as a user would, in another process."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pftl.simulation.ray.environment import LOOPBACK_ONLY

_HEAD = """
import sys, ray
print(ray.init(address="local", include_dashboard=False).address_info["gcs_address"], flush=True)
sys.stdin.read()
"""


@contextmanager
def start_own_cluster(folder: Path, token: str) -> Iterator[str]:
    """Yield the address of a cluster that keeps its files in `folder`. With "", it is open."""
    settings = {"RAY_AUTH_MODE": "token" if token else "disabled", "RAY_AUTH_TOKEN": token}
    with subprocess.Popen(
        [sys.executable, "-c", _HEAD],
        env=os.environ | LOOPBACK_ONLY | settings | {"RAY_TMPDIR": str(folder)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as head:
        yield head.stdout.readline().strip()

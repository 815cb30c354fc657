"""Environment variables, token and temporary folder of Ray's processes."""

from __future__ import annotations

import os
import secrets
import shlex
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, describe_os_error
from p2pftl.simulation.reaper import start_reaper

MAX_TEMPORARY_PATH = 24  # letters, so that Ray's sockets in a folder below it can be opened
TOKEN_FILE = "~/.ray/auth_token"
_PROCESS_TOKEN = secrets.token_hex(32)  # Ray keeps the first token for all clusters of a process

RAY_ENVIRONMENT = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    # 15 by default, so that any other program halves the speed of the actors
    "RAY_worker_niceness": "0",
    # large pages, asked for when a process starts: a training step is a tenth faster
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}
# Despite its name, this keeps Ray to loopback on every system. Ray reads it when it is imported.
LOOPBACK_ONLY = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}


@contextmanager
def set_environment(**changes: str) -> Iterator[None]:
    """Let processes that are started within this block, and theirs, have these variables."""
    before = {key: os.environ.get(key) for key in changes}
    os.environ.update(changes)
    try:
        yield
    finally:
        for key, value in before.items():
            if value is None:
                del os.environ[key]
            else:
                os.environ[key] = value


def import_ray_for_loopback() -> None:
    """Import Ray so that a cluster started by this process listens on loopback only."""
    with set_environment(**LOOPBACK_ONLY):
        import ray  # noqa: F401


def create_private_folder() -> Path:
    """Create a temporary folder that only this user can read; Ray would open its own to everybody.

    It is removed if this process is killed. Paths of Ray's sockets below it must stay under 107
    bytes, and Ray reads ASCII only, so /tmp is used where the system's temporary folder does not
    fit.

    Raises:
        UsageError: E605, if no temporary folder fits
    """
    try:
        system = tempfile.gettempdir()
        fits = len(system) <= MAX_TEMPORARY_PATH and system.isascii()
        folder = tempfile.mkdtemp(prefix="p2pftl-", dir=system if fits else "/tmp")
    except OSError as error:
        raise UsageError(
            codes.INVALID_TEMP_FOLDER,
            f"Ray has no temporary folder ({describe_os_error(error)})",
            fix=f"set TMPDIR to a folder that can be written, with up to {MAX_TEMPORARY_PATH}"
            " letters in its path, all of them ASCII",
        ) from None
    start_reaper().remove_folder(Path(folder))
    return Path(folder)


def provide_ray_token(folder: Path) -> dict[str, str]:
    """Write a token into the private `folder` if Ray has none and cannot write its own.

    Returns:
        The environment variables that make Ray use it; none if it is not needed.
    """
    if os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return {}
    with suppress(OSError, RuntimeError):  # RuntimeError: this user has no home folder
        home = Path(TOKEN_FILE).expanduser().parent
        home.mkdir(parents=True, exist_ok=True)
        if os.access(home, os.W_OK):
            return {}
    file = folder / "auth_token"
    file.write_text(_PROCESS_TOKEN)
    return {"RAY_AUTH_TOKEN_PATH": str(file)}


def find_token_command() -> str:
    """Return a shell command that prints Ray's token; "" if Ray asks for none."""
    if os.environ.get("RAY_AUTH_MODE", "").lower() != "token":
        return ""
    if os.environ.get("RAY_AUTH_TOKEN"):
        return "echo $RAY_AUTH_TOKEN"
    file = os.environ.get("RAY_AUTH_TOKEN_PATH")
    return f"cat {shlex.quote(file) if file else TOKEN_FILE}"

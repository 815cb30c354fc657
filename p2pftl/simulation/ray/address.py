"""Validate a Ray cluster's address and token, which Ray may take minutes to reject."""

import os
import re
import socket
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.simulation.ray.environment import TOKEN_FILE, is_token_mode_set

CONNECT_TIMEOUT = 2.0
USE_LOCAL_HINT = "use --executor local"
_ADDRESS_PATTERN = re.compile(
    r"(?P<client>ray://)?(?:\[(?P<six>[0-9a-fA-F:.]+)\]|(?P<host>[^\s:/\[\]]+)):(?P<port>\d{1,5})"
)
_CHECK_ALIVE_METHOD = "/ray.rpc.NodeInfoGcsService/CheckAlive"

ProbeAnswer = Literal["ray", "token", "other"]


def check_address(address: str | None) -> bool:
    """Check that a Ray cluster is reachable at an address and accepts the user's token.

    Args:
        address: HOST:PORT, ray://HOST:PORT or "auto"; None or "local" for a private cluster, which
            needs no check

    Returns:
        Whether the cluster requires the user's token.

    Raises:
        UsageError: E604 if no cluster responds, E606 if the token is missing or wrong
    """
    if address in (None, "local"):
        return False
    place = _find_local_cluster() if address == "auto" else address
    if place is None:
        raise UsageError(
            codes.NO_RAY_CLUSTER,
            "no Ray cluster runs on this machine",
            fix=f"start one (docs/how-to/cluster.md), give its address, or {USE_LOCAL_HINT}",
        )
    # --address defaults to RAY_ADDRESS, so the bad address may come from there.
    hint = (
        "unset RAY_ADDRESS to start a cluster here"
        if place == os.environ.get("RAY_ADDRESS")
        else "check --address"
    )
    found = _ADDRESS_PATTERN.fullmatch(place)
    if found is None or not 0 < int(found["port"]) < 65536:
        raise UsageError(
            codes.NO_RAY_CLUSTER,
            f"the Ray address {place!r} is not of the form HOST:PORT",
            fix=f"for instance 10.0.0.5:6379, or auto; {hint}",
        )
    host = found["six"] or found["host"]
    port = int(found["port"])
    _check_port(place, host, port, hint)
    if found["client"] or os.environ.get("RAY_USE_TLS", "0") not in ("", "0"):
        return is_token_mode_set()  # the probe speaks neither protocol
    # Probe without a token first, to find out whether the cluster requires one.
    answer = _probe_cluster(host, port, "")
    if answer == "other":
        raise UsageError(
            codes.NO_RAY_CLUSTER,
            f"the server at {place} is not Ray",
            fix=f"{hint}, or {USE_LOCAL_HINT}",
        )
    if answer == "ray":
        return False
    token = _read_auth_token()
    if _probe_cluster(host, port, token) != "ray":
        reason = "the configured token was rejected" if token else "no token is configured"
        problem = f"the Ray cluster at {place} requires a token, but {reason}"
        raise UsageError(
            codes.RAY_TOKEN_REQUIRED,
            problem,
            fix=(
                "set RAY_AUTH_TOKEN or RAY_AUTH_TOKEN_PATH (ray get-auth-token on the cluster"
                " shows it)"
            ),
        )
    return True


def _check_port(place: str, host: str, port: int, hint: str) -> None:
    try:
        socket.create_connection((host, port), timeout=CONNECT_TIMEOUT).close()
    except (OSError, UnicodeError) as error:
        raise UsageError(
            codes.NO_RAY_CLUSTER,
            f"no Ray cluster at {place} ({type(error).__name__})",
            fix=f"{hint}, or {USE_LOCAL_HINT}",
        ) from None


def _probe_cluster(host: str, port: int, token: str) -> ProbeAnswer:
    """Ping a Ray head node, returning "ray", "token" (not authenticated) or "other"."""
    import grpc

    metadata = [("authorization", f"Bearer {token}")] if token else None
    place = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    with grpc.insecure_channel(place) as channel:
        try:
            channel.unary_unary(_CHECK_ALIVE_METHOD)(
                b"", timeout=CONNECT_TIMEOUT, metadata=metadata
            )
        except grpc.RpcError as error:
            return "token" if error.code() is grpc.StatusCode.UNAUTHENTICATED else "other"
    return "ray"


def _find_local_cluster() -> str | None:
    """Return the address that Ray would use for "auto", None if there is none."""
    if os.environ.get("RAY_ADDRESS", "auto") != "auto":
        return os.environ["RAY_ADDRESS"]
    with suppress(OSError, UnicodeError):
        folder = Path(os.environ.get("RAY_TMPDIR") or tempfile.gettempdir())
        return (folder / "ray" / "ray_current_cluster").read_text().strip() or None
    return None


def _read_auth_token() -> str:
    """Return the user's Ray token from the environment or token file, or "" if unset."""
    if os.environ.get("RAY_AUTH_TOKEN"):
        return os.environ["RAY_AUTH_TOKEN"].strip()
    with suppress(OSError, UnicodeError):
        return (
            Path(os.environ.get("RAY_AUTH_TOKEN_PATH") or TOKEN_FILE)
            .expanduser()
            .read_text()
            .strip()
        )
    return ""

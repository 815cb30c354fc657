"""Limit unauthenticated connections, so that they cannot exhaust the file descriptors."""

import ipaddress
import socket
import threading
from collections import Counter
from contextlib import suppress

MAX_WAITING_CONNECTIONS = 128  # a node's ports together stay well below the usual 1,024 files
# Connections that the kernel queues until they are accepted, and Linux's default limit for them.
# `socket.SOMAXCONN` depends on where Python was compiled, and is only 128 in conda-forge's builds.
LISTEN_BACKLOG = 4096


class UnauthenticatedConnections:
    """A thread-safe, bounded set of connections that are not yet authenticated.

    A new connection is never refused, because a flood could then lock everybody out. Instead, the
    address with the most connections loses its oldest one.
    """

    def __init__(self, limit: int = MAX_WAITING_CONNECTIONS) -> None:
        self._limit = limit
        self._lock = threading.Lock()
        self._origins: dict[socket.socket, bytes | str] = {}  # the oldest first

    def add(self, connection: socket.socket, address: str) -> None:
        """Track a new connection, and shut down an older one if the limit is exceeded."""
        with self._lock:
            origins = {one: key for one, key in self._origins.items() if one.fileno() >= 0}
            origins[connection] = _find_origin(address)
            if len(origins) > self._limit:
                counts = Counter(origins.values())
                oldest = max(origins, key=lambda one: counts[origins[one]])
                shut_down_socket(oldest)
                del origins[oldest]
            self._origins = origins

    def release(self, connection: socket.socket) -> bool:
        """Stop tracking a connection, and return False if it was already dropped."""
        with self._lock:
            return self._origins.pop(connection, None) is not None

    def shut_down_all(self) -> None:
        """End all waiting connections."""
        with self._lock:
            for connection in self._origins:
                shut_down_socket(connection)
            self._origins = {}


def shut_down_socket(connection: socket.socket) -> None:
    """Shut down a socket, and leave closing it to the thread or task that reads from it."""
    with suppress(OSError):
        # Not the method of SSLSocket, after which its reader would go on without TLS.
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


def _find_origin(address: str) -> bytes | str:
    """Return the key for counting a host's connections: its IPv4 address or IPv6 /64 prefix."""
    if "." in address:
        return address
    return socket.inet_pton(socket.AF_INET6, address.partition("%")[0])[:8]


def is_loopback(host: str) -> bool:
    """Return whether `host` is "localhost" or a loopback address."""
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"

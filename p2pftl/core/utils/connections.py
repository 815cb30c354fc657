"""Limit the connections of unknown callers, which could otherwise use up the open files."""

from __future__ import annotations

import ipaddress
import socket
import threading
from collections import Counter
from contextlib import suppress

MAX_WAITING_CONNECTIONS = 128  # a node's ports together stay well below the usual 1,024 files


class WaitingConnections:
    """Connections whose callers have not shown yet who they are. Any thread may call it.

    A newcomer is never refused, or a flood would shut out everybody. The address with the most
    connections loses its oldest one instead.
    """

    def __init__(self, limit: int = MAX_WAITING_CONNECTIONS) -> None:
        self._limit, self._lock = limit, threading.Lock()
        self._origins: dict[socket.socket, bytes | str] = {}  # the oldest first

    def add(self, connection: socket.socket, address: str) -> None:
        """Add a connection from an IP address; beyond the limit, hang up another one."""
        with self._lock:
            origins = {one: key for one, key in self._origins.items() if one.fileno() >= 0}
            origins[connection] = _find_origin(address)
            if len(origins) > self._limit:
                counts = Counter(origins.values())
                oldest = max(origins, key=lambda one: counts[origins[one]])
                hang_up(oldest)
                del origins[oldest]
            self._origins = origins

    def release(self, connection: socket.socket) -> bool:
        """Count a connection no longer; return False if it has been hung up."""
        with self._lock:
            return self._origins.pop(connection, None) is not None

    def hang_up_all(self) -> None:
        """End all waiting connections."""
        with self._lock:
            for connection in self._origins:
                hang_up(connection)
            self._origins = {}


def hang_up(connection: socket.socket) -> None:
    """End a connection; the thread or task that reads from it closes it."""
    with suppress(OSError):
        # Not the method of SSLSocket, after which its reader would go on without TLS.
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


def _find_origin(address: str) -> bytes | str:
    """Return an IPv4 address, or the network of an IPv6 address: one host may use all of a /64."""
    if "." in address:
        return address
    return socket.inet_pton(socket.AF_INET6, address.partition("%")[0])[:8]


def is_loopback(host: str) -> bool:
    """Return whether a host name or address is of this machine only."""
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"

"""Fixtures for the tests of live mode."""

import ctypes
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pftl.core.utils.logs import package_logger

CLONE_NEWNET = 0x40000000


@pytest.fixture(scope="package", autouse=True)
def restore_package_logger() -> Iterator[None]:
    """Nodes in threads of one process do not restore the logger in the order of their changes."""
    level = package_logger.level
    propagates = package_logger.propagate
    yield
    package_logger.setLevel(level)
    package_logger.propagate = propagates


@pytest.fixture
def only_loopback() -> Iterator[None]:
    """Give the test and all that it starts a network of its own: Orthanc binds all interfaces."""
    libc = ctypes.CDLL(None)
    with Path("/proc/thread-self/ns/net").open() as outside:
        assert libc.unshare(CLONE_NEWNET) == 0, "a network namespace needs root"
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            assert "eth0" not in dict(socket.if_nameindex()).values()
            yield
        finally:
            assert libc.setns(outside.fileno(), CLONE_NEWNET) == 0

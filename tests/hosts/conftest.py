"""Fixtures for tests on several hosts."""

from collections.abc import Iterator

import pytest

from tests.support.hosts.namespaces import Network


@pytest.fixture
def net() -> Iterator[Network]:
    """Provide a network without hosts; a test that fails shows the logs in the hosts' homes."""
    with Network() as network:
        yield network
        for log in sorted(network.folder.glob("home/*/*.log")):
            print(f"\n----- {log.parent.name}: {log.name}\n{log.read_text()}")

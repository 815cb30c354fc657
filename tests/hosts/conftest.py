"""Fixtures for tests on several hosts."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.hosts.namespaces import Network


@pytest.fixture
def net() -> Iterator[Network]:
    """Provide a network without hosts."""
    with Network() as network:
        yield network

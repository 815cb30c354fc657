"""Test what the check of an address leaves in the environment."""

import os

import pytest

from p2pftl.simulation.ray.address import check_address


def test_private_ray_cluster_does_not_inherit_disabled_authentication(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")  # as after a cluster without a token
    check_address(None)
    assert "RAY_AUTH_MODE" not in os.environ

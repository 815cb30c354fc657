"""Test the check of an address against the token that Ray keeps in a process."""

import socket
from pathlib import Path

import pytest

from p2pftl.core.errors import UsageError
from p2pftl.core.utils import library_versions
from p2pftl.simulation.ray import address, environment


@pytest.mark.parametrize("needed", ["of the cluster", ""])
def test_cluster_with_another_token_than_an_earlier_run_of_the_process_is_refused(
    needed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def probe(host: str, port: int, token: str) -> str:
        return "ray" if token == needed else "token"

    monkeypatch.setattr(environment, "_kept_tokens", [])
    environment.write_token_file(tmp_path)
    monkeypatch.setenv("RAY_AUTH_TOKEN", "of the cluster")
    monkeypatch.setattr(address, "_probe_cluster", probe)
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(UsageError) as refusal:
        address.check_address(f"127.0.0.1:{server.getsockname()[1]}")
    assert refusal.value.code == "E606"
    assert "restart" in refusal.value.fix


def test_private_cluster_is_refused_after_users_own_ray_init(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(environment, "_kept_tokens", [])
    monkeypatch.setenv("RAY_AUTH_MODE", "token")  # as `ray.init` leaves it
    with pytest.raises(UsageError, match="E606"):
        environment.import_ray_for_loopback()


def test_ray_that_would_start_an_open_cluster_is_told_to_demand_a_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(library_versions, "version", lambda name: "2.55.1")
    monkeypatch.setattr(environment, "_kept_tokens", [])
    assert environment.write_token_file(tmp_path)["RAY_AUTH_MODE"] == "token"


def test_private_cluster_is_refused_after_users_own_import_of_an_older_ray(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(library_versions, "version", lambda name: "2.55.1")
    monkeypatch.setattr(environment, "_has_imported_ray", False)
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    with pytest.raises(UsageError, match="E606"):
        environment.import_ray_for_loopback()

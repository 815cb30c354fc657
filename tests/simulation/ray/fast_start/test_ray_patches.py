"""Ray's start without its waits."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
from ray._private import node, services

from p2pftl.simulation.ray.fast_start.ray_patches import AGENT_NICENESS, speed_up_ray_start

pytestmark = pytest.mark.ray
REPLACED = (
    (node.Node, "start_api_server"),
    (node.Node, "start_raylet"),
    (node.Node, "start_monitor"),
    (node.Node, "start_log_monitor"),
    (services, "get_node"),
    (services, "_build_python_executable_command_memory_profileable"),
)


def test_the_ray_of_constraints_is_built_as_thought_and_left_as_it_was() -> None:
    before = [getattr(owner, name) for owner, name in REPLACED]
    with speed_up_ray_start():
        assert not any(
            getattr(owner, name) is was for (owner, name), was in zip(REPLACED, before, strict=True)
        )
    assert [getattr(owner, name) for owner, name in REPLACED] == before


def test_what_a_ray_that_is_built_otherwise_lacks_is_not_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(services, "get_node")
    with speed_up_ray_start():
        assert not hasattr(services, "get_node")
    assert not hasattr(services, "get_node")


def test_what_only_looks_on_starts_at_a_low_priority(tmp_path: Path) -> None:
    build = services._build_python_executable_command_memory_profileable
    usual = build("agent", str(tmp_path))
    with speed_up_ray_start():
        patient = services._build_python_executable_command_memory_profileable(
            "agent", str(tmp_path)
        )
    assert patient[1:] == ["-n", str(AGENT_NICENESS), *usual]
    assert Path(patient[0]).name == "nice"


def test_the_dashboard_is_left_for_later(monkeypatch: pytest.MonkeyPatch) -> None:
    def start(self: SimpleNamespace, *, include_dashboard: bool) -> None:
        self.webui_url = "127.0.0.1:8265" if include_dashboard else None

    monkeypatch.setattr(node.Node, "start_api_server", start)
    ours = SimpleNamespace(webui_url=None)
    with speed_up_ray_start() as later:
        node.Node.start_api_server(ours, include_dashboard=True)
    assert ours.webui_url is None
    assert later.start_dashboard is not None
    assert later.start_dashboard() == "127.0.0.1:8265"

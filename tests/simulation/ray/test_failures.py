"""Test the classes of Ray's errors and the size of its object store, without starting Ray."""

import os
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from ray import exceptions

from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils import resources
from p2pftl.simulation.ray import cluster
from p2pftl.simulation.ray.failures import (
    ActorLost,
    ActorOutOfMemory,
    ActorSilent,
    ActorUnplaced,
    classify_ray_errors,
)

NAME = "DOE^JANE"
GIB = 1 << 30


def fail_call(cause: Exception) -> Exception:
    """Return what `ray.get` raises for a call that has raised `cause`."""
    return exceptions.RayTaskError("call", NAME, cause).as_instanceof_cause()


@pytest.mark.parametrize(
    ("error", "kind", "start"),
    [
        (exceptions.ActorDiedError(), ActorLost, "ActorDiedError"),
        (exceptions.NodeDiedError(NAME), ActorLost, "NodeDiedError"),
        (exceptions.GetTimeoutError(NAME), ActorSilent, "GetTimeoutError"),
        (exceptions.ActorUnschedulableError(NAME), ActorUnplaced, "ActorUnschedulableError"),
        (exceptions.OutOfMemoryError(NAME), ActorOutOfMemory, "OutOfMemoryError"),
        (exceptions.ObjectStoreFullError(NAME), P2pftlError, "E622"),
        (exceptions.OutOfDiskError(NAME), P2pftlError, "E509"),
        (fail_call(exceptions.ObjectStoreFullError(NAME)), P2pftlError, "E622"),
        (fail_call(MemoryError(NAME)), P2pftlError, "E622"),
        (fail_call(ValueError(NAME)), P2pftlError, "E700"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_ray_error_gets_its_class_and_loses_its_text(
    error: Exception, kind: type[Exception], start: str
) -> None:
    with pytest.raises(kind, match=f"^{start}") as caught, classify_ray_errors():
        raise error
    assert kind is P2pftlError or caught.type is kind
    assert NAME not in str(caught.value)
    assert caught.value.__cause__ is None


@pytest.mark.parametrize(("shared", "size"), [(256 * GIB, 7 * GIB), (8 * GIB, 2 * GIB)])
def test_object_store_fits_the_container_and_its_shared_memory(
    shared: int, size: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "memory.max").write_text(str(32 * GIB))
    (tmp_path / "memory.stat").write_text(f"anon {4 * GIB}\nshmem 0\n")
    (tmp_path / "list").write_text("0::/\n")
    monkeypatch.setattr(resources, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(resources, "CGROUP_LIST", tmp_path / "list")
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=500 * GIB))
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bavail=shared, f_frsize=1))
    assert cluster._choose_object_store_size() == size

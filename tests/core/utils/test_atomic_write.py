"""Test that an atomic write leaves either the old file or the new one."""

import os
import stat
from pathlib import Path

import pytest

from p2pftl.core.utils.atomic_write import write_atomically


def test_atomic_write_replaces_file_with_requested_permissions(tmp_path: Path) -> None:
    path = tmp_path / "a"
    write_atomically(path, "café")
    assert path.read_text(encoding="utf-8") == "café"
    write_atomically(path, memoryview(b"new"), mode=0o600, durable=True)
    assert path.read_bytes() == b"new"
    assert path.stat().st_mode & 0o777 == 0o600
    assert os.listdir(tmp_path) == ["a"]


def test_failed_atomic_write_keeps_old_file_and_leaves_no_temp_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a"
    path.write_bytes(b"old")

    def fail(descriptor: int) -> None:
        raise OSError(28, "no space left")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="no space"):
        write_atomically(path, b"new", durable=True)
    assert path.read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["a"]


def test_a_durable_write_syncs_the_file_and_then_its_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = []
    file = tmp_path / "file"
    monkeypatch.setattr(
        os, "fsync", lambda fd: synced.append((stat.S_ISDIR(os.fstat(fd).st_mode), file.exists()))
    )
    write_atomically(file, b"x", durable=True)
    assert synced == [(False, False), (True, True)]

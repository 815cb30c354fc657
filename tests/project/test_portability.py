"""Imitate Python on macOS and Windows, which lack some names. This proves nothing about either."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.utils import resources
from p2pftl.data.cache.entry_file import create_temporary_memmap


def test_core_count_falls_back_to_cpu_count_without_affinity_and_cgroups(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delattr(os, "sched_getaffinity", raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 7)
    monkeypatch.setattr(resources, "CGROUP_LIST", tmp_path / "missing")
    assert resources.count_usable_cores() == 7


def test_temporary_memmap_without_fallocate_is_writable_and_zeroed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    array = create_temporary_memmap((3, 200_001), np.int16, tmp_path)
    array[-1, -1] = 5
    assert array.sum() == 5


@pytest.mark.parametrize(
    ("start", "exit_code"),
    [("from p2pftl.__main__ import main; main()", 2), ("from p2pftl import run", 1)],
)
def test_command_line_and_api_on_windows_name_wsl(start: str, exit_code: int) -> None:
    windows = (
        "import platform, sys; platform.system = lambda: 'Windows';"
        "sys.modules.update(dict.fromkeys(['fcntl', 'pwd', 'resource']));"
    )
    result = subprocess.run([sys.executable, "-c", windows + start], capture_output=True, text=True)
    last_line = result.stderr.splitlines()[-1]
    assert result.returncode == exit_code
    assert "E609" in last_line
    assert "WSL 2" in last_line

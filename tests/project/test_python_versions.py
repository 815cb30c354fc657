"""The Makefile refuses a Python that cannot install p2pftl, before it installs anything."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.specifiers import SpecifierSet

from tests.support.runs import ROOT

MAKE = shutil.which("make")
pytestmark = pytest.mark.skipif(MAKE is None, reason="needs make")


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """The files that the Makefile reads before it installs. The installer itself is missing."""
    for name in ("Makefile", "pyproject.toml", "constraints.txt", ".ci/check_python.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "bin").mkdir()
    return tmp_path


def imitate_python(file: Path, minor: int, setup: str = "") -> None:
    """Write a command that runs a script or `-c` in this Python, which claims another version."""
    file.parent.mkdir(parents=True, exist_ok=True)
    program = file.with_name(f"{file.name}.py")
    program.write_text(f"""
import platform, runpy, sys, sysconfig
import argparse, pathlib, subprocess, shutil
sysconfig.get_config_vars()
sys.version_info = (3, {minor}, 0)
sys.version = "3.{minor}.0 (imitated)"
platform.python_version = lambda: "3.{minor}.0"
platform.python_implementation = lambda: "CPython"
sys.modules["jpeg_ls"] = None
{setup}
del sys.argv[0]
if sys.argv[0] == "-c":
    exec(sys.argv[1])
else:
    runpy.run_path(sys.argv[0], run_name="__main__")
""")
    file.write_text(f'#!/bin/sh\nexec "{sys.executable}" -I "{program}" "$@"\n')
    file.chmod(0o755)


def make(clone: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run make with only the commands in the folder `bin`, and thus without a compiler."""
    environment = {"PATH": str(clone / "bin")}
    command = [MAKE, *arguments]
    return subprocess.run(command, cwd=clone, env=environment, capture_output=True, text=True)


@pytest.mark.parametrize("minor", [10, 15])
def test_unsupported_python_is_refused_with_the_command_for_an_installed_one(
    clone: Path, minor: int
) -> None:
    imitate_python(clone / "bin/python3", minor)
    imitate_python(clone / "bin/python3.12", 12)
    imitate_python(clone / "bin/python3.13", 13, "sys.exit(127)")  # inactive in pyenv
    result = make(clone, "run")
    assert result.returncode == 2
    assert "make run PYTHON=python3.12\n" in result.stderr
    assert not (clone / ".venv").exists()
    assert make(clone, "check-python", "PYTHON=python3.12").returncode == 0


def test_python_without_ensurepip_is_refused_before_it_leaves_half_an_environment(
    clone: Path,
) -> None:
    imitate_python(clone / "bin/python3", 12, 'sys.modules["ensurepip"] = None')
    assert "python3.12-venv" in make(clone, "run").stderr
    assert not (clone / ".venv").exists()


def test_environment_keeps_its_python_and_another_stated_python_is_refused(clone: Path) -> None:
    imitate_python(clone / "bin/python3", 15)
    imitate_python(clone / "bin/python3.13", 13)
    imitate_python(clone / ".venv/bin/python", 12)
    (clone / ".venv/ready").touch()
    assert make(clone, "check-python").returncode == 0
    result = make(clone, "run", "PYTHON=python3.13")
    assert result.returncode == 2
    assert "make clean" in result.stderr


def test_python_without_wheel_of_pyjpegls_needs_a_compiler_only_for_extras(clone: Path) -> None:
    imitate_python(clone / "bin/python3", 14, 'import os; os.environ["CXX"] = "missing"')
    assert make(clone, "check-python").returncode == 0
    for goals in ("test", "run test", "demo-hospital"):
        assert f"make {goals} PYTHON=python3.13\n" in make(clone, *goals.split()).stderr
    assert not (clone / ".venv").exists()


def test_ci_workflow_runs_the_oldest_and_the_newest_supported_python() -> None:
    file = ROOT / ".github/workflows/ci.yml"
    if not file.exists():
        pytest.skip("the source distribution has no workflows")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    versions = (f"3.{minor}" for minor in range(100))
    supported = list(SpecifierSet(project["requires-python"]).filter(versions))
    matrix = yaml.safe_load(file.read_text())["jobs"]["test"]["strategy"]["matrix"]
    assert matrix["python"] == [supported[0], supported[-1]]

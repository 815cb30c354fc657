"""The Makefile refuses a Python that cannot install p2pftl, before it installs anything."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

from tests.support.runs import ROOT

MAKE = shutil.which("make")
pytestmark = pytest.mark.skipif(MAKE is None, reason="needs make")


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """The files that the Makefile reads before it installs. The installer itself is missing."""
    names = ("Makefile", "pyproject.toml", "constraints.txt", ".python-version")
    for name in (*names, ".ci/check_python.py"):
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


@pytest.mark.parametrize("minor", [13, 15])
def test_other_default_python_is_passed_over_but_refused_if_stated(clone: Path, minor: int) -> None:
    imitate_python(clone / "bin/python3", minor)
    imitate_python(clone / "bin/python3.14", 14)
    assert make(clone, "check-python").returncode == 0
    result = make(clone, "run", "PYTHON=python3")
    assert result.returncode == 2
    assert "make run PYTHON=python3.14\n" in result.stderr
    assert "Install" not in result.stderr
    assert not (clone / ".venv").exists()


def test_machine_without_the_supported_python_is_told_to_install_it(clone: Path) -> None:
    imitate_python(clone / "bin/python3", 15)
    imitate_python(clone / "bin/python3.14", 14, "sys.exit(127)")  # inactive in pyenv
    result = make(clone, "run")
    assert result.returncode == 2
    assert "Install python3.14" in result.stderr
    assert not (clone / ".venv").exists()


def test_python_without_ensurepip_is_refused_before_it_leaves_half_an_environment(
    clone: Path,
) -> None:
    imitate_python(clone / "bin/python3", 14, 'sys.modules["ensurepip"] = None')
    assert "python3.14-venv" in make(clone, "run").stderr
    assert not (clone / ".venv").exists()


def test_environment_keeps_its_python_and_another_stated_python_is_refused(clone: Path) -> None:
    imitate_python(clone / "bin/python3", 15)
    imitate_python(clone / "bin/python3.14", 14, 'sys.version = "3.14.0 (another build)"')
    imitate_python(clone / ".venv/bin/python", 14)
    (clone / ".venv/ready").touch()
    assert make(clone, "check-python").returncode == 0
    result = make(clone, "run", "PYTHON=python3.14")
    assert result.returncode == 2
    assert "make clean" in result.stderr


def test_missing_compiler_is_refused_only_for_extras(clone: Path) -> None:
    imitate_python(clone / "bin/python3", 14, 'import os; os.environ["CXX"] = "missing"')
    assert make(clone, "check-python").returncode == 0
    for goals in ("test", "run test", "demo-hospital"):
        assert "g++ python3.14-dev" in make(clone, *goals.split()).stderr
    assert not (clone / ".venv").exists()


def test_python_version_file_names_the_only_version_that_the_package_admits() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    versions = (f"3.{minor}" for minor in range(100))
    supported = list(SpecifierSet(project["requires-python"]).filter(versions))
    assert supported == (ROOT / ".python-version").read_text().split()

"""Refuse a Python that cannot install p2pftl, before the Makefile downloads or compiles anything.

    python .ci/check_python.py [--goals GOALS] [--venv FOLDER] [--compiler]

This script checks the interpreter that runs it. Old versions must be able to read it, so it has no
f-strings, no variable annotations and no imports that are newer than Python 3.5.
"""

import argparse
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

VERSION_FILE = Path(__file__).parent.parent / ".python-version"
PRINT_BUILD = "import sys; print(sys.version)"


def main() -> int:
    """Print why this Python cannot be used and return 2, or return 0."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--goals", default="run", help="the targets that make was given")
    parser.add_argument("--venv", help="an environment that, if it exists, must have this Python")
    parser.add_argument("--compiler", action="store_true", help="also check for the extra `data`")
    chosen = parser.parse_args()
    command = "make " + chosen.goals
    problem = check_version(command) or check_venv_module()
    if chosen.venv:
        problem = problem or check_existing_venv(Path(chosen.venv), command)
    if chosen.compiler:
        problem = problem or check_compiler()
    if problem:
        print(problem, file=sys.stderr)
    return 2 if problem else 0


def check_version(command: str) -> str:
    """Return an error if this is not the Python that `.python-version` names, else ""."""
    required = VERSION_FILE.read_text("utf-8").strip()
    name = platform.python_implementation()
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        name = "free-threaded " + name
    if name == "CPython" and "{}.{}".format(*sys.version_info[:2]) == required:
        return ""
    problem = "p2pftl needs CPython {}, the newest that Ray supports, but {} is {} {}.\n".format(
        required, sys.executable, name, platform.python_version()
    )
    return problem + suggest_python("python" + required, command)


def check_venv_module() -> str:
    """Return an error if this Python cannot create an environment with pip, else ""."""
    if is_in_venv() or find_spec("ensurepip"):
        return ""
    return (
        "{} cannot create a virtual environment, because it lacks ensurepip.\n"
        "On Debian and Ubuntu, run:\n\n    sudo apt install python3.{}-venv\n"
    ).format(sys.executable, sys.version_info[1])


def check_existing_venv(venv: Path, command: str) -> str:
    """Return an error if `venv` was created by another Python, else ""."""
    python = venv / "bin" / "python"
    if not python.exists():
        return ""
    build = subprocess.check_output([str(python), "-c", PRINT_BUILD]).decode().strip()
    if build == sys.version:
        return ""
    return (
        "{} has Python {}, but PYTHON names another build ({}).\n"
        "Leave out PYTHON to keep the environment, or replace it:\n\n"
        "    make clean\n    {} PYTHON={}\n"
    ).format(venv, build.split()[0], platform.python_version(), command, sys.executable)


def check_compiler() -> str:
    """Return an error if pyjpegls must be compiled and the tools are missing, else ""."""
    # highdicom requires pyjpegls, which has no wheel for this Python.
    if find_spec("jpeg_ls"):
        return ""
    compiler = os.environ.get("CXX") or sysconfig.get_config_var("CXX") or "g++"
    header = Path(sysconfig.get_path("include"), "Python.h")
    if shutil.which(compiler.split()[0]) and header.exists():
        return ""
    return (
        "The package pyjpegls must be compiled, which needs a C++ compiler and Python's headers.\n"
        "On Debian and Ubuntu, run:\n\n    sudo apt install g++ python3.{}-dev\n"
    ).format(sys.version_info[1])


def suggest_python(program: str, command: str) -> str:
    """Return advice that ends with the command for this Python."""
    # The environment exists already if it runs this script, and would be kept.
    lines = "\n\n    make clean\n    " if is_in_venv() else "\n\n    "
    lines += "{} PYTHON={}\n".format(command, program)
    if can_start(program):
        return "This machine has {}. Run:{}".format(program, lines)
    return "Install {}, for example with pyenv, conda or uv. Then run:{}".format(program, lines)


def is_in_venv() -> bool:
    """Return whether this Python belongs to the environment that the Makefile has created."""
    return os.path.realpath(sys.prefix) == os.path.realpath(".venv")


def can_start(program: str) -> bool:
    """Return whether a Python starts. pyenv also has commands for its inactive versions."""
    if not shutil.which(program):
        return False
    return subprocess.call([program, "-c", ""], stderr=subprocess.DEVNULL) == 0


if __name__ == "__main__":
    sys.exit(main())

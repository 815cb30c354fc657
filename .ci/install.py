"""Install packages for the Makefile, with the smallest build of PyTorch that suits this machine.

    python .ci/install.py [--torch auto|default|cpu|cu130|...] [--uv PATH] -- PIP_ARGUMENTS

PyTorch's default build brings 4 GB of CUDA libraries. Its CPU build comes from PyTorch's own index,
which uv knows. This script runs before anything is installed, so it uses only the standard library.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
PIP_INDEX_SETTING = re.compile(r"^\S+\.(index-url|extra-index-url|no-index)=", re.MULTILINE)
PIP_STEPS = ("Obtaining ", "Collecting ", "Downloading ", "Building ")
PIP_LAST_STEP = "Installing collected packages:"
# An index that does not answer costs three seconds. The overall limit allows for a slow machine.
PROBE_SETTINGS = {"UV_HTTP_RETRIES": "0", "UV_HTTP_CONNECT_TIMEOUT": "3", "UV_HTTP_TIMEOUT": "3"}
PROBE_TIMEOUT = 60.0  # seconds
LINE_INTERVAL = 15.0  # seconds between lines of progress in a log


def main() -> int:
    """Install what the command line names, and return the installer's exit code."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--torch", default="auto", help="auto, default, or a backend of uv")
    parser.add_argument("--uv", default="", help="an installed uv")
    parser.add_argument("arguments", nargs="+")
    chosen = parser.parse_args()
    if chosen.torch not in ("auto", "default"):
        print(f"installing with PyTorch's build {chosen.torch}", flush=True)
        uv = chosen.uv or fetch_uv()
        return (
            install_with_uv(uv, ["--torch-backend", chosen.torch, *chosen.arguments]) if uv else 1
        )

    has_own_index = has_pip_index()
    if chosen.torch == "default":
        reason = "TORCH=default"
    elif sys.platform != "linux":
        reason = "it has CUDA libraries only on Linux"
    elif shutil.which("nvidia-smi"):
        reason = "this machine has NVIDIA's driver"
    elif has_own_index:
        reason = "pip has its own index"
    elif install_cpu_build(chosen.uv or fetch_uv(), chosen.arguments):
        return 0
    else:
        reason = "its CPU build is out of reach, or failed to install"
    print(f"installing with PyTorch's default build ({reason})", flush=True)
    if chosen.uv and not has_own_index:  # uv does not read pip's settings
        return install_with_uv(chosen.uv, chosen.arguments)
    return install_with_pip(chosen.arguments)


def has_pip_index() -> bool:
    """Return whether pip's files or variables name an index, as they do behind a mirror."""
    settings = subprocess.run([*PIP, "config", "list"], capture_output=True, text=True, check=False)
    return bool(PIP_INDEX_SETTING.search(settings.stdout))


def fetch_uv() -> str:
    """Install uv into this environment if necessary. Return its path, or "" if that fails."""
    uv = Path(sys.executable).with_name("uv")
    if not uv.exists():
        constraints = Path(__file__).parents[1] / "constraints.txt"
        install_with_pip(["--constraint", str(constraints), "uv"])
    return str(uv) if uv.exists() else ""


def install_cpu_build(uv: str, arguments: Sequence[str]) -> bool:
    """Install with PyTorch's CPU build if its index answers, and return whether that succeeded."""
    probe = [uv, "pip", "install", "--python", sys.executable, "--torch-backend", "cpu"]
    probe += ["--dry-run", "--no-deps", "--reinstall", "torch"]
    environment = os.environ | PROBE_SETTINGS
    try:
        subprocess.run(
            probe, env=environment, capture_output=True, timeout=PROBE_TIMEOUT, check=True
        )
    except OSError, subprocess.SubprocessError:
        return False
    print("installing with PyTorch's CPU build, which is 4 GB smaller (no NVIDIA driver found)")
    print("for the GPUs of other machines: make clean, then make run TORCH=default", flush=True)
    return install_with_uv(uv, ["--torch-backend", "cpu", *arguments]) == 0


def install_with_uv(uv: str, arguments: Sequence[str]) -> int:
    """Install with uv, which shows its own progress, and return the exit code."""
    command = [uv, "pip", "install", "--python", sys.executable, "--compile-bytecode"]
    return subprocess.call([*command, *arguments])


def install_with_pip(arguments: Sequence[str]) -> int:
    """Install with pip and return the exit code. Show its progress, or after a failure its log."""
    command = [*PIP, "install", "--progress-bar", "off", *arguments]
    is_terminal = sys.stdout.isatty()
    before = list_installed()
    started = time.monotonic()
    log: list[str] = []
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as pip:
        reader = threading.Thread(target=log.extend, args=[pip.stdout], daemon=True)
        reader.start()
        while reader.is_alive():
            reader.join(1.0 if is_terminal else LINE_INTERVAL)
            step = describe_pip_step(log, len(list_installed() - before))
            line = f"{time.monotonic() - started:4.0f} s  {step}"
            if is_terminal:
                width = shutil.get_terminal_size().columns - 1
                print("\r" + line[:width].ljust(width), end="", flush=True)
            else:
                print(line, flush=True)
    if is_terminal:
        print()
    if pip.returncode:
        sys.stderr.writelines(log)
    return pip.returncode


def list_installed() -> set[tuple[Path, int]]:
    """List the metadata folders of this environment's packages, with their times of change."""
    found = set()
    for folder in Path(sysconfig.get_path("purelib")).glob("*.dist-info"):
        with suppress(FileNotFoundError):  # pip is replacing it
            found.add((folder, folder.stat().st_mtime_ns))
    return found


def describe_pip_step(log: Sequence[str], installed: int) -> str:
    """Describe what pip is doing. While it unpacks, which takes minutes, it prints nothing."""
    for line in map(str.strip, reversed(log)):
        if line.startswith(PIP_LAST_STEP):
            return f"installed {installed} of {line.count(',') + 1} packages"
        if line.startswith(PIP_STEPS):
            return line.partition(" (from ")[0]
    return "checking the installed packages"


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)

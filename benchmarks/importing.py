"""Compare the CPU time of `p2pftl new` and `p2pftl plan` on a folder with that of a revision.

Both run at the same time on one core, each with an empty cache, so whatever else slows the machine
slows both alike.

python -m benchmarks.importing FOLDER REVISION
"""

import argparse
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from benchmarks.guard import ROOT, install_checkout


def time_commands(data: Path, source: str) -> list[float]:
    """Return the CPU seconds of `new` and of `plan` with the code of a checkout or revision."""
    with tempfile.TemporaryDirectory() as folder:
        _, packages = install_checkout(source, Path(folder))
        variables = {"PYTHONPATH": str(packages), "P2PFTL_CACHE": f"{folder}/cache"}
        seconds = []
        for arguments in (["new", "study", "--data", str(data)], ["plan", "study.yaml"]):
            started = _measure_children()
            subprocess.run(
                [sys.executable, "-m", "p2pftl", *arguments],
                cwd=folder,
                env=os.environ | variables,
                stdout=subprocess.DEVNULL,
                check=True,
            )
            seconds.append(_measure_children() - started)
        return seconds


def _measure_children() -> float:
    times = os.times()
    return times.children_user + times.children_system


def main() -> None:
    """Print the CPU seconds of both, and their ratio."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("folder", type=Path, help="data that `new` reads without an option")
    options.add_argument("revision", help="a git revision, or the folder of another checkout")
    chosen = options.parse_args()
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    measure = partial(time_commands, chosen.folder.resolve())
    with ProcessPoolExecutor(2) as pool:  # each process counts only its own children
        this, other = pool.map(measure, (str(ROOT), chosen.revision))
    for name, (new, plan) in (("this checkout", this), (chosen.revision, other)):
        print(f"{name}: new {new:.1f} + plan {plan:.1f} = {new + plan:.1f} CPU s")
    print(f"ratio: {sum(this) / sum(other):.2f}")


if __name__ == "__main__":
    main()

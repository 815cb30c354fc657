"""Measure five folds of gossip_lda and local against one run, all on cached features.

python -m benchmarks.folds [SCENARIO] [--repeat 3]

The run has its local baseline and its report, and uses the local executor, as the folds do.
"""

import argparse
import subprocess
import sys
import time
from statistics import median
from tempfile import TemporaryDirectory

RUN = ("run", "--method", "gossip_lda", "--set", "local_baseline=true", "--executor", "local")
FOLDS = ("compare", "--methods", "gossip_lda,local", "--folds", "5")


def time_command(words: tuple[str, ...], scenario: str) -> float:
    """Return the wall seconds of a command of p2pftl, with a new output folder."""
    with TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "p2pftl", *words, scenario, "--out", f"{folder}/out"]
        started = time.monotonic()
        subprocess.run([*command, "--quiet"], check=True, stdout=subprocess.DEVNULL)
        return time.monotonic() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenario", nargs="?", default="scenarios/real-nodules.yaml")
    parser.add_argument("--repeat", type=int, default=3)
    given = parser.parse_args()
    ratios = []
    time_command(RUN, given.scenario)  # fills the cache
    for _ in range(given.repeat):
        one, folds = (time_command(words, given.scenario) for words in (RUN, FOLDS))
        ratios.append(folds / one)
        print(f"one run {one:.1f} s, five folds {folds:.1f} s: {ratios[-1]:.2f}", flush=True)
    print(f"median ratio {median(ratios):.2f}")


if __name__ == "__main__":
    main()

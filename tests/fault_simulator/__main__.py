"""Run the fault simulator: `make simulate SEEDS=1000`, `make simulate SEED=417`."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import sys
import time

from tests.fault_simulator.scenario import draw_scenario
from tests.fault_simulator.simulate import check_seed

PROGRESS_INTERVAL = 30.0  # seconds


def check_seeds(first: int, count: int) -> int:
    """Check `count` seeds on all cores, print each failure at once, and return their number."""
    started_at = reported_at = time.monotonic()
    failed = 0
    with multiprocessing.Pool(len(os.sched_getaffinity(0))) as pool:
        seeds = range(first, first + count)
        for done, failure in enumerate(pool.imap_unordered(check_seed, seeds, chunksize=4), 1):
            if failure is not None:
                failed += 1
                print(f"seed {failure.seed}: {failure.problem}")
                print(f"  make simulate SEED={failure.seed}", flush=True)
            if time.monotonic() - reported_at > PROGRESS_INTERVAL:
                reported_at = time.monotonic()
                print(f"{done} of {count} seeds, {failed} failed", flush=True)
    seconds = time.monotonic() - started_at
    print(f"{count} seeds in {seconds:.0f} s ({count / seconds:.0f} a second), {failed} failed")
    return failed


def explain_seed(seed: int) -> int:
    """Print the scenario of a seed and what fails in it; return the number of failures."""
    print(draw_scenario(seed).describe())
    failure = check_seed(seed)
    if failure is None:
        print(f"\nseed {seed}: all invariants hold")
        return 0
    print("\nlast events:", *failure.events, sep="\n  ")
    print(f"\nseed {seed}: {failure.problem}")
    return 1


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="make simulate",
        description="Run random small scenarios with faults, and check what must hold in any run.",
    )
    parser.add_argument("--seeds", type=int, default=1000, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--seed", type=int, help="run only this seed, and show its scenario")
    options = parser.parse_args()
    if options.seed is not None:
        return min(1, explain_seed(options.seed))
    return min(1, check_seeds(options.first, options.seeds))


if __name__ == "__main__":
    sys.exit(main())

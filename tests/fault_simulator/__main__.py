"""Run the fault simulator: `make simulate SEEDS=1000`, `make simulate SEED=417`."""

import argparse
import multiprocessing
import os
import sys
import time
from collections.abc import Sequence

from tests.fault_simulator.scenario import FAMILY_SHARES, draw_scenario
from tests.fault_simulator.simulate import check_seed

PROGRESS_INTERVAL = 30.0  # seconds


def list_sweep(count: int) -> list[int]:
    """Return about `count` seeds: the first ones of each family, and at least one."""
    return [
        first + offset
        for first, share in FAMILY_SHARES.items()
        for offset in range(max(1, round(share * count)))
    ]


def check_seeds(seeds: Sequence[int]) -> int:
    """Check the seeds on all cores, print each failure at once, and return their number."""
    count = len(seeds)
    started_at = reported_at = time.monotonic()
    failed = 0
    with multiprocessing.Pool(len(os.sched_getaffinity(0))) as pool:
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
    parser.add_argument("--first", type=int, help="consecutive seeds, in place of every family")
    parser.add_argument("--seed", type=int, help="run only this seed, and show its scenario")
    options = parser.parse_args()
    if options.seed is not None:
        return min(1, explain_seed(options.seed))
    if options.first is None:
        return min(1, check_seeds(list_sweep(options.seeds)))
    return min(1, check_seeds(range(options.first, options.first + options.seeds)))


if __name__ == "__main__":
    sys.exit(main())

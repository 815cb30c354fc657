"""Report the quickstart's accuracy and its gain over local training for seeds 1 to 10.

python -m benchmarks.quickstart_seeds [--out FOLDER]

The exit code is 1 if a target is missed. Use other seeds to tune the scenario.
"""

import argparse
import io
import sys
from contextlib import redirect_stdout
from pathlib import Path
from statistics import median

import p2pftl

SEEDS = range(1, 11)
MIN_MEDIAN_ACCURACY = 0.88
MIN_SEEDS_WITH_GAIN = 8


def measure_seed(seed: int, folder: Path) -> tuple[float, list[float]]:
    """Run the quickstart, and return its accuracy and its gain as [value, low, high]."""
    with redirect_stdout(io.StringIO()):
        run = p2pftl.run(
            "quickstart", out=folder, force=True, report=False, seed=seed, transfer_baseline=False
        )
    gain = run.summary["headline"]["gains"]["local"]["difference"]
    return run.summary["evaluation"]["classifier"]["by_image"]["accuracy"][0], gain


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default="runs/quickstart-seeds")
    folder = parser.parse_args().out
    print("| seed | accuracy | AUROC within sites, minus local (95 % interval) |\n|---|---|---|")
    accuracies = []
    seeds_with_gain = 0
    for seed in SEEDS:
        accuracy, (gain, low, high) = measure_seed(seed, folder / f"seed-{seed}")
        print(f"| {seed} | {accuracy:.3f} | {gain:+.3f} ({low:+.3f} to {high:+.3f}) |", flush=True)
        accuracies.append(accuracy)
        if low > 0:
            seeds_with_gain += 1
    print(f"\nmedian accuracy: {median(accuracies):.3f} (target {MIN_MEDIAN_ACCURACY})")
    print(f"intervals above zero: {seeds_with_gain} of {len(SEEDS)} (target {MIN_SEEDS_WITH_GAIN})")
    is_met = median(accuracies) >= MIN_MEDIAN_ACCURACY and seeds_with_gain >= MIN_SEEDS_WITH_GAIN
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())

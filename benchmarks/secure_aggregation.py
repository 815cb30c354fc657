"""Measure a round of gossip_exact with a secure sum against a plain one: time and bytes.

python -m benchmarks.secure_aggregation [--model M1] [--twins 8] [--repeat 3] [--workers 2]
"""

import argparse
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks import measure
from benchmarks.workload import MODELS, Workload, scenario, write_noise


def measure_repetition(
    work: Workload, folder: Path, workers: int, repetition: int
) -> tuple[float, ...]:
    """Run both, in an order that alternates; return the plain round in s, and the two ratios."""
    runs = {}
    for is_secure in (False, True)[:: -1 if repetition % 2 else 1]:
        keys: dict[str, Any] = {"method": "gossip_exact"}
        keys["secure_aggregation"] = {} if is_secure else None
        values = scenario(work, folder / "noise.npz", **keys)
        runs[is_secure] = measure.p2pftl(values, folder, "--workers", str(workers))
    plain, secure = (median(runs[is_secure].round_s) for is_secure in (False, True))
    return plain, secure / plain, runs[True].bytes_sent / runs[False].bytes_sent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", choices=MODELS, default="M1")
    for name, default in {"twins": 8, "rounds": 12, "repeat": 3, "workers": 2}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    work = Workload(options.model, options.twins, options.rounds)
    with TemporaryDirectory() as name:
        write_noise(Path(name, "noise.npz"), work)
        repetitions = [
            measure_repetition(work, Path(name), options.workers, k) for k in range(options.repeat)
        ]
    print(
        f"| {work.twins} twins, {MODELS[work.model]} | median | least | most |\n|---|---|---|---|"
    )
    titles = "plain round, s", "secure round / plain round", "secure bytes / plain bytes"
    for title, values in zip(titles, zip(*repetitions, strict=True), strict=True):
        print(f"| {title} | {median(values):.2f} | {min(values):.2f} | {max(values):.2f} |")


if __name__ == "__main__":
    main()

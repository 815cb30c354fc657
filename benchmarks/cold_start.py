"""Compare how soon this checkout and another revision start, each with an empty cache.

Both take turns at each case. `quickstart` and `real-nodules` (which needs P2PFTL_DATA) are their
own scenarios with the report. `first-round` (eight actors) and `1000-twins` (the series `frozen` of
`benchmarks.scale`) are timed up to the end of the first round. The memory of `first-round` is
sampled only afterwards, because sampling takes time. Use idle cores.

python -m benchmarks.cold_start REVISION_OR_FOLDER [--cases CASE ...] [--repeat 3] [--out FILE.json]
"""

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from benchmarks.guard import ROOT, install_checkout
from benchmarks.results import middle, save
from benchmarks.scale import describe_frozen_series
from benchmarks.watch import watch
from benchmarks.workload import Workload, scenario, write_noise
from p2pftl.core.errors import P2pftlError
from p2pftl.core.events import RoundDone
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events

TWINS = 8
DEFAULT_CASES = ("first-round", "quickstart")
CASES = (*DEFAULT_CASES, "real-nodules", "1000-twins")
WHOLE_RUNS = ("quickstart", "real-nodules")
UNITS = {"wall": "s", "cpu": "s", "memory": "GB"}


def time_cold_run(case: str, checkout: Path, packages: Path) -> dict[str, float]:
    """Run a case with an installed checkout, and return its figures in UNITS."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        out = folder / "run"
        arguments = [str(_write_scenario(case, folder)), "--no-report"]
        if case in WHOLE_RUNS:
            file = checkout / "scenarios" / f"{case}.yaml"
            arguments = [str(file) if file.exists() else case]
        variables: dict[str, Any] = {"PYTHONPATH": str(packages), "P2PFTL_CACHE": f"{name}/cache"}
        command = [sys.executable, "-m", "p2pftl", "run", *arguments, "--out", str(out)]
        log = out / EVENTS_FILE
        memory = case == "first-round" and partial(_has_finished_first_round, log)
        seen = watch(command, folder=folder, awaited=log, memory=memory, **variables)
        end = seen.ended if case in WHOLE_RUNS else seen.appeared + max(_list_first_round_ends(log))
    figures = {"wall": end - seen.started, "cpu": seen.cpu(seen.started, end)}
    if memory:
        figures["memory"] = seen.memory / 1e9
    return figures


def _list_first_round_ends(log: Path) -> list[float]:
    events = read_events(log)
    return [wall for wall, event in events if isinstance(event, RoundDone) and event.round == 0]


def _has_finished_first_round(log: Path) -> bool:
    try:
        return len(_list_first_round_ends(log)) == TWINS
    except OSError, P2pftlError:  # the run has not written its first events yet
        return False


def _write_scenario(case: str, folder: Path) -> Path:
    work = Workload("M1", twins=TWINS, rounds=2)
    keys: dict[str, Any] = {"twins_per_actor": 1}
    if case == "1000-twins":
        work = Workload("M1", twins=1000, rounds=2, images=32)
        keys = {**describe_frozen_series(work.twins), "twins_per_actor": "auto"}
    write_noise(folder / "noise.npz", work)
    file = folder / "bench.yaml"
    file.write_text(yaml.safe_dump(scenario(work, folder / "noise.npz", **keys)))
    return file


def main() -> None:
    """Print the ratios of the median times and, if asked, write all times as JSON."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("base", help="git revision, or folder of another checkout")
    options.add_argument("--cases", nargs="+", choices=CASES, default=DEFAULT_CASES)
    options.add_argument("--repeat", type=int, default=3)
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as this_folder, tempfile.TemporaryDirectory() as base_folder:
        installed = {
            "this": install_checkout(str(ROOT), Path(this_folder)),
            "base": install_checkout(chosen.base, Path(base_folder)),
        }
        for case in chosen.cases:
            runs: dict[str, list[dict[str, float]]] = {side: [] for side in installed}
            for repetition in range(chosen.repeat):
                for side in sorted(installed, reverse=repetition % 2 == 0):
                    runs[side].append(time_cold_run(case, *installed[side]))
                    print(case, side, runs[side][-1], file=sys.stderr, flush=True)
            rows.append({"bench": "cold_start", "case": case, **runs})
            for key in runs["this"][0]:
                this, base = (middle([run[key] for run in runs[side]]) for side in installed)
                print(f"{case}, {key}: {this:.1f} over {base:.1f} {UNITS[key]} = {this / base:.2f}")
    if chosen.out:
        save(chosen.out, "cold_start", rows)


if __name__ == "__main__":
    main()

"""Measure a study, and write its results.json and its tables and picture in docs/results.

Finished runs are kept, so the same command continues after Ctrl-C. After a change of the code,
give another --out.
"""

import argparse
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from p2pftl.core.utils.resources import tune_own_process
from p2pftl.errors import P2pftlError
from studies.measure import copy_scenarios, run_experiment
from studies.pages import PAGES, write_pages
from studies.study import NAMES, load_study, write_results

REPEATS = 5


def measure_study(name: str, data: Path, out: Path) -> None:
    study = load_study(name)
    scenarios = copy_scenarios(name, data, out)
    results = dict(study.measure(scenarios, out, REPEATS))
    for key, experiment in study.experiments.items():
        print(f"{name}: {key}", flush=True)
        results[key] = run_experiment(experiment, scenarios, out / key)
    write_results(name, results)
    for picture in study.pictures:
        shutil.copy(out / picture, PAGES)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m studies", description=__doc__)
    add = parser.add_argument
    add("name", choices=NAMES)
    add("--data", type=Path, default=os.environ.get("P2PFTL_DATA"), help="default: $P2PFTL_DATA")
    add("--out", type=Path, default="runs/studies", help="for the runs; default: %(default)s")
    add("--pages-only", action="store_true", help="run nothing; use the results file as it is")
    given = parser.parse_args(arguments)
    if not (given.pages_only or (given.data and given.data.is_dir())):
        parser.error("--data or $P2PFTL_DATA must be the folder that docs/results/index.md lists")
    try:
        if not given.pages_only:
            measure_study(given.name, given.data, given.out / given.name)
    except P2pftlError as error:
        print(error, file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    write_pages(given.name)
    print(f"page {PAGES / given.name}.md")
    return 0


if __name__ == "__main__":
    tune_own_process()
    sys.exit(main())

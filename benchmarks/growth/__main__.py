"""Measure how cost grows with many twins, a large model and several threads.

python -m benchmarks.growth [--base REVISION] [--cases NAME ...] [--repeat 3] [--twins 16 64 ...]
[--environments DIR] [--plot FILE.svg] [--out FILE.json]

Each case runs p2pftl and its reference in turns, on the project of `benchmarks.growth.project`.
Flower gets an environment of its own; see `benchmarks.peers`. Wall times need idle cores.

The case `twins` measures the CPU time of a round against the number of twins. A round lasts from
the first training in it to the first in the next. The first round and the last do not count.
"""

import argparse
import compileall
import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from benchmarks.growth.plot import plot_cost
from benchmarks.growth.project import Job
from benchmarks.guard import install_checkout
from benchmarks.peers.__main__ import confine_peer, prepare_environment
from benchmarks.results import ROOT, environment, print_medians, save
from benchmarks.watch import watch

FIGURES = {"round": "a round", "round_cpu": "CPU of a round", "run": "the whole run"}
REFERENCES = {
    "flower": "Flower",
    "plain": "a plain script",
    "base": "the base",
    "ours": "one thread",
}
# Seconds between samples of CPU time. Sampling costs time itself, so only Flower's CPU needs many.
RARELY = 5.0
OFTEN = 0.1
TWINS = "twins"


@dataclass(frozen=True)
class Case:
    """A job for p2pftl, and the contender that it is compared with.

    Attributes:
        reference: a key of `REFERENCES`. It runs the same job, but with one thread.
        figures: keys of `FIGURES`
    """

    title: str
    job: Job
    reference: str
    figures: tuple[str, ...]


CASES = {
    "ray10": Case("10 clients on Ray", Job(10, 5, executor="ray"), "flower", ("run",)),
    "ray100": Case("100 clients on Ray", Job(100, 5, executor="ray"), "flower", ("round",)),
    "sampled": Case(
        "1,000 clients, 1 % sampled", Job(1000, 4, fraction=0.01), "flower", ("round_cpu", "run")
    ),
    "large": Case(
        "8 twins of 100 MB", Job(8, 4, "wide", skips_last_round=True), "plain", ("round",)
    ),
    "gossip": Case(
        "`gossip` with 64 twins",
        Job(64, 4, method="gossip", skips_last_round=True),
        "base",
        ("round_cpu",),
    ),
    "threads": Case(
        "3 twins with a deep network, two threads",
        Job(3, 5, "deep", threads=2, skips_last_round=True),
        "ours",
        ("round",),
    ),
}


@dataclass
class Contenders:
    """Runs jobs with each contender, which is installed when it is first needed.

    Attributes:
        folder: an empty folder for installations and runs
        environments: the folder for Flower's environment
        base: revision or checkout of the contender "base"
    """

    folder: Path
    environments: Path
    base: str = ""

    @cached_property
    def _flower_python(self) -> str:
        return str(prepare_environment("flower", self.environments))

    @cached_property
    def _base_packages(self) -> Path:
        return install_checkout(self.base, self.folder)[1]

    def measure(self, name: str, job: Job, *, needs_cpu: bool) -> dict[str, float]:
        """Run a job with a contender of `REFERENCES`, and return its `FIGURES` in seconds."""
        python = self._flower_python if name == "flower" else sys.executable
        paths = [self._base_packages, ROOT] if name == "base" else [ROOT]
        module = "ours" if name == "base" else name
        has_processes = name == "flower" or job.executor == "ray"
        with tempfile.TemporaryDirectory(dir=self.folder) as home:
            marks = Path(home, "marks")
            argument = json.dumps(asdict(replace(job, marks=str(marks))))
            variables: dict[str, Any] = {"PYTHONPATH": ":".join(map(str, paths))}
            variables |= confine_peer(Path(home))  # an older revision needs it too
            seen = watch(
                [python, "-m", f"benchmarks.growth.{module}", argument],
                folder=Path(home),
                every=OFTEN if needs_cpu and has_processes else RARELY,
                **variables,
            )
            starts = read_round_starts(marks.read_text())
        first, first_cpu = starts[2]
        last, last_cpu = starts[job.rounds]
        cpu = seen.cpu(first, last) if has_processes else last_cpu - first_cpu
        rounds = job.rounds - 2
        run = seen.ended - seen.started
        return {"round": (last - first) / rounds, "round_cpu": cpu / rounds, "run": run}


def read_round_starts(marks: str) -> dict[int, tuple[float, float]]:
    """Return the wall time and the CPU time of the first training in each round; see `Job`."""
    starts: dict[int, tuple[float, float]] = {}
    for line in marks.splitlines():
        round, wall, cpu = line.split()
        mark = float(wall), float(cpu)
        starts[int(round)] = min(mark, starts.get(int(round), mark))
    return starts


def measure_case(case: Case, contenders: Contenders, repeat: int) -> Iterator[dict[str, Any]]:
    """Run p2pftl and the reference in turns, and yield a row for each figure."""
    needs_cpu = "round_cpu" in case.figures
    ours = []
    theirs = []
    for _ in range(repeat):
        ours.append(contenders.measure("ours", case.job, needs_cpu=needs_cpu))
        job = replace(case.job, threads=1)
        theirs.append(contenders.measure(case.reference, job, needs_cpu=needs_cpu))
    for figure in case.figures:
        yield {
            "case": case.title,
            "figure": FIGURES[figure],
            "against": REFERENCES[case.reference],
            "ours_s": [one[figure] for one in ours],
            "theirs_s": [one[figure] for one in theirs],
            "ratio": [a[figure] / b[figure] for a, b in zip(ours, theirs, strict=True)],
        }


def measure_twins(
    counts: Sequence[int], contenders: Contenders, repeat: int
) -> Iterator[dict[str, Any]]:
    """Yield the CPU time of a round for each method and number of twins."""
    for method in ("gossip", "fedavg"):
        for count in counts:
            job = Job(count, 3, method=method, skips_last_round=True)
            runs = [contenders.measure("ours", job, needs_cpu=True) for _ in range(repeat)]
            seconds = [one["round_cpu"] for one in runs]
            yield {"bench": "growth_twins", "method": method, "twins": count, "cpu_s": seconds}


def main() -> None:
    """Print each row, and write the results and the plot."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--base", default="", help="revision or checkout, for the case gossip")
    options.add_argument("--cases", nargs="+", choices=[*CASES, TWINS], default=[*CASES, TWINS])
    options.add_argument("--repeat", type=int, default=3)
    options.add_argument("--twins", type=int, nargs="+", default=[16, 64, 256, 1024])
    options.add_argument("--environments", type=Path, help="keep Flower's environment here")
    options.add_argument("--plot", type=Path, help="file for the plot of the case twins")
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    if "gossip" in chosen.cases and not chosen.base:
        options.error("the case gossip needs --base")
    if chosen.plot and TWINS not in chosen.cases:
        options.error("--plot needs the case twins")
    # pip compiles Flower and the base. With PYTHONDONTWRITEBYTECODE, nothing compiles a checkout.
    compileall.compile_dir(ROOT / "p2pftl", quiet=1)
    taken = environment()
    rows = []
    with tempfile.TemporaryDirectory() as name:
        contenders = Contenders(Path(name), chosen.environments or Path(name), chosen.base)
        for case in chosen.cases:
            if case == TWINS:
                measured = measure_twins(chosen.twins, contenders, chosen.repeat)
            else:
                measured = measure_case(CASES[case], contenders, chosen.repeat)
            for row in measured:
                print_medians(row)
                rows.append(row)
                if chosen.out:  # after each row, because the whole takes long
                    save(chosen.out, "growth", rows, taken)
    if chosen.plot:
        plot_cost([row for row in rows if "twins" in row], chosen.plot)


if __name__ == "__main__":
    main()

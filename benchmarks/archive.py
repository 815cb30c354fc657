"""Measure reading a DICOM archive: the first run, a second plan, and memory.

The floor reads every file once with pydicom, on one core, and resamples it to 224 pixels. All times
are wall times of whole commands, which alternate. A folder holds CLASS/PATIENT/*.dcm.

first run: with an empty cache until training starts, less that time on two slices a patient.
second plan: `p2pftl plan` after that run.
memory: the peak of what no file backs, in a first run on --larger and on FOLDER.

python -m benchmarks.archive FOLDER [--larger FOLDER] [--repeat 3] [--executor ray] [--out FILE]
"""

import argparse
import shutil
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from benchmarks.results import print_medians, save
from benchmarks.watch import Watched, watch
from p2pftl.core.events import TrainingStarted
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events

SIDE = 224  # pixels
FLOOR = f"""
import sys, pathlib, numpy as np, pydicom, PIL.Image as Image
for path in pathlib.Path(sys.argv[1]).rglob("*.dcm"):
    ds = pydicom.dcmread(path)
    hu = ds.pixel_array.astype(np.float32) * float(ds.RescaleSlope) + float(ds.RescaleIntercept)
    np.asarray(Image.fromarray(hu).resize(({SIDE}, {SIDE}), Image.BILINEAR))
"""


@dataclass(frozen=True)
class Archive:
    """Commands on the folder `data`; scenario, cache and run lie in `work`."""

    data: Path
    work: Path
    executor: str

    def call(self, command: str, *options: str, memory: bool = False) -> Watched:
        """Run a command of p2pftl on a scenario of two twins and one round of two steps."""
        patients = (path.relative_to(self.data) for path in sorted(self.data.glob("*/*")))
        table = self.work / "labels.csv"
        file = self.work / "archive.yaml"
        table.write_text("file,label\n" + "".join(f"{path},{path.parent}\n" for path in patients))
        scenario = {
            "seed": 1,
            "rounds": 1,
            "topology": {"use": "line", "twins": 2},
            "data": {"use": "dicom", "path": str(self.data), "manifest": str(table), "size": SIDE},
            "training": {"batch": 8, "steps": 2},
        }
        file.write_text(yaml.safe_dump(scenario))
        return watch(
            [sys.executable, "-m", "p2pftl", command, str(file), *options],
            awaited=self.work / "run" / EVENTS_FILE,
            memory=memory,
            P2PFTL_CACHE=str(self.work / "cache"),
        )

    def run_first(self, *, memory: bool = False) -> Watched:
        """Run with an empty cache."""
        for name in ("cache", "run"):
            shutil.rmtree(self.work / name, ignore_errors=True)
        options = "--executor", self.executor, "--out", str(self.work / "run")
        return self.call("run", *options, memory=memory)

    def time_first_run(self) -> float:
        """Return the seconds until all twins have read their images and train."""
        seen = self.run_first()
        events = read_events(self.work / "run" / EVENTS_FILE)
        start = max(wall for wall, event in events if isinstance(event, TrainingStarted))
        return seen.appeared - seen.started + start


def copy_few_slices(data: Path, target: Path) -> Path:
    """Copy two slices of five patients of each class."""
    for patient in (path for label in data.iterdir() for path in sorted(label.iterdir())[:5]):
        (folder := target / patient.relative_to(data)).mkdir(parents=True)
        for file in sorted(patient.iterdir())[:2]:
            shutil.copy(file, folder)
    return target


def measure(chosen: argparse.Namespace, work: Path) -> Iterator[dict[str, Any]]:
    """Yield a row for each case."""
    archive = Archive(chosen.folder.absolute(), work, chosen.executor)
    empty = Archive(copy_few_slices(archive.data, work / "few"), work, chosen.executor)
    floors = []
    firsts = []
    plans = []
    for _ in range(chosen.repeat):
        floor = watch([sys.executable, "-c", FLOOR, str(archive.data)])
        floors.append(floor.ended - floor.started)
        start = empty.time_first_run()
        firsts.append(archive.time_first_run() - start)
        plan = archive.call("plan")
        plans.append(plan.ended - plan.started)
    if chosen.repeat:
        yield _compare("first run less an empty start / floor, s", firsts, floors)
        yield _compare("second plan / floor, s", plans, floors)
    if chosen.larger:
        larger = Archive(chosen.larger.absolute(), work, chosen.executor)
        many, few = (one.run_first(memory=True).anonymous / 1e9 for one in (larger, archive))
        yield _compare("memory without a file, larger archive / archive, GB", [many], [few])


def _compare(case: str, measured: list[float], reference: list[float]) -> dict[str, Any]:
    ratio = [own / other for own, other in zip(measured, reference, strict=True)]
    return {"case": case, "measured": measured, "reference": reference, "ratio": ratio}


def main() -> None:
    """Print the medians and, if asked, write the figures as JSON."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("folder", type=Path)
    options.add_argument("--larger", type=Path, help="the same with more slices")
    options.add_argument("--repeat", type=int, default=3)
    options.add_argument("--executor", choices=("local", "ray"), default="ray")
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as name:
        for row in measure(chosen, Path(name)):
            rows.append(row)
            print_medians(row)
    if chosen.out:
        save(chosen.out, "archive", rows)


if __name__ == "__main__":
    main()

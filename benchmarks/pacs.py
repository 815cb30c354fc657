"""Measure a node that receives synthetic studies, with the model of examples/hospital.

answer    from the last of 300 slices of 512 x 512 to the answer in the PACS, less the quiet time,
          against `p2pftl predict` and against a prediction in a process that has the model loaded
memory    private memory of the node while it receives, learns and answers 1,000 small studies
long      the same for 25, and then for 100 studies of 300 small slices
pull      `p2pftl site pull` of 12 large series from Orthanc, with no node running, against DCMTK's
          movescu into storescp plus reading the files once, by p2pftl and by bare pydicom

python -m benchmarks.pacs answer|memory|long|pull [--executor ray|local] [--quiet-seconds 5]
[--studies 1000] [--out FILE.json]
"""

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from pydicom import dcmread
from pydicom.dataset import Dataset

from benchmarks.results import save
from examples.hospital.network import HOST, end_process, is_listening, send_until_stored, wait_until
from examples.hospital.pacs import TITLE, BuiltInPacs, OrthancPacs
from examples.hospital.scanners import SimulatedCt
from examples.hospital.sites import HospitalSite, federate, run_command
from p2pftl.data.dicom.folder import FolderReader
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.hospital.pacs.model_files import locate_model
from p2pftl.scanner.synthetic.dicom_write import make_uid

STATION = "CT01"
SLICES = 300
SIDE = 512
REPEATS = 3
STUDIES = 1000
STEP = 100
PULLED_STUDIES = 12
LONG_STUDIES = 100
LONG_STEP = 25
PATIENCE_S = 4 * 3600.0  # on a busy machine, 30,000 slices can take over an hour
Row = dict[str, Any]


@dataclass
class RunningSite:
    """A site whose node runs, its PACS, and the labels of the small studies so far."""

    site: HospitalSite
    pacs: BuiltInPacs
    quiet_seconds: float
    labels: dict[str, str] = field(default_factory=dict)

    def add_studies(self, count: int, *, are_long: bool = False) -> None:
        """Send studies and their labels; wait until they are learnt and answered."""
        scanner = SimulatedCt(STATION)
        first = len(self.labels)
        studies = [scanner.scan_patient(first + k, datetime.now(UTC)) for k in range(count)]
        for number, study in enumerate(studies if are_long else (), first):
            self.send(repeat_slice(study.objects[0], scanner, number))
        if not are_long:
            self.send([data for study in studies for data in study.objects])
        self.labels |= {study.uid: study.label for study in studies}
        self.wait("the studies", lambda site: site.studies.waiting == count)
        models = len(self.site.read_overview().twins[self.site.twin].models)
        self.site.write_labels(self.labels)
        self.wait("a model", lambda site: len(site.twins[self.site.twin].models) > models)
        self.wait("the answers", lambda site: site.answers.states["sent"] == len(self.labels))

    def send(self, objects: list[Dataset]) -> None:
        send_until_stored(objects, TITLE, self.site.address, PATIENCE_S)

    def wait(self, what: str, holds: Callable[[Any], object]) -> None:
        def has_happened() -> object:
            self.site.check_node()
            return holds(self.site.read_overview())

        wait_until(has_happened, what, PATIENCE_S)


def make_large_series(number: int) -> list[Dataset]:
    """Return a series of `SLICES` slices of `SIDE` pixels."""
    scanner = SimulatedCt(STATION, size=SIDE, slices=1)
    image = scanner.scan_patient(STUDIES + number, datetime.now(UTC)).objects[0]
    return repeat_slice(image, scanner, number)


def repeat_slice(image: Dataset, scanner: SimulatedCt, number: int) -> list[Dataset]:
    """Return `SLICES` copies of one slice, each at its own place and with its own noise."""
    series: list[Dataset] = [deepcopy(image) for _ in range(SLICES)]
    generator = np.random.default_rng(number)
    pixels = np.frombuffer(image.PixelData, "<u2")
    for k, data in enumerate(series):
        data.PixelData = (pixels + generator.integers(0, 8, len(pixels), np.uint16)).tobytes()
        data.SOPInstanceUID = data.file_meta.MediaStorageSOPInstanceUID = make_uid(number, k)
        data.InstanceNumber, data.SliceLocation = k + 1, -k * scanner.settings.slice_mm
        data.ImagePositionPatient[2] = data.SliceLocation
    return series


def has_objects(study: Path) -> bool:
    return any(study.glob("*/*.dcm"))


def time_call(function: Callable[..., object], *arguments: object) -> float:
    began = time.monotonic()
    function(*arguments)
    return time.monotonic() - began


def measure_answer(running: RunningSite) -> Iterator[Row]:
    running.add_studies(40)
    site = running.site
    serving = site.read_overview().twins[site.twin].serving
    file = locate_model(site.folder / "pacs" / "models", site.twin, serving)
    model = load_model(file)
    for number in range(REPEATS):
        series = make_large_series(number)
        folder = site.home / f"series-{number}"
        study = running.pacs.folder / series[0].StudyInstanceUID
        sending = time_call(running.send, series)
        last_slice = time.time()
        wait_until(partial(has_objects, study), "the answer")
        (stored,) = study.glob("*/*.dcm")
        answer = stored.stat().st_mtime - last_slice - running.quiet_seconds
        folder.mkdir()
        for k, data in enumerate(series):
            data.save_as(folder / f"{k}.dcm", enforce_file_format=True)
        options = "--by=series", f"--out={folder}.csv"
        command = time_call(run_command, site.home, "predict", file, folder, *options)
        if not number:
            predict_files(model, [folder], folder)
        warm = time_call(predict_files, model, [folder], folder, "series")
        figures = {
            "sending_seconds": sending,
            "answer_seconds": answer,
            "command_seconds": command,
            "warm_seconds": warm,
            "answer_to_command": answer / command,
            "answer_to_warm": answer / warm,
        }
        yield {"series": number + 1} | {key: round(value, 2) for key, value in figures.items()}


def read_private_megabytes(process: psutil.Process) -> float:
    """Leave out mapped files: Linux drops their pages at any time, which would hide a leak."""
    memory = process.memory_full_info()
    return float(memory.rss - memory.shared + memory.swap) / 1e6


def measure_memory(running: RunningSite, studies: int, *, are_long: bool) -> Iterator[Row]:
    assert running.site.process is not None
    node = psutil.Process(running.site.process.pid)
    first = 0.0
    while len(running.labels) < studies:
        step = STEP if not are_long else studies if running.labels else LONG_STEP
        count = min(step, studies - len(running.labels))
        seconds = time_call(partial(running.add_studies, count, are_long=are_long))
        megabytes: dict[str, float] = {}
        for process in (node, *node.children(recursive=True)):
            with suppress(psutil.Error):
                name = "node" if process == node else "others"
                name = "actors" if process.name().startswith("ray::") else name
                megabytes[name] = megabytes.get(name, 0.0) + read_private_megabytes(process)
        figures = {f"{name}_megabytes": round(size, 1) for name, size in megabytes.items()}
        first = first or sum(megabytes.values())
        figures["total_to_first"] = round(sum(megabytes.values()) / first, 3)
        yield {"studies": len(running.labels), "seconds": round(seconds, 1), **figures}


def find_dcmtk(name: str) -> str:
    """Return a program of DCMTK; pynetdicom installs scripts of the same names."""
    found = filter(None, (shutil.which(name, path=folder) for folder in os.get_exec_path()))
    return next(path for path in found if Path(path).read_bytes()[:2] != b"#!")


def time_movescu(pacs: OrthancPacs, studies: list[str], folder: Path) -> float:
    environ = os.environ | {"TCP_NODELAY": "1"}
    node = pacs.node
    folder.mkdir()
    command = [find_dcmtk("storescp"), "-aet", node.title, "-od", str(folder), str(node.port)]
    receiver = subprocess.Popen(command, env=environ, stderr=subprocess.DEVNULL, process_group=0)
    try:
        wait_until(partial(is_listening, node.port), "storescp")
        move = [find_dcmtk("movescu"), "-S", "-aet", node.title, "-aec", TITLE]
        move += [HOST, str(pacs.address.port), "-k", "QueryRetrieveLevel=STUDY", "-k"]
        began = time.monotonic()
        for study in studies:
            subprocess.run([*move, f"StudyInstanceUID={study}"], env=environ, check=True)
        return time.monotonic() - began
    finally:
        end_process(receiver)


def read_by_p2pftl(folder: Path) -> None:
    """Read headers and pixels as the data source dicom does at its first use of a folder."""
    reader = FolderReader()
    reader.check_pixels(reader.read_headers(reader.list_dicom_files(str(folder), None)), 64)


def read_by_pydicom(folder: Path) -> None:
    for file in folder.iterdir():
        dcmread(file).pixel_array.sum()


def measure_pull(folder: Path, count: int) -> Iterator[Row]:
    site = HospitalSite(folder / "north", "ct-01", STATION)
    studies = []
    site.create(answers=None)
    site.check(federate([site], "topology.twins=1"))
    with OrthancPacs(folder / "pacs", [], site.address) as pacs:
        for number in range(count):
            send_until_stored(series := make_large_series(number), site.address.title, pacs.address)
            studies.append(series[0].StudyInstanceUID)
        (site.home / "cohort.csv").write_text("\n".join(["StudyInstanceUID", *studies]))
        for protocol, at in {"C-MOVE": str(pacs.address), "DICOMweb": pacs.web_url}.items():
            site.set_archive(at)
            moving = time_movescu(pacs, studies, moved := folder / "moved")
            reading = time_call(read_by_p2pftl, moved)
            bare = time_call(read_by_pydicom, moved)
            pulling = time_call(run_command, site.home, "site", "pull", "cohort.csv", "--rate=inf")
            copies = [*site.folder.glob("pacs/studies/*/*/*.dcm")]
            assert len(copies) == len(os.listdir(moved)) == count * SLICES
            figures = {
                "pull_seconds": pulling,
                "movescu_seconds": moving,
                "reading_seconds": reading,
                "pydicom_seconds": bare,
                "pull_to_movescu_and_reading": pulling / (moving + reading),
                "pull_to_movescu_and_pydicom": pulling / (moving + bare),
            }
            yield {"protocol": protocol} | {key: round(value, 2) for key, value in figures.items()}
            shutil.rmtree(moved)
            shutil.rmtree(site.folder / "pacs")


def measure_node(folder: Path, options: argparse.Namespace) -> Iterator[Row]:
    site = HospitalSite(folder / "north", "ct-01", STATION)
    with BuiltInPacs(folder / "pacs", [], site.address) as pacs:
        site.create(answers=pacs.address, quiet_seconds=options.quiet_seconds)
        with site.run_node(federate([site], "topology.twins=1"), options.executor):
            running = RunningSite(site, pacs, options.quiet_seconds)
            if options.benchmark == "answer":
                yield from measure_answer(running)
            else:
                are_long = options.benchmark == "long"
                studies = options.studies or (LONG_STUDIES if are_long else STUDIES)
                yield from measure_memory(running, studies, are_long=are_long)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("benchmark", choices=("answer", "memory", "long", "pull"))
    parser.add_argument("--executor", choices=("ray", "local"), default="ray")
    parser.add_argument("--quiet-seconds", type=float, default=5.0)
    parser.add_argument("--studies", type=int, help="how many are sent or fetched")
    parser.add_argument("--out", type=Path)
    parser.add_argument("--keep", type=Path, help="empty folder for the site and its PACS")
    options = parser.parse_args()
    rows = []
    with ExitStack() as stack:
        folder = (
            options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        ).absolute()
        if options.benchmark == "pull":
            measurements = measure_pull(folder, options.studies or PULLED_STUDIES)
        else:
            measurements = measure_node(folder, options)
        for row in measurements:
            print(json.dumps(row), flush=True)
            rows.append(row)
    if options.out:
        save(options.out, f"pacs_{options.benchmark}", rows)


if __name__ == "__main__":
    main()

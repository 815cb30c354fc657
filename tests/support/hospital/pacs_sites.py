"""A site of examples/hospital whose node is watched by `tap`."""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from pydicom.dataset import Dataset
from pydicom.pixels import apply_modality_lut

from examples.hospital.network import wait_until
from examples.hospital.pacs import Pacs
from examples.hospital.scanners import SimulatedCt, Study
from examples.hospital.sites import HospitalSite
from p2pftl.hospital.consortium.experiments import select_experiment
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.pacs.overview import StudyCounts
from tests.support.hospital.tap import hash_image
from tests.support.waiting import PATIENCE

ALONE = "topology.twins=1"
# The site's random key splits the patients. So many are held out that both classes always are.
HELD_OUT = "data.test=0.2", "data.validation=0.5"


@dataclass
class WatchedSite(HospitalSite):
    def wait(self, what: str, holds: Callable[[], object]) -> None:
        """Wait for a condition while the node runs."""

        def has_happened() -> object:
            self.check_node()
            return holds()

        wait_until(has_happened, what, PATIENCE)

    def count_studies(self) -> StudyCounts:
        return self.read_overview().studies

    def count_used(self) -> int:
        studies = self.count_studies()
        return studies.learnt + studies.validation + studies.test

    def count_sent(self) -> int:
        return self.read_overview().answers.states["sent"]

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        with closing(select_experiment(open_site(self.folder)).open_store()) as store:
            return [*map(tuple, store.query(sql))]


@dataclass(frozen=True)
class Tap:
    """What `tap` has seen in all processes."""

    folder: Path

    def list_learnt(self) -> list[tuple[int, Counter[str]]]:
        """Return round and images of each time that a twin has learnt, by round."""
        found = [(round, Counter(images)) for round, images in self._read("learnt")]
        return sorted(found, key=lambda one: (one[0], one[1].total()))

    def get_held_out(self, part: str) -> set[str]:
        """Return the images that were ever read for "validation" or "test"."""
        return {image for images in self._read(part) for image in images}

    def _read(self, suffix: str) -> list[Any]:
        return [json.loads(file.read_text()) for file in self.folder.glob(f"*.{suffix}")]


def scan_patients(station: str, count: int) -> list[Study]:
    scanner, start = SimulatedCt(station), datetime.now(UTC) - timedelta(days=1)
    return [scanner.scan_patient(k, start + timedelta(minutes=k)) for k in range(count)]


def get_labels(studies: Iterable[Study]) -> dict[str, str]:
    return {study.uid: study.label for study in studies}


def hash_images(studies: Iterable[Study]) -> set[str]:
    slices = (data for study in studies for data in study.objects if data.Modality == "CT")
    return {hash_image(apply_modality_lut(data.pixel_array, data)) for data in slices}


def fetch_answers(pacs: Pacs, sent: Sequence[Dataset]) -> list[Dataset]:
    """Return what the PACS holds in the study of some objects, in other series than theirs."""
    study, own = sent[0].StudyInstanceUID, {data.SeriesInstanceUID for data in sent}
    others = pacs.list_series(study).keys() - own
    return [data for series in others for data in pacs.read_series(study, series)]

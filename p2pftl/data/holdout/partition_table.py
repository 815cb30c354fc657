"""Write the partition of a data set as a CSV table, and read such a table back.

The table has one line per image::

    file,index,label,patient,twin,split
    ill/17.png,0,ill,p0017,ct-01,train

`file` is relative to the folder that contains all images, so the table stays valid when the data
move. `index` is the frame or row in the file. An .npz archive counts the rows of each of its parts
from 0, so the part is appended to the file name, as in `data.npz:train`.
"""

import csv
import io
import os
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cells import normalize_category
from p2pftl.data.cohort import Catalogue, PatientSplit, Sample, Shard
from p2pftl.data.split import Patients
from p2pftl.data.tables import read_table

COLUMNS = ("file", "index", "label", "patient", "twin", "split")
UNUSED = "unused"
_PARTS = ("train", "val", "test", UNUSED)


class _Line(NamedTuple):
    number: int
    label: str
    twin: str
    part: str


@dataclass(frozen=True)
class PartitionTable(PatientSplit):
    """A fixed partition from a CSV table, such as the one that `p2pftl plan --partition` writes.

    The table also fixes the test and validation sets, unless `data.folds` is set.

    Attributes:
        path: the table, with a line for every image and the columns `file`, `twin` and `split`
            (train, val, test or unused). Files that hold several images also need `index`.
    """

    path: str

    def assign_patients(
        self, patients: Patients, twins: Sequence[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        """Assign patients to twins as the partition table lists them, for cross-validation.

        Raises:
            DataError: E306 or E334 if the table does not fit the data, or has unused images
        """
        lines = self._read_lines([one for own in patients.values() for one in own], twins)
        unused = [line.number for line in lines.values() if line.part == UNUSED]
        self._refuse_lines(unused, "folds use every image, but the split is unused", "omit folds")
        assigned: dict[str, list[str]] = {twin: [] for twin in twins}
        for key, samples in patients.items():
            assigned[lines[samples[0]].twin].append(key)
        return assigned

    def read_shards(
        self,
        catalogue: Catalogue,
        patients: Patients,
        twins: Sequence[str],
        left_out: Sequence[str],
    ) -> dict[str, Shard]:
        """Read each site's training, validation and test sets from the partition table.

        There is one shard for each twin and each left-out site, exactly as the table lists it.

        Raises:
            DataError: E306 if the table divides a patient, E334 if it does not fit the data
        """
        samples = [sample for own in patients.values() for sample in own]
        lines = self._read_lines(samples, (*twins, *left_out))
        relabelled = []
        for sample, line in lines.items():
            expected = normalize_category(_name_label(catalogue, sample, line.twin))
            if line.label and normalize_category(line.label) != expected:
                relabelled.append(line.number)
        fix = "use the table's data (if synthetic, its data.seed), or remove the column label"
        self._refuse_lines(relabelled, "the label differs from that in the data", fix)

        parts: dict[tuple[str, str], list[Sample]] = defaultdict(list)
        common_test = []
        for sample, line in lines.items():
            if line.twin in left_out and line.part != UNUSED:
                parts[line.twin, "test"].append(sample)
                continue
            parts[line.twin, line.part].append(sample)
            if line.part == "test":
                common_test.append(sample)
        test = tuple(common_test)
        shards = {}
        for site in (*twins, *left_out):
            train, validation, own_test = (tuple(parts[site, part]) for part in _PARTS[:3])
            shards[site] = Shard(
                train, validation, own_test if site in left_out else test, own_test
            )
        return shards

    def read_places(self, samples: Sequence[Sample]) -> dict[Sample, tuple[str, str]]:
        """Return the twin and the split of each sample that is used, or raise E334."""
        lines = self._match_lines(samples).items()
        return {sample: (line.twin, line.part) for sample, line in lines if line.part != UNUSED}

    def _read_lines(self, samples: Sequence[Sample], twins: Sequence[str]) -> dict[Sample, _Line]:
        lines = self._match_lines(samples)
        self._check_assignments(lines, twins)
        return {sample: lines[sample] for sample in samples}

    def _match_lines(self, samples: Sequence[Sample]) -> dict[Sample, _Line]:
        """Find each sample's line in the partition table, and check that table and data match."""
        table = read_table(self.path)
        table.require_columns(("file", "twin", "split"), ",".join(COLUMNS))
        files = _name_files(samples)
        unlisted = {(files[sample], str(sample.index)): sample for sample in samples}
        lines = {}
        unknown = []
        for number, cells in table.lines:
            if sample := unlisted.pop((cells["file"], cells.get("index") or "0"), None):
                lines[sample] = _Line(number, cells.get("label", ""), cells["twin"], cells["split"])
            else:
                unknown.append(number)
        fix = "name each image once, as p2pftl plan --partition does"
        self._refuse_lines(unknown, "the image is repeated or not in the data", fix)
        if unlisted:
            problem = f"the table has no line for {format_count(len(unlisted), 'image')}"
            fix = "add a line for each; the split unused leaves an image out"
            raise DataError(codes.INVALID_MANIFEST, problem, where=self.path, fix=fix)
        return lines

    def _check_assignments(self, lines: Mapping[Sample, _Line], twins: Sequence[str]) -> None:
        used = {sample: line for sample, line in lines.items() if line.part != UNUSED}
        invalid = [line.number for line in used.values() if line.part not in _PARTS]
        self._refuse_lines(invalid, "the split is unknown", f"use {', '.join(_PARTS)}")
        strangers = [line.number for line in used.values() if line.twin not in twins]
        fix = "list the table's twins in topology.names or data.left_out_sites"
        self._refuse_lines(strangers, "the twin is not in the scenario", fix)
        places: dict[str, tuple[str, str]] = {}
        divided = []
        for sample, line in used.items():
            place = (line.twin, line.part)
            if places.setdefault(sample.patient, place) != place:
                divided.append(line.number)
        problem = "the twin or split differs from an earlier line of the same patient"
        fix = "keep the images of a patient together"
        self._refuse_lines(divided, problem, fix, codes.PATIENT_IDENTITY)

    def _refuse_lines(
        self, numbers: Collection[int], problem: str, fix: str, code: str = codes.INVALID_MANIFEST
    ) -> None:
        if numbers:
            problem += f" ({format_count(len(numbers), 'line')})"
            raise DataError(code, problem, where=f"{self.path}:{min(numbers)}", fix=fix)


def format_partition(catalogue: Catalogue, shards: Mapping[str, Shard]) -> str:
    """Format a CSV table that lists the twin and the split of every image in the data set."""
    places: dict[Sample, tuple[str, str]] = {}
    for twin, shard in shards.items():
        places |= dict.fromkeys(shard.train, (twin, "train"))
        places |= dict.fromkeys(shard.validation, (twin, "val"))
        places |= dict.fromkeys(shard.own_test, (twin, "test"))
    files = _name_files(catalogue.samples)
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(COLUMNS)
    for sample in catalogue.samples:
        twin, part = places.get(sample, ("", UNUSED))
        label = _name_label(catalogue, sample, twin)
        writer.writerow((files[sample], sample.index, label, sample.patient, twin, part))
    return text.getvalue()


def _name_label(catalogue: Catalogue, sample: Sample, twin: str) -> str:
    """Return a sample's class name for the partition table.

    A sample that has target values instead of a class gets "".
    """
    if sample.targets:
        return ""
    return catalogue.classes_by_twin.get(twin, catalogue.classes)[sample.label]


def _name_files(samples: Iterable[Sample]) -> dict[Sample, str]:
    """Return each sample's value for the column `file` of the partition table."""
    locations = {sample: sample.location for sample in samples}
    folders = {os.path.dirname(file) for file, _, _ in locations.values() if os.path.isabs(file)}
    root = os.path.join(os.path.commonpath(list(folders)), "") if folders else ""
    names = {}
    for sample, (file, _, archive_part) in locations.items():
        names[sample] = file.removeprefix(root)
        if archive_part:
            names[sample] += f":{archive_part}"
    return names

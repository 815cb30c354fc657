"""Read the same images again and again with other scan settings, with or without labels."""

import os
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from p2pftl.core.errors import DataError
from p2pftl.data.archives import is_folder
from p2pftl.data.bags import Bags, Rows, encode_keys_as_integers
from p2pftl.data.cohort import Cohort, stack_targets
from p2pftl.data.dicom.patient_ids import is_placeholder_id
from p2pftl.data.kernel_table import Kernel
from p2pftl.data.path_names import is_image
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.tables import TABLE_SUFFIXES
from p2pftl.experiments.inference.prediction import (
    BATCH,
    InputOrigin,
    choose_preprocessing,
    name_patient,
    read_input_batches,
)
from p2pftl.experiments.inference.series import choose_grouping_level, name_group
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.experiments.validation.evaluation import NOTE_ON_SPLITS
from p2pftl.experiments.validation.labelled_data import LabelledData, list_labelled_data
from p2pftl.importing.name_patterns import find_name_groups
from p2pftl.reporting.results.event_log import EVENTS_FILE
from p2pftl.scanner.synthetic.rescan import Rescan, attach_rescan, rescan_cohort
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT

_LABELLED_SUFFIXES = (".yaml", ".yml", ".npz", *TABLE_SUFFIXES)


@dataclass(frozen=True)
class Cases:
    """The images, series or studies for which a model makes one decision each.

    Attributes:
        bags: the images of each case, or None if each image is a case
        patients: patient number of each case, [cases]
        has_patients: False if images or folders stand in for unknown patients
        labels: true class of each case, [cases]; with several labels [cases, labels]; or None
    """

    bags: Bags | None
    patients: Rows
    has_patients: bool
    notes: Sequence[str]
    labels: npt.NDArray[Any] | None = None


class RescannableData(Protocol):
    """Images that can be read in batches, always in the same order."""

    is_synthetic: bool
    hu_window: tuple[float, float] | None

    def read(self, change: Rescan | None) -> Iterator[Cohort]:
        """Yield all images, rescanned with `change` unless it is None."""
        ...

    def list_cases(self) -> Cases:
        """Return the cases. Call this after the images were read once."""
        ...


def open_data(model: TrainedModel, path: Path, scratch: Path) -> RescannableData:
    """Open data as `evaluate` does or, if a folder or file has no labels, as `predict` does.

    Raises:
        P2pftlError: see `list_labelled_data`
    """
    is_described = path.suffix.lower() in _LABELLED_SUFFIXES or (path / EVENTS_FILE).is_file()
    if is_described or model.data.model.covariates or not path.exists():
        return _Labelled(list_labelled_data(model, path, scratch, ()))
    if not is_folder(path):
        return _Unlabelled(model, path)
    try:
        return _Labelled(list_labelled_data(model, path, scratch, ()))
    except DataError as error:
        return _Unlabelled(model, path, f"{error.code} {error.problem}")


class _Labelled:
    def __init__(self, data: LabelledData) -> None:
        source = data.source
        if isinstance(source, SyntheticCT):  # it has written DICOM files, with their settings
            data = replace(data, source=Dicom("", source.size, cache_folder=None))
        self._data = data
        self.is_synthetic = data.catalogue.synthetic
        self.hu_window = source.declared_scan.hu_window if source.declared_scan else None

    def read(self, change: Rescan | None) -> Iterator[Cohort]:
        data = self._data
        size = 1 if data.source.volume_slices else BATCH
        for start in range(0, len(data.samples), size):
            samples = data.samples[start : start + size]
            if change is None:
                yield data.read(samples)
            elif data.source.declared_scan is None:
                yield rescan_cohort(data.read(samples), change)
            else:
                yield data.read(attach_rescan(data.source, samples, change))

    def list_cases(self) -> Cases:
        data = self._data
        notes = [note for note in data.catalogue.notes if not note.startswith(NOTE_ON_SPLITS)]
        if data.selection:
            notes.append(f"the images are {data.selection}")
        if rescanned := sum(bool(sample.rescan) for sample in data.samples):
            notes.append(
                f"the run had rescanned {rescanned:,} images, and each change adds to that"
            )
        labels = data.labels if data.model.is_classifier else stack_targets(data.scored_samples)
        return Cases(data.bags, data.patients, data.catalogue.group == "patient", notes, labels)


class _Unlabelled:
    is_synthetic = False
    hu_window: tuple[float, float] | None = None

    def __init__(self, model: TrainedModel, path: Path, reason: str = "a single file") -> None:
        self._model = model
        self._path = path
        self._images = choose_preprocessing(model, [path])
        self._level = choose_grouping_level(model, self._images, None)
        self._notes = [f"all images are used, without labels ({reason})"]
        self._numbers: dict[str, int] = {}
        self._keys = array("q")  # for each image, the numbers of its case, series and patient
        self._has_patients = True

    def read(self, change: Rescan | None) -> Iterator[Cohort]:
        is_first = not self._keys
        notes = self._notes if is_first else []
        if change:
            named = {name: Kernel(group) for name, group in self._images.get("kernels", {}).items()}
            change = replace(change, kernels=named | dict(change.kernels))
        batches = read_input_batches([self._path], self._images, self._level, notes, change)
        for origins, cohort in batches:
            if is_first:
                for origin in origins:
                    self._record(origin)
            yield cohort

    def list_cases(self) -> Cases:
        keys, series, patients = (encode_keys_as_integers(self._keys[k::3]) for k in range(3))
        names = [*self._numbers]
        patient_keys = (names[number] for number in self._keys[2::3])
        paths = [os.path.relpath(key, self._path) for key in patient_keys if is_image(Path(key))]
        files = [{"file": path} for path in paths]
        if files and len(files) == len(patients) and (groups := find_name_groups(files)):
            patients = encode_keys_as_integers(groups)
        bags = None
        if self._level != "image" and (pooling := self._model.pooling):
            bags = Bags(self._model.label_unit, keys, series, pooling)
            patients = np.asarray(patients[bags.first_rows])
        return Cases(bags, patients, self._has_patients, self._notes)

    def _record(self, origin: InputOrigin) -> None:
        row = origin.row
        folder = name_group(row, "folder")["folder"]
        case = row["file"]
        if self._level != "image":
            case = "".join(name_group(row, self._level).values()) or folder
        if origin.header and not is_placeholder_id(origin.header.patient):
            patient = name_patient(origin.header)
        else:
            patient = row.get("study") or case
            self._has_patients = False
        for key in (case, row.get("series") or folder, patient):
            self._keys.append(self._numbers.setdefault(key, len(self._numbers)))

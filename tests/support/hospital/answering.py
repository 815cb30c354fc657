"""Tiny trained models, and a store whose index is filled by hand."""

import operator
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydicom import dcmread
from safetensors.numpy import load_file, save_file

from p2pftl.data.cohort import DataSource, Sample
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.hospital.pacs.model_files import hash_model, read_required_model_card
from p2pftl.hospital.pacs.models import ValidationScores, submit_candidate_model
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.learning.networks.model_file import encode_card
from p2pftl.reporting.results.chance import ChanceTestResult
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.data.ct_volume import PIXEL_MM, SLICE_MM, make_volume, write_nifti, write_series
from tests.support.data.imports import write_folder_table
from tests.support.experiments.trained_models import train
from tests.support.hospital.site_link import add_to_cohort

TWIN = "ct-01"


# These cases are slow because another model has to be trained.
VOLUME = slow("volume")
SEGMENTATION = slow("segmentation")


@dataclass(frozen=True)
class Trained:
    """A model file, and data that it can be scored on."""

    file: Path
    source: DataSource
    samples: Sequence[Sample]

    def change(self, folder: Path, scale: float = 1.0, **entries: Any) -> Trained:
        """Return a model with scaled parameters, or other entries in its card."""
        tensors = {name: np.asarray(one * scale) for name, one in load_file(self.file).items()}
        card = read_required_model_card(self.file) | {"answers": None} | entries
        file = folder / "federation" / "models" / self.file.name
        file.parent.mkdir(parents=True, exist_ok=True)
        save_file(tensors, file, encode_card(card, tensors))
        return Trained(file, self.source, self.samples)

    @property
    def hash(self) -> str:
        return hash_model(read_required_model_card(self.file))


def write_images(folder: Path, hu: Any = None, **tags: Any) -> list[Path]:
    """Write a series with other values in its headers; None removes an element."""
    files = write_series(folder, make_volume()[0] if hu is None else hu)
    with silence_pydicom():
        for file in files if tags else ():
            data = dcmread(file)
            for keyword, value in tags.items():
                data.pop(keyword, None) if value is None else setattr(data, keyword, value)
            data.save_as(file)
    return files


def train_model(kind: str, folder: Path, patients: int = 8, **changes: Any) -> Trained:
    """Train on some patients; the odd ones are brighter."""
    lines = ["file,label,mm,a,b"]
    for k in range(patients):
        hu, mask = make_volume(k)
        lines.append(f"d/{k},{('clear', 'Läsion' if kind == 'volume' else 'lesion')[k % 2]}")
        lines[-1] += f",{100 + k},{k % 2},{k // 2 % 2}"
        if kind == "segmentation":
            write_nifti(folder / f"d/{k}/ct.nii", hu)
            write_nifti(folder / f"d/{k}/liver.nii", np.minimum(mask, 1))
        else:
            write_series(folder / f"d/{k}", hu + 60 * (k % 2), f"patient {k}")
    (folder / "t.csv").write_text("\n".join(lines), "utf-8")
    table = {"manifest": folder / "t.csv", "size": 16, "window": [40, 400]}
    slices = {"use": "dicom", "path": folder, **table}
    spacing = [SLICE_MM, PIXEL_MM, PIXEL_MM]
    settings: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
        "classifier": (slices, {}),
        "regression": (slices | {"targets": ["mm"]}, {"task": "regression"}),
        "multilabel": (slices | {"targets": ["a", "b"]}, {"task": "multilabel"}),
        "volume": ({"use": "labelled_volumes", "slices": 8, **table}, {}),
        "segmentation": (
            {"use": "volumes", "path": folder / "d", "spacing": spacing},
            {
                "task": {"use": "segmentation", "patch": [16, 16]},
                "training": {"optimizer": "adam", "lr": 0.05, "steps": 25},
            },
        ),
    }
    data, others = settings[kind]
    if kind == "segmentation":
        data |= {"structures": {"liver": "liver"}, "manifest": write_folder_table(folder / "d")}
    run = train(folder / "run", data, **others, **changes).path
    source = load_scenario(run / "scenario.yaml").data.source
    return Trained(run / f"models/{TWIN}.safetensors", source, source.list_samples({}, 0).samples)


_trained: dict[str, Trained] = {}


@pytest.fixture(scope="session")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Trained]:
    """Return the model of a kind, which is trained once."""

    def get(kind: str) -> Trained:
        if kind not in _trained:
            _trained[kind] = train_model(kind, tmp_path_factory.mktemp(kind))
        return _trained[kind]

    return get


def take_for_proven(job: Callable[[], ValidationScores]) -> ValidationScores:
    """Score models as if each had beaten chance."""
    return replace(job(), evidence=ChanceTestResult("better", ""), present_evidence=None)


@dataclass
class LoggedStore:
    """A site's store, and the lines of its log."""

    open_store: Callable[[], StudyStore]
    lines: list[str] = field(default_factory=list)
    run: Any = operator.call

    def __post_init__(self) -> None:
        self.store = self.open_store()

    def say(self, line: str, tone: str) -> None:
        self.lines.append(line)

    def offer(self, model: Trained, run: Any = None, twin: str = TWIN) -> bool:
        validation = model.source, model.samples
        return submit_candidate_model(
            self.open_store, twin, model.file, 3, *validation, run or self.run, self.say
        )

    def serve(self, model: Trained) -> None:
        """Let a model answer; those of the tests are too small to beat chance."""
        assert self.offer(model, take_for_proven), self.lines
        self.lines.clear()

    def receive(self, key: str, files: Sequence[Path], state: str = "complete") -> Path:
        """Add files to a series as the intake does, and return the folder of its originals."""
        folder = self.store.originals / key
        folder.mkdir(exist_ok=True)
        for file in files:
            shutil.copy(file, folder)
        self.store.query(
            "REPLACE INTO series (key, study, patient, twin, images, acquired, arrived, state)"
            " VALUES (?, '', '', ?, ?, 50, (SELECT count(*) FROM series), ?)",
            *(key, TWIN, len([*folder.iterdir()]), state),
        )
        add_to_cohort(self.store, key)
        return folder

    def list_states(self) -> list[str]:
        return [row[0] for row in self.store.query("SELECT state FROM answers ORDER BY rowid")]


@pytest.fixture
def logged_store(tmp_path: Path) -> Iterator[LoggedStore]:
    made = LoggedStore(lambda: StudyStore(tmp_path / "site", b"secret"))
    with closing(made.store):
        yield made

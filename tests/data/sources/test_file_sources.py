"""Test one table of dirty inputs against every data source that reads files."""

import hashlib
import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Catalogue
from p2pftl.data.sources.boxes import CocoBoxes, DicomBoxes
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.sources.medmnist import MedMnist
from p2pftl.data.sources.npz import Npz
from p2pftl.data.sources.volume_boxes import VolumeBoxes
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.sources.whole_study import list_whole_study
from tests.support.data import ct_file
from tests.support.data.ct_volume import make_volume, write_nifti


@dataclass(frozen=True)
class Entry:
    """One image or volume. Equal seeds give equal pixels, apart from the offset."""

    seed: int
    label: str
    patient: str
    split: str = "train"
    offset: int = 0

    @property
    def pixels(self) -> Any:
        return np.random.default_rng(self.seed).integers(0, 250, (32, 32), np.uint8) + self.offset


Entries = dict[str, Entry]  # by the stem of the file
CLEAN = [Entry(k, ("normal", "lesion")[k % 2], str(k)) for k in range(1, 5)]


def write_lines(path: Path, header: str, lines: Iterable[str]) -> str:
    path.write_text("\n".join([header, *lines]))
    return str(path)


def write_table(folder: Path, entries: Entries, suffix: str) -> str:
    lines = (f"{name}{suffix},{e.label},{e.patient},{e.split}" for name, e in entries.items())
    return write_lines(folder.parent / "labels.csv", "file,label,patient,split", lines)


def write_images(folder: Path, entries: Entries) -> Images:
    for name, entry in entries.items():
        Image.fromarray(entry.pixels).save(folder / f"{name}.png")
    return Images(str(folder), write_table(folder, entries, ".png"), size=32)


def write_coco(folder: Path, entries: Entries) -> CocoBoxes:
    write_images(folder, entries)
    coco: dict[str, Any] = {"images": [], "annotations": []}
    for k, (name, entry) in enumerate(entries.items()):
        image = {"id": k, "file_name": f"{name}.png", "width": 32, "height": 32}
        coco["images"].append(image | {"patient": entry.patient, "split": entry.split})
        if entry.label == "lesion":
            coco["annotations"].append({"image_id": k, "category_id": 1, "bbox": [4, 4, 9, 9]})
    file = folder.parent / "coco.json"
    file.write_text(json.dumps(coco | {"categories": [{"id": 1, "name": "lesion"}]}))
    return CocoBoxes(str(folder), str(file), size=64)


def write_dicom(folder: Path, entries: Entries) -> Dicom:
    for k, (name, entry) in enumerate(entries.items(), 1):
        tags = ct_file.elements(patient=f"p{entry.patient}", series=f"1.{k}", instance=f"1.{k}.1")
        tags[0x0020000D] = ("UI", ct_file.uid(f"2.{k}"))  # StudyInstanceUID
        tags[ct_file.PIXELS] = ("OW", (5 * entry.pixels.astype("<u2")).tobytes())
        ct_file.write(folder / f"{name}.dcm", tags)
    return Dicom(str(folder), size=32, manifest=write_table(folder, entries, ".dcm"))


def write_dicom_boxes(folder: Path, entries: Entries) -> DicomBoxes:
    write_dicom(folder, entries)
    lines = (f"{name}.dcm,4,4,13,13" for name, e in entries.items() if e.label == "lesion")
    boxes = write_lines(folder.parent / "boxes.csv", "file,left,top,right,bottom", lines)
    return DicomBoxes(str(folder), boxes, size=64)


def write_labelled_volumes(folder: Path, entries: Entries) -> LabelledVolumes:
    pytest.importorskip("nibabel")
    for name, entry in entries.items():
        write_nifti(folder / f"{name}.nii", make_volume(entry.seed)[0] + entry.offset)
    return LabelledVolumes(write_table(folder, entries, ".nii"), str(folder), slices=8, size=16)


def write_volumes(folder: Path, entries: Entries) -> Volumes:
    write_labelled_volumes(folder, entries)
    for name in entries:
        write_nifti(folder / f"{name}-mask.nii", make_volume()[1])
    lines = (f"{name}.nii,{name}-mask.nii,{e.patient},{e.split}" for name, e in entries.items())
    table = write_lines(folder / "cases.csv", "image,mask,patient,split", lines)
    return Volumes(table, structures={"liver": "1", "tumour": "2"})


def write_volume_boxes(folder: Path, entries: Entries) -> VolumeBoxes:
    write_labelled_volumes(folder, entries)
    cells = {"normal": "", "lesion": "8 8 8 6"}
    lines = (f"{n}.nii,{cells[e.label]},{e.patient},{e.split}" for n, e in entries.items())
    table = write_lines(folder / "cases.csv", "file,lesions,patient,split", lines)
    return VolumeBoxes(str(folder), table, size=64)


def write_npz(folder: Path, entries: Entries) -> Npz:
    arrays: dict[str, Any] = {}
    for entry in entries.values():
        arrays.setdefault(f"{entry.split}_images", []).append(entry.pixels)
        arrays.setdefault(f"{entry.split}_labels", []).append(entry.label == "lesion")
    np.savez(folder / "breastmnist.npz", **arrays)
    return Npz(str(folder / "breastmnist.npz"))


def write_medmnist(folder: Path, entries: Entries) -> MedMnist:
    pytest.importorskip("medmnist")
    write_npz(folder, entries)
    return MedMnist("breastmnist", folder=str(folder))


# Data source -> its writer, and what its format can state.
TABLE = {"label", "class name", "patient", "split"}
SOURCES: dict[str, tuple[Callable[[Path, Entries], Any], set[str]]] = {
    "images": (write_images, TABLE),
    "dicom": (write_dicom, TABLE),
    "labelled_volumes": (write_labelled_volumes, TABLE),
    "coco_boxes": (write_coco, {"label", "patient", "split"}),
    "dicom_boxes": (write_dicom_boxes, {"label"}),
    "volume_boxes": (write_volume_boxes, {"label", "patient", "split"}),
    "volumes": (write_volumes, {"patient", "split"}),
    "npz": (write_npz, {"label", "split"}),
    "medmnist": (write_medmnist, {"label", "split"}),
}
ARCHIVES = ("npz", "medmnist")


@dataclass(frozen=True)
class Dirt:
    """An entry that is added to the clean ones, and the expected result.

    Attributes:
        needs: what a format must be able to state to have this fault
        patients: number of patients that remain
        left_out: number of entries that `broken: skip` leaves out
        word: a word of the note
    """

    entry: Entry
    needs: set[str]
    code: str
    patients: int = 4
    left_out: int = 0
    word: str = ""


DIRT = {
    "copy with other label": Dirt(Entry(1, "normal", "5"), {"label"}, "E305", 3, 2, "labels"),
    "copy in other split": Dirt(Entry(1, "lesion", "5", "test"), {"split"}, "E305", left_out=1),
    "patient in two splits": Dirt(
        Entry(5, "lesion", "1", "test"), {"patient", "split"}, "E306", left_out=1
    ),
    "near copy": Dirt(Entry(1, "lesion", "5", offset=1), set(), "E305", patients=5, word="near"),
    "patient spelt twice": Dirt(Entry(5, "lesion", "001"), {"patient"}, "E306"),
    "class spelt twice": Dirt(Entry(5, "Lesion", "5"), {"class name"}, "E333", patients=5),
}
CASES = [(name, dirt) for name in SOURCES for dirt in DIRT if DIRT[dirt].needs <= SOURCES[name][1]]
MakeSource = Callable[[str, Sequence[Entry]], Any]


@pytest.fixture
def make_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MakeSource:
    def make(name: str, added: Sequence[Entry]) -> Any:
        folder = tmp_path / "data"
        folder.mkdir()
        write, _ = SOURCES[name]
        source = write(folder, {f"scan{k}": one for k, one in enumerate([*CLEAN, *added])})
        if name == "medmnist":
            md5 = hashlib.md5((folder / "breastmnist.npz").read_bytes()).hexdigest()
            monkeypatch.setitem(pytest.importorskip("medmnist").INFO["breastmnist"], "MD5", md5)
        return source

    return make


def count_patients(catalogue: Catalogue) -> int:
    return len({sample.patient for sample in catalogue.samples})


def count_entries(catalogue: Catalogue, name: str) -> int:
    samples = catalogue.samples
    return len({sample.file for sample in samples} if name == "volume_boxes" else samples)


def has_note(catalogue: Catalogue, code: str, word: str = "") -> bool:
    return any(note.startswith(code) and word in note for note in catalogue.notes)


def test_table_covers_every_registered_file_source() -> None:
    points = entry_points(group="p2pftl.data")
    built_in = {point.name for point in points if point.module.startswith("p2pftl.")}
    without_files = {name for name in built_in if name.startswith("synthetic_")} | {
        "domains",
        "dataset",
    }
    assert built_in - without_files == SOURCES.keys()


@pytest.mark.parametrize("name", SOURCES)
def test_file_source_keeps_clean_data_without_notes(make_source: MakeSource, name: str) -> None:
    catalogue = make_source(name, ()).list_samples({}, 0)
    assert count_patients(catalogue) == len(CLEAN)
    assert not has_note(catalogue, "E305")
    assert not has_note(catalogue, "E333")
    assert has_note(catalogue, "E306") == (name in ARCHIVES)  # they name no patients


@pytest.mark.quick_cases(12)
@pytest.mark.parametrize(("name", "case"), CASES)
def test_file_source_reports_and_cleans_dirty_data(
    make_source: MakeSource, name: str, case: str
) -> None:
    dirt = DIRT[case]
    source = make_source(name, [dirt.entry])
    if name in ARCHIVES:
        dirt = replace(dirt, left_out=0, patients=len(CLEAN) + (dirt.entry.split == "test"))
    if dirt.left_out:
        with pytest.raises(DataError) as caught:
            source.list_samples({}, 0)
        assert caught.value.code == dirt.code
        source = replace(source, broken="skip")
    catalogue = list_whole_study(source, {}, 0)
    assert has_note(catalogue, dirt.code, dirt.word)
    assert count_entries(catalogue, name) == len(CLEAN) + 1 - dirt.left_out
    assert count_patients(catalogue) == dirt.patients
    assert len(catalogue.classes) == 2
    assert name in ARCHIVES or all(sample.split != "test" for sample in catalogue.samples)


@pytest.mark.quick_cases(12)
@pytest.mark.parametrize("name", [name for name in SOURCES if name != "medmnist"])  # not at sites
@pytest.mark.parametrize("case", ["copy with other label", "near copy", "patient spelt twice"])
def test_independent_patients_are_neither_merged_nor_left_out_because_of_others(
    make_source: MakeSource, name: str, case: str
) -> None:
    source = make_source(name, [DIRT[case].entry])
    catalogue = replace(source, independent_patients=True).list_samples({}, 0)
    assert count_patients(catalogue) == count_entries(catalogue, name) == len(CLEAN) + 1
    assert not catalogue.copy_groups
    assert has_note(catalogue, "E305") == (DIRT[case].code == "E305")

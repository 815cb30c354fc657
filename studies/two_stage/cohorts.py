"""Cut the images of both stages, and divide the patients among stage 1, stage 2 and the test."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from p2pftl.core.utils.rng import make_generator
from studies.candidates import cut_candidates, cut_square, read_grey
from studies.tables import read_manifest

Lines = list[dict[str, str]]

COLUMNS = ("file", "label", "patient", "site", "split")
FOLDS = 5
SIDE = 32  # pixels
LARGE_MM = 8
LARGE_VENDORS = ("GE", "Siemens")  # Toshiba's five patients are too few for a site


@dataclass(frozen=True)
class Cohorts:
    """The tables of both stages. Fold k is tested, k + 1 supplies stage 2, the others stage 1.

    Attributes:
        patches: with a column for each first task, empty where it has no label
        folds: by patient
    """

    patches: Lines
    nodules: Lines
    folds: Mapping[str, int]

    @classmethod
    def deal(cls, patches: Lines, nodules: Lines) -> Cohorts:
        """Deal the patients of both tables to the folds, within each site and label."""
        ill = {line["patient"] for line in nodules if line["label"] == "malignant"}
        sites = {line["patient"]: line["site"] for line in patches + nodules}
        patients = make_generator(0, "folds").permutation(sorted(sites)).tolist()
        patients.sort(key=lambda patient: (sites[patient], patient in ill))
        return cls(patches, nodules, {name: k % FOLDS for k, name in enumerate(patients)})

    def list_first_stage(self, fold: int, task: str) -> Lines:
        lines = [line for k in range(2, FOLDS) for line in self._select(self.patches, fold + k)]
        return [line | {"label": line[task]} for line in lines if line[task]]

    def draw_second_stage(self, fold: int, patients: int, draw: int) -> Lines:
        """Return the test images, and those of `patients` others, half drawn for each class."""
        pool = self._select(self.nodules, fold + 1)
        generator = make_generator(fold, "draw", draw)
        drawn: set[str] = set()
        for label in ("malignant", "benign"):
            names = sorted({line["patient"] for line in pool if line["label"] == label} - drawn)
            drawn.update(generator.choice(names, patients // 2, replace=False))
        test = [line | {"split": "test"} for line in self._select(self.nodules, fold)]
        return test + [line | {"split": "train"} for line in pool if line["patient"] in drawn]

    def _select(self, lines: Lines, fold: int) -> Lines:
        return [line for line in lines if self.folds[line["patient"]] == fold % FOLDS]


def cut_patches(data: Path, out: Path) -> Iterator[dict[str, str]]:
    """Write a patch of each nodule, and of one other bright spot of its slice; yield the lines."""
    for patch in cut_candidates(data, read_manifest(data), SIDE):
        file = f"patch-{patch.name}.png"
        line = patch.row
        mm = patch.nodule_mm
        patch.image.save(out / file)
        yield {
            "file": file,
            "patient": line["patient"],
            "site": line["site"] if line["site"] in LARGE_VENDORS else "others",
            "nodule": "nodule" if mm else "other",
            "size": ("large" if mm > LARGE_MM else "small") if mm else "",
        }


def cut_nodules(data: Path, out: Path) -> Iterator[dict[str, str]]:
    """Write the central half of each crop, which is about as wide as a patch; yield the lines."""
    for number, line in enumerate(read_manifest(data)):
        image = read_grey(data / line["file"])
        file = f"nodule-{number}.png"
        cut_square(image, image.width / 2, image.height / 2, image.width / 4, SIDE).save(out / file)
        yield {**line, "file": file}

"""Format the commented YAML text of a starter scenario."""

import json
import math
import os
import re
import textwrap
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.resources import files
from pathlib import Path
from string import Template

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.importing.case_files import list_source_keys
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.starter.detection import DetectorSchedule, choose_schedule
from p2pftl.importing.starter.segmentation import Choice
from p2pftl.importing.starter.sites import SiteTwins, count_random_twins, list_origins
from p2pftl.scenario.load import VARIABLE_PATTERN

ROUNDS = 20
SMALL_SIDE = 112  # pixels; images up to this size gain nothing from the backbone's usual 224
_COMMENT_COLUMN = 32
_COMMENTS = {
    "manifest": "a row for each case, which you can correct; p2pftl import updates it",
    "annotations": "the boxes, which you can correct; p2pftl import updates them",
    "exif": "the boxes were drawn on the upright images",
    "pictures": "grey values and pixels instead of HU and mm",
    "targets": "a name for each label column",
    "broken": "faulty files are left out and counted; refuse stops and lists them",
    "classes": "the classes to learn; other images are left out, and other boxes are background",
    "structures": "name: pattern for its name or number in the masks; from a sample of cases",
    "complete": "if a mask lacks one of these structures, it counts as absent, not unlabelled",
    "window": "[centre, width], or per_image without a common unit; guessed from your files",
    "size": "width and height of the network's input, in pixels",
    "spacing": "volumes are resampled to this voxel size, mm",
    "split": "how patients are distributed; uneven: {use: dirichlet, alpha: 0.5}",
    "left_out_sites": "external test sites, on which every model is scored",
    "test": "fraction of the patients for the test set, unless the data have one",
    "validation": "fraction of each twin's patients held out for validation",
}
_SIZES: dict[str, dict[str, object]] = {
    "labelled_volumes": {"spacing": [6, 3, 3], "size": 128},
    "volume_boxes": {"size": 256},
}
_BLOCK_HINT = """\
  # Images are split individually. If patients have several, scores are far too high without:
  # block: 8                    # keep eight neighbouring files together"""
_DECLARATION_HINT = """\
  # Without patients, no method is called better than another, unless this is true:
  # one_image_per_patient: true"""
_ROUNDS_COMMENT = "in each round, every twin learns from its own images, then from the other twins"
_ENCODER = """\
model:
  use: timm/resnet18.a1_in1k    # the U-Net's encoder, pretrained on ImageNet; a download of 47 MB
"""
_VOLUME_SIZE = "  size: 128    # slices are not enlarged; the head gets their mean and maximum\n"
_WINDOWS = "  windows: [lung, soft_tissue, bone]    # CT windows as the three colour channels\n"
DETECTION_SOURCES = ("coco_boxes", "dicom_boxes", "volume_boxes")


@dataclass(frozen=True)
class Study:
    """The facts from which the text of a starter scenario follows.

    Attributes:
        patients: the number of patients, or of the images or blocks that stand in for them
        has_patients: whether the patient of each case is known
        is_regression: whether the targets are measured values, and not labels
        derived: the settings that follow from the masks of a segmentation
        column_hints: the result of `suggest_columns`
    """

    name: str
    data: ImportedData
    sites: SiteTwins
    patients: int
    has_patients: bool = True
    is_regression: bool = False
    derived: Mapping[str, Choice] = field(default_factory=dict)
    column_hints: tuple[str, str] = ("", "")

    @property
    def method(self) -> str:
        has_no_head = self.data.use in ("volumes", *DETECTION_SOURCES)
        return "gossip_exact" if has_no_head else "gossip_lda"

    @property
    def is_3d(self) -> bool:
        """Whether the starter has the compact 3D U-Net instead of a pretrained model."""
        return "dimensions" in self.derived and self.derived["dimensions"].value == 3


def format_scenario(study: Study, case_file: Path, folder: Path | None = None) -> str:
    """Return the YAML text of a starter scenario.

    Args:
        folder: the scenario's folder, to which the paths are made relative. With None, the paths
            of the user's data are absolute.

    Raises:
        UsageError: E613 if a path looks like an environment variable
    """
    data = study.data
    rounds = Choice(3 if study.method == "gossip_lda" else ROUNDS, _ROUNDS_COMMENT)
    rounds = study.derived.get("rounds", rounds)
    covariates, subgroups = study.column_hints
    if data.use in DETECTION_SOURCES:
        schedule = choose_schedule(data, list_origins(data))
        rounds = rounds._replace(value=schedule.rounds)
        learning = _render_detector(data, schedule)
    elif data.use == "volumes":
        learning = _render_segmentation(study, rounds.value)
    else:
        learning = _render_classifier(data, covariates)
    if study.is_regression:
        learning = f"task: regression    # the target is a measured value\n{learning}"
    elif "targets" in data.keys:
        learning = f"task: multilabel    # an image can have several labels\n{learning}"
    return Template(read_template("starter_data.yaml")).substitute(
        name=study.name,
        rounds=rounds.value,
        rounds_reason=rounds.reason,
        method=study.method,
        twins=_render_twins(study),
        data=_render_data(study, case_file, folder),
        learning=learning,
        subgroups=subgroups,
    )


def read_template(name: str) -> str:
    """Return the text of a YAML file of this package."""
    return files("p2pftl.importing.starter").joinpath(name).read_text("utf-8")


def _render_data(study: Study, case_file: Path, folder: Path | None) -> str:
    """Render the section `data`, with aligned comments."""
    data = study.data
    derived = study.derived
    keys = list_source_keys(data, case_file) | _SIZES.get(data.use, {})
    keys |= {key: derived[key].value for key in ("window", "spacing") if key in derived}
    keys |= {"broken": "skip", "split": study.sites.describe_split(), "test": 0.2}
    if data.use == "npz":
        del keys["broken"]  # a published archive is used unchanged
    keys["validation"] = 0.1
    if study.sites.left_out:
        keys["left_out_sites"] = study.sites.left_out
    lines = [f"  use: {data.use}"]
    for key, value in keys.items():
        if isinstance(value, Path):
            value = _locate(value, folder)
        entries = value if isinstance(value, dict) else {}
        text = value if isinstance(value, str) else _quote(value)
        comment = derived[key].reason if key in derived else _COMMENTS.get(key, "")
        lines.append(_render_key(key, "" if entries else text, comment))
        lines += _render_entries(entries, "    ")
    if not (study.has_patients or any(row.get("split_group") for row in data.rows)):
        if data.use == "images":
            lines.append(_BLOCK_HINT)
        lines.append(_DECLARATION_HINT)
    return "\n".join(lines)


def _locate(path: Path, folder: Path | None) -> Path:
    if folder and path.is_absolute():
        path = Path(os.path.relpath(path.parent.resolve() / path.name, folder.resolve()))
    if VARIABLE_PATTERN.search(str(path)) or not str(path).isprintable():
        problem = "a name in the path looks like an environment variable, or is not UTF-8"
        fix = "rename the folder or table, without a $"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="--data", fix=fix)
    return path


def _render_key(key: str, text: str, comment: str) -> str:
    line = f"  {key}: {text}"
    return f"{line:{_COMMENT_COLUMN - 2}}  # {comment}" if comment else line


def _render_segmentation(study: Study, rounds: int) -> str:
    lines = {
        key: _render_key(key, _quote(one.value), one.reason) + "\n"
        for key, one in study.derived.items()
    }
    task_keys = ("dimensions", "context", "patch", "patches", "balance", "rotation")
    return Template(read_template("starter_segmentation.yaml").rstrip()).substitute(
        model="" if study.is_3d else _ENCODER + lines.get("levels", ""),
        task="".join(lines.get(key, "") for key in task_keys),
        training="".join(lines.get(key, "") for key in ("batch", "steps", "flip")),
        lr=lines.get("lr", "  lr: 0.015\n"),
        every=math.ceil(0.75 * rounds),  # one earlier test shows whether the score still rises
    )


def _render_entries(entries: dict[str, object], indent: str) -> list[str]:
    lines = []
    for name, entry in entries.items():
        key = f"{indent}{name if name in ('use', 'twins') else _quote(name)}:"
        if isinstance(entry, dict):
            lines += [key, *_render_entries(entry, f"{indent}  ")]
        else:
            lines.append(f"{key} {_quote(entry)}")
    return lines


def _render_twins(study: Study) -> str:
    if not study.sites.twins:
        return f"  twins: {count_random_twins(study.patients)}"
    names = f"  names: {_quote(study.sites.training_twins)}"
    return textwrap.fill(names, 100, subsequent_indent=" " * 10, break_on_hyphens=False)


def _render_classifier(data: ImportedData, covariates: str) -> str:
    is_volume = data.use == "labelled_volumes" or "slices" in data.keys
    has_hounsfield_units = data.use not in ("images", "npz") and "window" not in data.keys
    model_keys = _VOLUME_SIZE if is_volume else ""
    if 0 < data.image_side <= SMALL_SIDE and not is_volume:
        model_keys += f"  size: {SMALL_SIDE}    # enough for small images, and faster than 224\n"
    if has_hounsfield_units:
        model_keys += _WINDOWS
    return Template(read_template("starter_classifier.yaml").rstrip()).substitute(
        model_keys=model_keys + covariates,
        small_images="" if is_volume else ", data.size: 64,",
        batch=4 if is_volume else 16,
        from_scratch="lr: 0.001, batch: 4, epochs: 1"
        if is_volume
        else "lr: 0.003, decay: 0.9, batch: 16, steps: 12, shift: 4",
    )


def _render_detector(data: ImportedData, schedule: DetectorSchedule) -> str:
    names_sides = re.search(r"(?i)left|right", str(data.keys.get("classes")))
    return Template(read_template("starter_detector.yaml").rstrip()).substitute(
        batch=schedule.batch, round_length=schedule.round_length, flip=_quote(not names_sides)
    )


def _quote(value: object) -> str:
    return json.dumps(value, default=str, ensure_ascii=False)

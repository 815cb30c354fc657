"""Write a commented starter scenario, for synthetic CT or for a folder of the user's data."""

from __future__ import annotations

import csv
import io
import json
import math
import os
import re
import textwrap
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from string import Template

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError, UsageError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.optional import format_install_command, list_missing_packages
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.archives import is_folder
from p2pftl.data.npz_file import is_npz
from p2pftl.data.tables import read_table
from p2pftl.importing.faulty_files import count_faults, save_faults
from p2pftl.importing.imported_data import RecognisedData
from p2pftl.importing.layouts.class_folders import FolderLevels
from p2pftl.importing.patients import add_name_groups
from p2pftl.importing.pictures import LayoutHints
from p2pftl.importing.recognition import recognise_data
from p2pftl.importing.starter.column_hints import suggest_columns
from p2pftl.importing.starter.segmentation import Choice, derive_settings
from p2pftl.importing.starter.sites import SiteTwins, choose_twins
from p2pftl.scenario.load import VARIABLE_PATTERN, load_scenario
from p2pftl.scenario.schema import NAME_PATTERN

PATIENTS_PER_TWIN = 8
MIN_TWINS = 2
MAX_TWINS = 4
MIN_PATIENTS = 6  # two for each twin, and two to test on
# Training inputs per round for a typical detection twin, if the data allow.
MIN_CROPS = 800
MIN_WHOLE_IMAGES = 400
FULL_BATCH_IMAGES = 400  # a detector with fewer images gets smaller batches
ROUNDS = 20
MIN_DETECTOR_ROUNDS = 8
WHOLE_IMAGES_PER_TWIN = 3000  # training inputs of a typical twin in a run, for large findings
TRAINING_SHARE = 0.7  # roughly the share of the images that is not held out
SMALL_SIDE = 112  # pixels; images up to this size gain nothing from the backbone's usual 224
_COMMENT_COLUMN = 32
_COMMENTS = {
    "manifest": "a CSV table; its files are relative to path",
    "pictures": "grey values and pixels instead of HU and mm",
    "targets": "a name for each label column",
    "folders": "the meaning of the folder levels",
    "group_pattern": "images with the same captured parts stay together",
    "broken": "faulty files are left out and counted; refuse stops and lists them",
    "classes": "the categories to find; boxes of others are background",
    "structures": "name: pattern for its name or number in the masks; from a sample of cases",
    "complete": "if a mask lacks one of these structures, it counts as absent, not unlabelled",
    "sites": "the institutes with enough cases for a twin; the others are left out",
    "window": "centre and width of the grey values; guessed from your files",
    "size": "width and height of the network's input, in pixels",
    "spacing": "volumes are resampled to this voxel size, mm",
    "split": "how patients are distributed; uneven: {use: dirichlet, alpha: 0.5}",
    "left_out_sites": "external test sites, on which every model is scored",
    "test": "fraction of the patients for the test set, unless the data have one",
    "validation": "fraction of each twin's patients held out for validation",
}
_SIZES: dict[str, dict[str, object]] = {
    "labelled_volumes": {"spacing": [6, 3, 3], "size": 128},
}
_BLOCK_HINT = """\
  # Images are split individually. If patients have several, scores are far too high without:
  # block: 8                    # keep eight neighbouring files together"""
_DECLARATION_HINT = """\
  # Without patients, no method is called better than another, unless this is true:
  # one_image_per_patient: true"""
_PICTURE_SOURCES = ("images", "coco_boxes", "npz")
_PATIENTS_NOTE = (
    "no patients are named; if they have several images each, scores will be too high: name them"
    " in {}"
)
_ROUNDS_COMMENT = "in each round, every twin learns from its own images, then from the other twins"
_NO_MASKS_NOTE = (
    "no training mask could be measured, so window, spacing and patch are defaults: run this"
    " command again when the data are complete"
)
_ENCODER = (
    "model: timm/resnet18.a1_in1k    # the U-Net's encoder, pretrained on ImageNet;"
    " downloaded once, 47 MB\n"
)
_VOLUME_SIZE = "  size: 128    # slices are not enlarged; the head gets their mean and maximum\n"
_WINDOWS = "  windows: [lung, soft_tissue, bone]    # CT windows as the three colour channels\n"
_DETECTION_SOURCES = ("coco_boxes", "dicom_boxes")
_TABLE_HINTS = {
    "PatientID,label": "(or file,label, where file may be a folder)",
    "file,label": "(file is relative to data.path)",
    "image,mask": "(a line for each patient: the folder of the series, and the mask)",
}


@dataclass(frozen=True)
class StarterScenario:
    """The result of writing a starter scenario: its files and advice for the user.

    Attributes:
        found: a description of the data folder's contents, or "" without a data folder
        table: the table of labels or masks that was written beside the scenario, if any
        todo: a step that the user must complete before running the scenario, or ""
        note: an assumption that the user should check, "" if there is none
        install: the command that installs missing packages for the pretrained model, or ""
        left_out: counted phrases for the files of the data folder that will not be read
        fault_list: the file that names the faulty files, if any were found
        groups: a description of the groups in the file names, or ""
    """

    path: Path
    found: str = ""
    table: Path | None = None
    todo: str = ""
    note: str = ""
    install: str = ""
    method: str = "gossip"
    left_out: tuple[str, ...] = ()
    fault_list: Path | None = None
    groups: str = ""


@dataclass(frozen=True)
class _DetectorSchedule:
    """The number of rounds, the length of a round and the batch size of a detector.

    `round_length` is an entry of the section `training`, such as "epochs: 2".
    """

    rounds: int
    round_length: str
    batch: int


def write_starter_scenario(
    target: str,
    *,
    data: Path | None = None,
    labels: Path | None = None,
    folders: FolderLevels | None = None,
    force: bool = False,
) -> StarterScenario:
    """Write the starter scenario, and a table beside it if the data source needs one.

    A classifier of the user's data starts from a pretrained backbone, which is not downloaded here.

    Args:
        target: path of the file; ".yaml" is added if it is missing
        data: folder or zip file of images, DICOM or NIfTI files, or None for synthetic CT
        labels, folders: the answer to an ambiguous layout, see `LayoutHints`

    Raises:
        UsageError: E601 if a file exists already or cannot be written, E613 if its name is not
            allowed for a scenario, or the path of the data looks like an environment variable
        DataError: E301 if `data` is missing, empty or of mixed formats; E3xx of the readers
    """
    path = Path(target if target.endswith((".yaml", ".yml")) else f"{target}.yaml")
    if not NAME_PATTERN.fullmatch(path.stem):
        fix = "use at most 64 letters, digits, '.', '_' and '-', starting with a letter or digit"
        raise UsageError(
            codes.INVALID_OPTIONS,
            "the file name is not a valid scenario name",
            where=str(path)[:100],
            fix=fix,
        )
    if (labels and folders) or (data is None and (labels or folders)):
        problem = "--labels and --folders need --data, and exclude each other"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="give --data and one of the two")
    _check_is_free(path, force)
    if data is None:
        _write_text(path, _read_template("starter.yaml").replace("NAME", path.stem))
        return StarterScenario(path)
    if not (is_folder(data.expanduser()) or is_npz(data)):
        fix = "give a folder or zip file of images, DICOM or NIfTI files, or an .npz file"
        raise DataError(codes.DATA_NOT_FOUND, "no such folder", where=str(data), fix=fix)
    found = recognise_data(data, LayoutHints(labels, folders))
    table = path.with_name(f"{path.stem}-{'cases' if found.use == 'volumes' else 'labels'}.csv")
    found, groups = add_name_groups(found)
    sites = choose_twins(found.origins)
    text = _render_scenario(path, found, table, sites, {})
    if found.table:
        _check_is_free(table, force)
        _write_text(table, _render_table(found), mode=0o600)  # its paths can name patients
    _write_text(path, text)
    derived = _fit_to_masks(path, found, table, sites) if found.use == "volumes" else {}
    # Collect the advice that the command prints.
    masks_note = _NO_MASKS_NOTE if found.use == "volumes" and not derived else ""
    note = _warn_of_unknown_patients(found)
    note = "; ".join(filter(None, (sites.note, note, found.note, masks_note)))
    twins = f"; {len(sites.training_twins)} twins, by {sites.kind}" if sites.twins else ""
    missing = list_missing_packages("pretrained")
    if found.use == "volumes":
        missing += list_missing_packages("segmentation")
    install = format_install_command(*missing) if missing and not _is_3d(derived) else ""
    todo = _find_todo(found, table)
    written = table if found.table else None
    return StarterScenario(
        path,
        found.found + twins,
        written,
        todo,
        note,
        install,
        _choose_method(found),
        (*found.left_out, *count_faults(found.faults)),
        save_faults(found.faults, found.path),
        groups=groups,
    )


def _fit_to_masks(
    path: Path, data: RecognisedData, table: Path, sites: SiteTwins
) -> dict[str, Choice]:
    """Rewrite a segmentation starter with settings from its masks, and return them."""
    derived = {}
    with suppress(DataError, ScenarioError):  # the plan explains what the data still lack
        derived = derive_settings(load_scenario(path))
    _write_text(path, _render_scenario(path, data, table, sites, derived))
    return derived


def _warn_of_unknown_patients(data: RecognisedData) -> str:
    if data.has_patients:
        return ""
    if data.use == "images":
        return _PATIENTS_NOTE.format("data.manifest, or at least set data.block")
    place = "arrays such as train_patients" if is_npz(data.path) else "a table image,mask,patient"
    return _PATIENTS_NOTE.format(place) if "pictures" in data.keys else ""


def _choose_method(data: RecognisedData) -> str:
    return "gossip_exact" if data.use in ("volumes", *_DETECTION_SOURCES) else "gossip_lda"


def _find_todo(data: RecognisedData, table: Path) -> str:
    if data.columns:
        task = f"check that {table} is for these data," if table.exists() else f"write {table}"
        hint = _TABLE_HINTS[data.columns]
        return f"{task} with the columns {data.columns} {hint}"
    if data.keys.get("structures") == {}:
        return 'name the structures in data.structures, such as {liver: "(?i)liver"}'
    if data.patients < MIN_PATIENTS:
        return f"add patients: {format_count(data.patients, 'patient')} cannot be split and tested"
    return ""


def _render_scenario(
    path: Path, data: RecognisedData, table: Path, sites: SiteTwins, derived: Mapping[str, Choice]
) -> str:
    """Return the YAML text of a starter scenario, with the settings `derived` from its masks."""
    keys: dict[str, object] = {"path": data.path}
    if data.table or data.columns:
        keys["manifest"] = table
    keys |= {**data.keys, **_SIZES.get(data.use, {})}
    keys |= {key: derived[key].value for key in ("window", "spacing") if key in derived}
    keys |= {"broken": "skip", "split": sites.describe_split(), "test": 0.2}
    if data.use == "npz":
        del keys["broken"]  # a published archive is used unchanged
    keys["validation"] = 0.1
    if sites.left_out:
        keys["left_out_sites"] = sites.left_out
    # Render the `data` section, with aligned comments.
    lines = [f"  use: {data.use}"]
    for key, value in keys.items():
        if isinstance(value, Path) and not value.is_absolute():  # relative to the scenario
            place = value.parent.resolve() / value.name
            value = Path(os.path.relpath(place, path.parent.resolve()))
        if isinstance(value, Path) and VARIABLE_PATTERN.search(str(value)):
            problem = (
                "a name in the path looks like an environment variable, which scenarios refuse"
            )
            fix = "rename the folder or table so that it has no $"
            raise UsageError(codes.INVALID_OPTIONS, problem, where="--data", fix=fix)
        entries = value if isinstance(value, dict) else {}
        if entries:
            text = ""
        elif key == "group_pattern":  # single quotes keep the backslashes readable
            text = "'" + str(value).replace("'", "''") + "'"
        elif isinstance(value, str):
            text = value
        else:
            text = _quote(value)
        comment = derived[key].reason if key in derived else _COMMENTS.get(key, "")
        lines.append(_render_key(key, text, comment))
        lines += _render_entries(entries, "    ")
    if data.use == "images" and not (data.has_patients or "group_pattern" in keys):
        lines.append(_BLOCK_HINT)
    if not data.has_patients and (data.use in _PICTURE_SOURCES or "pictures" in keys):
        lines.append(_DECLARATION_HINT)
    # Render the model and training settings that suit the task.
    rounds = derived.get("rounds") or Choice(_choose_rounds(data), _ROUNDS_COMMENT)
    manifest = data.keys.get("manifest")
    covariates = subgroups = ""
    if manifest and data.use != "volumes":
        covariates, subgroups = suggest_columns(read_table(str(manifest), allow_ragged=True))
    if data.use in _DETECTION_SOURCES:
        learning = _render_detector(data)
    elif data.use == "volumes":
        learning = _render_segmentation(derived, rounds.value)
    else:
        learning = _render_classifier(data, covariates)
    if "targets" in data.keys:
        learning = f"task: multilabel    # an image can have several labels\n{learning}"
    return Template(_read_template("starter_data.yaml")).substitute(
        name=path.stem,
        rounds=rounds.value,
        rounds_reason=rounds.reason,
        method=_choose_method(data),
        twins=_render_twins(data, sites),
        data="\n".join(lines),
        learning=learning,
        subgroups=subgroups,
    )


def _render_key(key: str, text: str, comment: str) -> str:
    line = f"  {key}: {text}"
    return f"{line:{_COMMENT_COLUMN - 2}}  # {comment}" if comment else line


def _render_segmentation(derived: Mapping[str, Choice], rounds: int) -> str:
    lines = {
        key: _render_key(key, _quote(one.value), one.reason) + "\n" for key, one in derived.items()
    }
    task_keys = ("dimensions", "context", "patch", "patches", "balance", "rotation", "zoom")
    return Template(_read_template("starter_segmentation.yaml").rstrip()).substitute(
        model="" if _is_3d(derived) else _ENCODER,
        task="".join(lines.get(key, "") for key in task_keys),
        training="".join(lines.get(key, "") for key in ("batch", "steps", "flip")),
        every=math.ceil(0.75 * rounds),  # one earlier test shows whether the score still rises
    )


def _is_3d(derived: Mapping[str, Choice]) -> bool:
    """Return whether the starter has the compact 3D U-Net instead of a pretrained model."""
    return "dimensions" in derived and derived["dimensions"].value == 3


def _render_entries(entries: dict[str, object], indent: str) -> list[str]:
    lines = []
    for name, entry in entries.items():
        key = f"{indent}{name if name in ('use', 'twins') else _quote(name)}:"
        if isinstance(entry, dict):
            lines += [key, *_render_entries(entry, f"{indent}  ")]
        else:
            lines.append(f"{key} {_quote(entry)}")
    return lines


def _render_twins(data: RecognisedData, sites: SiteTwins) -> str:
    if not sites.twins:
        return f"  twins: {max(MIN_TWINS, min(data.patients // PATIENTS_PER_TWIN, MAX_TWINS))}"
    names = f"  names: {_quote(sites.training_twins)}"
    return textwrap.fill(names, 100, subsequent_indent=" " * 10, break_on_hyphens=False)


def _render_classifier(data: RecognisedData, covariates: str) -> str:
    is_volume = data.use == "labelled_volumes" or "slices" in data.keys
    has_hounsfield_units = data.use not in ("images", "npz") and "window" not in data.keys
    model_keys = _VOLUME_SIZE if is_volume else ""
    if 0 < data.image_side <= SMALL_SIDE and not is_volume:
        model_keys += f"  size: {SMALL_SIDE}    # enough for small images, and faster than 224\n"
    if has_hounsfield_units:
        model_keys += _WINDOWS
    return Template(_read_template("starter_classifier.yaml").rstrip()).substitute(
        model_keys=model_keys + covariates,
        small_images="" if is_volume else ", data.size: 64,",
        batch=4 if is_volume else 16,
        from_scratch="lr: 0.001, batch: 4, epochs: 1"
        if is_volume
        else "lr: 0.003, decay: 0.9, batch: 16, steps: 12, shift: 4",
    )


def _choose_rounds(data: RecognisedData) -> int:
    if data.use in _DETECTION_SOURCES:
        return _choose_detector_schedule(data).rounds
    return 3 if _choose_method(data) == "gossip_lda" else ROUNDS


def _choose_detector_schedule(data: RecognisedData) -> _DetectorSchedule:
    """Choose the length of a detector's training from the number of images and the box sizes."""
    # In whole scans, training draws about one empty slice for each slice with a box.
    images = 2 * data.boxed_slices or len(data.origins) or data.patients
    sizes = Counter((one.site, one.scanner) for one in data.origins)
    # The mean model advances about as far as a typical twin, not as far as all of them together.
    typical = sum(n * n for n in sizes.values()) / images if len(sizes) > 1 else images / MAX_TWINS
    batch = 12 if images >= FULL_BATCH_IMAGES else 4
    wanted_inputs = MIN_WHOLE_IMAGES if data.has_large_boxes else MIN_CROPS
    epochs = math.ceil(min(wanted_inputs, images) / typical)
    inputs_per_round = epochs * typical * TRAINING_SHARE
    if data.boxed_slices:  # an epoch would also count all empty slices
        return _DetectorSchedule(ROUNDS, f"steps: {math.ceil(inputs_per_round / batch)}", batch)
    rounds = ROUNDS
    if data.has_large_boxes:
        # Whole images cost several times as much as crops, and large findings need fewer steps.
        needed = math.ceil(WHOLE_IMAGES_PER_TWIN / inputs_per_round)
        rounds = min(max(needed, MIN_DETECTOR_ROUNDS), ROUNDS)
    return _DetectorSchedule(rounds, f"epochs: {epochs}", batch)


def _render_detector(data: RecognisedData) -> str:
    schedule = _choose_detector_schedule(data)
    names_sides = re.search(r"(?i)left|right", str(data.keys.get("classes")))
    return Template(_read_template("starter_detector.yaml").rstrip()).substitute(
        batch=schedule.batch, round_length=schedule.round_length, flip=_quote(not names_sides)
    )


def _quote(value: object) -> str:
    return json.dumps(value, default=str, ensure_ascii=False)


def _render_table(data: RecognisedData) -> str:
    text = io.StringIO()
    writer = csv.DictWriter(text, list(data.table[0]), lineterminator="\n")
    writer.writeheader()
    writer.writerows(data.table)
    return text.getvalue()


def _read_template(name: str) -> str:
    return files("p2pftl.importing.starter").joinpath(name).read_text("utf-8")


def _check_is_free(path: Path, force: bool) -> None:
    if path.is_dir() or (path.exists() and not force):
        fix = "choose another name" + ("" if path.is_dir() else ", or --force")
        raise UsageError(
            codes.OUTPUT_EXISTS, "the output path exists already", where=str(path), fix=fix
        )


def _write_text(path: Path, text: str, mode: int = 0o666) -> None:
    try:
        write_atomically(path, text, mode=mode)
    except (OSError, UnicodeError) as error:
        raise UsageError(
            codes.OUTPUT_EXISTS,
            f"the file cannot be written ({type(error).__name__})",
            where=str(path),
            fix="choose an existing folder" if isinstance(error, OSError) else "use UTF-8 names",
        ) from None

"""Run inference on files, with the same preprocessing as in training."""

import csv
import io
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, groupby, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.core.utils.atomic_write import make_private_folder
from p2pftl.core.utils.csv_cells import escape_formula
from p2pftl.core.utils.progress import track_activity, track_items
from p2pftl.data.archives import find_archive, is_folder, list_files_and_zip_members
from p2pftl.data.boxes import Boxes
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.cohort import Cohort
from p2pftl.data.colour import LACKS_COLOUR, MADE_GREY
from p2pftl.data.dicom.decoders import SliceDecoder, SliceMetadata, measure_pixel_mm
from p2pftl.data.dicom.folder import FolderReader, ListedSlice
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.files import describe_file_by_position
from p2pftl.data.findings import SkipReason, WarningCollector, summarize_skip_reasons
from p2pftl.data.image_file import FORMATS, PictureDecoder
from p2pftl.data.slice_geometry import compute_letterbox_placement
from p2pftl.data.sources.domains import convert_to_8_bit
from p2pftl.data.sources.images import MIN_GREY_LEVELS, select_images
from p2pftl.data.sources.labelled_volumes import BoxDecoder
from p2pftl.data.stored_scan import Rescanner
from p2pftl.data.volumes.cases import is_non_ct_channel
from p2pftl.data.volumes.cohort import VolumeCohort, list_structure_labels
from p2pftl.data.volumes.geometry import Array, Geometry
from p2pftl.data.volumes.grid import (
    choose_grid,
    resample_image,
    restore_labels,
)
from p2pftl.data.volumes.mask_writer import MaskNames, Structures, write_mask_arrays, write_masks
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.pictures import ArrayRow
from p2pftl.data.volumes.scales import HU
from p2pftl.data.volumes.volume_finder import VOLUME_FILE, VolumeFinder
from p2pftl.data.volumes.volume_reader import (
    VolumeFiles,
    find_network_box,
    read_volume,
    rescan_volume,
)
from p2pftl.experiments.inference.card_checks import make_card_error
from p2pftl.experiments.inference.covariate_table import read_covariates
from p2pftl.experiments.inference.findings import (
    BOX_COLUMNS,
    HEADER,
    describe_slice_gaps,
    tabulate_findings,
)
from p2pftl.experiments.inference.pictures_to_segment import list_pictures_to_segment
from p2pftl.experiments.inference.series import (
    KEY_SLICES,
    OUTPUTS,
    UNFAMILIAR,
    Row,
    add_group_predictions,
    choose_grouping_level,
    format_key_slices,
    pool_predictions_by_group,
)
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.learning.model_card import (
    InputPreprocessingInfo,
    adapt_input_to_dicom,
    get_image_size,
    get_series_choice,
    get_spacing,
    get_window,
    is_normalised,
    is_read_in_colour,
)
from p2pftl.learning.result_cache import Predictor
from p2pftl.learning.tasks.interfaces import TaskPolicy
from p2pftl.learning.tasks.out_of_distribution import (
    MIN_PATIENTS,
    Floats,
    compute_histogram,
    measure_distances,
)

if TYPE_CHECKING:
    from torch import Tensor

BATCH = 256  # images in memory at once
MAX_EXAMPLES = 48
MIN_SHARE_IN_WINDOW = 0.01

_OTHER_CHANNEL = SkipReason(codes.NOT_A_CT_SLICE, "left out: their names indicate another channel")
_FAINT = SkipReason(
    codes.UNREADABLE_IMAGE,
    "have 16 bits and hardly any contrast in the range of the training images",
)
_OUTSIDE_WINDOW = SkipReason(
    codes.UNREADABLE_IMAGE, "have hardly any value in the range of the training images"
)
_MASK = SkipReason(codes.NOT_A_CT_SLICE, "left out: NIfTI files taken for masks")

_UNLISTED = (OUTPUTS, HEADER, "boxes", "patient", "frames")


@dataclass(frozen=True)
class InputOrigin:
    """The source of one network input: its file, DICOM header and box mapping.

    Attributes:
        restore_boxes: maps boxes [k, 4] from input pixels to file pixels; None for a volume
    """

    row: Row
    restore_boxes: Callable[[Boxes], Boxes] | None = None
    header: SliceHeader | None = None


_Batches = Iterator[tuple[list[InputOrigin], Cohort]]


@dataclass(frozen=True)
class DisplayExample:
    """A network input [C, H, W] kept for display, with its result row and 1-based position."""

    number: int
    row: Row
    image: npt.NDArray[np.float32]

    @classmethod
    def from_cohort(cls, number: int, row: Row, cohort: Cohort, place: int) -> DisplayExample:
        """Build an example from one image of a cohort.

        Any covariates are extra channels after those of the image.
        """
        from p2pftl.learning.tasks.image_network import read_inputs

        return cls(number, row, read_inputs(cohort, slice(place, place + 1))[0].numpy())


@dataclass
class Predictions:
    """A prediction table with one row per image, volume or box, and notes about the inputs.

    Attributes:
        slices: the per-image rows, before any grouping
        key_slices: the `slices` that the predictions in `rows` rely on, highest score first
        warning: message on how many images are unlike the training images; "" if there are none
        examples: up to MAX_EXAMPLES images to display; empty unless requested
        mask_files: the masks that were written
    """

    rows: list[Row] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    slices: list[Row] = field(default_factory=list)
    key_slices: list[Row] = field(default_factory=list)
    warning: str = ""
    examples: list[DisplayExample] = field(default_factory=list)
    mask_files: list[Path] = field(default_factory=list)
    images: int = 0
    _step: int = 1

    def update_display_examples(self, rows: Sequence[Row], cohort: Cohort) -> None:
        """Update the evenly spaced sample of images to display, given a new batch."""
        for k, row in enumerate(rows):
            if self.images % self._step == 0:
                self.examples.append(DisplayExample.from_cohort(self.images + 1, row, cohort, k))
            if len(self.examples) > MAX_EXAMPLES:
                # The total is not known in advance, so thin the sample whenever it overflows.
                self.examples = self.examples[::2]
                self._step *= 2
            self.images += 1

    def keep_best_boxes(self, rows: Sequence[Row], cohort: Cohort) -> None:
        """Keep the images with the most confident detections for display, given a new batch."""
        by_image = {id(row["boxes"]): row for row in rows}.values()
        self.examples += [
            DisplayExample(self.images + k + 1, row, cohort.images([k])[0])
            for k, row in enumerate(by_image)
        ]
        self.examples.sort(key=lambda example: -example.row["boxes"][:, 4].max(initial=0))
        del self.examples[MAX_EXAMPLES:]
        self.images += len(by_image)

    def build_table(self, model: TrainedModel, by: str) -> None:
        """Build the final prediction table, per image or per group such as a series."""
        self.slices = self.rows
        if by == "image":
            add_group_predictions(model, self.slices)
            self.rows = [{k: v for k, v in row.items() if k not in _UNLISTED} for row in self.rows]
            return
        if model.task.is_detector:
            self.rows = tabulate_findings(self.slices)
            self.notes += describe_slice_gaps(self.slices)
            return
        self.rows = pool_predictions_by_group(model, self.slices, by)
        for row in (row for row in self.rows if KEY_SLICES in row):
            self.key_slices += row[KEY_SLICES]
            row[KEY_SLICES] = format_key_slices(row.pop(KEY_SLICES))

    def format_messages(self) -> list[str]:
        """Return the notes and the warning as lines for the terminal."""
        lines = [f"note {note}" for note in self.notes]
        return [*lines, f"warning {self.warning}"] if self.warning else lines

    def format_csv(self) -> str:
        """Return the rows as a CSV table, with formulas escaped."""
        columns = list({key: 0 for row in self.rows for key in row})
        text = io.StringIO()
        writer = csv.writer(text)
        writer.writerow(map(escape_formula, columns))
        writer.writerows([escape_formula(row.get(key)) for key in columns] for row in self.rows)
        return text.getvalue()


def predict_files(
    model: TrainedModel,
    paths: Sequence[Path],
    masks: Path,
    by: str | None = None,
    *,
    with_examples: bool = False,
    table: Path | None = None,
) -> Predictions:
    """Run a model on every image or volume in the given files and folders.

    Unreadable files are skipped and counted in the notes.

    Args:
        paths: files, folders or zip files with DICOM, PNG/JPEG or NIfTI data, whichever the model
            was trained on
        masks: folder for the masks of a segmentation, which are named after their inputs
        by: unit of each row: "image", "folder", or for DICOM "series", "study" or "patient"; by
            default the unit that was labelled in training
        table: the covariates of the images, if the model has any

    Raises:
        P2pftlError: E301 if nothing can be read, E613 for an invalid `by`, E620 if the model cannot
            be used for these inputs
    """
    import torch

    check_reads_files(model)
    images = choose_preprocessing(model, paths)
    by = choose_grouping_level(model, images, by)
    result = Predictions()
    result.notes += [*model.list_notes(), *_check_level(model, by)]
    if covariates := read_covariates(model, table):
        result.notes += covariates.notes
    with torch.no_grad():
        if "masks" in model.task.data_kinds:
            is_separate = model.card["input"].get("masks", {}).get("separate")
            names = MaskNames(masks, paths, model.data.classes if is_separate else ())
            for path in paths:
                _write_masks(model, path, names, result)
        else:
            for origins, cohort in read_input_batches(paths, images, by, result.notes):
                inputs = prepare_input(model, cohort)
                if covariates:
                    found = [covariates.look_up(one.row["file"], one.header) for one in origins]
                    inputs = replace(inputs, covariates=np.stack(found))
                rows = [*_tabulate_predictions(model, origins, inputs)]
                result.rows += rows
                keep = (
                    result.keep_best_boxes
                    if model.task.is_detector
                    else result.update_display_examples
                )
                keep(rows if with_examples else (), inputs)
    _report_familiarity(model, result)
    result.build_table(model, by)
    return result


def choose_preprocessing(model: TrainedModel, paths: Sequence[Path]) -> InputPreprocessingInfo:
    """Return the settings with which a model reads the files in `paths`."""
    images = model.card["input"]
    if "hu_window" in images and any(map(_has_dicom_files, paths)):
        images = adapt_input_to_dicom(images)
    return images | {"size": images.get("read_size") or images["size"]}


def _has_dicom_files(path: Path) -> bool:
    files = list_files_and_zip_members(path) if is_folder(path) else [path]
    others = [file for file in files if file.suffix.lower() not in FORMATS]
    return len(FolderReader().find_non_dicom_files(others)) < len(others)


def _check_level(model: TrainedModel, by: str) -> list[str]:
    """Return a warning if predictions are grouped differently than when the model was tested."""
    if model.task.is_detector and by != "image":
        threshold = model.card.get("threshold")
        if threshold and threshold["rule"] in ("scan_f1", "scan_sensitivity"):
            return []
        return ["the threshold was not tuned on whole scans, which may have many false positives"]
    if not model.is_label_unit_known:
        return []
    if by == "folder" and model.label_unit not in ("image", "folder"):
        return [f"the model was tested by {model.label_unit}; each folder must hold exactly one"]
    if (by == "image") == (model.label_unit == "image") or model.card["input"]["slices"]:
        return []
    return [f"the model was tested by {model.label_unit}; predictions by {by} are not validated"]


def _report_familiarity(model: TrainedModel, result: Predictions) -> None:
    """Warn of images unlike the training images, or note that the check is unavailable."""
    if flagged := sum(row.get(UNFAMILIAR, False) for row in result.rows):
        result.warning = (
            f"{flagged} of {len(result.rows)} images are unlike the training images"
            f" (column '{UNFAMILIAR}'): do not rely on their predictions"
        )
    elif model.task.checks_inputs and result.rows and UNFAMILIAR not in result.rows[0]:
        result.notes.append(
            "could not check whether the images are like the training images: that needs a"
            f" finished run of {MIN_PATIENTS} or more patients, without differential privacy"
        )


def check_reads_files(model: TrainedModel) -> None:
    """Raise E620 unless p2pftl knows how to turn files into the model's input."""
    if "shape" in model.card["input"]:
        problem = "the model was trained on PyTorch datasets, whose transforms p2pftl does not have"
        fix = "in Python, apply the same transforms, and pass the tensor to the model"
        raise UsageError(codes.CANNOT_USE_MODEL, problem, where=str(model.path), fix=fix)


def predict_items(model: TrainedModel, inputs: Tensor) -> Predictions:
    """Run a classifier on inputs [N, ...] that are like the items of its training datasets."""
    from p2pftl.data.datasets.cohort import make_tensor_cohort

    rows = predict_cohort(model, make_tensor_cohort(inputs))
    return _finish_table(model, [{"image": k} | row for k, row in enumerate(rows)])


def predict_pixels(model: TrainedModel, pixels: npt.NDArray[np.float32]) -> Predictions:
    """Run a 2-D model on in-memory images [N, size, size] or [N, 3, size, size], from 0 to 255.

    The images are rounded like the training images: to whole HU, or else to whole grey levels.
    """
    read_covariates(model, None)  # raises if the model needs covariates
    origins = [InputOrigin({"image": k}, lambda boxes: boxes) for k in range(len(pixels))]
    labels = np.zeros(len(pixels), np.int64)
    form = model.card["input"]
    cohort = Cohort(np.rint(pixels).astype(np.uint8), labels, "grey", is_colour=pixels.ndim == 4)
    if form["unit"] == "HU" and not form.get("read_size"):
        centre, width = get_window(form)
        hu = np.rint(centre + (pixels / 255 - 0.5) * width).astype(np.int16)
        cohort = Cohort(hu, labels, "HU", (centre, width))
    rows = _tabulate_predictions(model, origins, prepare_input(model, cohort))
    return _finish_table(model, [*rows])


def _finish_table(model: TrainedModel, rows: list[Row]) -> Predictions:
    """Add the notes to predictions for images in memory, and build their table."""
    result = Predictions(rows, model.list_notes())
    _report_familiarity(model, result)
    result.notes += _check_level(model, "image")
    result.build_table(model, "image")
    return result


def prepare_input(model: TrainedModel, cohort: Cohort) -> Cohort:
    """Convert a cohort to 8-bit images of a common size if the model spans several domains."""
    if not model.card["input"].get("read_size"):
        return cohort
    is_colour = model.data.channels > 1
    pixels = convert_to_8_bit(cohort, model.data.size, is_colour=is_colour)
    return Cohort(pixels, cohort.labels, "grey", is_colour=is_colour)


def predict_cohort(model: TrainedModel, cohort: Cohort) -> list[Row]:
    """Return one row per image with the task's predictions and an out-of-distribution flag.

    If the model classifies or pools slices, each row also has the raw outputs under OUTPUTS.
    """
    import torch

    from p2pftl.learning.tasks.image_network import compute_image_predictions

    reference = model.card.get("familiar")
    task = model.task
    columns = dict[str, Any]()
    keeps_outputs = task.is_classifier or bool(model.pooling)
    with torch.no_grad():
        with ExitStack() as stack:
            batches = stack.enter_context(model.record_embeddings()) if reference else []
            if keeps_outputs:
                columns[OUTPUTS] = compute_image_predictions(model.forward, cohort).double().numpy()
            else:
                columns |= task.predict(model.forward, cohort, model.card)
        # Reuse the outputs to avoid a second forward pass, unless the task overrides `predict`.
        if keeps_outputs and type(task).predict is TaskPolicy.predict:
            columns |= task.tabulate_outputs(columns[OUTPUTS], model.card)
        elif keeps_outputs:
            columns |= task.predict(model.forward, cohort, model.card)
    if reference:
        columns[UNFAMILIAR] = _flag_unfamiliar(model, np.concatenate(batches), len(cohort))
    return [{name: values[k] for name, values in columns.items()} for k in range(len(cohort))]


def _flag_unfamiliar(model: TrainedModel, features: Floats, count: int) -> list[bool]:
    """Flag the inputs that are out of distribution, including those with NaN features."""
    reference = model.card["familiar"]
    if reference is None or features.shape != (count, len(reference["mean"])):
        raise make_card_error("familiar", str(model.path))
    return [not one <= reference["limit"] for one in measure_distances(reference, features)]


def _tabulate_predictions(
    model: TrainedModel, origins: list[InputOrigin], cohort: Cohort
) -> Iterator[Row]:
    """Yield one table row per image or, for a detector, per box.

    An image without boxes gets a row with empty box columns.
    """
    for origin, prediction in zip(origins, predict_cohort(model, cohort), strict=True):
        if not model.task.is_detector:
            yield origin.row | prediction
            continue
        assert origin.restore_boxes is not None
        found = prediction["boxes"][prediction["boxes"][:, 4].astype(float) > model.threshold]
        boxes = origin.restore_boxes(found[:, :4])
        rows = [
            (model.data.classes[int(kind)], score, *(round(edge, 2) for edge in box))
            for box, (score, kind) in zip(boxes.tolist(), found[:, 4:].tolist(), strict=True)
            if box[0] < box[2] and box[1] < box[3]  # drop boxes that lie entirely in the padding
        ]
        for row in rows or [(None,) * len(BOX_COLUMNS)]:
            unlisted = {"boxes": found, HEADER: origin.header}
            yield origin.row | dict(zip(BOX_COLUMNS, row, strict=True)) | unlisted


def _restore_slice_boxes(header: SliceHeader, size: int, boxes: Boxes) -> Boxes:
    """Map boxes from the network's input to the pixel coordinates of the DICOM slice."""
    top, left, rows, columns = compute_letterbox_placement(header.extent, size)
    shares = ((boxes - (left, top) * 2) / ((columns, rows) * 2)).clip(0, 1)
    sides = np.array((header.columns, header.rows) * 2, np.float32)
    return header.reorientation.restore_boxes(shares.astype(np.float32)) * sides


def _restore_image_boxes(sides: tuple[int, int], size: int, boxes: Boxes) -> Boxes:
    """Rescale boxes from the network's input size to the original image's (width, height)."""
    return np.asarray(boxes / size * (sides * 2), np.float32)


def read_input_batches(
    paths: Sequence[Path],
    images: InputPreprocessingInfo,
    by: str,
    notes: list[str],
    rescan: Rescanner | None = None,
) -> _Batches:
    """Read the files in `paths`, and yield batches of network inputs with their origins.

    For predictions by study or patient, series are selected by the same rule as in training.
    """
    if images["slices"] or images["unit"] != "HU":
        for path in paths:
            yield from (_read_volume_inputs if images["slices"] else _read_image_files)(
                path, images, notes, rescan
            )
    elif images.get("series") and by in ("study", "patient"):
        yield from _read_slices(paths, images, notes, get_series_choice(images), rescan)
    else:
        for path in paths:
            yield from _read_slices([path], images, notes, SeriesChoice(), rescan)


def _read_slices(
    paths: Sequence[Path],
    images: InputPreprocessingInfo,
    notes: list[str],
    choice: SeriesChoice,
    rescan: Rescanner | None,
) -> _Batches:
    """Read DICOM slices, and yield batches of their origins and pixels."""
    size = get_image_size(images)
    kernels = images.get("kernels", {})
    reader = FolderReader("skip", images.get("assume_hu", False), kernels, choice=choice)
    files: list[ListedFile] = []
    for path in paths:
        if path.is_dir() or find_archive(path):
            files += reader.list_dicom_files(str(path), None)
        else:
            files.append(ListedFile(path, str(path)))
    reader.notes.totals["files"] = len(files) + len(reader.notes.reasons["files"])
    slices = _decode_slices(reader, files, size, rescan)
    is_empty = True
    while batch := [*islice(slices, BATCH)]:
        origins, facts, pixels = zip(*batch, strict=True)
        labels = np.zeros(len(batch), np.int64)
        window = get_window(images)
        is_empty = False
        pixel_mm = measure_pixel_mm(facts, size)
        yield [*origins], Cohort(np.stack(pixels), labels, "HU", window, pixel_mm)
    if is_empty:
        raise reader.notes.make_no_usable_data_error("CT slice", str(paths[0]))
    notes += reader.notes.format_warnings()


def _stream_headers(reader: FolderReader, files: Sequence[ListedFile]) -> Iterator[ListedSlice]:
    """Yield the slices of the chosen series, with the headers of one batch or study at a time."""
    groups = [files[start : start + BATCH] for start in range(0, len(files), BATCH)]
    if reader.choice != SeriesChoice():  # the choice compares the series of a study
        studies = defaultdict(list)
        for entry in chain.from_iterable(map(reader.read_headers, groups)):
            if entry.header.frame == 0:
                studies[entry.header.patient, entry.header.study].append(entry.file)
        groups = [*studies.values()]
        reader.notes.totals["slices"] = 0  # they are counted again below
    done = 0
    with track_activity("predicting slices") as activity:
        for group in groups:
            activity.update(done, len(files))
            slices = reader.read_headers(group)
            chosen = {*map(id, reader.choose_series(slices))}  # a filter, to keep the file order
            yield from (entry for entry in slices if id(entry) in chosen)
            done += len(group)


def _decode_slices(
    reader: FolderReader, files: Sequence[ListedFile], size: int, rescan: Rescanner | None
) -> Iterator[tuple[InputOrigin, SliceMetadata, Array]]:
    """Yield each usable slice with its pixels, [size, size] int16 HU; a file is decoded once."""
    for file, group in groupby(_stream_headers(reader, files), key=lambda s: s.file):
        entries = [*group]
        with reader.notes.skip_on_error("slices", len(entries)):
            decoded = SliceDecoder(size).decode(file, rescan)
            for entry in entries:
                if facts := reader.record_decoded_slice(entry, decoded.facts):
                    reader.notes.reasons["slices"] += entry.reasons
                    row = {"file": str(file.path), "frame": entry.header.frame + 1}
                    row |= {"study": entry.header.study, "series": entry.header.series}
                    row |= {"patient": name_patient(entry.header), "frames": entry.header.frames}
                    origin = InputOrigin(
                        row, partial(_restore_slice_boxes, entry.header, size), entry.header
                    )
                    yield origin, facts, decoded.arrays["hu"][entry.header.frame]


def _read_image_files(
    path: Path, images: InputPreprocessingInfo, notes: list[str], rescan: Rescanner | None
) -> _Batches:
    """Read image files such as PNG or JPEG, and yield the origin and pixels of each."""
    found = list_files_and_zip_members(path) if is_folder(path) else [path]
    own = WarningCollector()
    is_empty = True
    files = select_images(found, str(path), own)
    own.totals["files"] = len(files) + len(own.reasons["files"])
    deep_range = images["deep_range"] or (0, 2**16 - 1)
    is_colour = is_read_in_colour(images)
    decoder = PictureDecoder(get_image_size(images), deep_range, images["stretch"], is_colour)
    for number, file in enumerate(track_items("predicting images", files), 1):
        with own.skip_on_error("files"):
            image = decoder.decode(
                ListedFile(file, describe_file_by_position(path, number, len(files))), rescan
            )
            pixels = image.arrays["pixels"]
            is_empty = False
            if image.facts.deep_range and np.ptp(pixels) < MIN_GREY_LEVELS:
                own.reasons["files"].append(_FAINT)
            if is_colour and not image.facts.has_distinct_channels:
                own.reasons["files"].append(LACKS_COLOUR)
            elif image.facts.colouring and not is_colour:
                own.reasons["files"].append(MADE_GREY)
            restore = partial(_restore_image_boxes, image.facts.size, get_image_size(images))
            cohort = Cohort(pixels[None], np.zeros(1, np.int64), "grey", is_colour=is_colour)
            yield [InputOrigin({"file": str(file)}, restore)], cohort
    if is_empty:
        fix = (
            "this model was trained on ordinary images: give it PNG or JPEG, not DICOM or NIfTI."
            " A detector reads DICOM if it was trained with data.hu_window"
        )
        raise own.make_no_usable_data_error("image", str(path), fix)
    notes += own.format_warnings()


def _read_volume_inputs(
    path: Path, images: InputPreprocessingInfo, notes: list[str], rescan: Rescanner | None
) -> _Batches:
    """Read CT volumes, and yield the origin and the fixed-size network input of each."""
    slices = images["slices"]
    assert slices is not None
    size = get_image_size(images)
    window = get_window(images)
    decoder = BoxDecoder((slices, size, size), get_spacing(images), window)
    for volume, hu, geometry in _read_volumes(path, images, notes, rescan):
        box = decoder.crop_around_patient(hu, geometry)[None]
        origin = InputOrigin(
            _name_volume(volume), header=None if volume.file else volume.read_first_header()
        )
        yield [origin], Cohort(box, np.zeros(1, np.int64), "HU", window)


def _name_volume(volume: VolumeFiles) -> Row:
    """Return the columns that identify a volume: its first file and any DICOM UIDs."""
    if volume.row:
        return {"file": str(volume.file), "array": volume.row.images, "row": volume.row.number}
    if volume.file:
        return {"file": str(volume.file)}
    header = volume.read_first_header()
    return {"file": str(volume.paths[0]), "study": header.study, "series": header.series}


def name_patient(header: SliceHeader) -> str:
    if header.patient and header.issuer:
        return f"{header.patient} of {header.issuer}"
    return header.patient


def _read_volumes(
    path: Path, images: InputPreprocessingInfo, notes: list[str], rescan: Rescanner | None = None
) -> Iterator[tuple[VolumeFiles, Array, Geometry]]:
    """Yield the DICOM series and NIfTI files in a folder or file that pass the checks.

    Nothing is stored in the cache.
    """
    require_volume_readers()
    finder = VolumeFinder("skip", images.get("assume_hu", False), scale=images.get("scale", HU))
    kinds = finder.identify_files(path, str(path))
    found = finder.find_volumes(kinds, path, str(path))
    volume_files = [file for file, kind in kinds.items() if kind.name == VOLUME_FILE]
    if not found:  # no file name identifies a volume, so treat every NIfTI file as one
        found = [VolumeFiles(str(path), file) for file in volume_files]
    elif others := len(volume_files) - sum(volume.file is not None for volume in found):
        finder.notes.reasons["files"] += [_MASK] * others
    found = [replace(volume, channel=images.get("channel")) for volume in found]
    for volume in track_items("predicting volumes", found):
        if volume.file and is_non_ct_channel(volume.file, volume.channel):
            finder.notes.reasons["files"].append(_OTHER_CHANNEL)
            continue
        try:
            hu, facts = read_volume(volume, normalise=is_normalised(images))
        except DataError as error:
            finder.check_volumes([volume], [error], get_window(images))
            continue
        if finder.check_volumes([volume], [facts], get_window(images)):
            yield volume, rescan_volume(hu, volume, facts, rescan), facts.geometry
    if not finder.volume_count:
        raise finder.notes.make_no_usable_data_error("CT volume", str(path))
    notes += finder.format_notes()


def _read_pictures(
    path: Path, images: InputPreprocessingInfo, notes: list[str]
) -> Iterator[tuple[VolumeFiles, Array, Geometry]]:
    """Yield the pictures in a folder or file as volumes, without any masks among them."""
    own = WarningCollector()
    pictures = list_pictures_to_segment(path, own)
    own.totals["images"] = len(pictures)
    centre, width = get_window(images)
    is_empty = True
    for picture in track_items("predicting images", pictures):
        with own.skip_on_error("images"):
            grey, facts = read_volume(picture, normalise=is_normalised(images))
            own.reasons["images"] += facts.reasons
            if np.mean(np.abs(grey - centre) <= width / 2) < MIN_SHARE_IN_WINDOW:
                own.reasons["images"].append(_OUTSIDE_WINDOW)
            is_empty = False
            yield picture, grey, facts.geometry
    if is_empty:
        fix = "this model was trained on pictures: give it PNG, TIFF, JPEG or .npz files"
        raise own.make_no_usable_data_error("image", str(path), fix)
    notes += own.format_warnings()


def list_structures(model: TrainedModel) -> Structures:
    """Map each structure of a segmentation model to its label values in a mask."""
    names = model.data.classes
    nested = model.card["input"].get("nested", {})
    return dict(zip(names, list_structure_labels(nested, names), strict=True))


class SegmentedVolume(NamedTuple):
    """A volume and its predicted label map [D, H, W] on the original voxel grid.

    Attributes:
        is_unfamiliar: whether the volume is unlike the training volumes; None if not checked
    """

    volume: VolumeFiles
    mask: Array
    geometry: Geometry
    is_unfamiliar: bool | None


def segment_volumes(model: TrainedModel, path: Path, notes: list[str]) -> Iterator[SegmentedVolume]:
    """Segment each volume in a folder or file.

    Call this under `torch.no_grad()`. Notes on skipped or converted files are appended to `notes`.
    """
    images = model.card["input"]
    names = model.data.classes
    window = get_window(images)
    spacing = get_spacing(images)
    read = _read_volumes if images["unit"] == "HU" else _read_pictures
    for volume, hu, geometry in read(path, images, notes):
        box = find_network_box(hu, volume, window)
        grid = choose_grid(geometry, box, spacing)
        voxels = resample_image(hu, geometry, grid)
        cohort = VolumeCohort([voxels], [], np.ones((1, 0), np.bool_), spacing, window, names)
        network = Predictor(model.forward, model.device)
        (prediction,) = model.task.predict(network, cohort, model.card)["mask"]
        flag = None
        if model.card.get("familiar"):
            (flag,) = _flag_unfamiliar(model, compute_histogram(voxels, window)[None], 1)
        yield SegmentedVolume(volume, restore_labels(prediction, grid, geometry), geometry, flag)


def _write_masks(model: TrainedModel, path: Path, names: MaskNames, result: Predictions) -> None:
    """Segment each volume, write its mask, and add a row with the sizes of the structures."""
    structures = list_structures(model)
    style = model.card["input"].get("masks", {})
    first = len(result.rows)
    reasons = []
    segmented = segment_volumes(model, path, result.notes)
    for file, group in groupby(segmented, key=lambda one: one.volume.paths[0]):
        rows: dict[ArrayRow, Array] = {}
        for one in group:
            if not rows:  # the pictures of an .npz file share one file of masks
                stem = names.choose_stem(one.volume)
                archive = Path(f"{stem}.npz")
                make_private_folder(names.folder)  # as a parent, it would be public
            if one.volume.row:
                rows[one.volume.row] = one.mask
                files = {"mask": str(archive)}
            else:
                files, changes = write_masks(
                    one.mask, one.geometry, one.volume, structures, stem, style
                )
                reasons += changes
            result.mask_files += map(Path, files.values())
            flag = {} if one.is_unfamiliar is None else {UNFAMILIAR: one.is_unfamiliar}
            sizes = _measure_structures(one, structures)
            result.rows.append({**_name_volume(one.volume), **files, **sizes, **flag})
        if rows:
            write_mask_arrays(rows, file, structures, archive, style)
    result.notes += map(str, summarize_skip_reasons(reasons, len(result.rows) - first, "masks"))


def _measure_structures(segmented: SegmentedVolume, structures: Structures) -> Row:
    """Return the size of each structure, in ml or, for a picture, in pixels."""
    mask = segmented.mask
    if segmented.volume.is_picture:
        return {f"{name} pixels": int(np.isin(mask, own).sum()) for name, own in structures.items()}
    ml = segmented.geometry.measure_volumes_ml(mask, len(structures))
    return {f"{name} ml": round(float(ml[own].sum()), 2) for name, own in structures.items()}

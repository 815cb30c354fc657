"""Write HTML pages that show patient images with a model's saliency maps or boxes."""

import io
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from PIL import Image

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.plugins.trust import withhold_trust
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.optional import require_packages
from p2pftl.data.boxes import BoxCohort
from p2pftl.data.cohort import attach_bags
from p2pftl.data.colour import to_pillow_layout
from p2pftl.experiments.inference.prediction import DisplayExample, predict_cohort
from p2pftl.experiments.inference.saliency import GradCam
from p2pftl.experiments.inference.series import KEY_SLICES, UNFAMILIAR, Row, pool_group_predictions
from p2pftl.experiments.inference.trained_model import (
    TrainedModel,
    list_model_files,
    load_model,
    make_write_error,
)
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.experiments.runner.run_folder import CASES_FILE
from p2pftl.learning.tasks.box_metrics import match_detections
from p2pftl.learning.tasks.probes import make_probe_images
from p2pftl.reporting.report.page import render_page
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.scenario.federation import Federation

MAX_ERRORS = 12
MAX_CORRECT = 8
MAX_SIDE = 320  # pixels of an image on the page
HEAT_RGB = (255, 90, 0)
MAX_OPACITY = 0.6


@dataclass(frozen=True)
class SaliencyExample:
    """One image with its prediction and saliency map, as shown on an HTML page.

    Attributes:
        number: position among all images, starting at 1
        image, heat: PNG data of the image and of its transparent saliency overlay
        probability: probability of the predicted class
        truth: the true class, "" if unknown
        file: parent folder and file name of the image
    """

    number: int
    image: bytes
    heat: bytes
    prediction: str
    probability: float
    truth: str
    is_unfamiliar: bool
    file: str


class SaliencyPageWriter:
    """A writer for HTML pages that show a classifier's predictions with saliency maps.

    Raises:
        UsageError: E620 if no saliency map can be made for the model, or captum is missing
    """

    def __init__(self, model: TrainedModel) -> None:
        if not model.is_classifier or model.card["input"]["slices"]:
            problem = "saliency maps are made for single-label classifiers of 2-D images only"
            fix = "leave out --explain or --images"
            raise UsageError(codes.CANNOT_USE_MODEL, problem, where=str(model.path), fix=fix)
        require_packages("explain", "a saliency map")
        self.model = model
        self.grad_cam = GradCam(model.network, make_probe_images(model.task, model.data)[:1])

    def write(
        self, file: Path, groups: Mapping[str, Sequence[DisplayExample]], **counts: int
    ) -> None:
        """Write groups of images to a page that only its owner can read, or raise E510."""
        cases = {name: [*map(self._explain, examples)] for name, examples in groups.items()}
        _write_page(file, "page", self.model, unit=self.model.label_unit, **cases, **counts)

    def _explain(self, example: DisplayExample) -> SaliencyExample:
        row = example.row
        prediction = example.row["prediction"]
        label = self.model.data.classes.index(prediction)
        heat = self.grad_cam.compute_map(torch.from_numpy(example.image)[None], label)
        overlay = np.dstack([np.full((*heat.shape, 3), HEAT_RGB), 255 * MAX_OPACITY * heat])
        margin = self.model.data.model.compute_crop_margin(example.image.shape[-1])
        seen = slice(margin, -margin or None)  # the map covers only the crop
        return SaliencyExample(
            example.number,
            _encode_png(
                255 * to_pillow_layout(example.image[: self.model.data.channels, seen, seen])
            ),
            _encode_png(overlay),
            prediction,
            row[f"p({prediction})"],
            row.get("truth", ""),
            row.get(UNFAMILIAR, False),
            _shorten_path(row["file"]),
        )


class AnnotatedBox(NamedTuple):
    """A bounding box drawn on an image, with its detection outcome.

    The outcome is "hit", "miss", "false positive", "ignored", or "found" without ground truth.
    """

    outcome: str
    edges: Sequence[float]
    kind: int
    score: float = 0.0


@dataclass(frozen=True)
class DetectionPageWriter:
    """A writer for HTML pages that show a detector's boxes on images."""

    model: TrainedModel

    def write(
        self, file: Path, groups: Mapping[str, Sequence[DisplayExample]], **counts: int
    ) -> None:
        """Write groups of images with their boxes to a page that only its owner can read.

        The boxes come from each example's "marks" entry, or otherwise from its "boxes" entry.
        """
        cases = {name: [*map(self._render_example, examples)] for name, examples in groups.items()}
        images = counts.pop("images")
        _write_page(file, "boxes", self.model, groups=cases, images=images, totals=counts)

    def write_hits_and_misses_page(
        self, file: Path, cohort: BoxCohort, files: Sequence[str]
    ) -> None:
        """Write a page with sample misses, the most confident false positives and sample hits."""
        marks = self.classify_detections(cohort)
        groups = {}
        titles = {"miss": "misses", "false positive": "false positives", "hit": "hits"}
        for outcome, title in titles.items():
            found = [
                (-m.score, k) for k, own in enumerate(marks) for m in own if m.outcome == outcome
            ]
            rows = [*dict.fromkeys(row for _, row in sorted(found))]
            if outcome != "false positive":
                rows = [rows[k] for k in _spread_evenly(len(rows), MAX_ERRORS)]
            groups[title] = [
                DisplayExample(k + 1, {"file": files[k], "marks": marks[k]}, cohort.images([k])[0])
                for k in rows[:MAX_ERRORS]
            ]
        counts = Counter(mark.outcome for own in marks for mark in own)
        misses, false, hits = (counts[outcome] for outcome in titles)
        self.write(file, groups, images=len(cohort), hits=hits, misses=misses, false=false)

    def classify_detections(self, cohort: BoxCohort) -> list[list[AnnotatedBox]]:
        """Classify each image's boxes as hit, miss, false positive or ignored.

        The model's score threshold is applied, as in the report.
        """
        boxes = [row["boxes"] for row in predict_cohort(self.model, cohort)]
        matches = match_detections(boxes, cohort)
        threshold = self.model.threshold
        marks = [
            [
                AnnotatedBox("ignored", edges, int(kind))
                for *edges, kind in cohort.get_ignored(k).tolist()
            ]
            for k in range(len(cohort))
        ]
        for outcome, counted in (("hit", matches.is_hit), ("false positive", matches.is_false)):
            for k in np.flatnonzero(counted[0] & (matches.boxes[:, 4] > threshold)):
                *edges, score, kind = matches.boxes[k].tolist()
                marks[matches.rows[k]].append(AnnotatedBox(outcome, edges, int(kind), score))
        truth, kinds = (
            [one for own in part for one in own] for part in (cohort.boxes, cohort.kinds)
        )
        for k in np.flatnonzero(matches.finding_scores <= threshold):
            marks[matches.finding_rows[k]].append(
                AnnotatedBox("miss", truth[k].tolist(), int(kinds[k]))
            )
        return marks

    def _render_example(self, example: DisplayExample) -> tuple[bytes, str, list[AnnotatedBox]]:
        row = example.row
        image = to_pillow_layout(example.image)
        marks = row.get("marks") or [
            AnnotatedBox("found", edges, int(kind), score)
            for *edges, score, kind in row["boxes"].tolist()
        ]
        return _encode_png(255 * image, len(image)), _shorten_path(row["file"]), marks


def create_page(model: TrainedModel) -> SaliencyPageWriter | DetectionPageWriter:
    """Return the page writer for a model: boxes for detectors, otherwise saliency maps.

    For errors see `SaliencyPageWriter`.
    """
    return DetectionPageWriter(model) if model.task.is_detector else SaliencyPageWriter(model)


def _write_page(file: Path, template: str, model: TrainedModel, **content: object) -> None:
    title = f"Cases of {model.card['twin']}"
    notes = model.list_notes()
    page = render_page(f"cases/{template}.html", title, card=model.card, notes=notes, **content)
    try:
        write_atomically(file, page, mode=0o600)
    except OSError as error:
        raise make_write_error(file, error) from None


def _shorten_path(file: str) -> str:
    return str(Path(*Path(file).parts[-2:]))


def write_example_predictions(
    run: Path, restore_at_site: Callable[[Path, str], Federation]
) -> Path:
    """Write a page with a twin's worst test errors and some of its correct predictions.

    The honest twin that completed the most rounds is used.

    Raises:
        P2pftlError: E501 if the run has no models, E503 if its data have changed, E510, E620 for a
            model without saliency maps, E139 if the run's code needs the user's consent
    """
    record = load_run(run)
    files = list_model_files(run)
    state = record.state
    twin = min(
        files, key=lambda name: (name in state.attackers, -state.get_participant(name).round)
    )
    model = load_model(files[twin])
    page = create_page(model)
    with withhold_trust():
        plan = restore_at_site(run, twin) if record.site else restore_plan(run)
    samples = plan.shards[twin].test
    source = plan.scenario.data.source
    classes = plan.catalogue.classes_by_twin.get(twin, plan.catalogue.classes)
    cohort = attach_bags(source.read(samples), samples, model.pooling)
    if isinstance(page, DetectionPageWriter) and isinstance(cohort, BoxCohort):
        page.write_hits_and_misses_page(
            run / CASES_FILE, cohort, [sample.file for sample in samples]
        )
        return run / CASES_FILE
    # A classifier gets one row per image, or one per bag if labels belong to bags.
    rows = [
        row
        | {"truth": classes[sample.label], "file": sample.file, "row": k}
        | {"series": sample.place and str(sample.place.series)}
        for k, (row, sample) in enumerate(zip(predict_cohort(model, cohort), samples, strict=True))
    ]
    if cohort.bags:
        rows = [_summarise_bag(model, [rows[k] for k in own]) for own in cohort.bags.rows]
    errors, correct = _rank_predictions(rows)
    chosen = {
        "errors": errors[:MAX_ERRORS],
        "correct": [correct[k] for k in _spread_evenly(len(correct), MAX_CORRECT)],
    }
    groups = {
        name: [DisplayExample.from_cohort(k + 1, rows[k], cohort, rows[k]["row"]) for k in numbers]
        for name, numbers in chosen.items()
    }
    page.write(run / CASES_FILE, groups, images=len(rows), error_count=len(errors))
    return run / CASES_FILE


def _summarise_bag(model: TrainedModel, rows: Sequence[Row]) -> Row:
    """Return the combined prediction for slices that share a label, and one slice to display.

    That slice is the first key slice, or the middle slice if there are no key slices.
    """
    prediction = pool_group_predictions(model, rows)
    shown: Row = prediction.get(KEY_SLICES, rows[len(rows) // 2 :])[0]
    return shown | prediction


def _rank_predictions(rows: Sequence[Row]) -> tuple[list[int], list[int]]:
    """Return the indices of the wrong and of the correct predictions, each sorted worst first."""
    order = sorted(range(len(rows)), key=lambda k: rows[k][f"p({rows[k]['truth']})"])
    is_wrong = [row["prediction"] != row["truth"] for row in rows]
    return [k for k in order if is_wrong[k]], [k for k in order if not is_wrong[k]]


def _spread_evenly(total: int, count: int) -> npt.NDArray[np.int64]:
    return np.linspace(0, total - 1, min(total, count)).round().astype(np.int64)


def _encode_png(levels: npt.NDArray[np.floating | np.integer], side: int = MAX_SIDE) -> bytes:
    image = Image.fromarray(np.rint(levels).astype(np.uint8))
    file = io.BytesIO()
    image.thumbnail((side, side))
    image.save(file, "PNG")
    return file.getvalue()

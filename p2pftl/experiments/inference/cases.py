"""Write pages that show patients' images with a model's answers and saliency maps."""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch
from PIL import Image

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.optional import require_extra
from p2pftl.data.cohort import attach_bags
from p2pftl.experiments.inference.prediction import Example, answer_images
from p2pftl.experiments.inference.saliency import GradCam
from p2pftl.experiments.inference.series import KEY_SLICES, UNFAMILIAR, Row, join_group
from p2pftl.experiments.inference.trained_model import (
    TrainedModel,
    list_model_files,
    load_model,
    make_write_error,
)
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.experiments.runner.run_folder import CASES_FILE
from p2pftl.learning.tasks.probes import draw_probes
from p2pftl.reporting.report.page import render_page
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.scenario.federation import Federation

MAX_ERRORS, MAX_CORRECT = 12, 8
MAX_SIDE = 320  # pixels of an image on the page
HEAT_RGB, MAX_OPACITY = (255, 90, 0), 0.6


@dataclass(frozen=True)
class Case:
    """An image on a page.

    Attributes:
        number: its place among all images, from 1
        image, heat: PNG files; the map is transparent, to be laid over the image
        probability: of the class `answer`
        truth: the true class, "" if unknown
        file: its folder and name, so that the image can be found
    """

    number: int
    image: bytes
    heat: bytes
    answer: str
    probability: float
    truth: str
    is_unfamiliar: bool
    file: str


class CasePage:
    """Writes a page of images with the answers of a model.

    Raises:
        UsageError: E620 if no saliency map can be made for the model, or captum is missing
    """

    def __init__(self, model: TrainedModel) -> None:
        if not model.is_classifier or model.card["input"]["slices"]:
            problem = "saliency maps are made for single-label classifiers of 2-D images only"
            fix = "leave out --explain or --images"
            raise UsageError(codes.CANNOT_USE_MODEL, problem, where=str(model.path), fix=fix)
        require_extra("explain", "a saliency map")
        self.model = model
        self.grad_cam = GradCam(model.network, draw_probes(model.task, model.data)[:1])

    def write(self, file: Path, groups: Mapping[str, Sequence[Example]], **counts: int) -> None:
        """Write groups of images, for the owner of the file alone; raise E510 if that fails."""
        cases = {name: [*map(self._explain, examples)] for name, examples in groups.items()}
        title = f"Cases of {self.model.card['twin']}"
        facts = {"card": self.model.card, "notes": self.model.list_notes()}
        facts["unit"] = self.model.label_unit
        page = render_page("cases/page.html", title, **facts, **cases, **counts)
        try:
            write_atomically(file, page, mode=0o600)
        except OSError as error:
            raise make_write_error(file, error) from None

    def _explain(self, example: Example) -> Case:
        row, answer = example.row, example.row["prediction"]
        label = self.model.data.classes.index(answer)
        heat = self.grad_cam.compute_map(torch.from_numpy(example.image)[None], label)
        overlay = np.dstack([np.full((*heat.shape, 3), HEAT_RGB), 255 * MAX_OPACITY * heat])
        margin = self.model.data.model.count_margin(example.image.shape[-1])
        seen = slice(margin, -margin or None)  # the map covers only the crop
        return Case(
            example.number,
            _encode_png(255 * example.image[0, seen, seen]),
            _encode_png(overlay),
            answer,
            row[f"p({answer})"],
            row.get("truth", ""),
            row.get(UNFAMILIAR, False),
            str(Path(*Path(row["file"]).parts[-2:])),
        )


def write_run_cases(run: Path, restore_at_site: Callable[[Path, str], Federation]) -> Path:
    """Write the worst errors and some correct answers of an honest twin that did most rounds.

    Raises:
        P2pftlError: E501 if the run has no models, E503 if its data have changed, E510, E620 for a
            model without saliency maps
    """
    record = load_run(run)
    files = list_model_files(run)
    state = record.state
    twin = min(
        files, key=lambda name: (name in state.attackers, -state.get_participant(name).round)
    )
    model = load_model(files[twin], trust=True)  # the run's scenario builds this network as well
    page = CasePage(model)
    plan = restore_at_site(run, twin) if record.site else restore_plan(run)
    samples, source = plan.shards[twin].test, plan.scenario.data.source
    classes = plan.catalogue.classes_by_twin.get(twin, plan.catalogue.classes)
    cohort = attach_bags(source.read(samples), samples, model.pooling)
    rows = [
        row
        | {"truth": classes[sample.label], "file": sample.file, "row": k}
        | {"series": sample.place and str(sample.place.series)}
        for k, (row, sample) in enumerate(zip(answer_images(model, cohort), samples, strict=True))
    ]
    if cohort.bags:
        rows = [_show_bag(model, [rows[k] for k in own]) for own in cohort.bags.rows]
    errors, correct = _rank_answers(rows)
    chosen = {
        "errors": errors[:MAX_ERRORS],
        "correct": [correct[k] for k in _spread_evenly(len(correct), MAX_CORRECT)],
    }
    groups = {
        name: [Example.from_cohort(k + 1, rows[k], cohort, rows[k]["row"]) for k in numbers]
        for name, numbers in chosen.items()
    }
    page.write(run / CASES_FILE, groups, images=len(rows), error_count=len(errors))
    return run / CASES_FILE


def _show_bag(model: TrainedModel, rows: Sequence[Row]) -> Row:
    """Return the answer for a bag, with its first key slice or else its middle slice."""
    answer = join_group(model, rows)
    shown: Row = answer.get(KEY_SLICES, rows[len(rows) // 2 :])[0]
    return shown | answer


def _rank_answers(rows: Sequence[Row]) -> tuple[list[int], list[int]]:
    """Return the wrong rows and the correct ones, each by rising probability of the true class."""
    order = sorted(range(len(rows)), key=lambda k: rows[k][f"p({rows[k]['truth']})"])
    is_wrong = [row["prediction"] != row["truth"] for row in rows]
    return [k for k in order if is_wrong[k]], [k for k in order if not is_wrong[k]]


def _spread_evenly(total: int, count: int) -> npt.NDArray[np.int64]:
    return np.linspace(0, total - 1, min(total, count)).round().astype(np.int64)


def _encode_png(levels: npt.NDArray[np.floating | np.integer]) -> bytes:
    picture, file = Image.fromarray(np.rint(levels).astype(np.uint8)), io.BytesIO()
    picture.thumbnail((MAX_SIDE, MAX_SIDE))
    picture.save(file, "PNG")
    return file.getvalue()

"""Score sent segmentations against the masks that people draw later.

A sent SEG names its patient, and is not kept. The model that made it therefore segments the
de-identified copy again, and only the Dice is stored.
"""

import json
import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.data.cohort import DataSource
from p2pftl.hospital.pacs.model_files import (
    load_stored_model,
    locate_model,
    redact_exception_messages,
)
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore
from p2pftl.hospital.pacs.training_data import (
    LabelledSeries,
    list_series,
    make_source_for_stored_studies,
    select_series,
)
from p2pftl.learning.config import DeviceChoice
from p2pftl.reporting.results.chance import average_dice, tabulate_dice
from p2pftl.simulation.interfaces import TorchProcessRunner

_SEGMENTED = """
SELECT uid, key, model, masks FROM predictions JOIN answers USING (uid)
JOIN cohort ON key = answers.series AND cohort.images = answers.images
WHERE experiment = this_experiment() AND kind = 'masks' AND twin = ? AND answers.state = 'sent'
    AND cohort.state = 'complete'"""


def score_new_masks(
    store: StudyStore,
    twin: str,
    source: DataSource,
    run_with_torch: TorchProcessRunner,
    say: NoticeCallback,
    device: DeviceChoice = "cpu",
) -> None:
    """Store the Dice of each sent segmentation whose masks are new, edited or recalled.

    Raises:
        CheckpointError: E509 if the disk is full, E502 if the index is damaged
    """
    drawn = {one.key: one for one in select_series(store, twin, by_mask=True)}
    for uid, key, model, scored in store.query(_SEGMENTED, twin):
        masks = drawn[key].label if key in drawn else ""
        if masks == scored:
            continue
        content = {}
        if masks:
            stored = make_source_for_stored_studies(source, store, twin)
            file = locate_model(store.models, twin, model)
            try:
                content = run_with_torch(partial(_score, stored, twin, drawn[key], file, device))
            except P2pftlError as error:
                if error.code == codes.DISK_FULL:
                    raise
                say(f"{twin}: an answer cannot be compared with its mask ({error.code})", "warn")
        sql = "UPDATE predictions SET content = ?, masks = ? WHERE uid = ?"
        store.query(sql, json.dumps(content), masks, uid)


def _score(
    source: Any, twin: str, series: LabelledSeries, file: Path, device: DeviceChoice
) -> dict[str, float]:
    """Return the mean Dice of a model and of a trivial mask, or {} if nothing is drawn."""
    from p2pftl.experiments.inference.scoring import make_predictor, restore_task

    model = load_stored_model(file, device)
    # The twin lists its series through a temporary table too, so use another one.
    with redact_exception_messages("scoring"), tempfile.TemporaryDirectory(dir=source.path) as own:
        source = replace(source, manifest=str(Path(own, "series.csv")))
        cohort = source.read(list_series(source, twin, [series], seed=0).samples)
        scores = restore_task(model).score(make_predictor(model), cohort)
        means = average_dice(*tabulate_dice(scores["dice_by_patient"], cohort))
    return dict(zip(("dice", "trivial"), means[0], strict=True)) if means else {}

"""Data and scenario settings for each task."""

from pathlib import Path
from typing import Any

from tests.support.experiments.trained_models import (
    SMALL_DETECTOR,
    describe_pictures,
    write_coco,
)


def describe_task(task: str, pictures: Path, folder: Path) -> dict[str, Any]:
    """Return the data and the other keys of a small run."""
    domains = {
        "ct-01": {"use": "synthetic_ct", "patients": 12},
        "ct-02": describe_pictures(pictures),
    }
    encoder = {"data": {"use": "domains", "size": 32, "domains": domains}, "task": task}
    if task == "detection":
        training = {"optimizer": "adam", "lr": 0.003, "batch": 2, "steps": 40}
        return {
            "data": write_coco(folder),
            "task": SMALL_DETECTOR | {"stages": 3, "stride": 4},
            "training": training,
        }
    return {
        "classification": {"data": describe_pictures(pictures)},
        "regression": {"data": describe_pictures(pictures, targets=["mm"]), "task": task},
        "multilabel": {"data": describe_pictures(pictures, targets=["odd", "late"]), "task": task},
        "segmentation": {
            "data": {"use": "synthetic_volumes", "patients": 8, "size": 32, "slices": 16},
            "task": {"use": task, "patch": [32, 32]},
            "training": {"optimizer": "adam", "lr": 0.05, "steps": 25},
        },
        "universal": encoder | {"transfer": "fedper"},
        "masked_images": encoder,
    }[task]

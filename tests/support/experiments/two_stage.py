"""Scenarios for two-stage transfer learning."""

from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core.utils.rng import make_generator
from tests.support.runs import write_scenario


def archive(path: Path, name: str, train: int = 24, test: int = 8, classes: int = 2) -> Path:
    labels = {
        part: np.arange(count) % classes
        for part, count in (("train", train), ("val", test), ("test", test))
    }
    arrays = {f"{part}_labels": label[:, None].astype(np.uint8) for part, label in labels.items()}
    for part, label in labels.items():
        noise = make_generator(1, name, part).integers(0, 80, (len(label), 28, 28))
        arrays[f"{part}_images"] = (noise + (120 // (classes - 1)) * label[:, None, None]).astype(
            np.uint8
        )
    np.savez(path, **arrays)
    return path


def base(folder: Path, name: str, **data: Any) -> dict[str, Any]:
    """A small scenario over an archive of its own."""
    if not (file := folder / f"{name}.npz").exists():
        archive(file, name)
    return {
        "name": name,
        "rounds": 2,
        "topology": {"use": "complete", "twins": 3},
        "training": {"lr": 0.05, "batch": 4, "steps": 2},
        "data": {"use": "npz", "path": str(file), "size": 28, **data},
    }


def pair(folder: Path, *, stage: dict[str, Any] | None = None, **target: Any) -> Path:
    """Write stage-1.yaml and target.yaml, which starts from it; return the latter."""
    folder.mkdir(parents=True, exist_ok=True)
    write_scenario(folder, base(folder, "stage-1"), **(stage or {}))
    return write_scenario(
        folder,
        {**base(folder, "target"), "seed": 4, "source": {"scenario": "stage-1.yaml"}},
        **target,
    )

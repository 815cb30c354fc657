"""Write and train on studies that have one label each."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

import p2pftl
from tests.support.data.hospital import make_enhanced, make_slice, save

STUDIES, SIZE = 36, 16
SHAPES = {"finding": (0.15, -0.25, 300), "cyst": (-0.2, 0.3, -140)}


def write_study(root: Path, study: int, slices: int, shown: Mapping[int, str]) -> None:
    """Write a patient's series as one file; `shown` is slice -> name in SHAPES."""
    generator, (y, x) = (
        np.random.default_rng(study),
        np.mgrid[-1 : 1 : SIZE * 1j, -1 : 1 : SIZE * 1j],
    )
    body = np.hypot(x / generator.uniform(0.8, 0.9), y / generator.uniform(0.6, 0.7)) < 1
    images = []
    for number in range(slices):
        hu = np.where(body, 40.0, -1000.0)
        if number in shown:
            row, column, value = SHAPES[shown[number]]
            hu[np.hypot(y - row, x - column) < 0.3] = value
        noisy = np.rint(hu + generator.normal(0, 10, hu.shape)).clip(-1024)
        images.append(make_slice(noisy, study, 1, number))
    save(make_enhanced(images), root / f"{study}.dcm")


def write_archive(
    root: Path, classes: Sequence[str], *, everywhere: bool = False
) -> dict[str, Any]:
    """Write studies of 14 to 28 slices, one of which shows the class; return the section `data`."""
    lines = ["StudyInstanceUID,label,has_finding,has_cyst,slices"]
    for study in range(STUDIES):
        number, slices = study % len(classes), 14 + study * 5 % 15
        shape = [*SHAPES][number - 1]
        shown = dict.fromkeys(range(slices) if everywhere else [study % 14], shape)
        write_study(root / "ct", study, slices, shown if number else {})
        lines.append(f"1.2.{study},{classes[number]},{number == 1:d},{number == 2:d},{number}")
    (root / "t.csv").write_text("\n".join(lines))
    keys = {"size": SIZE, "window": [100, 500], "test": 0.34, "validation": 0.1}
    return {"use": "dicom", "path": root / "ct", "manifest": root / "t.csv", **keys}


def train(out: Path, data: Mapping[str, Any], **settings: Any) -> p2pftl.Run:
    scenario = {
        "seed": 1,
        "rounds": 2,
        "topology": {"use": "complete", "twins": 2},
        "data": data,
        "model": {"backbone": "compact", "embedding": "all"},
        "method": "gossip_lda",
        "save_predictions": True,
    }
    return p2pftl.run({k: v for k, v in (scenario | settings).items() if v}, out=out, quiet=True)


def read_summary(run: p2pftl.Run) -> Any:
    return json.loads((run.path / "summary.json").read_text())


def read_scores(run: p2pftl.Run) -> Any:
    return read_summary(run)["evaluation"]["classifier"]["by_image"]

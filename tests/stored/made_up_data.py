"""Write the made-up images, tables and scenarios that each release is given."""

from pathlib import Path

import numpy as np
import yaml
from PIL import Image

NETWORK = """\
from torch import nn


def make(classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(256, classes))


def make_small(classes):
    return nn.Sequential(nn.AvgPool2d(8), nn.Flatten(), nn.Linear(16, classes))
"""
STOPPER = """\
import os
import signal
from contextlib import contextmanager
from dataclasses import dataclass

from p2pftl.policies import SinkPolicy


@dataclass(frozen=True)
class Stop(SinkPolicy):
    @contextmanager
    def open(self, folder):
        def watch(event):
            if type(event).__name__ == "RoundDone" and event.round == 2:
                if os.environ.pop("STOP_THE_RUN", None):
                    signal.raise_signal(signal.SIGINT)

        yield watch
"""
STUDY = {
    "seed": 1,
    "rounds": 6,
    "topology": {"use": "ring", "twins": 3},
    "data": {"use": "images", "path": "ct", "manifest": "ct/manifest.csv", "size": 16},
    "model": {"use": "net:make"},
    "training": {"lr": 0.01},
    "save_predictions": True,
    "sinks": [{"use": "stopper:Stop"}],
}


def write_picture(path: Path, number: int, brightness: int = 0) -> None:
    """Write a picture of random blocks, which compresses well and resembles no other."""
    path.parent.mkdir(parents=True, exist_ok=True)
    blocks = np.random.default_rng(number).integers(0, 180, (8, 8)) + brightness
    Image.fromarray(blocks.astype(np.uint8)).resize((32, 32), Image.Resampling.NEAREST).save(path)


def write_cohort(folder: Path, patients: int, first: int = 0) -> None:
    """Write a picture of each patient, and manifest.csv. Those with an odd number are ill."""
    lines = ["file,label,patient"]
    for number in range(first, first + patients):
        write_picture(folder / f"{number}.png", number, 60 * (number % 2))
        lines.append(f"{number}.png,{('healthy', 'ill')[number % 2]},ID-{number}")
    (folder / "manifest.csv").write_text("\n".join(lines) + "\n")


def write_project(folder: Path) -> None:
    """Write study.yaml with its images, its network, and a sink that can stop the run."""
    write_cohort(folder / "ct", 90)
    (folder / "net.py").write_text(NETWORK)
    (folder / "stopper.py").write_text(STOPPER)
    (folder / "study.yaml").write_text(yaml.safe_dump(STUDY))


def write_named_files(folder: Path) -> None:
    """Write class folders whose file names suggest 30 patients with two pictures each."""
    for number in range(60):
        patient = number // 2
        write_picture(folder / "ab"[patient % 2] / f"pat{patient}_{number % 2}.png", number)


def write_augmented_copies(folder: Path) -> None:
    """Write class folders with 30 pictures, and a copy of each that only its name reveals."""
    for number in range(60):
        original = number // 2
        name = f"{original}{'_flip' if number % 2 else ''}.png"
        write_picture(folder / "ab"[original % 2] / name, number)


def write_masks(folder: Path) -> None:
    """Write 30 pictures with masks of 8 by 8 pixels, and a table that names their patients."""
    lines = ["file,mask,patient"]
    (folder / "masks").mkdir(parents=True)
    for number in range(30):
        write_picture(folder / f"images/{number}.png", number)
        mask = np.zeros((32, 32), np.uint8)
        mask[4:12, number % 20 :][:, :8] = 255
        Image.fromarray(mask).save(folder / f"masks/{number}.png")
        lines.append(f"images/{number}.png,masks/{number}.png,ID-{number}")
    (folder / "cases.csv").write_text("\n".join(lines) + "\n")


def write_boxes(folder: Path) -> None:
    """Write 60 pictures with a YOLO box of 8 by 16 pixels, named as if of 30 patients."""
    (folder / "labels").mkdir(parents=True)
    (folder / "classes.txt").write_text("nodule\n")
    for number in range(60):
        name = f"pat{number // 2}_{number % 2}"
        write_picture(folder / f"images/{name}.png", number)
        (folder / f"labels/{name}.txt").write_text("0 0.5 0.5 0.25 0.5\n")

"""What a researcher would write in place of each command, for a task with a table of labels.

python -m benchmarks.commands.plain new|run|predict, in the folder that holds data/

It pools the images, and has no checks, no intervals and no report.
"""

import csv
import sys
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

MODEL = "resnet18.a1_in1k"
SIZE = 64
BATCH = 32
FILES = sorted(Path("data/images").glob("*.png"))


def write_table(name: str, values: list[Any]) -> None:
    with open(name, "w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(zip(FILES, values, strict=True))


def embed() -> np.ndarray:
    """Return the features of all images, [N, 512]."""
    import timm
    import torch

    network = timm.create_model(MODEL, pretrained=True, num_classes=0).eval()
    pixels = np.stack([np.asarray(Image.open(file).resize((SIZE, SIZE))) for file in FILES])
    images = torch.from_numpy(pixels)[:, None].expand(-1, 3, -1, -1)
    with torch.inference_mode():
        parts = [network((batch / 255 - 0.45) / 0.225) for batch in torch.split(images, BATCH)]
    return torch.cat(parts).double().numpy()


def list_images() -> None:
    """Decode every image, and list its mean."""
    write_table("plain.csv", [np.asarray(Image.open(file)).mean() for file in FILES])


def fit_head() -> None:
    """Fit a ridge head on four fifths of the images, and score it on the others."""
    with open("data/labels.csv", newline="", encoding="utf-8") as file:
        labels = {Path("data", row["file"]): float(row["large"]) for row in csv.DictReader(file)}
    targets = np.array([labels[file] - 0.5 for file in FILES])
    features = embed()
    count = len(FILES) * 4 // 5
    train = features[:count]
    weights = np.linalg.solve(train.T @ train + np.eye(train.shape[1]), train.T @ targets[:count])
    np.save("plain.npy", weights)
    print(np.mean(features[count:] @ weights * targets[count:] > 0))


def predict() -> None:
    write_table("plain.csv", (embed() @ np.load("plain.npy")).tolist())


if __name__ == "__main__":
    {"new": list_images, "run": fit_head, "predict": predict}[sys.argv[1]]()

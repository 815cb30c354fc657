"""Deal the nodules to sites in three hidden groups, which may see and label them differently."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from scipy.ndimage import gaussian_filter

from p2pftl.core.utils.rng import make_generator
from p2pftl.data.tables import read_table
from studies.tables import Row, write_table

SITES = tuple(f"ct-{number:02}" for number in range(1, 19))
PARTS = ("train", "test", "train", "validation", "train")
"""The patients of each site are dealt to these parts in turn."""
SLOW_LATENCY = 1.0  # seconds between two groups that are far apart


@dataclass(frozen=True)
class Group:
    """The view of a group's images, and what its positive label means."""

    view: str = "lung"
    positive: str = "malignant"

    def label(self, nodule: Row) -> str:
        is_positive = self.positive == nodule["label"]
        if self.positive == "contrast":
            is_positive = nodule["contrast"] == "1"
        return "positive" if is_positive else "negative"


def write_views(data: Path, folder: Path) -> list[Row]:
    """Write each nodule as three protocols would show it, and return the nodules."""
    nodules: list[Row] = [dict(row) for _, row in read_table(str(data / "manifest.csv")).lines]
    hu = np.load(data / "hu.npz")["hu"][[int(row["row"]) for row in nodules]].astype(np.float32)
    smooth = gaussian_filter(hu, (0, 1, 1))
    noise = make_generator(0, "noise").normal(0, 80, hu.shape)
    views = {
        "lung": (hu, -1000, 400),
        "soft": (smooth, -160, 240),
        "sharp": (hu + 2 * (hu - smooth) + noise, -1350, 150),
    }
    for view, (values, low, high) in views.items():
        (folder / view).mkdir(parents=True, exist_ok=True)
        pixels = (255 * np.clip((values - low) / (high - low), 0, 1)).round().astype(np.uint8)
        for nodule, image in zip(nodules, pixels, strict=True):
            if not (file := folder / view / f"{nodule['row']}.png").exists():
                Image.fromarray(image).save(file)
    return nodules


def write_manifest(
    file: Path, nodules: Sequence[Row], groups: Sequence[Group], seed: int, scored: str
) -> None:
    """Write the sites of one seed, with the part `scored` as their test patients."""
    patients = make_generator(seed, "sites").permutation(
        sorted({row["patient"] for row in nodules})
    )
    places = {patient: divmod(place, len(SITES)) for place, patient in enumerate(patients)}
    rows = []
    for nodule in nodules:
        turn, site = places[nodule["patient"]]
        part = PARTS[turn % len(PARTS)]
        group = groups[site % len(groups)]
        if part in ("train", scored):
            row = {"file": f"{group.view}/{nodule['row']}.png", "label": group.label(nodule)}
            row |= {"patient": nodule["patient"], "site": SITES[site]}
            rows.append(row | {"split": "train" if part == "train" else "test"})
    write_table(file, list(rows[0]), rows)


def connect_true_groups(groups: Sequence[Group]) -> dict[str, Any]:
    """Return the topology that links exactly the sites that see and label alike."""
    own = {name: groups[place % len(groups)] for place, name in enumerate(SITES)}
    edges = [[a, b] for a, b in combinations(SITES, 2) if own[a] == own[b]]
    return {"use": "edges", "edges": edges, "disconnected": True}


def connect_distant_regions(regions: int) -> dict[str, Any]:
    """Return the complete topology in which the links between the regions are slow."""
    pairs = combinations(enumerate(SITES), 2)
    slow = {"latency": SLOW_LATENCY}
    edges = [[a, b, slow] if (i - j) % regions else [a, b] for (i, a), (j, b) in pairs]
    return {"use": "edges", "edges": edges}

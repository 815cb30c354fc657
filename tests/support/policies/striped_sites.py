"""Write and run sites whose ill patients have striped images."""

import json
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

import p2pftl
from p2pftl.core.utils.rng import make_generator
from p2pftl.reporting.results.summary import SUMMARY_FILE

SITES = ("east", "north", "south", "west")


def write_sites(folder: Path, *, signal: int = 30, flipped: str = "", patients: int = 50) -> Path:
    """Write a table of four sites; ill patients have stripes, except at the `flipped` one."""
    rng, lines = make_generator(1, "sites"), ["file,label,patient,scanner"]
    for site in SITES:
        for number in range(patients):
            pixels = rng.normal(110, 25, (32, 32))
            pixels[np.arange(32) % 8 < 4] += signal * (number % 2 != (site == flipped))
            name = f"{site}-{number}"
            Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(folder / f"{name}.png")
            lines.append(f"{name}.png,{('normal', 'ill')[number % 2]},{name},{site}")
    (folder / "table.csv").write_text("\n".join(lines), "utf-8")
    return folder / "table.csv"


def describe_scenario(table: Path) -> dict[str, Any]:
    return {
        "name": "sites",
        "seed": 1,
        "rounds": 2,
        "method": "gossip_lda",
        "topology": {"use": "ring", "names": list(SITES)},
        "data": {"use": "images", "manifest": str(table), "size": 32, "split": "site"},
    }


def run_sites(table: Path, **changes: Any) -> dict[str, Any]:
    out = table.parent / "run"
    p2pftl.run(describe_scenario(table) | changes, out=out, executor="local", quiet=True)
    return json.loads((out / SUMMARY_FILE).read_text("utf-8"))

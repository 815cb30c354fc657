"""Report what each hospital of the three-hospital tutorial gains over training alone.

python -m benchmarks.tutorial_seeds [--nodules] [--out FOLDER]

The federation is simulated. A seed draws the small hospital's labelled patients, the other
hospitals' test patients and the privacy noise. The pool of patients is the same for all seeds.
With `--nodules`, the patients are the real lung nodules in $P2PFTL_DATA.
"""

import argparse
import csv
import io
import os
import random
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import p2pftl
from examples.hospital.cohorts import CLASSES, LABELLED_PATIENTS, SMALL_SITE, write_cohorts

SITES = (SMALL_SITE, "north", "south")
PRIVACY = {"epsilon": 3}
METHOD = {
    "rounds": 3,
    "method": "gossip_lda",
    "privacy": PRIVACY,
    "secure_aggregation": {},
}
SYNTHETIC_DATA = {"use": "dicom", "classes": list(CLASSES), "validation": 0.1}
SYNTHETIC_MODEL = {"backbone": "compact", "weights": "SYNTHETIC_CT_V2", "embedding": "stages"}
NORTH_SCANNERS = ("GE-LightSpeed16", "GE-LightSpeedUltra", "GE-LightSpeedQXi")


class Image(NamedTuple):
    """One row of the table of all hospitals."""

    file: str
    label: str
    patient: str
    site: str


@dataclass(frozen=True)
class Consortium:
    """The images of three hospitals, and the sections `data` and `model` of their scenario."""

    images: Sequence[Image]
    data: Mapping[str, object]
    model: Mapping[str, object]
    seeds: range


def make_synthetic_consortium(folder: Path) -> Consortium:
    """Write the tutorial's patients into `folder`, unless it has them, and list them."""
    if not folder.exists():
        write_cohorts(folder)
    images = [
        Image(f"{site}/ct/{row['file']}", row["label"], row["patient"], site)
        for site in SITES
        for row in _read_table(folder / site / "ct" / "manifest.csv")
    ]
    return Consortium(images, SYNTHETIC_DATA | {"path": str(folder)}, SYNTHETIC_MODEL, range(1, 6))


def make_nodule_consortium(folder: Path) -> Consortium:
    """Divide the LIDC-IDRI nodules by scanner. The small hospital has the Siemens scanners."""
    images = [
        Image(row["file"], row["label"], row["patient"], _choose_hospital(row))
        for row in _read_table(folder / "manifest.csv")
    ]
    data = {"use": "images", "path": str(folder), "size": 64, "validation": 0.1}
    model = {"use": "timm/resnet18.a1_in1k", "size": 112, "embedding": "centre"}
    return Consortium(images, data, model, range(1, 4))


def _choose_hospital(row: Mapping[str, str]) -> str:
    if row["site"] == "Siemens":
        return SMALL_SITE
    return "north" if row["scanner"] in NORTH_SCANNERS else "south"


def _read_table(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text().splitlines()))


def write_manifest(images: Sequence[Image], seed: int, file: Path) -> None:
    """Draw the small hospital's labelled patients, and mark all its other patients as test."""
    patients = sorted({image.patient for image in images if image.site == SMALL_SITE})
    splits = dict.fromkeys(patients, "test")
    splits |= dict.fromkeys(random.Random(seed).sample(patients, LABELLED_PATIENTS), "train")
    with file.open("w", newline="") as stream:
        table = csv.writer(stream)
        table.writerow([*Image._fields, "split"])
        table.writerows([*image, splits.get(image.patient, "")] for image in images)


def measure_seed(consortium: Consortium, seed: int, folder: Path) -> dict[str, Any]:
    """Simulate the federation, and return each site's entry of `evaluation.benefit`."""
    manifest = folder / f"seed-{seed}.csv"
    write_manifest(consortium.images, seed, manifest)
    scenario = METHOD | {
        "name": "three-hospitals",
        "seed": seed,
        "privacy": PRIVACY | {"randomness": "seed"},  # so that the table can be repeated
        "topology": {"use": "complete", "names": sorted(SITES)},
        "data": {**consortium.data, "manifest": str(manifest), "split": "site"},
        "model": consortium.model,
    }
    with redirect_stdout(io.StringIO()):
        run = p2pftl.run(scenario, out=folder / f"seed-{seed}", force=True, report=False)
    return dict(run.summary["evaluation"]["benefit"]["sites"])


def print_table(consortium: Consortium, folder: Path) -> None:
    """Print each seed's gains in points of AUROC, with their 95 % intervals, and the means."""
    print(f"| seed | {SMALL_SITE} alone | {' | '.join(SITES)} |\n|---|---|---|---|---|")
    results = []
    for seed in consortium.seeds:
        sites = measure_seed(consortium, seed, folder)
        results.append(sites)
        gains = " | ".join(_format_gain(*sites[site]["difference"]) for site in SITES)
        print(f"| {seed} | {100 * sites[SMALL_SITE]['own'][0]:.1f} | {gains} |", flush=True)
    alone = mean(sites[SMALL_SITE]["own"][0] for sites in results)
    means = [mean(sites[site]["difference"][0] for sites in results) for site in SITES]
    print(f"| mean | {100 * alone:.1f} | {' | '.join(f'{100 * gain:+.1f}' for gain in means)} |")


def _format_gain(gain: float, low: float | None, high: float | None) -> str:
    if low is None or high is None:
        return f"{100 * gain:+.1f} (no interval)"
    return f"{100 * gain:+.1f} ({100 * low:+.1f} to {100 * high:+.1f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodules", action="store_true")
    parser.add_argument("--out", type=Path, default="runs/tutorial-seeds")
    options = parser.parse_args()
    folder = options.out.absolute() / ("nodules" if options.nodules else "synthetic")
    if options.nodules:
        nodules = Path(os.environ.get("P2PFTL_DATA", ""), "lidc_nodules").absolute()
        if not nodules.is_dir():
            parser.error("set P2PFTL_DATA to the folder that holds lidc_nodules")
        consortium = make_nodule_consortium(nodules)
    else:
        consortium = make_synthetic_consortium(folder / "patients")
    folder.mkdir(parents=True, exist_ok=True)
    print_table(consortium, folder)


if __name__ == "__main__":
    main()

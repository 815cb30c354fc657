"""Segmentation with a pretrained encoder, against local, pooled and untransferred training."""

from __future__ import annotations

from pathlib import Path

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, format_difference, format_interval, format_search
from studies.study import Results, Study, Variants

ORGANS = (
    "brainstem",
    "spinal cord",
    "right parotid",
    "left parotid",
    "oesophagus",
    "larynx",
    "mandible",
)
METHODS = {
    "gossip": "gossip",
    "local": "local",
    "pooled": "pooled",
    "random": "gossip, random weights",
    "monai": "gossip, MONAI's U-Net",
}
SEEDS = (7, 8, 9)
SETTINGS = {"tumours": "lung tumours", "sites": "unlike sites"}


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from studies.segmentation import measurement

    return measurement.measure(scenarios, out, repeats)


def tabulate_methods(variants: Variants) -> Table:
    rows = [
        [
            METHODS[name],
            format_interval(own["dice"]),
            # The tumours have no patient IDs and the organs have one seed, so there is no verdict.
            format_difference(own["dice"] | {"verdict": "undecided"}),
            f"{own['seconds']:.0f}",
            f"{own['bytes'] / 1e6:.0f}",
        ]
        for name, own in variants.items()
    ]
    return Table(["method", "Dice", "difference", ">CPU, s", ">sent, MB"], rows)


def build_tables(results: Results) -> dict[str, Table]:
    starter = results["starter"]["gossip"]
    by_seed = zip(SEEDS, starter["dice"]["seeds"], starter["structures"], strict=False)
    seeds = [[str(seed), *(f"{100 * x:.1f}" for x in (mean, *own))] for seed, mean, own in by_seed]
    tuning = [[METHODS[name], *format_search(own)] for name, own in results["tuning"].items()]
    atlas = [[name, f"{100 * own['dice']:.1f}"] for name, own in results["atlas"].items()]
    return {
        "atlas": Table(["data", ">Dice of the atlas"], atlas),
        **{key: tabulate_methods(results[key]) for key in SETTINGS},
        "starter": Table(["seed", ">mean", *(f">{organ}" for organ in ORGANS)], seeds),
        "tuning": Table(["method", "learning rates (Dice)", ">chosen"], tuning),
    }


def build_panels(results: Results) -> list[Chart]:
    return [
        chart_means(results[key], METHODS, "dice", f"Dice, {name}")
        for key, name in SETTINGS.items()
    ]


STUDY = Study({}, build_tables, build_panels, measure)

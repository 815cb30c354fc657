"""Segmentation with a pretrained encoder, against local, pooled and untransferred training."""

from pathlib import Path

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.table import Table
from studies.layout import (
    chart_means,
    format_difference,
    format_interval,
    format_mean,
    format_search,
)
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
HOSPITALS = {"cairo": "Egypt", "poland": "Poland", "spain": "Spain"}
SEEDS = (7, 8, 9)
DATA = {"organs": "organs", "tumours": "lung tumours", "breast": "breast lesions"}
SETTINGS = {"hospitals": "three hospitals", "tumours": "lung tumours", "sites": "unlike sites"}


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
            # The data lack patient IDs or the runs have one seed, so there is no verdict.
            format_difference(own["dice"] | {"verdict": "undecided"}),
            f"{own['seconds']:.0f}",
            f"{own['bytes'] / 1e6:.0f}",
        ]
        for name, own in variants.items()
    ]
    return Table(["method", "Dice", "difference", ">CPU, s", ">sent, MB"], rows)


def tabulate_starters(results: Results) -> Table:
    rows = [
        [
            DATA[name],
            format_interval(own["dice"]),
            ", ".join(f"{100 * dice:.1f}" for dice in own["dice"]["seeds"]),
            f"{100 * results['atlas'][name]['dice']:.1f}",
            f"{own['seconds']:.0f}",
            f"{own['bytes'] / 1e6:.0f}",
        ]
        for name, own in results["starter"].items()
    ]
    return Table(["data", "Dice", "by seed", ">atlas", ">CPU, s", ">sent, MB"], rows)


def tabulate_hospitals(results: Results) -> Table:
    methods = tabulate_methods(results["hospitals"])
    everywhere = (format_mean(own["dice"]) for own in results["all_hospitals"].values())
    rows = [[*row, dice] for row, dice in zip(methods.rows, everywhere, strict=True)]
    return Table([*methods.headings, ">Dice at all hospitals"], rows)


def tabulate_left_out(variants: Variants) -> Table:
    rows = [
        [HOSPITALS[site], f"{100 * own['dice']:.1f}", f"{own['bytes'] / 1e6:.0f}"]
        for site, own in variants.items()
    ]
    return Table(["left out", ">Dice there", ">sent, MB"], rows)


def build_tables(results: Results) -> dict[str, Table]:
    starter = results["starter"]["organs"]
    by_seed = zip(SEEDS, starter["dice"]["seeds"], starter["structures"], strict=False)
    seeds = [[str(seed), *(f"{100 * x:.1f}" for x in (mean, *own))] for seed, mean, own in by_seed]
    tuning = [[METHODS[name], *format_search(own)] for name, own in results["tuning"].items()]
    return {
        "starter": tabulate_starters(results),
        "organs": Table(["seed", ">mean", *(f">{organ}" for organ in ORGANS)], seeds),
        "hospitals": tabulate_hospitals(results),
        "left-out": tabulate_left_out(results["left_out"]),
        "tumours": tabulate_methods(results["tumours"]),
        "sites": tabulate_methods(results["sites"]),
        "tuning": Table(["method", "learning rates (Dice)", ">chosen"], tuning),
    }


def build_panels(results: Results) -> list[Chart]:
    return [
        chart_means(
            results[key], {one: METHODS[one] for one in results[key]}, "dice", f"Dice, {name}"
        )
        for key, name in SETTINGS.items()
    ]


STUDY = Study({}, build_tables, build_panels, measure)

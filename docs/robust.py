"""Run the studies of docs/robust.md and print their tables.

python docs/robust.py [STUDY ...] [--data DATA] [--out FOLDER]

DATA is the folder with pneumoniamnist/ and weights/ (docs/data.md). Runs that are finished are not
run again; after a change of the code, use another folder.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import io
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

import p2pftl
from p2pftl.results.evaluation.intervals import compute_confidence_interval
from p2pftl.results.summary import SUMMARY_FILE

Settings = Mapping[str, Any]
ATTACK_SCENARIO = Path(__file__).parents[1] / "scenarios" / "attack.yaml"
BASE: Settings = {  # what every run changes in its scenario
    "evaluate": {"every": 1000},
    "checkpoint": {"seconds": None},
    "models": "none",
    "save_predictions": False,
    "local_baseline": False,
}
SKEW: Settings = {
    "name": "skew",
    "rounds": 24,
    "topology": {"use": "complete", "twins": 6},
    "training": {"optimizer": "adam", "lr": 0.003, "decay": 0.95, "batch": 16},
}
DIRICHLET = {"use": "dirichlet", "alpha": 0.5}
ROBUST: Settings = {"method": "gossip_robust"}
ALIKE: Settings = {"training": {"steps": 5, "loss": "balanced"}}  # as gossip_robust trains
RULES = ("median", "trimmed_mean", "krum", "geometric_median", "centred_clipping", "nna", "nnm")
ATTACKS: Mapping[str, Settings | None] = {
    "no attack": None,
    "labels": {"use": "label_flip"},
    "IPM 5": {"use": "ipm"},
    "IPM 0.5": {"use": "ipm", "epsilon": 0.5},
    "ALIE 1.5": {"use": "alie"},
    "sign flip": {"use": "sign_flip"},
    "noise": {"use": "noise"},
    "silence": {"use": "silence"},
}


@dataclass(frozen=True)
class Study:
    """Runs of one scenario with several settings and attacks.

    Attributes:
        folder: where the runs are kept
        attackers: twins that make the attack; they count in no run, so that the same twins are
            compared
        seeds: number of seeds, from 1
    """

    folder: Path
    scenario: Path | Settings
    attackers: Sequence[str] = ("ct-06",)
    seeds: int = 10

    def measure(
        self, settings: Settings, attack: Settings | None, metric: str = "accuracy"
    ) -> list[float]:
        """Return for each seed the honest twins' mean test metric at the end, in percent."""
        attacks = [{**attack, "twins": self.attackers}] if attack else []
        means = []
        for seed in range(1, self.seeds + 1):
            twins = self._run({**BASE, **settings, "attacks": attacks, "seed": seed})["twins"]
            honest = [twin["test"] for name, twin in twins.items() if name not in self.attackers]
            means.append(100 * fmean(test[metric] for test in honest))
        return means

    def print_table(self, rows: Mapping[str, tuple[Settings, Sequence[str]]]) -> None:
        """Print how each row, under its attacks, differs from the first one without an attack."""
        reference = self.measure(next(iter(rows.values()))[0], None)
        heads = [name for name in ATTACKS if any(name in row[1] for row in rows.values())]
        print(f"\nPoints against {format_mean(reference)} %:\n")
        print("| |", " | ".join(heads), "|\n|" + "---|" * (1 + len(heads)))
        for title, (settings, attacks) in rows.items():
            cells = dict.fromkeys(heads, "")
            for name in attacks:
                changes = np.subtract(self.measure(settings, ATTACKS[name]), reference)
                cells[name] = format_mean(changes.tolist(), "+")
            print(f"| {title} |", " | ".join(cells.values()), "|", flush=True)

    def _run(self, settings: Settings) -> Mapping[str, Any]:
        text = json.dumps([self.scenario, settings], default=Path.read_text)
        out = self.folder / hashlib.sha256(text.encode()).hexdigest()[:12]
        status = (out / SUMMARY_FILE).is_file() and p2pftl.open(out).summary["status"]
        if status not in ("done", "degraded"):
            with contextlib.redirect_stdout(io.StringIO()):
                p2pftl.run(self.scenario, out=out, force=True, quiet=True, report=False, **settings)
        return p2pftl.open(out).summary


def format_mean(values: Sequence[float], sign: str = "") -> str:
    """Return the mean over the seeds, and half the width of its 95 % interval."""
    low, high = compute_confidence_interval(values) or (0.0, 0.0)
    return f"{fmean(values):{sign}.1f} ± {(high - low) / 2:.1f}"


def prepare_squares(folder: Path) -> Study:
    """Return the study of the compact network on noisy images with a square or a bar."""
    generator, arrays = np.random.default_rng(1), {}
    for part, count in (("train", 360), ("val", 60), ("test", 120)):
        labels = generator.integers(0, 2, count)
        images = generator.normal(110, 30, (count, 28, 28))
        for image, is_square in zip(images, labels, strict=True):
            top = generator.integers(4, 14)
            rows = slice(top, top + (10 if is_square else 3))
            image[rows, rows if is_square else slice(2, 26)] += 70
        arrays[f"{part}_images"] = images.clip(0, 255).astype(np.uint8)
        arrays[f"{part}_labels"] = labels[:, None]
    np.savez(path := folder / "squares.npz", **arrays)
    source = {"use": "npz", "path": str(path), "size": 28, "split": DIRICHLET}
    return Study(folder, {**SKEW, "data": source})


def prepare_pneumonia(folder: Path, data: Path) -> Study:
    """Return the study of a head on frozen features, with the first X-rays of each class."""
    archive, arrays = np.load(data / "pneumoniamnist" / "pneumoniamnist.npz"), {}
    for part, count in (("train", 180), ("val", 30), ("test", 150)):
        labels = archive[f"{part}_labels"]
        rows = np.concatenate([np.flatnonzero(labels == k)[:count] for k in (0, 1)])
        arrays[f"{part}_images"] = archive[f"{part}_images"][rows]
        arrays[f"{part}_labels"] = labels[rows]
    np.savez(path := folder / "pneumonia.npz", **arrays)
    weights = str(data / "weights" / "squeezenet1_1-imagenet1k.safetensors")
    split = {**DIRICHLET, "min_patients": 8}
    keys = {
        "data": {"use": "npz", "path": str(path), "size": 64, "split": split},
        "model": {"backbone": "squeezenet1_1_linear", "weights": weights, "embedding": "all"},
        "transfer": "head",
    }
    return Study(folder, {**SKEW, **keys})


def print_squares(folder: Path, data: Path) -> None:
    names = list(ATTACKS)
    rows = {"`gossip`": ({}, names[:1]), "`gossip_robust`": (ROBUST, names[:3])}
    prepare_squares(folder).print_table(rows)


def print_pneumonia(folder: Path, data: Path) -> None:
    names, ring = list(ATTACKS), {"topology": {"use": "ring", "twins": 6}}
    rows = {
        "`gossip`": ({}, names[:3]),
        "`gossip`, trained alike": (ALIKE, ["labels"]),
        "`gossip_robust`": (ROBUST, names[:-1]),
        "ring, `gossip`": (ring, names[:1]),
        "ring, `gossip_robust`": ({**ring, **ROBUST}, ["no attack", "IPM 5"]),
    }
    prepare_pneumonia(folder, data).print_table(rows)


def choose_rule(name: str, attackers: int) -> Settings:
    """Return the settings for a rule on its own; docs/suspicion.py measures the update filter."""
    keys = {} if name == "weighted_mean" else {"attackers": attackers}
    return {"update_filter": False, "aggregator": {"use": name, **keys}}


def print_rules(folder: Path, data: Path) -> None:
    names = list(ATTACKS)
    rows = {f"`{rule}`": (choose_rule(rule, 2), names) for rule in ("weighted_mean", *RULES)}
    Study(folder, ATTACK_SCENARIO, ("ct-01", "ct-02", "ct-03"), seeds=5).print_table(rows)


def print_backdoor(folder: Path, data: Path) -> None:
    study = Study(folder, ATTACK_SCENARIO, ("ct-01",), seeds=5)
    for rule in ("weighted_mean", *RULES):
        settings = {**choose_rule(rule, 1), "topology": {"twins": 8}}
        success = study.measure(settings, {"use": "backdoor"}, "backdoor_accuracy")
        print(f"backdoor success with `{rule}`: {format_mean(success)} %", flush=True)


STUDIES = {
    "squares": print_squares,
    "pneumonia": print_pneumonia,
    "rules": print_rules,
    "backdoor": print_backdoor,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("studies", nargs="*", help=f"{', '.join(STUDIES)}; by default all")
    parser.add_argument("--data", type=Path, default=Path("../shared/data"))
    parser.add_argument("--out", type=Path, default=Path("runs/robust"))
    options = parser.parse_args()
    if unknown := set(options.studies) - set(STUDIES):
        parser.error(f"no study {min(unknown)}; allowed: {', '.join(STUDIES)}")
    options.out.mkdir(parents=True, exist_ok=True)
    for name in options.studies or STUDIES:
        STUDIES[name](options.out.resolve(), options.data.resolve())


if __name__ == "__main__":
    main()

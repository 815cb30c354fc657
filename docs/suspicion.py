"""Print the tables of docs/trust.md: what the default does to honest twins, and to attackers.

python docs/suspicion.py [honest] [attacks] [one]
"""

from __future__ import annotations

import contextlib
import io
import itertools
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from torch import nn

import p2pftl
from p2pftl.data.cohort import PatientSplit, Sample
from p2pftl.data.split import Iid
from p2pftl.results.evaluation.intervals import compute_confidence_interval

SCENARIO = Path(__file__).parents[1] / "scenarios" / "attack.yaml"
SEEDS = range(1, 6)
BASE = {
    "attacks": [],
    "aggregator": "weighted_mean",
    "update_filter": True,
    "evaluate": {"every": 1000},
    "models": "none",
}
SPLITS: dict[str, dict[str, Any]] = {
    "Dirichlet 0.1": {"data": {"split": {"use": "dirichlet", "alpha": 0.1}}},
    "one class each": {"data": {"split": "one_class"}},
    "one twin alone has a class": {"data": {"split": "RareClass"}},
    "sizes 1 to 81": {
        "data": {"split": {"use": "quantity", "skew": 2}},
        "training": {"steps": None, "epochs": 1},
    },
}
EXCHANGES: dict[str, dict[str, Any]] = {
    "6 neighbours": {},
    "ring": {"topology": {"use": "ring", "twins": 9}},
    "cloud": {"partners": "none", "cloud": {"use": "fedavg", "every": 1, "wait": 30}},
}
NETWORKS: dict[str, dict[str, Any]] = {
    "perceptron": {},
    "head from 0": {"model": {"use": "build_head", "mean": [0.45], "std": [0.15]}},
}
ATTACKERS = ["ct-01", "ct-02", "ct-03"]
ATTACKS: dict[str, dict[str, Any]] = {
    "sign flip": {"use": "sign_flip", "scale": 2},
    "noise": {"use": "noise"},
    "a little is enough": {"use": "alie"},
    "inner product": {"use": "ipm"},
    "labels turned": {"use": "label_flip"},
    "silence": {"use": "silence"},
    "another's identity": {"use": "impersonation", "victim": "ct-09"},
}
ROBUST = {"use": "nna", "attackers": 1}
CLOUD = {"every": 1, "wait": 30}
DEFENCES: dict[str, dict[str, Any]] = {
    "default": {},
    "`nna`": {"aggregator": ROBUST},
    "default, `fedavg` cloud": {"cloud": {"use": "fedavg", **CLOUD}},
    "`nna`, `robust` cloud": {"aggregator": ROBUST, "cloud": {"use": "robust", **CLOUD}},
}


@dataclass(frozen=True)
class RareClass(PatientSplit):
    """All twins have the same mix of classes, except the first, which alone has the last class."""

    def assign_patients(
        self, patients: dict[str, list[Sample]], twins: list[str], classes: int, seed: int
    ) -> dict[str, list[str]]:
        first, *others = sorted(twins)
        common = {key: rows for key, rows in patients.items() if rows[0].label < classes - 1}
        rare = sorted(patients.keys() - common.keys())
        return {first: rare, **Iid().assign_patients(common, others, classes, seed)}


def build_head(classes: int) -> nn.Module:
    """Return a linear classifier that starts from 0, so that the data alone set its direction."""
    head = nn.Linear(256, classes)
    nn.init.zeros_(head.weight)
    nn.init.zeros_(head.bias)
    return nn.Sequential(nn.Flatten(), head)


def run_once(seed: int, settings: dict[str, Any]) -> dict[str, Any]:
    """Return the summary of scenarios/attack.yaml with other settings."""
    sink = io.StringIO()
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.redirect_stdout(sink),
        contextlib.redirect_stderr(sink),
    ):
        options: dict[str, Any] = {**BASE, **settings, "seed": seed, "quiet": True}
        classes = {"build_head": build_head, "RareClass": RareClass}
        run = p2pftl.run(SCENARIO, out=f"{folder}/r", classes=classes, report=False, **options)
        return dict(run.summary)


def format_points(values: list[float], sign: str = "") -> str:
    """Return the mean of shares in points, with half of its 95 % interval."""
    low, high = compute_confidence_interval(values) or (0.0, 0.0)
    return f"{100 * fmean(values):{sign}.1f} ± {50 * (high - low):.1f}"


def print_honest_table() -> None:
    """Print refusals and suspicions in runs without an attacker, and the cost of the filter."""
    print("| network | data | exchange | refused | suspected | change of accuracy |")
    print("|---|---|---|---|---|---|")
    for network, split, exchange in itertools.product(NETWORKS, SPLITS, EXCHANGES):
        settings = NETWORKS[network] | SPLITS[split] | EXCHANGES[exchange]
        refused = suspected = twins = 0
        changes = []
        for seed in SEEDS:
            summary = run_once(seed, settings)
            refusals = summary["refusals"]
            refused += sum(entry["messages"] for entry in refusals)
            suspected += len({entry["sender"] for entry in refusals if entry["suspected"]})
            twins += len(summary["twins"])
            plain = run_once(seed, settings | {"update_filter": False}) if refusals else summary
            changes.append(summary["mean"]["accuracy"] - plain["mean"]["accuracy"])
        cells = (network, split, exchange, refused, f"{suspected} of {twins}")
        change = format_points(changes, "+") if refused else "none"
        print("|", " | ".join(map(str, (*cells, change))), "|", flush=True)


def print_attack_table() -> None:
    """Print the accuracy of the honest twins under each attack, and how the runs end."""
    print(
        "| attack | without the update filter | default | attackers named | honest named | degraded"
        " |"
    )
    print("|---|---|---|---|---|---|")
    for name, attack in {"none": None, **ATTACKS}.items():
        settings = {"attacks": [{**attack, "twins": ATTACKERS}] if attack else []}
        plain = [run_once(seed, settings | {"update_filter": False}) for seed in SEEDS]
        runs = [run_once(seed, settings) for seed in SEEDS]
        suspects = [{e["sender"] for e in run["refusals"] if e["suspected"]} for run in runs]
        attackers = set(ATTACKERS if attack else ())
        cells = (
            name,
            *(format_points([run["mean"]["accuracy"] for run in part]) for part in (plain, runs)),
            f"{sum(len(names & attackers) for names in suspects)} of {len(attackers) * len(runs)}",
            sum(len(names - attackers) for names in suspects),
            f"{sum(run['status'] == 'degraded' for run in runs)} of {len(runs)}",
        )
        print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_one_attacker_table() -> None:
    """Print the accuracy of the honest twins with one attacker, with or without a robust rule."""
    print("| attack |", " | ".join(DEFENCES), "|")
    print("|---" * (1 + len(DEFENCES)) + "|")
    attacks = {
        "none": None,
        **ATTACKS,
        "inner product, `epsilon: 10`": {"use": "ipm", "epsilon": 10},
        "a false round": {"use": "false_round"},
    }
    for name, attack in attacks.items():
        script = {"attacks": [{**attack, "twins": ATTACKERS[:1]}] if attack else []}
        cells = (
            format_points([run_once(seed, script | defence)["mean"]["accuracy"] for seed in SEEDS])
            for defence in DEFENCES.values()
        )
        print(f"| {name} |", " | ".join(cells), "|", flush=True)


if __name__ == "__main__":
    tables = {
        "honest": print_honest_table,
        "attacks": print_attack_table,
        "one": print_one_attacker_table,
    }
    for table in sys.argv[1:] or tables:
        tables[table]()

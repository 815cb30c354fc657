"""Run the studies of docs/robust.md and print their tables.

python docs/robust.py [STUDY ...] [--out FOLDER]

Runs that are finished are not run again; after a change of the code, use another folder.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import io
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import p2pftl
from p2pftl.results.summary import SUMMARY_FILE, compute_confidence_interval

SCENARIOS = Path(__file__).parents[1] / "scenarios"
BASE: dict[str, Any] = {  # what every run of every study changes in its scenario
    "evaluate": {"every": 1000},
    "checkpoint": {"seconds": None},
    "models": "none",
    "save_predictions": False,
    "local_baseline": False,
    "update_filter": False,  # the rules alone; docs/suspicion.py measures the update filter
}
SEEDS = (1, 2, 3, 4, 5)
MEAN = "weighted_mean"
RULES = (
    MEAN, "median", "trimmed_mean", "krum", "multi_krum", "geometric_median", "centred_clipping",
    "cs_plus", "nna",
)  # fmt: skip
ATTACKERS = ("ct-01", "ct-02", "ct-03")
ATTACKS: dict[str, dict[str, Any] | None] = {
    "no attack": None,
    "sign flip": {"use": "sign_flip"},
    "noise": {"use": "noise"},
    "ALIE": {"use": "alie"},
    "IPM 0.5": {"use": "ipm", "epsilon": 0.5},
    "IPM 5": {"use": "ipm"},
    "labels": {"use": "label_flip"},
    "silence": {"use": "silence"},
}
Scores = list[list[float]]
"""A metric by seed and honest twin, in percent."""


@dataclass(frozen=True)
class Study:
    """Runs of one scenario with several rules and attacks.

    Attributes:
        folder: where the runs are kept
        scenario: name of the file in scenarios/
        attackers: twins that make the attack; they count in no run, so that the same twins are
            compared
        tolerated: setting `attackers` of the rules
        settings: further changes of the scenario
    """

    folder: Path
    scenario: str
    attackers: Sequence[str]
    tolerated: int
    settings: Mapping[str, Any]

    def measure(
        self, rule: str, attack: Mapping[str, Any] | None = None, metric: str = "accuracy"
    ) -> Scores:
        """Return the test metric of the honest twins at the end of each seed's run."""
        settings = {
            **BASE,
            **self.settings,
            "aggregator": {"use": rule} | ({} if rule == MEAN else {"attackers": self.tolerated}),
            "attacks": [{**attack, "twins": self.attackers}] if attack else [],
        }
        runs = [self._run(settings | {"seed": seed})["twins"] for seed in SEEDS]
        return [
            [100 * twin["test"][metric] for name, twin in run.items() if name not in self.attackers]
            for run in runs
        ]

    def _run(self, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        path = SCENARIOS / self.scenario
        key = hashlib.sha256(json.dumps([path.read_text(), settings]).encode()).hexdigest()
        out = self.folder / key[:12]
        if not (out / SUMMARY_FILE).is_file() or p2pftl.open(out).summary["status"] != "done":
            with contextlib.redirect_stdout(io.StringIO()):
                p2pftl.run(path, out=out, force=True, quiet=True, **settings)
        return p2pftl.open(out).summary


def format_mean(values: Sequence[float], sign: str = "") -> str:
    """Return the mean over the seeds, and half the width of its 95 % interval."""
    low, high = compute_confidence_interval(values) or (0.0, 0.0)
    return f"{fmean(values):{sign}.1f} ± {(high - low) / 2:.1f}"


def format_change(scores: Scores, reference: Scores, summarize: Any = fmean) -> str:
    """Return the difference from the reference, seed by seed, of the mean or the worst twin."""
    pairs = zip(scores, reference, strict=True)
    return format_mean([summarize(ours) - summarize(theirs) for ours, theirs in pairs], "+")


def print_table(title: str, heads: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    lines = [["rule", *heads], ["---"] * (1 + len(heads)), *rows]
    print(title, "", *(f"| {' | '.join(line)} |" for line in lines), "", sep="\n", flush=True)


def print_matrix(study: Study, rules: Sequence[str], attacks: Sequence[str]) -> None:
    """Print by how much each rule under each attack differs from the mean without an attack."""
    reference = study.measure(MEAN)
    results = {rule: [study.measure(rule, ATTACKS[name]) for name in attacks] for rule in rules}
    for summarize, who in ((fmean, "Mean of the honest twins"), (min, "Worst honest twin")):
        rows = [
            [f"`{rule}`", *(format_change(scores, reference, summarize) for scores in row)]
            for rule, row in results.items()
        ]
        value = format_mean([summarize(twins) for twins in reference])
        print_table(f"{who}, points against {value} %:", attacks, rows)


def print_attacks(folder: Path) -> None:
    print_matrix(Study(folder, "attack.yaml", ATTACKERS, 2, {}), RULES, list(ATTACKS))


def print_silence(folder: Path) -> None:
    pace = {"pace": {"use": "synchronous", "deadline": 60}}  # the twins stay in step
    print_matrix(Study(folder, "attack.yaml", ATTACKERS, 2, pace), (MEAN, "nna"), ["silence"])


def print_backdoor(folder: Path) -> None:
    study = Study(folder, "attack.yaml", ATTACKERS[:1], 1, {"topology": {"twins": 8}})
    attack, harmless = {"use": "backdoor"}, {"use": "backdoor", "share": 0}
    reference, rows = study.measure(MEAN, harmless), []
    for rule in RULES:
        success = study.measure(rule, attack, "backdoor_accuracy")
        change = format_change(study.measure(rule, attack), reference)
        rows.append([f"`{rule}`", format_mean([fmean(twins) for twins in success]), change])
    chance = format_mean([fmean(t) for t in study.measure(MEAN, harmless, "backdoor_accuracy")])
    title = (
        f"Without poisoned images the success rate is {chance} %, the accuracy"
        f" {format_mean([fmean(twins) for twins in reference])} %:"
    )
    heads = ["success, %", "accuracy, points"]
    print_table(title, heads, rows)


def print_quickstart(folder: Path) -> None:
    study = Study(
        folder, "quickstart.yaml", (), 1, {"training.optimizer": "sgd", "training.lr": 0.1}
    )
    reference, rows = study.measure(MEAN), []
    for rule in (MEAN, "cs_plus"):
        scores = study.measure(rule)
        changes = (format_change(scores, reference, summarize) for summarize in (fmean, min))
        rows.append([f"`{rule}`", format_mean([fmean(twins) for twins in scores]), *changes])
    heads = ["accuracy, %", "mean, points", "worst twin, points"]
    print_table("The quickstart without an attack:", heads, rows)


STUDIES = {
    "attacks": print_attacks,
    "silence": print_silence,
    "backdoor": print_backdoor,
    "quickstart": print_quickstart,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("studies", nargs="*", help=f"{', '.join(STUDIES)}; by default all")
    parser.add_argument("--out", type=Path, default=Path("runs/robust"))
    options = parser.parse_args()
    if unknown := set(options.studies) - set(STUDIES):
        parser.error(f"no study {min(unknown)}; allowed: {', '.join(STUDIES)}")
    for name in options.studies or STUDIES:
        STUDIES[name](options.out)


if __name__ == "__main__":
    main()

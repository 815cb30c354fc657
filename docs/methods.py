"""Measure the tables and the picture of docs/methods.md, on scenarios/real-covid-lda.yaml.

python docs/methods.py own [--seeds 20]
python docs/methods.py attackers [--seeds 10]
python docs/methods.py faults [--seeds 5]

All runs are made in this process, which saves each the import of torch.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from scipy import ndimage, stats

import p2pftl
from p2pftl.learning.distillation import class_statistics as lda
from p2pftl.learning.distillation.statistics_checks import judge_statistics
from p2pftl.learning.interfaces import CurrentData
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan

SCENARIO = Path(__file__).parents[1] / "scenarios" / "real-covid-lda.yaml"
TEST_TO_TRAIN = 1 / 3
RESULTS = Path("methods-faults.json")  # so that `faults` can be continued


def run(seed: int, **settings: Any) -> Mapping[str, Any]:
    """Run the scenario, and return its summary."""
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        settings |= {"seed": seed, "quiet": True, "report": False}
        return p2pftl.run(SCENARIO, out=f"{folder}/run", **settings).summary


def measure_interval(values: Sequence[float]) -> tuple[float, float]:
    """Return the mean, and half of the corrected 95 % t interval (Nadeau and Bengio 2003)."""
    spread = np.std(values, ddof=1) * np.sqrt(1 / len(values) + TEST_TO_TRAIN)
    return float(np.mean(values)), float(stats.t.ppf(0.975, len(values) - 1) * spread)


def format_interval(values: Sequence[float], sign: str = "") -> str:
    mean, half = measure_interval(values)
    return f"{100 * mean:{sign}.1f} ± {100 * half:.1f}"


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


# ---------------------------------------------------------------------- a site's own patients


def print_own_site(seeds: Sequence[int]) -> None:
    """Print accuracy at each site itself, against local training with the same head and prior."""
    for alpha, least in ((0.5, 3), (0.1, 2)):  # at 0.1 no draw gives each site three blocks
        split = {"data": {"split": {"alpha": alpha, "min_patients": least}}}
        pooled = [run(seed, **split) for seed in seeds]
        local = [run(seed, method="local", **split) for seed in seeds]
        plain = [run(seed, method="local", exchange=None, **split) for seed in seeds]
        for name, runs in (("gossip_lda", pooled), ("local", local)):
            accuracy = format_interval([summary["mean"]["accuracy"] for summary in runs])
            sent = max(summary["bytes_sent"] for summary in runs) / 1e6
            print(f"Dirichlet {alpha}, {name}, all sites: {accuracy}, {sent:.1f} MB")
        rows = {
            "local, with prior": (plain, "with"),
            "local, calibrated, with prior": (local, "with"),
            "always the most frequent class": (pooled, "most_frequent"),
            "`gossip_lda` without prior": (pooled, "without"),
            "`gossip_lda` with prior": (pooled, "with"),
        }
        for title, (runs, key) in rows.items():
            scores = [summary["own_prior"][key] for summary in runs]
            rare = [(s["rare_sensitivity"] or 0, s["rare_images"]) for s in scores]
            losses = [score["loss"] for score in scores]
            print_row(
                alpha, title,
                *(f"{100 * np.mean([s[k] for s in scores]):.1f}" for k in ACCURACIES),
                f"{100 * np.average([s for s, _ in rare], weights=[n for _, n in rare]):.0f}",
                "" if None in losses else f"{np.mean(losses):.2f}",
            )  # fmt: skip
        for name, others in (("local", plain), ("calibrated local", local)):
            pairs = list(zip(pooled, others, strict=True))
            gains = [
                format_interval([get_own(a, k) - get_own(b, k) for a, b in pairs], "+")
                for k in ACCURACIES
            ]
            worse = [
                twin["test"]["own_accuracy"] < b["twins"][name]["test"]["own_accuracy"] - 1e-9
                for a, b in pairs
                for name, twin in a["twins"].items()
                if twin["test"]["own_accuracy"] is not None
            ]
            print(f"against {name}: {' and '.join(gains)}; {np.mean(worse):.0%} of sites worse")


ACCURACIES = ("accuracy", "accuracy_over_images")


def get_own(summary: Mapping[str, Any], key: str) -> float:
    return summary["own_prior"]["with"][key]


# ---------------------------------------------------------------------- attackers


def embed_sites(seed: int, soft: int = 0) -> tuple[dict[str, dict[str, Any]], Any]:
    """Return embeddings and labels of nine sites by split, and the checks of their records.

    The first `soft` sites have an unlike scanner: their images are blurred and noisy.
    """
    scenario = load_scenario(SCENARIO, overrides=[f"seed={seed}", "topology.twins=9"])
    factory, sites = compile_plan(scenario).make_participant_factory(None), {}
    for number, name in enumerate(factory.settings.everyone):
        task, sites[name] = factory(name).task, {}
        for split in ("train", "own_test"):
            cohort = task.task.cohort(split, CurrentData())
            if number < soft and len(cohort):
                blurred = ndimage.gaussian_filter(cohort.pixels.astype(float), (0, 1.5, 1.5))
                noisy = blurred + np.random.default_rng(seed).normal(0, 6, blurred.shape)
                cohort = replace(cohort, pixels=noisy.clip(0, 255).astype(np.uint8))
            model = task.task.initial_parameters()
            sites[name][split] = (
                task.task.embed_images(model, cohort, 0, CurrentData()),
                cohort.labels,
            )
    return sites, task.make_checks({})  # as if each site could declare any number of images


def forge_records(site: Mapping[str, Any], others: Sequence[Any], seed: int) -> dict[str, Any]:
    """Return records that pass all checks, by attack; their author knows the `others`."""
    embeddings, labels = site["train"]
    moments = lda.unpack_statistics(np.sum(others, 0), 2)
    means, scatter = lda.compute_scatter(moments)
    values, vectors = np.linalg.eigh(scatter / moments[2].sum())
    head = np.diff(lda.fit_linear_discriminant(np.sum(others, 0), 2, 0.3, "diagonal")[0], axis=0)[0]
    unseen = vectors[:, -12] - head * (head @ vectors[:, -12]) / (head @ head)
    made = np.arange(2 * int(np.median([record[-2:].sum() for record in others]))) % 2
    noise = np.random.default_rng(seed).normal(size=(len(made), len(values)))

    def move_means(direction: Any) -> Any:
        points = noise * np.sqrt(values.clip(0)) @ vectors.T + means[made]
        points += np.outer(2 * made - 1, direction)
        points /= np.sqrt((points**2).mean(1, keepdims=True))
        return lda.compute_class_statistics(points, made, 2)

    flipped = lda.compute_class_statistics(embeddings, 1 - labels, 2)
    return {
        "labels flipped": flipped,
        "labels flipped, counts x 100": 100 * flipped,
        "class means against the others'": move_means(4 * (means[0] - means[1])),
        "means moved where the honest head does not look": move_means(
            6 * values[-12] ** 0.5 * unseen
        ),
    }


def fit_head(records: Mapping[str, Any], checks: Any, suspects: Any, own: str = "") -> Any:
    """Return weight and bias of the head of twin `own`, and the verdict on the records."""
    hashes = {name: record.tobytes() for name, record in records.items()}
    verdict = judge_statistics(records, hashes, checks, suspects)
    assert not verdict.refused, verdict.refused
    weights = {**verdict.weights, **({own: 1.0} if own in verdict.suspects else {})}
    total = sum(weight * records[name].astype(float) for name, weight in weights.items())
    return lda.fit_linear_discriminant(total, 2, checks.shrink, checks.towards), verdict


def score_head(head: Any, tests: Sequence[Any]) -> float:
    embeddings, labels = map(np.concatenate, zip(*tests, strict=True))
    return float(((embeddings @ head[0].T + head[1]).argmax(1) == labels).mean())


def print_attackers(seeds: Sequence[int]) -> None:
    """Print what attackers cost, and what the leave-out test costs honest sites."""
    costs, named = defaultdict(list), defaultdict(list)
    for seed in seeds:
        sites, checks = embed_sites(seed)
        true = {name: lda.compute_class_statistics(*s["train"], 2) for name, s in sites.items()}
        tests = [site["own_test"] for site in sites.values()]
        for count in (1, 2):
            attackers = np.random.default_rng(seed).choice([*sites], count, replace=False).tolist()
            honest = {name: record for name, record in true.items() if name not in attackers}
            best = score_head(fit_head(honest, checks, None)[0], tests)
            forged = {
                name: forge_records(sites[name], [*honest.values()], seed) for name in attackers
            }
            for attack in forged[attackers[0]]:
                records = true | {name: forged[name][attack] for name in attackers}
                for rule in ("name", "drop"):
                    head, verdict = fit_head(records, checks, rule)
                    costs[attack, rule, count].append(score_head(head, tests) - best)
                named[attack, "attackers"] += [name in verdict.suspects for name in attackers]
                named[attack, "honest"] += [name in verdict.suspects for name in honest]
    for attack in forged[attackers[0]]:
        cells = [
            format_interval(costs[attack, rule, count], "+")
            for rule in ("name", "drop")
            for count in (1, 2)
        ]
        found = (named[attack, who] for who in ("attackers", "honest"))
        print_row(attack, *cells, *(f"{sum(each)} of {len(each)}" for each in found))
    for soft in (0, 2):
        print_honest_sites(seeds, soft)


def print_honest_sites(seeds: Sequence[int], soft: int) -> None:
    """Print how often honest sites are suspects, and what `drop` costs them at their own site."""
    named, costs = defaultdict(list), defaultdict(list)
    for seed in seeds:
        sites, checks = embed_sites(seed, soft)
        records = {name: lda.compute_class_statistics(*s["train"], 2) for name, s in sites.items()}
        pooled, _ = fit_head(records, checks, None)
        for number, (name, site) in enumerate(sites.items()):
            head, verdict = fit_head(records, checks, "drop", name)
            named[number < soft].append(name in verdict.suspects)
            if len(site["own_test"][1]):
                scores = [score_head(each, [site["own_test"]]) for each in (head, pooled)]
                costs[number < soft].append(scores[0] - scores[1])
    for is_soft, suspected in named.items():
        cost = np.array(costs[is_soft])
        print(
            f"{soft} unlike scanners, {'unlike' if is_soft else 'usual'} sites: {sum(suspected)} of"
            f" {len(suspected)} suspected; drop changes their accuracy by {100 * cost.mean():+.1f},"
            f" and costs {(cost < -0.01).sum()} of {len(cost)} more than 1 point"
        )


# ---------------------------------------------------------------------- absences, a failed server

ROUNDS, ROUND_SECONDS = 15, 4
TUNING_SEEDS, RATES = (101, 102), (0.003, 0.01, 0.03)
TRAINED = {"knowledge": None}
SERVER = {"method": "fedavg", "cloud": {"wait": 4, "deadline": 2}}
METHODS = {
    "gossip_lda": {},
    "gossip_exact": {"method": "gossip_exact", **TRAINED},
    "plain gossip": {"method": "gossip", **TRAINED},
    "FedAvg": {**SERVER, **TRAINED},
    "FedAvg, LDA head": SERVER,
}
STYLES = (
    {"color": "#0072b2", "marker": "o", "linewidth": 3},
    {"color": "#009e73", "marker": "o", "linewidth": 3},
    {"color": "#777777", "marker": "o", "markersize": 4},
    {"color": "#d55e00", "marker": "x", "linestyle": "--"},
    {"color": "#e69f00", "marker": "x", "linestyle": "--"},
)
FAULTS = {"% of twins absent": (0, 15, 30, 50), "% of rounds without server": (0, 33, 67, 100)}


def run_with_fault(method: str, seed: int, rate: float, fault: str = "", size: int = 0) -> Any:
    """Return mean test accuracy and validation loss; every method has rounds of equal length."""
    incidents = []
    if size and "absent" in fault:
        incidents = [{"kind": "absences", "share": size / 100, "length": 8, "until": 1000}]
    elif size and "cloud" in METHODS[method]:
        at = (1 - size / 100) * ROUNDS * ROUND_SECONDS
        incidents = [{"kind": "outage", "twin": "cloud", "at": at}]
    key = json.dumps([method, seed, rate, incidents])
    known = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    if key not in known:
        summary = run(
            seed, rounds=ROUNDS, live={"round_seconds": ROUND_SECONDS}, incidents=incidents,
            pace={"use": "synchronous", "deadline": ROUND_SECONDS}, evaluate={"every": ROUNDS},
            training={"optimizer": "adamw", "lr": rate, "schedule": "cosine", "batch": 16,
                      "steps": 10, "reset_optimizer": False, "seconds_per_sample": 0.005},
            **METHODS[method],
        )  # fmt: skip
        losses = [twin["validation"]["loss"] for twin in summary["twins"].values()]
        known[key] = summary["mean"]["accuracy"], np.mean([x for x in losses if x is not None])
        RESULTS.write_text(json.dumps(known))
    return known[key]


def draw_faults(seeds: Sequence[int]) -> None:
    """Print the accuracy on all sites over the size of each fault, and draw docs/methods.png."""
    from matplotlib.figure import Figure

    rates = dict.fromkeys(METHODS, RATES[0])
    for method in (name for name, keys in METHODS.items() if "knowledge" in keys):
        losses = [np.mean([run_with_fault(method, s, r)[1] for s in TUNING_SEEDS]) for r in RATES]
        rates[method] = RATES[np.argmin(losses)]
    figure = Figure(figsize=(9, 3.3), layout="constrained")
    panels = figure.subplots(1, 2, sharey=True)
    for panel, (fault, sizes) in zip(panels, FAULTS.items(), strict=True):
        for (method, rate), style in zip(rates.items(), STYLES, strict=True):
            found = [[run_with_fault(method, s, rate, fault, x)[0] for s in seeds] for x in sizes]
            changes = (format_interval(np.subtract(each, found[0]), "+") for each in found[1:])
            print_row(fault, method, rate, format_interval(found[0]), *changes)
            panel.plot(sizes, 100 * np.mean(found, 1), label=method, **style)
        panel.set(xlabel=fault, xticks=sizes, ylim=(50, 90))
        panel.grid(axis="y", alpha=0.3)
        panel.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("test accuracy on all sites, %")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside right center", frameon=False)
    figure.savefig(Path(__file__).with_suffix(".png"), dpi=120)


def main() -> None:
    studies = {
        "own": (print_own_site, 20),
        "attackers": (print_attackers, 10),
        "faults": (draw_faults, 5),
    }
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("study", choices=studies)
    parser.add_argument("--seeds", type=int)
    given = parser.parse_args()
    measure, seeds = studies[given.study]
    measure(range(1, 1 + (given.seeds or seeds)))


if __name__ == "__main__":
    main()

"""When should a twin choose its peers? Measure and tabulate the runs of choice.yaml."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from p2pftl.experiments.comparison.analysis.run_results import SITE_AUROC, collect_run_result
from p2pftl.experiments.comparison.analysis.table import estimate_variant_means
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.formatting import format_bytes
from p2pftl.reporting.results.table import Table
from studies.faults import hidden_groups
from studies.faults.conditions import BASELINE, CLOSED_FORM
from studies.faults.hidden_groups import Group
from studies.grid import LEARNING_RATES, Grid, WholeGrid
from studies.layout import format_mean
from studies.measure import compare_estimates, run_variant, tune_variant
from studies.study import Results
from studies.tables import Row

METHODS = {
    "fedavg": "fedavg",
    "clustered": "clustered",
    "lda": "gossip_lda",
    "random": "random peers",
    "fastest": "fastest",
    "evidence": "evidence",
    "groups": "true groups",
    "local": "local",
}
DISTANT = "unlike links"
GROUPS = {
    "all alike": (Group(),) * 3,
    "three protocols": (Group(), Group("soft"), Group("sharp")),
    "other label": (Group(), Group(), Group(positive="contrast")),
    "swapped labels": (Group(), Group(), Group(positive="benign")),
    DISTANT: (Group(),) * 3,
}
GRID = Grid("training.lr", LEARNING_RATES, 0.1)
# By default, clustered FL estimates this threshold from the noise, which small sites never pass.
SPLIT_GRID = WholeGrid("cloud.gamma", (0.55, 0.6, 0.65, 0.7, 0.75), 0.6)
GRIDS: dict[str, list[Grid]] = {CLOSED_FORM: [], "clustered": [SPLIT_GRID, GRID]}
TUNING_SEED = 101


def measure_choices(scenarios: Path, out: Path, seeds: Sequence[int]) -> Results:
    """Tune and run every variant under each condition, and return the results."""
    nodules = hidden_groups.write_views(out / "data" / "lidc_nodules", out / "views")
    return {name: measure_condition(name, nodules, scenarios, out, seeds) for name in GROUPS}


def measure_condition(
    name: str, nodules: Sequence[Row], scenarios: Path, out: Path, seeds: Sequence[int]
) -> dict[str, dict[str, Any]]:
    scenario = scenarios / "choice.yaml"
    groups = GROUPS[name]
    # Slow links change no best rate, so they share the tuning of the same sites on fast ones.
    sites = next(one for one in GROUPS if GROUPS[one] == groups).replace(" ", "-")

    def list_keys(variant: str, seed: int) -> dict[str, Any]:
        is_tuning = seed == TUNING_SEED
        file = out / "views" / f"{sites}-{seed}.csv"
        scored = "validation" if is_tuning else "test"
        hidden_groups.write_manifest(file, nodules, groups, seed, scored)
        keys: dict[str, Any] = {"data.manifest": f"../views/{file.name}"}
        if variant == "groups":
            keys["topology"] = hidden_groups.connect_true_groups(groups)
        elif name == DISTANT and not is_tuning and variant == BASELINE:
            keys["cloud.links.latency"] = hidden_groups.SLOW_LATENCY
        elif name == DISTANT and not is_tuning:
            keys["topology"] = hidden_groups.connect_distant_regions(len(groups))
        return keys

    unused = {"groups"} if len({*groups}) == 1 else set()
    unused |= {"clustered", "local"} if name == DISTANT else set()
    entries: dict[str, dict[str, Any]] = {}
    results = []
    for variant in (one for one in METHODS if one not in unused):
        entry = entries[variant] = {}
        tuned: dict[str, Any] = {}
        for grid in GRIDS.get(variant, [GRID]):
            keys = list_keys(variant, TUNING_SEED) | tuned
            folder = out / "tuning" / sites / (variant if grid is GRID else grid.key)
            entry[grid.key] = tune_variant(
                scenario, variant, grid, SITE_AUROC, [TUNING_SEED], folder, **keys
            )
            tuned[grid.key] = entry[grid.key]["best"]
        runs = {}
        for seed in seeds:
            folder = out / name.replace(" ", "-") / variant / f"seed-{seed}"
            run_variant(scenario, variant, seed, folder, **list_keys(variant, seed), **tuned)
            runs[seed] = load_run(folder)
        results.append([collect_run_result(variant, seed, run) for seed, run in runs.items()])
        entry["seeds"] = [result.values[SITE_AUROC] for result in results[-1]]
        entry["splits"] = sum(len(run.state.cloud_groups) > 1 for run in runs.values())
        for cost in ("virtual_seconds", "bytes_sent"):
            entry[cost] = fmean(run.summary[cost] for run in runs.values())
    estimates = dict(zip(entries, estimate_variant_means(SITE_AUROC, results), strict=True))
    for variant, scores in compare_estimates(estimates, BASELINE).items():
        entries[variant]["auroc"] = scores
    return entries


def tabulate_choices(results: Results) -> dict[str, Table]:
    conditions = [name for name in GROUPS if name != DISTANT]
    rows = [
        [title, *(_format_score(results[name].get(variant)) for name in conditions)]
        for variant, title in METHODS.items()
    ]
    costs = [
        [
            METHODS[variant],
            _format_score(runs),
            f"{runs['virtual_seconds']:.1f} s",
            format_bytes(runs["bytes_sent"]),
        ]
        for variant, runs in results[DISTANT].items()
    ]
    return {
        "choice": Table(["method", *conditions], rows),
        "links": Table(["method", "AUROC", ">virtual time", ">sent"], costs),
    }


def _format_score(runs: Mapping[str, Any] | None) -> str:
    """Format the mean, and the interval of its paired difference to the baseline."""
    if runs is None:
        return ""
    scores = runs["auroc"]
    if "difference" not in scores:
        return format_mean(scores)
    _, low, high = (f"{100 * value:+z.1f}" for value in scores["difference"])
    return f"{format_mean(scores)} ({low} to {high})"

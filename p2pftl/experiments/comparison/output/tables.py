"""Build a comparison's tables for the HTML report, for papers and for the terminal."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from statistics import fmean
from urllib.parse import quote

from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.experiments.comparison.analysis.run_results import COSTS, SITE_AUROC, RunResult
from p2pftl.experiments.comparison.analysis.site_gains import SiteGain
from p2pftl.experiments.comparison.analysis.statistics import (
    Interval,
    PairedTestResult,
    SeedEstimate,
)
from p2pftl.experiments.comparison.analysis.table import ComparisonResults, VariantRow
from p2pftl.experiments.comparison.analysis.targets import measure_time_to_target_score
from p2pftl.experiments.comparison.grid_points import format_grid_point
from p2pftl.experiments.comparison.run_matrix import list_grid_axes, name_run_folder
from p2pftl.experiments.comparison.tuning import TrialResult
from p2pftl.policies.attacks.script import describe_attacks
from p2pftl.reporting.report.pages.run_report import REPORT_FILE
from p2pftl.reporting.results.formatting import (
    NO_VALUE,
    format_bytes,
    format_metric,
    format_seconds,
)
from p2pftl.reporting.results.table import Cell, Table
from p2pftl.scenario.methods import describe_method
from p2pftl.scenario.schema import Scenario

MINUS = "−"
TINTS = 5  # steps of colour in a grid; see the templates' style.css


def build_metric_table(results: ComparisonResults, key: str) -> Table:
    """Tabulate each variant's mean, difference from the baseline and verdict for a metric.

    The best mean is highlighted.
    """
    rows = results.tables[key]
    means = [row.mean for row in rows if row.mean is not None]
    best = results.metrics[key].best(means) if len(set(means)) > 1 else None
    lines = [
        [
            results.format_variant_name(row.variant),
            len(results.list_runs(row.variant) if results.folds else row.values),
            make_mean_cell(row, "strong" if row.mean == best else ""),
            make_difference_cell(row.difference),
            _format_p_value(row.p_value),
            "baseline" if row.variant == results.baseline else _make_verdict_cell(row.verdict),
        ]
        for row in rows
    ]
    headings = "variant", ">seeds", ">mean", ">difference", ">Holm p", "verdict"
    shown = len(headings) if results.has_several_variants else headings.index(">difference")
    lines = [line[:shown] for line in lines] if means else []
    return Table(headings[:shown], lines, describe_caveats(rows))


def describe_caveats(rows: Sequence[VariantRow]) -> str:
    """Return a caption that names the variants to which each caveat applies."""
    sentences = []
    for caveat in dict.fromkeys(caveat for row in rows for caveat in row.caveats):
        names = ", ".join(row.variant for row in rows if caveat in row.caveats)
        sentences.append(f"{caveat.capitalize()} ({names}).")
    return " ".join(sentences)


def build_overview(results: ComparisonResults, keys: Sequence[str]) -> Table:
    """Tabulate the means of several metrics side by side, marking significant differences."""
    lines = [
        [results.format_variant_name(rows[0].variant), *map(_make_judged_cell, rows)]
        for rows in zip(*(results.tables[key] for key in keys), strict=True)
    ]
    return Table(["variant", *(f">{results.metrics[key].title}" for key in keys)], lines)


def build_breakdown_tables(results: ComparisonResults) -> dict[str, Table]:
    """Return, for each metric, a table of the variants' scores per structure or site."""
    lines: dict[str, list[list[object]]] = {}
    for key, part, rows in results.iterate_score_breakdowns():
        lines.setdefault(key, []).append([part, *map(_make_judged_cell, rows)])
    names = [f">{row.name}" for row in results.finished_variants]
    return {
        key: Table(["site" if key == SITE_AUROC else "structure", *names], rows)
        for key, rows in lines.items()
    }


def build_grid_table(results: ComparisonResults) -> Table:
    """Tabulate the headline metric of a multi-axis sweep, with the last axis as columns."""
    points = [row for row in results.finished_variants if len(row.grid_point) > 1]
    if len(points) < 2:
        return Table((), ())
    *axes, (last_key, last_values) = list_grid_axes(points).items()
    rows = {row.variant: row for row in results.tables[results.headline_metric.key]}
    means = {name: row.mean for name, row in rows.items() if row.mean is not None}
    low = min(means.values(), default=0.0)
    high = max(means.values(), default=0.0)
    cells = {}
    for point in (point for point in points if point.name in means):
        tint = round((TINTS - 1) * (means[point.name] - low) / (high - low or 1))
        place = tuple(value for _, value in point.grid_point)
        cells[place] = make_mean_cell(rows[point.name], f"tint-{tint}")
    lines = [
        [*first, *(cells.get((*first, value)) for value in last_values)]
        for first in product(*(values for _, values in axes))
    ]
    return Table([*dict(axes), *(f">{last_key} {value}" for value in last_values)], lines)


def build_gain_table(results: ComparisonResults, gains: Sequence[SiteGain]) -> Table:
    """Tabulate the sites' scores alone and in the federation, with their gains."""
    lines = [
        [
            one.site,
            one.patients,
            one.variant.name,
            len(one.gains),
            one.alone,
            one.joined,
            _make_cell(fmean(one.gains), one.interval, "+.3f"),
            _make_cell(min(one.gains), None, "+.3f"),
        ]
        for one in gains
    ]
    size = results.replace_patient_noun(">patients")
    return Table(
        ("site", size, "variant", ">seeds", ">alone", ">joined", ">gain", ">worst seed"), lines
    )


def build_target_table(results: ComparisonResults, key: str, target: float | None) -> Table:
    """Return the median rounds, time and bytes until each variant reached a target."""
    lines = [
        [
            time.variant,
            time.target,
            f"{time.reached} of {time.runs}",
            f"not in {time.max_rounds:g}" if time.rounds is None else f"{time.rounds:g}",
            format_seconds(time.seconds),
            None if time.bytes is None else format_bytes(time.bytes),
        ]
        for time in measure_time_to_target_score(results, key, target)
    ]
    return Table(("variant", "target", ">reached by", ">rounds", ">virtual time", ">bytes"), lines)


def build_cost_table(results: ComparisonResults) -> Table:
    """Return the mean bytes, virtual time and images seen of each variant."""
    formats = format_bytes, format_seconds, "{:,.0f}".format
    lines = []
    for rows in zip(*(results.tables[cost.key] for cost in COSTS), strict=True):
        pairs = zip(formats, rows, strict=True)
        cells = [None if row.mean is None else write(row.mean) for write, row in pairs]
        lines.append([rows[0].variant, *cells])
    return Table(["variant", *(f">{cost.title}" for cost in COSTS)], lines)


def build_settings_table(results: ComparisonResults) -> Table:
    """Tabulate each variant's method, and the settings in which it differs from the baseline."""
    lines = [
        [row.name, describe_method(row.scenario), row.description]
        for row in results.finished_variants
    ]
    return Table(("variant", "method", "settings"), lines)


def build_run_table(results: ComparisonResults) -> Table:
    """Tabulate the main score of each run, as a link to the run's page."""
    key = results.headline_metric.key
    fold_count = max(map(len, results.runs[0].fold_values.values()), default=0)
    rows: list[list[object]] = []
    for seed in sorted({run.seed for run in results.runs}):
        for fold in range(1, fold_count + 1) or [0]:
            name = name_run_folder(seed, fold)
            rows.append([name])
            for variant in results.finished_variants:
                run = results.runs_by_variant[variant.name].get(seed)
                if run is None:
                    rows[-1].append(None)
                    continue
                value = run.values.get(key)
                if fold:  # a fold may be too small for the score of all folds together
                    value = run.fold_values[key][fold - 1] if key in run.fold_values else None
                link = f"{quote(variant.name)}/{name}/{REPORT_FILE}"
                rows[-1].append(Cell(format_metric(value), link=link))
    return Table(("run", *(f">{one.name}" for one in results.finished_variants)), rows)


def build_fairness_table(results: ComparisonResults, notes: Mapping[str, Sequence[str]]) -> Table:
    """Tabulate how each variant's conditions differ from those of the baseline."""
    images_seen = results.compare_images_seen()
    lines = []
    for row in results.finished_variants:
        differences = list(notes.get(row.name, ()))
        share = images_seen.get(row.name, 1.0)
        if abs(share - 1) > 0.01:
            differences.append(f"saw {100 * share:.0f} % of the images that {results.baseline} saw")
        otherwise = "the baseline" if row.name == results.baseline else "none"
        lines.append([row.name, "; ".join(differences) or otherwise])
    return Table(("variant", "differences to the baseline"), lines)


def build_tuning_table(trials: Sequence[TrialResult]) -> Table:
    """Return the settings chosen for each variant, and the results of its other trials."""
    lines: list[list[object]] = []
    for name in dict.fromkeys(item.trial.name for item in trials):
        own = [item for item in trials if item.trial.name == name]
        best = next((item for item in own if item.chosen), None)
        others = ", ".join(format_metric(item.value) for item in own if item is not best)
        if best:
            lines.append([name, format_grid_point(best.trial.point.items()), best.value, others])
        else:
            lines.append([name, None, None, others])
    return Table(("variant", "settings", ">validation", "other trials"), lines)


def build_robustness_table(results: ComparisonResults) -> Table:
    """Tabulate each variant's attacks, defences and privacy settings.

    The table is empty if there are no attacks, suspects or privacy settings.
    """
    scenarios = [row.scenario for row in results.finished_variants]
    has_attacks = any(each.attacks for each in scenarios) or any(r.suspects for r in results.runs)
    has_privacy = any(each.privacy or each.secure_aggregation for each in scenarios)
    if not (has_attacks or has_privacy):
        return tabulate([])
    records = []
    for row in results.finished_variants:
        runs = results.list_runs(row.name)
        record = {"variant": row.name}
        if has_attacks:
            record |= _describe_attackers(row.scenario, runs)
        record |= {"privacy": "; ".join(_list_privacy(row.scenario, runs)) or "none"}
        record[">runs degraded"] = f"{sum(run.status == 'degraded' for run in runs)} of {len(runs)}"
        records.append(record)
    return tabulate(records)


def tabulate(records: Sequence[Mapping[str, object]]) -> Table:
    """Build a table from records that map column headings to values."""
    return Table(list(records[0]) if records else [], [list(row.values()) for row in records])


def make_mean_cell(row: VariantRow, style: str = "") -> Cell:
    """Return a table cell with a variant's mean and confidence interval."""
    return _make_cell(row.mean, row.interval, ".3f", style)


def make_difference_cell(difference: SeedEstimate | None) -> Cell:
    """Return a signed difference with its interval, or an empty cell."""
    return _make_cell(difference.mean, difference.interval, "+.3f") if difference else Cell("")


def _make_cell(value: float | None, limits: Interval | None, pattern: str, style: str = "") -> Cell:
    if value is None:
        return Cell(NO_VALUE)
    detail = f"[{limits[0]:{pattern}}, {limits[1]:{pattern}}]" if limits else ""
    return Cell(format(value, pattern).replace("-", MINUS), detail.replace("-", MINUS), style)


def _make_judged_cell(row: VariantRow) -> Cell:
    """Return a table cell with a mean and interval, marked better or worse if significant."""
    cell = make_mean_cell(row)
    verdict = _make_verdict_cell(row.verdict)
    if not verdict.style:
        return cell
    return Cell(f"{verdict.text}: {cell.text}", cell.detail, verdict.style)


def _make_verdict_cell(verdict: PairedTestResult | None) -> Cell:
    if verdict is None:
        return Cell(NO_VALUE)
    style = {"better": "good", "worse": "bad"}.get(verdict.claim, "")
    return Cell(verdict.claim, verdict.reason and f"({verdict.reason})", style)


def _format_p_value(value: float | None) -> str:
    if value is None:
        return ""
    return "< 0.001" if value < 0.001 else f"{value:.3f}"


def _describe_attackers(scenario: Scenario, runs: Sequence[RunResult]) -> dict[str, str]:
    """Return a variant's table entries on attacks, defences and suspects, by column."""
    facts = describe_attacks(scenario)
    attackers = set(facts.get("attacks", ()))
    named = sum(len(run.suspects & attackers) for run in runs)
    defence = ["update filter"] if scenario.filters_updates else []
    defence.append(get_policy_name(scenario.aggregator))
    if scenario.cloud:
        defence.append(f"cloud {get_policy_name(scenario.cloud.coordinator)}")
    return {
        "attack": "; ".join(facts.get("attack_script", ["none"])),
        "merging": ", ".join(defence),
        ">attackers suspected": f"{named} of {len(attackers) * len(runs)}",
        ">others suspected": str(sum(len(run.suspects - attackers) for run in runs)),
    }


def _list_privacy(scenario: Scenario, runs: Sequence[RunResult]) -> Iterator[str]:
    if scenario.secure_aggregation:
        yield f"secure aggregation, sums of at least {scenario.secure_aggregation.k} sites"
    if scenario.privacy:
        yield f"epsilon {max(run.epsilon for run in runs):g} per {scenario.privacy.unit}"


def describe_intervals(results: ComparisonResults, *keys: str) -> str:
    """Return a caption that explains the confidence intervals, or "" if there are none."""
    varied = sorted({row.variation_sources for key in keys for row in results.tables[key]} - {""})
    if not varied:
        return ""
    text = f"In brackets: 95 % interval over {' or, where possible, over '.join(varied)}"
    is_resplit = "folds" in varied if results.folds else len(results.seeds) > 1
    if results.test_train_ratio and is_resplit:
        text += ", with the variance of Nadeau and Bengio for overlapping training sets"
    return results.replace_patient_noun(f"{text}.")

"""Build the result tables of a comparison: one per metric, with a row for each variant.

A row has the mean with its interval, the difference to the baseline and the verdict.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from p2pftl.core import codes
from p2pftl.core.findings import Finding, Level, sort_findings
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.utils.terminal_text import format_count, replace_patient_noun
from p2pftl.experiments.comparison.analysis.findings import join_findings_by_code, merge_findings
from p2pftl.experiments.comparison.analysis.run_results import (
    ALL_TWINS,
    COST_METRICS,
    COSTS,
    PATIENT_METRICS,
    RunResult,
    TwinSelection,
    list_metrics_for_tables,
)
from p2pftl.experiments.comparison.analysis.statistics import (
    Interval,
    PairedTestResult,
    Ratio,
    SeedEstimate,
    compute_ratio,
    correct_p_values,
    decide_verdict,
)
from p2pftl.experiments.comparison.run_matrix import Variant
from p2pftl.reporting.results.checks import parse_note
from p2pftl.reporting.results.evaluation.headline import (
    MAY_LEAK,
    SITE_PREFIX,
    list_score_caveats,
    may_divide_patients,
)
from p2pftl.scenario.load import list_setting_findings

OTHER_PATIENTS = "other test patients"


@dataclass(frozen=True)
class VariantRow:
    """Results of one variant for one metric.

    Attributes:
        estimate: mean over the seeds for which the metric is defined; None if there are none
        difference: paired difference from the baseline; None for the baseline itself
        p_value: p value of the difference after Holm's correction over the rows
        may_leak: whether this is a test score, and patients may be on both sides of the split
        has_other_patients: whether this is a test score, and `data.labelled_patients` gives the
            variant other test patients than the baseline
        comparisons: the number of rows that are tested against the baseline
    """

    variant: str
    metric: Metric
    estimate: SeedEstimate | None
    difference: SeedEstimate | None = None
    p_value: float | None = None
    may_leak: bool = False
    has_other_patients: bool = False
    comparisons: int = 1

    @property
    def caveats(self) -> list[str]:
        """The phrases that must stand beside the mean."""
        return list_score_caveats(self.metric, self.interval, may_leak=self.may_leak)

    @property
    def values(self) -> list[float]:
        return self.estimate.values.tolist() if self.estimate else []

    @property
    def mean(self) -> float | None:
        return self.estimate.mean if self.estimate else None

    @property
    def interval(self) -> Interval | None:
        return self.estimate.interval if self.estimate else None

    @property
    def variation_sources(self) -> str:
        """The sources of variation that the confidence interval covers.

        The value is "seeds", "patients", "seeds and patients", "folds", or "" without an interval.
        """
        if self.estimate is None or self.interval is None:
            return ""
        has_patients = bool(self.estimate.by_patient)
        if self.estimate.has_folds and not has_patients:
            return "folds"
        sources = []
        if len(self.values) > 1:
            sources.append("seeds")
        if has_patients:
            sources.append("patients")
        return " and ".join(sources)

    @property
    def verdict(self) -> PairedTestResult | None:
        if self.difference is None:
            return None
        if self.may_leak:
            return PairedTestResult("undecided", MAY_LEAK)
        if self.has_other_patients:
            return PairedTestResult("undecided", OTHER_PATIENTS)
        return decide_verdict(
            self.difference,
            self.p_value,
            higher_is_better=self.metric.higher_is_better,
            comparisons=self.comparisons,
        )


class ComparisonResults:
    """Results of all finished runs, and the tables made from them.

    Args:
        variants: the variants, in the order of the rows
        baseline: variant that the others are compared with
        unequal_variants: variants whose conditions differ from those of the baseline
        folds: value of `data.folds`; if set, each entry of `runs` combines all folds of a seed

    Attributes:
        disputes: for each leading metric, the variants whose verdict is another on the other test
            set. The two test sets are each site's own, and the common one.
        headline_keys: the leading metrics, followed by the counterparts of the disputed ones
    """

    def __init__(
        self,
        variants: Sequence[Variant],
        runs: Sequence[RunResult],
        baseline: str,
        selected_twins: TwinSelection = ALL_TWINS,
        unequal_variants: frozenset[str] = frozenset(),
        folds: int | str = 0,
    ) -> None:
        self.folds = folds
        self.variants = variants
        self.runs = runs
        self.baseline = baseline
        self.selected_twins = selected_twins
        self.unequal_variants = unequal_variants
        self.runs_by_variant = {
            row.name: {run.seed: run for run in runs if run.variant == row.name} for row in variants
        }
        self.finished_variants = [row for row in variants if self.runs_by_variant[row.name]]
        self.test_train_ratio = max((run.test_train_ratio for run in runs), default=0.0)
        measured = MetricSet()
        for run in runs:  # a variant may add a metric
            measured = measured.extend(
                metric for metric in run.metrics if metric.key not in measured
            )
        self.headline_metric = _choose_headline_metric(runs, measured)
        tabled = list_metrics_for_tables(measured)
        for key in PATIENT_METRICS:
            if any(run.values.get(key) is not None for run in runs):
                metric = measured[key.removeprefix("patient_")]
                title = self.replace_patient_noun(f"{metric.title} by patient")
                tabled = tabled.extend([replace(metric, key=key, title=title)])
        self.metrics = tabled.extend(COSTS)
        tables = {key: self.build_rows(key) for key in self.metrics.keys}
        leading = self._list_leading_keys()
        self.disputes = {key: found for key in leading if (found := _find_disputes(tables, key))}
        self.headline_keys = [*leading, *map(_switch_test_set, self.disputes)]
        self.metric_names = tuple(dict.fromkeys((*self.headline_keys, *tabled.keys)))
        self.tables = {key: tables[key] for key in (*self.metric_names, *COST_METRICS)}

    def _list_leading_keys(self) -> list[str]:
        """Return the key of the headline and, for an AUROC, of the same predictions' accuracy."""
        key = self.headline_metric.key
        accuracy = key.replace("auroc", "accuracy")
        has_accuracy = all(run.values.get(accuracy) is not None for run in self.runs)
        return [key, accuracy] if accuracy != key and has_accuracy else [key]

    @property
    def seeds(self) -> list[int]:
        return sorted({run.seed for run in self.runs})

    @property
    def has_several_variants(self) -> bool:
        """Whether several variants are compared, and not just one method cross-validated."""
        return len(self.variants) > 1

    @property
    def synthetic(self) -> bool:
        return any(run.synthetic for run in self.runs)

    def describe_curve_twins(self) -> str:
        """Say which twins the learning curves show. Large runs score a panel between the rounds."""
        has_panel = any(run.panel_metrics for run in self.runs)
        return f"a random panel of {self.selected_twins}" if has_panel else str(self.selected_twins)

    def describe_scope(self, key: str) -> str:
        """Describe which models a metric scores on which patients."""
        test = self.metrics[key].test
        if self.folds == "sites" or test == "left_out":
            scope = "every model on the patients of a site that was left out of training"
        elif key.startswith(SITE_PREFIX):
            scope = "each site's model on that site's test patients"
        elif test == "own":  # unlike the above, which weighs the sites by their patients
            scope = (
                "each site's model on that site's test patients, with every site counting equally"
            )
        elif any(metric.test == "own" for metric in self.metrics):
            scope = "every site's model on the test patients of all sites"
        else:
            scope = "each model on its test patients"
        return self.replace_patient_noun(scope)

    def describe_runs(self, seeds: int | None = None) -> str:
        """Describe how often each variant was run, such as "3 seeds" or "5 folds"."""
        if not self.folds:
            return format_count(seeds or len(self.seeds), "seed")
        folds = "each site left out in turn" if self.folds == "sites" else f"{self.folds} folds"
        if len(self.seeds) > 1:
            return f"{folds} with each of {len(self.seeds)} seeds"
        return folds

    def replace_patient_noun(self, text: str) -> str:
        """Replace "patient" in a text by "block" or "image" if the data were split that way."""
        groups = (run.group for run in self.runs if run.group != "patient")
        return replace_patient_noun(text, next(groups, "patient"))

    def list_runs(self, name: str) -> list[RunResult]:
        """Return the finished runs of a variant."""
        return list(self.runs_by_variant[name].values())

    @cached_property
    def findings(self) -> list[Finding]:
        """The findings of all runs and of the comparison itself, the gravest first."""
        # The comparison judges these from all runs together.
        superseded = {codes.SITE_CONFOUNDED, codes.SINGLE_SEED, codes.VERDICTS_DIFFER}
        superseded.add(codes.SETTING_NOTE)  # a run's saved scenario does not tell how it was read
        if self.folds:  # every patient is tested
            superseded |= {codes.FEW_TEST_PATIENTS, codes.CLASS_NOT_TESTED, codes.SITES_NOT_SCORED}
        if self.headline_metric.test or self.headline_metric.key.startswith(SITE_PREFIX):
            superseded.add(codes.SCORED_ACROSS_SITES)
        rows = self.tables[self.headline_metric.key]
        if all(row.interval for row in rows):  # see `VariantRow.caveats`
            superseded.add(codes.NOT_BEYOND_CHANCE)
        of_runs = {
            row.variant: [found for run in self.list_runs(row.variant) for found in run.findings]
            for row in rows
        }
        of_variants = {row.variant: [[*self._check_variant(row)]] for row in rows}
        # `list_setting_notes` reports the presets of a trained head, and the keys left out.
        of_settings = {
            row.name: [list_setting_findings(replace(row.scenario, head_presets={}, load_notes=()))]
            for row in self.variants
        }
        findings = [
            *self._check_repeats(),
            *merge_findings(of_settings),
            *merge_findings(of_variants),
            *merge_findings(of_runs, superseded),
        ]
        return join_findings_by_code(sort_findings(findings))

    def _check_repeats(self) -> Iterator[Finding]:
        if self.folds:
            scope = (
                "intervals over patients cover other test patients of these sites, not other"
                " training patients or hospitals; so they are somewhat narrow for a claim about a"
                " method"
            )
            yield Finding(codes.TEST_SITES, Level.NOTE, self.replace_patient_noun(scope))
        elif len(self.seeds) == 1:
            text = "one seed cannot show a difference: another seed may give other results"
            yield Finding(codes.SINGLE_SEED, Level.WARNING, text)

    def _check_variant(self, row: VariantRow) -> Iterator[Finding]:
        """Judge a variant's verdicts, and the site confounding of its median seed."""
        if any(row.variant in names for names in self.disputes.values()):
            text = (
                f"the test set matters: the difference from {self.baseline} is not the same within"
                " sites as on the common test set, so report both"
            )
            yield Finding(codes.VERDICTS_DIFFER, Level.WARNING, text)
        if row.has_other_patients:
            text = (
                f"no verdict: data.labelled_patients gives {self.baseline} other test patients, so"
                " a difference from it is not a gain; see each site's gain over training alone"
            )
            yield Finding(codes.TEST_SITES, Level.NOTE, self.replace_patient_noun(text))
        if found := [run.confounding for run in self.list_runs(row.variant) if run.confounding]:
            found.sort(key=lambda one: one.site_share or 0.0)
            for warning in found[len(found) // 2].list_warnings():
                yield parse_note(warning, codes.SITE_CONFOUNDED, Level.WARNING)

    def format_variant_name(self, name: str) -> str:
        """Return a variant's name, with an asterisk if its conditions differ from the baseline."""
        return f"{name} *" if name in self.unequal_variants else name

    def find_reference_variant(self, kind: str) -> str | None:
        """Return the name of the variant that serves as the "lower" or "upper" reference.

        These are local and pooled training. The result is None without a finished run.
        """
        return next((row.name for row in self.finished_variants if row.bound == kind), None)

    def build_rows(self, metric: str, part: str | None = None) -> list[VariantRow]:
        """Return each variant's table row for a metric, optionally for one structure or site."""
        rows = []
        limits = {row.name: row.scenario.data.labelled_patients for row in self.variants}
        for name in (row.name for row in self.finished_variants):
            alone = self._estimate(metric, name, part=part)
            pair = self._estimate(metric, name, self.baseline, part=part)
            difference = pair[0] - pair[1] if pair and name != self.baseline else None
            estimate = alone[0] if alone else None
            runs = (run for run in self.runs if run.variant in (name, self.baseline))
            is_score = metric not in COST_METRICS
            rows.append(
                VariantRow(
                    name,
                    self.metrics[metric],
                    estimate,
                    difference,
                    may_leak=is_score and any(may_divide_patients(run.group) for run in runs),
                    has_other_patients=is_score and limits[name] != limits[self.baseline],
                    comparisons=len(self.finished_variants) - 1,
                )
            )
        p_values = [row.difference.p_value if row.difference else None for row in rows]
        corrected = correct_p_values(p_values)
        return [replace(row, p_value=p) for row, p in zip(rows, corrected, strict=True)]

    def iterate_score_breakdowns(self) -> Iterator[tuple[str, str, list[VariantRow]]]:
        """Yield (metric, part, rows) for each structure or site that has separate scores."""
        for metric, parts in self.runs[0].breakdown_names.items():
            if metric not in self.metrics:
                continue
            for part in parts:
                yield metric, part, self.build_rows(metric, part)

    def compute_closed_gap_fractions(self, metric: str | None = None) -> dict[str, Ratio]:
        """Return how much of the gap from local to pooled training each variant closes.

        The result is empty unless the comparison has both bounds.

        Args:
            metric: key of the metric; the headline metric if not given
        """
        metric = metric or self.headline_metric.key
        lower = self.find_reference_variant("lower")
        upper = self.find_reference_variant("upper")
        if lower is None or upper is None:
            return {}
        return {
            row.name: compute_ratio(*gains)
            for row in self.variants
            if not row.bound and (gains := self._estimate_gains(metric, lower, row.name, upper))
        }

    def compare_images_seen(self) -> dict[str, float]:
        """Return the images seen in training by variant, as a multiple of the baseline's."""
        return {
            row.name: pair[0].mean / pair[1].mean
            for row in self.variants
            if (pair := self._estimate("visits", row.name, self.baseline)) and pair[1].mean
        }

    def _estimate_gains(self, metric: str, origin: str, *names: str) -> list[SeedEstimate]:
        """Estimate how much each named variant improves on the variant `origin`.

        The result is empty if they have no seed in common.
        """
        estimates = self._estimate(metric, origin, *names)
        sign = 1 if self.metrics[metric].higher_is_better else -1
        return [(estimate - estimates[0]) * sign for estimate in estimates[1:]]

    def _estimate(self, metric: str, *names: str, part: str | None = None) -> list[SeedEstimate]:
        """Estimate a metric for each named variant, using only the seeds that all have run.

        The result is empty if they have no seed in common.
        """
        variants = [self.runs_by_variant[name] for name in names]
        seeds = [
            seed
            for seed in sorted(variants[0])
            if all(seed in runs for runs in variants)
            and all(runs[seed].get_value(metric, part) is not None for runs in variants)
        ]
        chosen = [[runs[seed] for seed in seeds] for runs in variants]
        estimates = (
            estimate_variant_means(metric, chosen, part, self.test_train_ratio) if seeds else []
        )
        values = [value for each in estimates for value in each.values]
        limits = self.metrics[metric].infer_range(values)
        return [replace(each, limits=limits) for each in estimates]


def _switch_test_set(key: str) -> str:
    """Turn the key of a metric within sites into that on the common test set, or back."""
    return key.removeprefix(SITE_PREFIX) if key.startswith(SITE_PREFIX) else SITE_PREFIX + key


def _find_disputes(tables: Mapping[str, Sequence[VariantRow]], key: str) -> list[str]:
    """Return the variants whose verdict on a metric changes with the test set."""
    disputed = []
    for pair in zip(tables[key], tables.get(_switch_test_set(key), ()), strict=False):
        # A split that may leak gets no verdict, but readers still go by the differences.
        first, second = (replace(row, may_leak=False).verdict for row in pair)
        if first and second and first.claim != second.claim:
            disputed.append(pair[0].variant)
    return disputed


def _choose_headline_metric(runs: Sequence[RunResult], measured: MetricSet) -> Metric:
    """Return the runs' main metric or, if some run lacks it, the closest one that all runs have."""
    keys = [run.headline.key for run in runs if run.headline]
    keys += [key.replace(SITE_PREFIX, "own_", 1) for key in keys]
    for key in dict.fromkeys(keys):
        if key in measured and all(run.values.get(key) is not None for run in runs):
            return measured[key]
    return measured.leading


def estimate_variant_means(
    metric: str,
    runs: Sequence[Sequence[RunResult]],
    part: str | None = None,
    test_train_ratio: float = 0.0,
) -> list[SeedEstimate]:
    """Estimate each variant's mean and uncertainty from its runs.

    If all runs share their test patients, the variation between patients is added. Otherwise it is
    already part of the variation between seeds.

    Args:
        runs: runs of each variant, with the same seeds in the same order
        part: a structure or site; None for the mean over all
        test_train_ratio: see `SeedEstimate`
    """
    every = [run for row in runs for run in row]
    has_folds = bool(runs[0][0].fold_values)
    is_shared = len({run.compute_test_set_key(metric) for run in every}) == 1
    values = np.array([[run.get_value(metric, part) for run in row] for row in runs], np.float64)
    ratio = 0.0 if has_folds else test_train_ratio
    if is_shared and all(run.estimate_metric(metric, part) for run in every):
        by_patient = [
            tuple(filter(None, (r.estimate_metric(metric, part) for r in row))) for row in runs
        ]
        pairs = zip(values, by_patient, strict=True)
        return [SeedEstimate(own, ratio, known, has_folds=has_folds) for own, known in pairs]
    if not has_folds or all(run.estimate_metric(metric, part) for run in every):
        return [SeedEstimate(own, ratio) for own in values]
    # Cross-validation without per-patient results: each fold is one observation. Keep only the
    # folds in which the metric is defined for every variant.
    by_fold = [[value for run in row for value in run.fold_values[metric]] for row in runs]
    values = np.array(by_fold, np.float64)
    values = values[:, ~np.isnan(values).any(0)]
    return [SeedEstimate(own, test_train_ratio, has_folds=True) for own in values if len(own)]

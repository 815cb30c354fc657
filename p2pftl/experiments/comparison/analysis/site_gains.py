"""Estimate what each site gains over training alone, where `data.labelled_patients` is set."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np

from p2pftl.core.metrics import Metric
from p2pftl.experiments.comparison.analysis.statistics import Interval, SeedEstimate
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.run_matrix import Variant
from p2pftl.gossip_lda.heads import OWN
from p2pftl.reporting.results.evaluation.benefit import USED


@dataclass(frozen=True)
class SiteGain:
    """The result of one site in one variant, on the site's own test patients.

    Attributes:
        patients: number of its training and validation patients, the mean over the seeds
        alone, joined: mean score of its local model, and of the model that it uses
        gains: how much better the used model is, for each seed that has both scores
        interval: 95 % interval of the mean gain, or None if the test patients give none
    """

    variant: Variant
    site: str
    metric: Metric
    patients: int
    alone: float
    joined: float
    gains: Sequence[float]
    interval: Interval | None

    @property
    def is_limited(self) -> bool:
        return self.site in self.variant.scenario.data.labelled_patients


def list_site_gains(results: ComparisonResults) -> list[SiteGain]:
    """Return the gains of the selected sites, with the limited sites first.

    The list is empty unless a variant limits the labelled patients of a site.
    """
    if not any(row.scenario.data.labelled_patients for row in results.variants):
        return []
    rows = [row for row in results.finished_variants if row.scenario.exchanges_models]
    gains = [gain for row in rows for gain in _estimate_gains(results, row)]
    return sorted(gains, key=lambda gain: (not gain.is_limited, gain.site))


def _estimate_gains(results: ComparisonResults, variant: Variant) -> Iterator[SiteGain]:
    runs = [run for run in results.list_runs(variant.name) if run.benefit]
    for site in {site for run in runs for site in run.benefit["sites"]}:
        scored = [run for run in runs if run.benefit["sites"].get(site, {}).get("difference")]
        if scored and site in results.selected_twins:
            entries = [run.benefit["sites"][site] for run in scored]
            metric = results.metrics[scored[0].benefit["metric"]]
            sign = 1 if metric.higher_is_better else -1
            gains = [sign * entry["difference"][0] for entry in entries]
            yield SiteGain(
                variant,
                site,
                metric,
                patients=round(fmean(run.labelled_patients[site] for run in scored)),
                alone=fmean(entry[OWN][0] for entry in entries),
                joined=fmean(entry[USED][0] for entry in entries),
                gains=gains,
                interval=_compute_interval(gains, entries),
            )


def _compute_interval(
    gains: Sequence[float], entries: Sequence[Mapping[str, Any]]
) -> Interval | None:
    """Combine the variation between seeds with the uncertainty of one run's test patients.

    A limited site is tested on nearly the same patients with every seed, so more seeds do not
    reduce the second part. For a site whose test patients change, the interval is conservative.
    """
    differences = [entry["difference"] for entry in entries]
    over_patients = [(high - low) / 2 for _, low, high in differences if low is not None]
    if not over_patients:
        return None
    over_seeds = SeedEstimate(np.array(gains)).compute_half_width()
    half_width = math.hypot(over_seeds, fmean(over_patients))
    return fmean(gains) - half_width, fmean(gains) + half_width

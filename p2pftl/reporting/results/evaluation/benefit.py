"""Compare the shared model with each site's local model on that site's test patients."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from p2pftl.core.events import HeadChosen
from p2pftl.core.intervals import (
    Estimate,
    Floats,
    Integers,
    average_sites,
    estimate_mean_auroc,
)
from p2pftl.learning.lda.head_choice import OWN, SHARED

USED = "used"


@dataclass(frozen=True)
class SiteEstimates:
    """Estimates of one metric for several models on the test cases of one site.

    Attributes:
        by_model: estimates for the keys SHARED, OWN and USED, or None where undefined. Patient
            indices are local to the site.
    """

    cases: int
    patients: int
    by_model: Mapping[str, Estimate | None]


def estimate_site_aurocs(
    logits: Mapping[str, Floats], labels: Integers, patients: Integers
) -> SiteEstimates:
    """Return the AUROC of each model, given its logits [cases, classes] at one site."""
    aurocs = {
        name: estimate_mean_auroc(one[None], labels, patients) for name, one in logits.items()
    }
    return SiteEstimates(len(labels), len(np.unique(patients)), aurocs)


def summarize_benefit(
    metric: str, sites: Mapping[str, SiteEstimates], choices: Mapping[str, HeadChosen]
) -> dict[str, object]:
    """Summarise how the shared model compares with the local models, by site and on average.

    The result is the `evaluation.benefit` entry of the run summary. The mean weights each site by
    its number of test cases.
    """
    judged = [site for site in sites.values() if all(site.by_model.values())]
    cases = [site.cases for site in judged]
    means = {
        name: average_sites([*_renumber_patients(judged, name)], cases)
        for name in (SHARED, OWN, USED)
    }
    keys = "head", "default", "basis", "patients", "aurocs"
    return {
        "metric": metric,
        "mean": _describe(SiteEstimates(sum(cases), sum(s.patients for s in judged), means)),
        "sites": {name: _describe(site) for name, site in sites.items()},
        "choices": {
            name: {key: getattr(choice, key) for key in keys}
            for name, choice in sorted(choices.items())
        },
    }


def _renumber_patients(sites: Sequence[SiteEstimates], model: str) -> Iterator[Estimate | None]:
    """Yield each site's estimate with patient indices shifted to be unique across sites."""
    start = 0
    for site in sites:
        estimate = site.by_model[model]
        yield estimate and replace(estimate, influence=np.pad(estimate.influence, (start, 0)))
        start += site.patients


def _describe(site: SiteEstimates) -> dict[str, object]:
    shared = site.by_model[SHARED]
    own = site.by_model[OWN]
    return {
        "cases": site.cases,
        "patients": site.patients,
        **{name: one and one.interval for name, one in site.by_model.items()},
        "difference": (shared - own).interval if shared and own else None,
    }

"""Compute the releases before their noise, as sums of one function over patients.

Each function receives the rows of one patient and public values, and returns a vector of length at
most 1. The rows depend on no other patient: `data.sources.by_patient` keeps them independent, and
`compute_embeddings` embeds each image alone. Adding or removing a patient therefore changes a sum
by at most 1.
"""

from collections.abc import Callable
from functools import partial

import numpy as np

from p2pftl.core.score_histogram import build_score_histogram
from p2pftl.gossip_lda.private import statistics
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.lda.ridge import LinearHead
from p2pftl.learning.lda.site_rows import SiteRows


def sum_patient_statistics(rows: SiteRows, projection: Projection) -> Floats:
    """Sum the clipped class statistics of the patients, see `statistics`."""
    return _sum_over_patients(partial(_compute_statistics, projection=projection), rows)


def sum_patient_histograms(rows: SiteRows, head: LinearHead) -> Floats:
    """Sum the patients' histograms of a public head's scores, [2, BINS]."""
    return _sum_over_patients(partial(_compute_histogram, head=head), rows)


def _sum_over_patients(contribute: Callable[[SiteRows], Floats], rows: SiteRows) -> Floats:
    total = contribute(rows.select_rows(np.zeros(len(rows.labels), np.bool_)))  # zeros
    with np.errstate(all="ignore"):  # an attacker's backbone may overflow
        for patient in np.unique(rows.patients):
            total += contribute(rows.select_rows(rows.patients == patient))
    return total


def _compute_statistics(patient: SiteRows, projection: Projection) -> Floats:
    cases = patient.average_bags()
    units = statistics.project_to_sphere(cases.embeddings, projection)
    return statistics.sum_clipped_statistics(units, cases.labels, cases.patients, cases.classes)


def _compute_histogram(patient: SiteRows, head: LinearHead) -> Floats:
    cases = patient.average_bags()
    scores = np.diff(cases.apply_head(head))[:, 0]
    return build_score_histogram(scores, cases.labels, cases.patients)

"""Four `gossip_lda` sites whose labels belong to studies, given as the slices' embeddings."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from p2pftl.data.bags import KEY_SHARE, Bags, Pooling
from p2pftl.data.cohort import Cohort
from p2pftl.topology.topologies import Ring
from tests.support.policies.lda_sites import (
    LAYOUT,
    STUDY_POLICY,
    Sites,
    get_pooling_choices,
    make_sites,
)


class Study(NamedTuple):
    """The embeddings [slices, width] and the class, or two labels, of one patient's study."""

    slices: Any
    label: Any


def join_studies(studies: Sequence[Study]) -> Cohort:
    patients = np.repeat(range(len(studies)), [len(study.slices) for study in studies])
    labels = np.array([study.label for study in studies])[patients]
    bags = Bags("study", patients, patients, Pooling(KEY_SHARE, negative=0))
    embeddings: Any = np.vstack([study.slices for study in studies], dtype=np.float64)
    if labels.ndim > 1:
        bags = replace(bags, pooling=Pooling(KEY_SHARE))
        cohort = Cohort(embeddings, 0 * patients, "grey", patients=patients, bags=bags)
        return replace(cohort, targets=labels.astype(float), target_names=("a", "b"))
    return Cohort(embeddings, labels, "grey", patients=patients, bags=bags)


def _get_cohort(cohort: Cohort, round: int) -> Cohort:
    return cohort


def make_study_sites(studies: Sequence[Study], **settings: Any) -> Sites:
    """Give a quarter of the studies to each site of a ring, for three rounds by default."""
    count = len(studies) // 4
    cohorts = {
        f"ct-0{k + 1}": partial(_get_cohort, join_studies(studies[k * count : (k + 1) * count]))
        for k in range(4)
    }
    layout = replace(LAYOUT, shapes=((2, studies[0].slices.shape[1]), (2,)))
    settings = {"policy": STUDY_POLICY} | settings
    return make_sites(Ring(twins=4), studies=cohorts, head_layout=layout, **settings)


def measure_auroc(weights: Any, studies: Sequence[Study], *, uses_key_slices: bool) -> float:
    """Return the AUROC in percent of the slice weights [width] under one pooling rule."""
    share = KEY_SHARE if uses_key_slices else 1
    ranked = [np.sort(study.slices @ weights) for study in studies]
    scores = np.array([one[-max(1, round(share * len(one))) :].mean() for one in ranked])
    is_positive = np.array([study.label == 1 for study in studies])
    return float(50 + 50 * np.sign(scores[is_positive, None] - scores[~is_positive]).mean())


def measure_twin_auroc(vector: Any, studies: Sequence[Study]) -> float:
    """Return the AUROC in percent of a twin's head, under the rule that the twin has chosen."""
    negative, positive = vector[: 2 * studies[0].slices.shape[1]].reshape(2, -1)
    (uses_key_slices,) = get_pooling_choices(vector)
    return measure_auroc(positive - negative, studies, uses_key_slices=uses_key_slices)


def fit_reference_mean(studies: list[Study]) -> Any:
    means = np.stack([study.slices.mean(0) for study in studies])
    labels = np.array([study.label for study in studies])
    scale = np.sqrt(0.3 * means.shape[1] * (means.var(0) + 1e-3 * means.var(0).mean()))
    rows = (means - means.mean(0)) / scale
    return np.linalg.solve(rows @ rows.T + np.eye(len(rows)), labels - labels.mean()) @ rows / scale


def fit_reference_key_slices(studies: list[Study]) -> Any:
    """Fit LDA with a shrinkage of 0.3 to all slices, and then four times to the key slices."""
    negative = np.vstack([study.slices for study in studies if not study.label])
    negative_scatter = len(negative) * np.cov(negative.T, bias=True)
    positive = [study.slices for study in studies if study.label]
    keys = np.vstack(positive)
    for _ in range(5):
        scatter = negative_scatter + len(keys) * np.cov(keys.T, bias=True)
        scatter += np.diag(0.3 / 0.7 * (scatter.diagonal() + 1e-4 * scatter.diagonal().mean()))
        weights = np.linalg.solve(scatter, keys.mean(0) - negative.mean(0))
        ranked = [slices[np.argsort(slices @ weights)] for slices in positive]
        keys = np.vstack([slices[-max(1, round(0.05 * len(slices))) :] for slices in ranked])
    return weights

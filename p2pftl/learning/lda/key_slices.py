"""Choose the slices of positive bags that a closed-form head (LDA) learns from.

A bag is a series or study with one label for all its slices. In a positive bag, only a few slices
may show the finding. The key slices are those that the head scores highest for the bag's class.

Fitting starts with the head of the bags' mean embeddings. It then alternates between selecting the
key slices and refitting the head on them and on all slices of the negative bags. For example, if
the slices of a positive bag score -2, 3 and -1 and one slice is kept, the next fit uses only the
second. This follows MI-SVM (Andrews, Tsochantaridis and Hofmann 2002, "Support vector machines for
multiple-instance learning").

This module imports no torch.
"""

from dataclasses import replace

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.data.bags import Bags, Floats, Rows
from p2pftl.learning.lda.class_statistics import (
    ABSENT_CLASS_BIAS,
    compute_class_statistics,
    get_class_counts,
)
from p2pftl.learning.lda.ridge import LinearHead, Penalty, Ridge
from p2pftl.learning.privacy.ledger import RowMask

PASSES = 4
NEGATIVE_STUDY_WEIGHT = 20  # the default share of key slices is one in 20


def compute_slice_weights(is_key: RowMask, labels: Rows, bags: Bags) -> Floats:
    """Return weights [N] with which all bags of a class count equally, whatever their lengths.

    The sum of the negative class is then a multiple of the sum of the bags' means. Without the
    weights, subtracting the two sums would isolate a patient whose study has an unusual length.
    """
    totals = np.where(labels == bags.pooling.negative, NEGATIVE_STUDY_WEIGHT, 1)
    counts = np.bincount(bags.bag_indices, is_key)[bags.bag_indices]
    return np.asarray(is_key * totals / np.maximum(counts, 1))


def select_key_slices(logits: Floats, labels: Rows, bags: Bags) -> RowMask:
    """Return a mask of the slices to train on, given a head's logits [N, classes].

    The mask holds the key slices of positive bags, all slices of negative bags, and all slices of
    classes that the head was not fitted on.
    """
    negative = bags.pooling.negative
    selected = np.ones(len(labels), np.bool_)
    if negative is None or not len(labels):
        return selected
    is_known = _find_known_classes(logits)
    margins = logits[np.arange(len(labels)), labels] - logits[:, negative]
    selected[(labels != negative) & is_known[labels] & is_known[negative]] = False
    selected[np.concatenate(bags.find_top_scoring_rows(margins))] = True
    return selected


def select_outlier_slices(embeddings: Floats, bags: Bags) -> RowMask:
    """Return a mask of the slices farthest from their bag's mean, for a site without negative bags.

    If such a site kept all slices, its key slices would cancel against its means in a secure sum,
    and leave the sum of fewer sites.
    """
    distances = np.linalg.norm(embeddings - bags.average(embeddings)[bags.bag_indices], axis=1)
    rows = np.concatenate(bags.find_top_scoring_rows(distances))
    return np.isin(np.arange(len(embeddings)), rows)


def fit_key_slice_head(
    embeddings: Floats,
    labels: Rows,
    bags: Bags,
    classes: int,
    penalty: Penalty,
) -> LinearHead:
    """Fit an LDA head's weight and bias by repeatedly refitting on the top-scoring slices.

    Args:
        embeddings: [N, width], of one site
    """
    is_negative = labels == bags.pooling.negative
    head: LinearHead = np.zeros((classes, embeddings.shape[1])), np.full(classes, ABSENT_CLASS_BIAS)
    # If the embeddings have overflowed and solving fails, keep the previous head.
    with np.errstate(all="ignore"):
        weights = compute_slice_weights(is_negative, labels, bags)
        fixed = compute_class_statistics(embeddings, labels, classes, is_negative, weights)
        means = compute_class_statistics(bags.average(embeddings), labels[bags.first_rows], classes)
        start = estimate_slice_statistics(means, embeddings, labels, bags, classes)
        head = Ridge(start, classes, penalty).fit_head() or head
        for _ in range(PASSES - 1):
            is_key = select_key_slices(embeddings @ head[0].T + head[1], labels, bags)
            is_key &= ~is_negative
            weights = compute_slice_weights(is_key, labels, bags)
            chosen = compute_class_statistics(embeddings, labels, classes, is_key, weights)
            head = Ridge(fixed + chosen, classes, penalty).fit_head() or head
    return head


def estimate_slice_statistics(
    means: Vector, embeddings: Floats, labels: Rows, bags: Bags, classes: int
) -> Vector:
    """Estimate slice-level class statistics from `means`, the statistics of mean bag embeddings.

    A head of the means alone does not know how slices normally vary within a study, and often
    selects a slice for its anatomy. That variation is taken from one site's negative bags.
    """
    is_negative = labels == bags.pooling.negative
    if not is_negative.any():
        return means
    weights = compute_slice_weights(is_negative, labels, bags)
    weights *= get_class_counts(means, classes).sum() / weights.sum()
    centred = embeddings - bags.average(embeddings)[bags.bag_indices]
    within = compute_class_statistics(centred, labels, classes, is_negative, weights)
    get_class_counts(within, classes)[:] = 0
    # Match the size of a record of key slices in which half of the bags are negative.
    return np.asarray(NEGATIVE_STUDY_WEIGHT / 2 * (means + within), np.float32)


def with_logit_offsets(bags: Bags, offsets: tuple[float, ...]) -> Bags:
    """Return the bags with `offsets` to subtract from their pooled logits."""
    return replace(bags, pooling=replace(bags.pooling, offsets=offsets))


def measure_logit_offsets(logits: Floats, labels: Rows, bags: Bags) -> tuple[float, ...]:
    """Return per-class logit offsets that adapt a slice-level head to whole series or studies.

    The head's boundary lies midway between the key slices of positive bags and all slices of
    negative bags. But a negative bag is also predicted from its key slices, which score higher than
    its average slice. The offsets (`Pooling.offsets`) move the boundary by half of that difference.
    The result is empty without negative bags.
    """
    negative = bags.pooling.negative
    rows = np.flatnonzero(labels == negative)
    if negative is None or not len(rows) or not (is_known := _find_known_classes(logits))[negative]:
        return ()
    margins = logits[rows] - logits[rows, negative, None]
    excess = bags.select(rows).pool(margins).mean(0) - margins.mean(0)
    return tuple(np.where(is_known & np.isfinite(excess), excess / 2, 0.0).tolist())


def _find_known_classes(logits: Floats) -> RowMask:
    return np.asarray((logits > ABSENT_CLASS_BIAS / 2).any(0))

"""Choose the slices of positive bags that a closed-form head (LDA) learns from.

Start from all slices with the label of their bag. Then, repeatedly, take the key slices of each
positive bag and all slices of the negative ones, and solve again (after MI-SVM, Andrews et al.
2002).

This module imports no torch.
"""

from __future__ import annotations

from contextlib import suppress

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.data.bags import Bags, Floats, Rows
from p2pftl.learning.lda.class_statistics import (
    ABSENT_CLASS_BIAS,
    ShrinkageTarget,
    compute_class_statistics,
    fit_linear_discriminant,
)
from p2pftl.learning.privacy.ledger import RowMask

PASSES = 4


def select_key_slices(logits: Floats, labels: Rows, bags: Bags) -> RowMask:
    """Return which images stand for their bags, given a head's logits [N, classes].

    These are all images of negative bags, and of classes that the head does not know.
    """
    negative = bags.pooling.negative
    selected = np.ones(len(labels), np.bool_)
    if negative is None or not len(labels):
        return selected
    is_known = _find_known_classes(logits)
    margins = logits[np.arange(len(labels)), labels] - logits[:, negative]
    selected[(labels != negative) & is_known[labels] & is_known[negative]] = False
    selected[np.concatenate(bags.find_key_rows(margins))] = True
    return selected


def fit_key_slice_head(
    embeddings: Floats,
    labels: Rows,
    bags: Bags,
    classes: int,
    shrink: float | None,
    towards: ShrinkageTarget,
) -> tuple[Vector, Vector]:
    """Return weight and bias of the head that makes the last of PASSES choices of key slices.

    Args:
        embeddings: [N, width], of one site
        shrink: see `fit_linear_discriminant`, as `towards`
    """
    is_negative = labels == bags.pooling.negative
    fixed = compute_class_statistics(embeddings, labels, classes, is_negative)
    selected = np.ones(len(labels), np.bool_)
    weight = np.zeros((classes, embeddings.shape[1]), np.float32)
    bias = np.full(classes, ABSENT_CLASS_BIAS, np.float32)
    # A network that overflows gives no head, and so no choice.
    with suppress(np.linalg.LinAlgError), np.errstate(all="ignore"):
        for _ in range(PASSES):
            chosen = compute_class_statistics(embeddings, labels, classes, selected & ~is_negative)
            weight, bias = fit_linear_discriminant(fixed + chosen, classes, shrink, towards)
            selected = select_key_slices(embeddings @ weight.T + bias, labels, bags)
    return weight, bias


def measure_offsets(logits: Floats, labels: Rows, bags: Bags) -> tuple[float, ...]:
    """Return the `Pooling.offsets` of a closed-form head with logits [N, classes]; maybe none.

    The head's boundary lies midway between the key slices of positive bags and all slices of
    negative ones. But a negative bag is judged by its key slices too, which rank higher. So the
    boundary moves by half of that difference.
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

"""Choose between the shared head, a site's local head and their blend by cross-validation.

Nothing that is computed here leaves the site. This module imports no torch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from p2pftl.core.intervals import Bools, Estimate, estimate_mean_auroc
from p2pftl.data.bags import Bags
from p2pftl.learning.lda.class_statistics import FEW_IMAGES_SHRINK
from p2pftl.learning.lda.key_slices import fit_key_slice_head, select_key_slices
from p2pftl.learning.lda.private_statistics import (
    Labels,
    LinearHead,
    blend_heads,
    fit_own_head,
)
from p2pftl.learning.lda.projection import Floats

SHARED = "shared"
BLEND = "blend"
OWN = "own"
FOLDS = 5
MIN_PATIENTS = 5
"""Minimum number of patients per class. A site with fewer keeps the default head."""
MIN_GAIN = 0.01
MIN_STANDARD_ERRORS = 1.5
"""By how much another head must lead in AUROC to replace the default."""


@dataclass(frozen=True, eq=False)
class EmbeddedImages:
    """One site's images as embeddings [N, width], labels [N] and patient numbers [N]."""

    embeddings: Floats
    labels: Labels
    patients: Labels
    bags: Bags | None
    classes: int

    @cached_property
    def is_fitted(self) -> Bools:
        """Mask of the images used to fit the local head.

        It excludes non-finite embeddings and, in positive bags, all but the key slices.
        """
        selected = np.asarray(np.isfinite(self.embeddings).all(1))
        if self.bags and len(rows := np.flatnonzero(selected)):
            embeddings = self.embeddings if selected.all() else self.embeddings[rows]
            labels = self.labels[rows]
            bags = self.bags.select(rows)
            head = fit_key_slice_head(
                embeddings, labels, bags, self.classes, FEW_IMAGES_SHRINK, "diagonal"
            )
            selected[rows] = select_key_slices(embeddings @ head[0].T + head[1], labels, bags)
        return selected

    @property
    def can_compare_heads(self) -> bool:
        """Whether every class has enough patients (MIN_PATIENTS) to compare heads."""
        patients = (np.unique(self.patients[self.labels == k]) for k in range(self.classes))
        return min(map(len, patients)) >= MIN_PATIENTS

    def fit_heads(
        self, shared: LinearHead | None, without: Bools | None = None
    ) -> dict[str, LinearHead]:
        """Return the shared, local and blended heads by name, omitting any that are unavailable.

        Args:
            without: images that are held out, [N]
        """
        with np.errstate(all="ignore"):
            rows = self.is_fitted if without is None else self.is_fitted & ~without
            own = fit_own_head(self.embeddings, self.labels, self.classes, rows)
            both = (SHARED, shared), (OWN, own)
            parts = {name: [head] for name, head in both if head and np.isfinite(head[0]).all()}
            if len(parts) == len(both):
                parts[BLEND] = parts[SHARED] + parts[OWN]
            return {
                name: blend_heads(heads, self.embeddings, self.labels, rows)
                for name, heads in parts.items()
            }

    def compute_logits(self, head: LinearHead | None) -> Floats:
        """Return the logits [cases, classes] of `head`, or zeros if `head` is None."""
        logits = np.zeros((len(self.labels), self.classes))
        with np.errstate(all="ignore"):
            logits = self.embeddings @ head[0].T + head[1] if head else logits
        return self.bags.pool(logits) if self.bags else logits

    def select_cases(self, values: Labels) -> Labels:
        """Reduce per-image `values` [N] to one value per labelled case, such as a series."""
        return values[self.bags.first_rows] if self.bags else values

    def estimate_aurocs(
        self, logits: Mapping[str, Floats], folds: Labels | None = None
    ) -> dict[str, Estimate]:
        """Estimate the AUROC of each candidate head from its logits."""
        labels = self.select_cases(self.labels)
        patients = self.select_cases(self.patients)
        return {
            name: estimate
            for name, own in logits.items()
            if (estimate := estimate_mean_auroc(own[None], labels, patients, folds))
        }


def cross_validate_heads(
    train: EmbeddedImages, fit_shared_without: Callable[[Bools], LinearHead | None]
) -> tuple[dict[str, Estimate], dict[str, Floats]]:
    """Cross-validate the shared, local and blended heads, and return their AUROCs and logits.

    Args:
        fit_shared_without: returns the shared head as it would be without some images [N]
    """
    folds = assign_folds(train.patients, train.labels, FOLDS)
    of_case = train.select_cases(folds)
    logits = {name: train.compute_logits(None) for name in (SHARED, BLEND, OWN)}
    for fold in range(FOLDS):
        for name, head in train.fit_heads(fit_shared_without(folds == fold), folds == fold).items():
            logits[name][of_case == fold] = train.compute_logits(head)[of_case == fold]
    return train.estimate_aurocs(logits, of_case), logits


def assign_folds(patients: Labels, labels: Labels, count: int) -> Labels:
    """Return each image's cross-validation fold, grouped by patient and stratified by class."""
    _, first, inverse = np.unique(patients, return_index=True, return_inverse=True)
    return np.asarray(labels[first].argsort(kind="stable").argsort()[inverse] % count)


def choose_head(aurocs: Mapping[str, Estimate], default: str) -> str:
    """Return the head with the best AUROC, or `default` if no head clearly outperforms it.

    A small site that always took the best would mostly follow noise.
    """
    gains = [auroc - aurocs[default] for auroc in aurocs.values()] if default in aurocs else []
    if any(gain.value > max(MIN_GAIN, MIN_STANDARD_ERRORS * gain.standard_error) for gain in gains):
        return max(aurocs, key=lambda name: aurocs[name].value)
    return default

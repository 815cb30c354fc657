"""A site's images as the rows of a ridge problem, and their leave-one-patient-out scores.

This module imports no torch.
"""

from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector
from p2pftl.data.bags import Bags, group_rows
from p2pftl.learning.lda.class_statistics import (
    ABSENT_CLASS_BIAS,
    Moments,
    compute_moments,
    pack_statistics,
)
from p2pftl.learning.lda.factor import Factor, compute_factor
from p2pftl.learning.lda.key_slices import (
    compute_slice_weights,
    fit_key_slice_head,
    measure_logit_offsets,
    select_key_slices,
    select_outlier_slices,
    with_logit_offsets,
)
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import LinearHead, Penalty, RidgeProblem
from p2pftl.learning.privacy.ledger import RowMask

Labels = npt.NDArray[np.int64]
UNKNOWN = -1
"""The class of an image whose label or value is unknown."""
MAX_SCORED_PATIENTS = 250  # per class; more would hardly change a correlation or a temperature
_CHUNK_ROWS = 2048


@dataclass(frozen=True, eq=False)
class SiteRows:
    """One site's embeddings and targets, as the rows of one ridge regression problem.

    Attributes:
        embeddings: [N, width]
        labels: class of each row or `UNKNOWN`, [N]. In regression, known rows have class 0.
        patients: patient number of each row, [N]
        bags: the groups of rows that share a label, or None
        classes: number of classes, or `REGRESSION`
        values: standardised regression targets [N, 1], or None
        weights: number of times that each row counts if it is fitted, [N]. None means once.
        differences: the change d of each embedding under a rescan, times the root of its weight,
            [N, width]. Each d is a further row with the target 0 and no intercept. It adds d d^T
            to the scatter, which penalises a head for scoring the rescan differently (Schölkopf
            et al. 1998, "Prior knowledge in support vector kernels").
    """

    embeddings: Floats
    labels: Labels
    patients: Labels
    bags: Bags | None
    classes: int
    values: Floats | None = None
    weights: Floats | None = None
    differences: Floats | None = None

    @property
    def targets(self) -> Floats:
        """The ridge regression's targets: one-hot classes or continuous values.

        The shape is [N, outputs]. The targets are valid only for known rows.
        """
        return np.eye(self.classes)[self.labels] if self.values is None else self.values

    @property
    def case_rows(self) -> Labels:
        """The index of one representative row per labelled case (a series or a single image)."""
        return self.bags.first_rows if self.bags else np.arange(len(self.labels))

    def select_rows(self, mask: RowMask) -> SiteRows:
        """Return the subset of the site's samples that a boolean mask selects."""
        if mask.all():
            return self
        return replace(
            self,
            embeddings=self.embeddings[mask],
            labels=self.labels[mask],
            patients=self.patients[mask],
            bags=self.bags.select(np.flatnonzero(mask)) if self.bags else None,
            values=None if self.values is None else self.values[mask],
            weights=None if self.weights is None else self.weights[mask],
            differences=None if self.differences is None else self.differences[mask],
        )

    def average_bags(self) -> SiteRows:
        """Average the embeddings of images that share a label, such as the slices of a study.

        The result has one row for each bag.
        """
        if not self.bags:
            return self
        first = self.bags.first_rows
        means = self.bags.average(self.embeddings)
        values = None if self.values is None else self.values[first]
        rows = SiteRows(means, self.labels[first], self.patients[first], None, self.classes, values)
        if self.differences is None:
            return rows
        return replace(rows, differences=self.bags.average(self.differences))

    def weigh_key_slices(self, is_key: RowMask) -> SiteRows:
        """Attach sample weights for fitting a head to the most suspicious slices of each study.

        `is_key` marks these key slices. See `compute_slice_weights`.
        """
        if not self.bags:
            return self
        return replace(self, weights=compute_slice_weights(is_key, self.labels, self.bags))

    def get_fitting_sample_weights(self, is_fitted: RowMask) -> Floats:
        """Return the weight with which each sample enters the ridge regression.

        Rows that are not marked in `is_fitted` get 0.
        """
        return is_fitted * (np.ones(len(is_fitted)) if self.weights is None else self.weights)

    def compute_statistics(self, mask: RowMask) -> Vector:
        """Compute the feature sums, outer products and class counts of the selected samples.

        Only the rows in `mask` that have a known target count.
        """
        return pack_statistics(self._compute_moments(mask & (self.labels != UNKNOWN)))

    def compute_factor(self, mask: RowMask) -> Factor:
        """Compute the same statistics as `compute_statistics`, with the scatter as a factor."""
        known = mask & (self.labels != UNKNOWN)
        rows_per_image = 1 if self.differences is None else 2
        return compute_factor(self._compute_moments(known), rows_per_image * int(known.sum()))

    def _compute_moments(self, mask: RowMask) -> Moments:
        rows = self.embeddings if self.values is None else np.hstack((self.embeddings, self.values))
        selection = self.labels, self.classes, mask, self.weights
        sums, products, counts = compute_moments(rows, *selection)
        if self.differences is not None:
            width = self.differences.shape[1]
            _, penalty, _ = compute_moments(self.differences, *selection)
            products[:width, :width] += penalty
        return sums, products, counts

    def count_patients(self) -> Floats:
        """Count the patients of each class, [classes]."""
        patients = (np.unique(self.patients[self.labels == k]) for k in range(self.classes))
        return np.array([len(one) for one in patients], np.float64)

    def mask_usable_rows(self) -> RowMask:
        """Return a mask of the rows with a known target and a finite embedding."""
        return np.asarray(np.isfinite(self.embeddings).all(1) & (self.labels != UNKNOWN))

    def mask_local_training_rows(self, penalty: Penalty) -> RowMask:
        """Select the samples to which a site fits a head when it has no help from peers.

        Returns:
            A mask of the usable rows. In bags, only the key slices are marked.
        """
        mask = self.mask_usable_rows()
        if not (self.bags and (usable := self.select_rows(mask)).bags):
            return mask
        if (usable.labels == usable.bags.pooling.negative).any():
            head = fit_key_slice_head(
                usable.embeddings, usable.labels, usable.bags, self.classes, penalty
            )
            mask[mask] = select_key_slices(usable.apply_head(head), usable.labels, usable.bags)
        else:
            mask[mask] = select_outlier_slices(usable.embeddings, usable.bags)
        return mask

    def mask_evaluation_rows(self) -> RowMask:
        """Select the samples of a limited number of patients per class, for evaluating heads.

        Returns:
            A mask of the usable rows of up to `MAX_SCORED_PATIENTS` patients per class.
        """
        usable = self.mask_usable_rows()
        chosen = []
        for label in range(self.classes):
            patients = [*dict.fromkeys(self.patients[usable & (self.labels == label)].tolist())]
            step = max(1, -(-len(patients) // MAX_SCORED_PATIENTS))
            chosen += patients[::step]
        return usable & np.isin(self.patients, chosen)

    def apply_head(self, head: LinearHead | None) -> Floats:
        """Apply a linear head to the site's embeddings.

        Returns:
            The outputs [N, outputs], or zeros if `head` is None.
        """
        if head is None:
            return np.zeros((len(self.labels), self.classes))
        with np.errstate(all="ignore"):
            return np.asarray(self.embeddings @ head[0].T + head[1])

    def pool_outputs_per_case(self, outputs: Floats) -> Floats:
        """Pool per-image outputs into one prediction for each labelled series or study.

        Images with labels of their own keep their outputs.
        """
        return self.bags.pool(outputs) if self.bags else outputs

    def pool_offset_corrected_logits(self, logits: Floats) -> Floats:
        """Pool per-slice logits into study-level logits in the same way as a saved model.

        The logit offsets are measured on these rows.
        """
        if not self.bags:
            return logits
        offsets = measure_logit_offsets(logits, self.labels, self.bags)
        return with_logit_offsets(self.bags, offsets).pool(logits)


def compute_held_out_scores(
    ridge: RidgeProblem, rows: SiteRows, is_fitted: RowMask, weight: float = 1.0
) -> Floats:
    """Compute a ridge regression's leave-one-patient-out predictions in closed form.

    With the hat matrix H and the residuals e, a patient's held-out residuals are exactly
    (I - H_pp)^-1 e_p, for a fixed penalty. Only the blocks H_pp are formed. A patient's
    `differences` are left out with the patient.

    Args:
        ridge: a problem that has a solution
        rows: usable rows of whole patients
        is_fitted: whether each row is included in the ridge's statistics, [N]
        weight: factor on those rows in the statistics

    Returns:
        Ridge scores [N, outputs].
    """
    solution = ridge.solve()
    assert solution is not None
    scores = solution.compute_scores(rows.embeddings)
    counts = rows.get_fitting_sample_weights(is_fitted)
    roots = np.sqrt(counts)[:, None]
    residuals = roots * (rows.targets - scores)
    patients = group_rows(rows.patients.tolist())
    step = max(1, _CHUNK_ROWS * len(patients) // max(len(scores), 1))
    for start in range(0, len(patients), step):
        chunk = patients[start : start + step]
        members = np.concatenate(chunk)
        # The first axis has the images, and then their differences if there are any.
        whitened = ridge.whiten_embeddings(rows.embeddings[members])[None]
        errors = residuals[members][None]
        if rows.differences is not None:
            differences = rows.differences[members]
            whitened = np.stack((*whitened, ridge.whiten_differences(differences)))
            errors = np.stack((*errors, -roots[members] * (differences @ solution.coefficients)))
        ends = np.cumsum([len(own) for own in chunk])[:-1]
        parts = np.split(whitened * weight**0.5, ends, 1), np.split(errors, ends, 1)
        for own, points, own_errors in zip(chunk, *parts, strict=True):
            fitted = is_fitted[own]
            if weight * (counts[own].sum() + 0.5) < solution.counts.sum():  # other patients remain
                weighted = np.concatenate((roots[own] * points)[:, fitted])
                influence = _compute_influence(weighted, np.concatenate(own_errors[:, fitted]))
                if not ridge.holds_out_intercept:
                    influence[-1] = 0
                scores[own] -= points[0] @ influence
    return scores


def compute_held_out_logits(
    ridge: RidgeProblem, rows: SiteRows, is_fitted: RowMask, weight: float = 1.0
) -> Floats:
    """Compute a linear head's leave-one-patient-out logits in closed form.

    A class that only the held-out patient has counts as absent.
    """
    solution = ridge.solve()
    assert solution is not None
    logits = solution.convert_to_outputs(compute_held_out_scores(ridge, rows, is_fitted, weight))
    counts = rows.get_fitting_sample_weights(is_fitted)
    for own in group_rows(rows.patients.tolist()):
        removed = np.bincount(rows.labels[own], counts[own], rows.classes)
        absent = np.flatnonzero(solution.counts < weight * (removed + 0.5))
        logits[np.ix_(own, absent)] = ABSENT_CLASS_BIAS
    return logits


def _compute_influence(points: Floats, residuals: Floats) -> Floats:
    """Compute how much one patient's samples change the ridge regression's coefficients.

    This is Z^T (I - Z Z^T)^-1 e, computed through the smaller of two equal systems.
    """
    count, width = points.shape
    if count <= width:
        return np.asarray(points.T @ np.linalg.solve(np.eye(count) - points @ points.T, residuals))
    return np.asarray(np.linalg.solve(np.eye(width) - points.T @ points, points.T @ residuals))

"""Area under the ROC curve, average precision and F1 of each label."""

from collections.abc import Callable, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from p2pftl.core.intervals import compute_auroc

Scores = npt.NDArray[np.float64]
Labels = npt.NDArray[np.bool_]


def compute_label_metrics(
    logits: npt.NDArray[np.float32], targets: npt.NDArray[np.float64], names: Sequence[str]
) -> dict[str, object]:
    """Return the metrics of each label, and their means over the labels.

    Args:
        logits: [N, labels], above 0 for a label that the image probably has
        targets: [N, labels], 0, 1, or NaN for an unknown label

    Returns:
        - auroc, average_precision, f1: mean over the labels where they are defined
        - auroc_by_label, ...: label -> value, None where the known labels are all alike
    """
    scores: dict[str, object] = {}
    for key, compute in METRICS.items():
        values: dict[str, float | None] = {}
        for name, label_logits, truth in zip(names, logits.T, targets.T, strict=True):
            known = np.isfinite(truth)
            labels = truth[known] == 1
            has_both = labels.any() and not labels.all()
            value = compute(label_logits[known].astype(np.float64), labels) if has_both else None
            values[name] = value if value is None else round(value, 7)
        defined = [value for value in values.values() if value is not None]
        scores[key] = round(float(np.mean(defined)), 7) if defined else None
        scores[f"{key}_by_label"] = values
    return scores


def compute_average_precision(scores: Scores, labels: Labels) -> float:
    """Return the average precision: the sum over thresholds of precision times recall gained."""
    order = np.argsort(-scores, kind="stable")
    ends = np.flatnonzero(np.append(np.diff(scores[order]) != 0, True))  # tied scores are one
    found = labels[order].cumsum()[ends]
    gained = np.diff(found, prepend=0) / labels.sum()
    return float((gained * found / (ends + 1)).sum())


def compute_f1(scores: Scores, labels: Labels) -> float:
    """Return the F1 score, counting `scores` above 0 as positive predictions."""
    predicted = scores > 0
    return float(2 * (predicted & labels).sum() / (predicted.sum() + labels.sum()))


METRICS: Mapping[str, Callable[[Scores, Labels], float]] = {
    "auroc": lambda scores, labels: compute_auroc(scores[labels], scores[~labels]),
    "average_precision": compute_average_precision,
    "f1": compute_f1,
}

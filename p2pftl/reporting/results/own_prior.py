"""Compare the results on each site's own patients without and with its class prior."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from statistics import fmean

import numpy as np
import numpy.typing as npt

from p2pftl.core.events import OwnPriorCompared

Scores = dict[str, float | None]


def summarize_site_prior_scores(sites: Iterable[OwnPriorCompared]) -> dict[str, Scores]:
    """Summarise the test scores with and without each site's class prior.

    The result also scores a baseline that always predicts the site's most frequent class. It is
    empty if there are no sites.
    """
    sites = list(sites)
    if not sites:
        return {}
    frequent = [site.frequent for site in sites]
    summary = {
        name: _score(
            [np.array(s.confusions[k]) for s in sites], frequent, [s.losses[k] for s in sites]
        )
        for k, name in enumerate(("without", "with"))
    }
    summary["chosen"] = _score(
        [np.array(site.confusions[site.is_used]) for site in sites],
        frequent,
        [site.losses[site.is_used] for site in sites],
    )
    constant = [
        _make_constant_confusion(np.array(site.confusions[0]), site.frequent) for site in sites
    ]
    return summary | {"most_frequent": _score(constant, frequent, [None])}


def _make_constant_confusion(
    confusion: npt.NDArray[np.int64], predicted: int
) -> npt.NDArray[np.int64]:
    """Return the confusion matrix of always predicting one class for the same cases."""
    constant = np.zeros_like(confusion)
    constant[:, predicted] = confusion.sum(1)
    return constant


def _score(
    confusions: Sequence[npt.NDArray[np.int64]],
    frequent: Sequence[int],
    losses: Sequence[float | None],
) -> Scores:
    hits = [int(c.trace()) for c in confusions]
    images = [int(c.sum()) for c in confusions]
    pairs = list(zip(confusions, frequent, strict=True))
    rare_hits = sum(hits) - sum(int(c[k, k]) for c, k in pairs)
    rare_images = sum(images) - sum(int(c[k].sum()) for c, k in pairs)
    finite = [loss for loss in losses if loss is not None]
    return {
        "accuracy": fmean(hit / count for hit, count in zip(hits, images, strict=True)),
        "accuracy_over_images": sum(hits) / sum(images),
        "rare_sensitivity": rare_hits / rare_images if rare_images else None,
        "rare_images": rare_images,
        "loss": fmean(finite, images) if len(finite) == len(images) else None,
    }

"""Compare the heads by cross-validation over patients, with paired bootstrap intervals."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np

from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.comparison.analysis.resampling import draw_patient_weights
from p2pftl.learning.lda.private_statistics import Labels, LinearHead, fit_own_head, unproject_head
from p2pftl.learning.lda.projection import Floats, Projection
from studies.privacy import heads
from studies.privacy.heads import Nodules, Release, Sites
from studies.study import Variants

FOLDS = 5
RELEASES = {
    "epsilon 1": Release(1),
    "epsilon 3": Release(3),
    "epsilon 8": Release(8),
    "epsilon 3, no secure sum": Release(3, is_secure=False),
    "epsilon 3, synthetic public images": Release(3, public="synthetic"),
}
LOCAL = "alone, "


def deal_patients(nodules: Nodules, sites: Labels, parts: int, key: object) -> Labels:
    """Deal the patients to `parts` in turn, within each site and highest label; [images]."""
    count = nodules.patients.max() + 1
    site, label = np.zeros((2, count), np.int64)
    site[nodules.patients] = sites
    np.maximum.at(label, nodules.patients, nodules.labels)
    order = np.lexsort((make_generator(0, "deal", str(key)).random(count), label, site))
    return np.asarray(order.argsort()[nodules.patients] % parts)


def compare_heads(
    nodules: Nodules, sites: Labels, projections: Mapping[str, Projection], dealings: int
) -> Variants:
    """Return the AUROC of each head, and its difference to the best that sites reach alone."""
    folds = np.array([deal_patients(nodules, sites, FOLDS, number) for number in range(dealings)])
    scores: dict[str, Floats] = defaultdict(lambda: np.zeros(folds.shape))
    for dealing, fold in np.ndindex(dealings, FOLDS):
        is_test = folds[dealing] == fold
        training = {str(j): nodules.select(~is_test & (sites == j)) for j in np.unique(sites)}
        for site, name, head in _list_heads(training, projections, f"{dealing} {fold}"):
            rows = is_test & (sites == int(site))
            scores[name][dealing, rows] = heads.compute_scores(head, nodules.embeddings[rows])
    first = np.unique(nodules.patients, return_index=True)[1]
    drawn = draw_patient_weights(tuple(sites[first].tolist()))[:, nodules.patients]
    weights = np.vstack((np.ones(len(sites)), drawn))
    compute = partial(compute_auroc, labels=nodules.labels, sites=sites)
    values = {name: compute(own, folds, weights) for name, own in scores.items()}
    best = max((name for name in values if name.startswith(LOCAL)), key=lambda n: values[n][0])
    results: dict[str, dict[str, Any]] = {}
    for name, own in {"alone": values[best], **values}.items():
        each = zip(scores.get(name, scores[best])[:, None], folds[:, None], strict=True)
        seeds = [float(compute(*dealt, weights[:1])[0]) for dealt in each]
        results[name] = {"auroc": {"seeds": seeds, "mean": _summarize(own)}}
        if name != "alone":
            results[name]["auroc"]["difference"] = _summarize(own - values[best])
    results["alone"]["head"] = best.removeprefix(LOCAL)
    return results


def compute_auroc(
    scores: Floats, folds: Labels, weights: Floats, *, labels: Labels, sites: Labels
) -> Floats:
    """Return the AUROC of pairs of images in one site and fold; sites count by their images.

    Pairs across folds would punish heads whose offset varies.

    Args:
        scores: [dealings, images], like `folds`
        weights: how often each image counts, [resamples, images]
    """
    total, images = np.zeros((2, len(weights)))
    for site in np.unique(sites):
        ill, well = (sites == site) & (labels == 1), (sites == site) & (labels == 0)
        is_pair = folds[:, ill, None] == folds[:, None, well]
        wins = is_pair * (1 + np.sign(scores[:, ill, None] - scores[:, None, well])) / 2
        won, pairs = (
            (weights[:, ill] @ v.sum(0) * weights[:, well]).sum(1) for v in (wins, is_pair)
        )
        size = (sites == site).sum() * (pairs > 0)
        total += size * won / np.maximum(pairs, 1)
        images += size
    return np.asarray(total / images)


def _list_heads(
    training: Sites, projections: Mapping[str, Projection], key: str
) -> Iterator[tuple[str, str, LinearHead]]:
    """Yield site, name and head for all that is compared."""
    exact = heads.fit_exact_head(np.sum([own.compute_statistics() for own in training.values()], 0))
    shared = {}
    for name, release in RELEASES.items():
        projection, make_noise = projections[release.public], partial(make_generator, 0, key, name)
        total = heads.sum_releases(training, release, projection, make_noise)
        shared[name] = heads.fit_shared_head(total, projection), projection
    for site, own in training.items():
        yield site, "not private", exact
        for name, head in heads.list_local_heads(own, projections["ct"]):
            yield site, LOCAL + name, head
        own_head = fit_own_head(own.embeddings, own.labels, heads.CLASSES)
        for name, (head, projection) in shared.items():
            linear = unproject_head(head, projection, own.embeddings)
            yield site, f"shared, {name}", linear
            yield site, f"blend, {name}", heads.blend(own, linear, own_head)


def _summarize(values: Floats) -> list[float]:
    """Return the value for the true patients, and the 95 % interval of the resamples."""
    return [float(values[0]), *np.quantile(values[1:], [0.025, 0.975]).tolist()]

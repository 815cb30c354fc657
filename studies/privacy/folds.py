"""Compare the heads by cross-validation over patients, with paired intervals."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np

from p2pftl.core.intervals import (
    Estimate,
    average_models,
    average_sites,
    estimate_auroc,
)
from p2pftl.core.utils.rng import make_generator
from p2pftl.gossip_lda.private.statistics import unproject_head
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.lda.ridge import LinearHead
from p2pftl.learning.lda.site_rows import Labels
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
    nodules: Nodules, sites: Labels, projections: Mapping[str, Projection], repetitions: int
) -> Variants:
    """Return the AUROC of each head, and its difference to the best that sites reach alone."""
    folds = np.array(
        [deal_patients(nodules, sites, FOLDS, number) for number in range(repetitions)]
    )
    scores: dict[str, Floats] = defaultdict(lambda: np.zeros(folds.shape))
    for repetition, fold in np.ndindex(repetitions, FOLDS):
        is_test = folds[repetition] == fold
        training = {str(j): nodules.select(~is_test & (sites == j)) for j in np.unique(sites)}
        for site, name, head in _list_heads(training, projections, f"{repetition} {fold}"):
            rows = is_test & (sites == int(site))
            scores[name][repetition, rows] = heads.compute_scores(head, nodules.embeddings[rows])
    estimate = partial(estimate_site_auroc, nodules=nodules, sites=sites)
    dealt = {name: [*map(estimate, own, folds, strict=True)] for name, own in scores.items()}
    means = {name: mean for name, own in dealt.items() if (mean := average_models(own))}
    best = max((name for name in means if name.startswith(LOCAL)), key=lambda n: means[n].value)
    results: dict[str, dict[str, Any]] = {}
    for name, mean in {"alone": means[best], **means}.items():
        seeds = [one.value for one in dealt.get(name, dealt[best])]
        results[name] = {"auroc": {"seeds": seeds, "mean": list(mean.interval)}}
        if name not in ("alone", best):
            results[name]["auroc"]["difference"] = list((mean - means[best]).interval)
    results["alone"]["head"] = best.removeprefix(LOCAL)
    return results


def estimate_site_auroc(scores: Floats, folds: Labels, nodules: Nodules, sites: Labels) -> Estimate:
    """Return the AUROC of pairs of images in one site and fold; sites count by their images."""
    parts = [sites == site for site in np.unique(sites)]
    aurocs = [
        estimate_auroc(scores[None, r], nodules.labels[r] == 1, nodules.patients[r], folds[r])
        for r in parts
    ]
    mean = average_sites(aurocs, [float(rows.sum()) for rows in parts])
    assert mean is not None
    return mean


def _list_heads(
    training: Sites, projections: Mapping[str, Projection], key: str
) -> Iterator[tuple[str, str, LinearHead]]:
    """Yield site, name and head for all that is compared."""
    exact = heads.fit_exact_head(np.sum([own.compute_statistics() for own in training.values()], 0))
    shared = {}
    for name, release in RELEASES.items():
        projection = projections[release.public]
        make_noise = partial(make_generator, 0, key, name)
        total = heads.sum_releases(training, release, projection, make_noise)
        shared[name] = heads.fit_shared_head(total, projection), projection, total
    for site, own in training.items():
        yield site, "not private", exact
        for name, head in heads.list_local_heads(own, projections["ct"]):
            yield site, LOCAL + name, head
        for name, (head, projection, total) in shared.items():
            linear = unproject_head(head, projection, own.embeddings)
            yield site, f"shared, {name}", linear
            yield (
                site,
                f"blend, {name}",
                heads.blend(own, linear, heads.fit_peer_head(total, own, projection)),
            )

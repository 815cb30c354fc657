"""Fit exact, local and private heads to embeddings, with the functions that a twin calls."""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.gossip_lda.heads import LocalData
from p2pftl.gossip_lda.private import statistics as private
from p2pftl.gossip_lda.private.heads import fit_private_site_head
from p2pftl.gossip_lda.record import FactorRecord
from p2pftl.learning.lda.class_statistics import compute_class_statistics
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.lda.ridge import LinearHead, Penalty, fit_linear_discriminant
from p2pftl.learning.lda.site_rows import Labels, SiteRows
from p2pftl.learning.privacy.ledger import RowMask
from p2pftl.learning.privacy.settings import Privacy
from p2pftl.twin.secure_aggregation import masking
from p2pftl.twin.security.keys import KeyStore

CLASSES = 2
LOCAL_SHRINKS = (None, 0.3, 0.6, 0.9, 0.97, 0.99)


@dataclass(frozen=True)
class Nodules:
    """Embeddings [images, width], and the class and the patient of each image."""

    embeddings: Floats
    labels: Labels
    patients: Labels

    def select(self, rows: RowMask) -> Nodules:
        return Nodules(self.embeddings[rows], self.labels[rows], self.patients[rows])

    def compute_statistics(self) -> Vector:
        return compute_class_statistics(self.embeddings, self.labels, CLASSES)


Sites = Mapping[str, Nodules]
"""The training images of each site."""


@dataclass(frozen=True)
class Release:
    """A way to release private statistics; `public` names the images of the projection."""

    epsilon: float
    is_secure: bool = True
    public: str = "ct"


def compute_scores(head: LinearHead, embeddings: Floats) -> Floats:
    """Return the log odds of the second class, [images]."""
    return np.asarray(np.diff(embeddings @ head[0].T + head[1])[:, 0])


def fit_exact_head(statistics: Vector, shrink: float | None = None) -> LinearHead:
    weight, bias = fit_linear_discriminant(statistics, CLASSES, shrink, "diagonal")
    return weight.astype(np.float64), bias.astype(np.float64)


def sum_securely(values: Mapping[str, Floats]) -> Vector:
    """Return the sum of the sites' masked values, as it is sent back to them."""
    keys = KeyStore.generate(values)
    roster = _make_roster(values)
    colluders = masking.count_colluders(len(values))
    words = [masking.mask_values(v, roster, keys.get_keys(n), colluders) for n, v in values.items()]
    total = masking.decode_total(np.sum(words, 0, np.uint64))
    assert total is not None
    return total.astype(np.float32)


def sum_releases(
    sites: Sites,
    release: Release,
    projection: Projection,
    make_noise: Callable[[str], np.random.Generator],
) -> Vector:
    """Return the sum of the sites' private releases; `make_noise` gets the name of a site."""
    noise = Privacy(epsilon=release.epsilon).plan_release()[0]
    values = {}
    ring = KeyStore.generate(sites).ring
    colluders = masking.count_colluders(len(sites))
    get_share = partial(masking.compute_noise_share, _make_roster(sites))
    for name, own in sites.items():
        units = private.project_to_sphere(own.embeddings, projection)
        clipped = private.sum_clipped_statistics(units, own.labels, own.patients, CLASSES)
        share = get_share(name, ring, colluders) if release.is_secure else 1.0
        values[name] = private.make_release(clipped, noise * math.sqrt(share), make_noise(name))
    if release.is_secure:
        return sum_securely(values)
    return np.asarray(sum(values.values()), np.float32)


def fit_shared_head(total: Vector, projection: Projection) -> LinearHead:
    """Return the head of a sum of releases, for projected images."""
    return private.fit_shared_head(total.astype(np.float64), CLASSES, projection.matrix.shape[1])


def fit_peer_head(total: Vector, own: Nodules, projection: Projection) -> LinearHead:
    """Return the head of a sum of releases without one site's patients, for raw embeddings."""
    units = private.project_to_sphere(own.embeddings, projection)
    clipped = private.sum_clipped_statistics(units, own.labels, own.patients, CLASSES)
    head = fit_shared_head((total - np.append(clipped, 0.0)).astype(np.float32), projection)
    return private.unproject_head(head, projection, own.embeddings)


def blend(own: Nodules, shared: LinearHead, peer: LinearHead) -> LinearHead:
    """Return the site's own head plus `shared`, weighted by how well `peer` predicts the site."""
    rows = SiteRows(own.embeddings, own.labels, own.patients, None, CLASSES)
    everyone = rows.mask_usable_rows()
    record = FactorRecord.from_rows((rows, everyone))
    local = LocalData(rows, rows.select_rows(~everyone), everyone, record)
    return fit_private_site_head(local, Penalty(), shared, peer).head or shared


def list_local_heads(own: Nodules, projection: Projection) -> Iterator[tuple[str, LinearHead]]:
    """Yield what a site can fit alone, also with the public projection."""
    statistics = own.compute_statistics()
    heads = {shrink: fit_exact_head(statistics, shrink) for shrink in LOCAL_SHRINKS}
    yield from ((f"shrink {shrink}", head) for shrink, head in heads.items())
    units = private.project_to_sphere(own.embeddings, projection)
    head = fit_exact_head(compute_class_statistics(units, own.labels, CLASSES))
    projected = private.unproject_head(head, projection, own.embeddings)
    yield "public projection", projected
    yield "blend of two own heads", blend(own, projected, projected)


def _make_roster(names: Mapping[str, object]) -> masking.Roster:
    return masking.Roster(tuple((name, 0) for name in sorted(names)))

"""Fit heads to records: the shared head, its held-out losses, and a site's personalised head.

Peer weights and site heads never leave the site. This module needs no twin and imports no torch.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from p2pftl.gossip_lda.guard import find_harmful_peers
from p2pftl.gossip_lda.own_parts import (
    SiteRidge,
    WeightedPeer,
    choose_share,
    fit_own_part,
    move_thresholds,
)
from p2pftl.gossip_lda.peer_weights import (
    PeerScores,
    compute_peer_weights,
    has_enough_data_to_weight_peers,
)
from p2pftl.gossip_lda.record import FactorRecord, Record, add_records
from p2pftl.gossip_lda.site_difference import measure_difference
from p2pftl.learning.lda.class_statistics import (
    INVERSE_TEMPERATURES,
    choose_temperature,
    get_squares,
    memoize_result,
    sum_log_losses,
)
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import (
    VARIANCE_FLOOR,
    LinearHead,
    Penalty,
    Ridge,
    RidgeProblem,
    RidgeSolution,
)
from p2pftl.learning.lda.site_rows import (
    SiteRows,
    compute_held_out_logits,
    compute_held_out_scores,
)
from p2pftl.learning.privacy.ledger import RowMask

Heads = Sequence[LinearHead | None]
"""The head of each block of a record, or None for a block without a solution."""
SHARED = "shared"
OWN = "own"
"""Names of the head of all records and of the head of a site's own images, in results."""
ALL_PEERS = "all other sites"
"""Name of the only peer behind a secure sum or privacy noise."""
MIN_PEERS_TO_SUBTRACT = 100  # adding fewer records takes little time
MIN_CALIBRATION_PATIENTS = 5  # in each of two classes


@dataclass(frozen=True, eq=False, slots=True)
class PeerStatistics:
    """The class statistics that one peer has shared for fitting a linear head.

    Attributes:
        cap: factor on the statistics in the shared head, see `checks.cap_largest_site`
        includes_site: whether the site's own training patients are part of the statistics
        sites: the number of sites behind a secure sum
    """

    record: Record
    cap: float = 1.0
    includes_site: bool = False
    sites: int = 1


PeersByBlock = Sequence[Mapping[str, PeerStatistics]]
"""For each block of a record, the peers' statistics of that block."""


@dataclass(frozen=True, eq=False)
class SiteHead:
    """A site's personalised linear head, with the weight that it gave each peer.

    It solves one ridge problem, see `own_parts`.

    Attributes:
        head: the uncalibrated head, or None if the site keeps the shared head
        weights: weight of each peer
        patients: number of patients on which the peers were compared, or 0 if there are too few
        temperature: calibration temperature, or None if there are too few patients to find one
        left_out: the peers without weight because they made the head worse
    """

    head: LinearHead | None
    weights: Mapping[str, float]
    patients: int = 0
    temperature: float | None = None
    left_out: tuple[str, ...] = ()


@dataclass(frozen=True, eq=False)
class LocalData:
    """A site's training and validation embeddings, with their class statistics.

    The statistics cover the training samples that are marked in `is_fitted`.
    """

    train: SiteRows
    validation: SiteRows
    is_fitted: RowMask
    record: FactorRecord

    def select_evaluation_rows(self) -> tuple[SiteRows, RowMask]:
        """Select the training samples on which a site compares its own and its peers' heads.

        Returns:
            The samples, and a mask of those that are also fitted.
        """
        mask = self.train.mask_evaluation_rows()
        return self.train.select_rows(mask), self.is_fitted[mask]


def fit_heads(record: Record, penalty: Penalty) -> Heads:
    """Fit an uncalibrated linear head to each block of a record, by ridge regression."""
    return [block.make_ridge(penalty).fit_head() for block in record.blocks]


def measure_held_out_losses(
    total: Record, penalty: Penalty, rows: SiteRows, is_fitted: RowMask, weight: float = 1.0
) -> Floats:
    """Compute the leave-one-patient-out log losses of one block's head on a site's rows.

    Args:
        is_fitted: whether each row is included in `total`, where it has the factor `weight`

    Returns:
        The weighted result of `sum_log_losses`. All values are 0 in regression.
    """
    ridge = total.make_ridge(penalty)
    if rows.values is not None or not ridge.solve():
        return np.zeros((rows.classes, 1 + len(INVERSE_TEMPERATURES)))
    mask = rows.mask_evaluation_rows()
    rows = rows.select_rows(mask)
    logits = compute_held_out_logits(ridge, rows, is_fitted[mask], weight)
    pooled = rows.pool_offset_corrected_logits(logits)
    return weight * sum_log_losses(pooled, rows.labels[rows.case_rows])


def fit_site_head(
    local: LocalData, total: Record, peers: Mapping[str, PeerStatistics], penalty: Penalty
) -> SiteHead:
    """Fit a site's personalised head of one block to its own and its peers' weighted statistics."""
    shared = total.make_ridge(penalty)
    weights, patients = weigh_peers(local, shared, peers)

    def select_weights(left_out: Collection[str]) -> dict[str, float]:
        return {name: weight for name, weight in weights.items() if weight and name not in left_out}

    @lru_cache(maxsize=2)
    def make_plain_ridge(*left_out: str) -> Ridge:
        return _sum_records(local.record, total, peers, select_weights(left_out)).make_ridge(
            penalty
        )

    @lru_cache(maxsize=2)
    def make_ridge(*left_out: str) -> RidgeProblem:
        return add_own_part(make_plain_ridge(*left_out), local, peers, select_weights(left_out))

    def judge(make: Callable[..., RidgeProblem], known: tuple[str, ...]) -> tuple[str, ...]:
        counted = {
            name: (peers[name].record, weight * peers[name].cap)
            for name, weight in select_weights(known).items()
        }
        rows = _select_rows_for_judging(local, peers)
        return known + find_harmful_peers(rows, counted, lambda names: make(*known, *names))

    # An own part would hide a forger that takes away the whole gain, so the plain sum comes first.
    left_out = judge(make_plain_ridge, ())
    if isinstance(make_ridge(*left_out), SiteRidge):
        left_out = judge(make_ridge, left_out)
    ridge = make_ridge(*left_out)
    weights |= dict.fromkeys(left_out, 0.0)
    if ridge == shared or (solution := ridge.solve()) is None:
        return SiteHead(None, weights, patients)
    rows, is_fitted = local.select_evaluation_rows()
    temperature = None
    # The shared head's temperature does not suit a head with an own part.
    if can_calibrate(rows) or isinstance(ridge, SiteRidge):
        held_out = rows, compute_held_out_logits(ridge, rows, is_fitted)
        temperature = calibrate_locally(solution.head, local.validation, held_out)
    return SiteHead(solution.head, weights, patients, temperature, left_out)


def add_own_part(
    plain: Ridge,
    local: LocalData,
    peers: Mapping[str, PeerStatistics],
    weights: Mapping[str, float],
) -> RidgeProblem:
    """Return the ridge of a common and an own part, or `plain` if the own part's share is 0.

    Args:
        plain: the ridge of the site's record and those of the peers with the positive `weights`
    """
    rows, is_fitted = local.select_evaluation_rows()
    used = {name: peers[name] for name in weights}
    sizes = (peer.cap * peer.record.count_images() / peer.sites for peer in used.values())
    share = choose_share(local.record, max(sizes, default=0.0))
    # An own part is tested on held-out patients, and needs the default penalty.
    is_apart = not any(peer.includes_site for peer in used.values())
    can_test = is_apart and has_enough_data_to_weight_peers(rows)
    if not (share and can_test and plain.penalty.shrink is None and (pooled := plain.solve())):
        return plain
    terms = [
        WeightedPeer(peer.record, weights[name] * peer.cap, peer.cap / peer.sites)
        for name, peer in used.items()
    ]
    share *= measure_difference(rows.select_rows(is_fitted), terms, pooled.variances)
    if not share:
        return plain
    ridge = fit_own_part(plain, local.record, terms, share)
    if ridge and rows.values is None:
        return move_thresholds(ridge, rows, is_fitted, share)
    return ridge or plain


def _sum_records(
    own: Record, total: Record, peers: Mapping[str, PeerStatistics], weights: Mapping[str, float]
) -> Record:
    """Add the records in `weights` to the site's own, or derive that sum from `total`."""
    counts = own.counts + sum(peer.cap * peer.record.counts for peer in peers.values())
    if any(peer.includes_site for peer in peers.values()):
        counts = total.counts
    has_same_images = np.allclose(counts, total.counts, rtol=0, atol=0.1)
    if has_same_images and all(weights.get(name) == 1 for name in peers):
        return total
    if has_same_images and (rest := _subtract_reduced_peers(total, peers, weights)):
        return rest
    return _add_weighted_peers(own, peers, weights)


def _subtract_reduced_peers(
    total: Record, peers: Mapping[str, PeerStatistics], weights: Mapping[str, float]
) -> Record | None:
    """Subtract from `total` the part of each peer's record that its weight leaves out.

    In a large federation most peers count fully, so this is faster than adding all records.

    Returns:
        The weighted sum, or None if adding is as fast or more precise.
    """
    reduced = {name: peer for name, peer in peers.items() if weights.get(name) != 1}
    if len(peers) < MIN_PEERS_TO_SUBTRACT or 2 * len(reduced) > len(peers):
        return None
    records = [peer.record for peer in reduced.values()]
    if not all(isinstance(record, FactorRecord) for record in records):
        return None
    factors = [(1 - weights.get(name, 0.0)) * peer.cap for name, peer in reduced.items()]
    rest = add_records([total, add_records(records, factors)], [1.0, -1.0])
    # The rest keeps the rounding errors of the total, which a forged record can make huge.
    squares = get_squares(rest.values, total.classes)
    limits = 2 * (squares + VARIANCE_FLOOR * squares.mean())
    is_precise = (get_squares(total.values, total.classes) <= limits).all()
    return rest if is_precise and (total.counts <= 2 * rest.counts).all() else None


def _add_weighted_peers(
    own: Record, peers: Mapping[str, PeerStatistics], weights: Mapping[str, float]
) -> Record:
    """Add the records of the peers in `weights` to the site's own."""
    if not weights:
        return own
    # The site counts once, also if a peer's statistics already include it.
    own_factor = 1 - sum(weight for name, weight in weights.items() if peers[name].includes_site)
    return add_records(
        [own, *(peers[name].record for name in weights)],
        [own_factor, *(weight * peers[name].cap for name, weight in weights.items())],
    )


def _select_rows_for_judging(
    local: LocalData, peers: Mapping[str, PeerStatistics]
) -> list[tuple[SiteRows, RowMask]]:
    """Return the training rows, unless a peer's record includes them, and the validation rows.

    Each comes with a mask of the rows that the site's record includes.
    """
    rows = local.validation.select_rows(local.validation.mask_evaluation_rows())
    validation = rows, np.zeros(len(rows.labels), np.bool_)
    if any(peer.includes_site for peer in peers.values()):
        return [validation]
    return [local.select_evaluation_rows(), validation]


def weigh_peers(
    local: LocalData,
    shared: Ridge,
    peers: Mapping[str, PeerStatistics],
) -> tuple[dict[str, float], int]:
    """Weight each peer by how well a head fitted to its statistics predicts local patients.

    Returns:
        Each peer's weight, and the number of patients on which the weights are based.
    """
    rows, is_fitted = _select_rows_for_judging(local, peers)[0]
    # One small record estimates the variances poorly, so all solves use those of the federation.
    pooled = shared.solve()
    variances = pooled.variances if pooled else None
    own = local.record.make_ridge(shared.penalty, variances)
    if not (peers and has_enough_data_to_weight_peers(rows) and own.solve()):
        return dict.fromkeys(peers, 1.0), 0
    own_scores = compute_held_out_scores(own, rows, is_fitted)
    # Records count only images, so assume that peers have as many per patient as this site.
    images = local.record.counts.clip(1)
    patients_per_image = local.train.count_patients() / images
    scored = []
    for peer in peers.values():
        # The variances follow from `shared`. Hashing them for each peer would take longest.
        key = peer.record.digest, shared.cache_key
        solution = memoize_result(key, _solve_peer, peer.record, shared.penalty, variances)
        scores = solution.compute_scores(rows.embeddings) if solution else rows.apply_head(None)
        scored.append(PeerScores(scores, peer.record.counts * patients_per_image))
    weights = compute_peer_weights(rows, own_scores, scored).tolist()
    return dict(zip(peers, weights, strict=True)), len(np.unique(rows.patients))


def _solve_peer(record: Record, penalty: Penalty, variances: Floats | None) -> RidgeSolution | None:
    return record.make_ridge(penalty, variances).solve()


def can_calibrate(rows: SiteRows) -> bool:
    """Return whether a site has enough patients for temperature scaling.

    Two classes must each have `MIN_CALIBRATION_PATIENTS`.
    """
    return bool((rows.count_patients() >= MIN_CALIBRATION_PATIENTS).sum() >= 2)


def calibrate_locally(
    head: LinearHead | None, validation: SiteRows, *held_out: tuple[SiteRows, Floats]
) -> float:
    """Choose a linear head's softmax temperature on a site's own patients.

    In regression, the temperature is 1.

    Args:
        held_out: training rows and their held-out logits, which add to the validation rows
    """
    if head is None or validation.values is not None:
        return 1.0
    validation = validation.select_rows(validation.mask_usable_rows())
    parts = [(validation, validation.apply_head(head)), *held_out]
    logits = np.vstack([rows.pool_offset_corrected_logits(outputs) for rows, outputs in parts])
    labels = np.concatenate([rows.labels[rows.case_rows] for rows, _ in parts])
    return choose_temperature([sum_log_losses(logits, labels, smooth=True).astype(np.float32)])

"""A site's head is a common part plus its own part, so that large peers cannot outvote it."""

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest

from p2pftl.core.intervals import compute_auroc
from p2pftl.gossip_lda.heads import LocalData, PeerStatistics, SiteHead, add_own_part, fit_site_head
from p2pftl.gossip_lda.own_parts import SiteRidge, WeightedPeer, fit_own_part
from p2pftl.gossip_lda.record import DenseRecord, FactorRecord, Record, add_records
from p2pftl.gossip_lda.site_difference import measure_difference
from p2pftl.learning.lda.class_statistics import REGRESSION
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import LinearHead, Penalty
from p2pftl.learning.lda.site_rows import SiteRows, compute_held_out_scores

WIDTH = 128
AXES = np.linalg.qr(np.random.default_rng(0).normal(size=(WIDTH, 3)))[0].T
ALL_TASKS = pytest.mark.parametrize("classes", [REGRESSION, 2, 3])


def draw_rows(seed: int, count: int, classes: int = 2, sign: Floats = 3 * AXES[0]) -> SiteRows:
    """Draw one image for each patient. The target moves the embedding along `sign`."""
    generator = np.random.default_rng(seed)
    labels = np.arange(count) % classes
    values = generator.normal(size=(count, 1)) if classes == REGRESSION else None
    targets = labels[:, None] - 0.5 if values is None else values
    embeddings = generator.normal(size=(count, WIDTH)) + targets * sign
    return SiteRows(embeddings, labels, np.arange(count), None, classes, values)


def centre(rows: SiteRows) -> SiteRows:
    values = None if rows.values is None else rows.values - rows.values.mean()
    return replace(rows, embeddings=rows.embeddings - rows.embeddings.mean(0), values=values)


def move(rows: SiteRows, offset: Floats = 10 * AXES[2]) -> SiteRows:
    """Return the rows as another scanner would give them."""
    return replace(rows, embeddings=rows.embeddings + offset)


def make_record(rows: SiteRows) -> FactorRecord:
    return FactorRecord.from_rows((rows, rows.mask_usable_rows()))


def make_local_data(rows: SiteRows) -> LocalData:
    everyone = rows.mask_usable_rows()
    return LocalData(rows, rows.select_rows(~everyone), everyone, make_record(rows))


def join(own: SiteRows, *peers: Record | PeerStatistics) -> tuple[SiteHead, LinearHead]:
    """Return the site's head and the shared head."""
    statistics = [one if isinstance(one, PeerStatistics) else PeerStatistics(one) for one in peers]
    records = [make_record(own), *(peer.record for peer in statistics)]
    total = add_records(records, [1.0] * len(records))
    named = {str(k): peer for k, peer in enumerate(statistics)}
    shared = total.make_ridge(Penalty()).fit_head()
    site = fit_site_head(make_local_data(own), total, named, Penalty())
    return replace(site, head=site.head or shared), shared


def measure_auroc(head: LinearHead, test: SiteRows) -> float:
    margins = np.diff(test.apply_head(head))[:, 0]
    return compute_auroc(margins[test.labels == 1], margins[test.labels == 0])


@ALL_TASKS
def test_head_minimises_the_loss_of_a_common_part_and_all_own_parts(classes: int) -> None:
    sites = [centre(draw_rows(k, count, classes)) for k, count in enumerate((12, 60, 180))]
    weights = [1.0, 0.3, 0.8]
    share = 0.4
    own, *peers = records = [*map(make_record, sites)]
    plain = add_records(records, weights).make_ridge(Penalty())
    ridge = fit_own_part(plain, own, [*map(WeightedPeer, peers, weights[1:], strict=True)], share)
    # Solve for u, o_0, o_1 and o_2 at once.
    design = np.vstack(
        [
            np.kron(np.append(1, np.eye(3)[k]), weight**0.5 * rows.embeddings)
            for k, (rows, weight) in enumerate(zip(sites, weights, strict=True))
        ]
    )
    centred = (rows.targets - rows.targets.mean(0) for rows in sites)
    targets = np.vstack([weight**0.5 * one for one, weight in zip(centred, weights, strict=True)])
    penalty = np.kron([1 / (1 - share), *np.divide(weights, share)], plain.solve().penalty)
    parts = np.linalg.solve(design.T @ design + np.diag(penalty), design.T @ targets)
    common, own_part, *_ = np.split(parts, 4)
    np.testing.assert_allclose(ridge.solve().coefficients, common + own_part, atol=1e-5)


@ALL_TASKS
def test_held_out_scores_equal_those_of_a_fit_without_the_patient(classes: int) -> None:
    rows = replace(draw_rows(0, 24, classes), patients=np.arange(24) // 2)
    rows = replace(rows, embeddings=rows.embeddings + 100)  # so far that it has its own intercept
    peer = make_record(draw_rows(1, 120, classes))
    plain = peer.make_ridge(Penalty())

    def fit(own: SiteRows) -> SiteRidge:
        return fit_own_part(plain, make_record(own), [WeightedPeer(peer, 1.0)], 0.5)

    scores = compute_held_out_scores(fit(rows), rows, rows.mask_usable_rows())
    solution = fit(rows).solve()
    refitted = fit(rows.select_rows(rows.patients > 0)).solve()
    if classes != REGRESSION:  # a classifier keeps its intercept
        refitted = replace(solution, coefficients=refitted.coefficients)
    expected = refitted.compute_scores(rows.embeddings[:2])
    assert np.abs(solution.compute_scores(rows.embeddings[:2]) - expected).max() > 0.05
    np.testing.assert_allclose(scores[:2], expected, atol=2e-3)


@pytest.mark.slow
def test_small_site_is_not_outvoted_by_unlike_peers_and_gains_from_alike_ones() -> None:
    def measure_gains(likeness: float, strength: float, seed: int) -> list[float]:
        own = draw_rows(seed, 11, sign=strength * AXES[0])
        test = draw_rows(99, 400, sign=strength * AXES[0])
        signs = [likeness * AXES[0] + (1 - likeness**2) ** 0.5 * AXES[k] for k in (1, 2)]
        peers = [draw_rows(200 + k, 130, sign=strength * sign) for k, sign in enumerate(signs)]
        site, shared = join(own, *map(make_record, peers))
        alone = measure_auroc(join(own)[1], test)
        return [measure_auroc(head, test) - alone for head in (site.head, shared)]

    site, shared = np.mean([measure_gains(0.2, 4, seed) for seed in range(12)], 0)
    assert shared < -0.08
    assert site > -0.03
    site, shared = np.mean([measure_gains(1, 2, seed) for seed in range(12)], 0)
    assert site > max(0.1, shared - 0.01)


def measure_accuracy(head: LinearHead, test: SiteRows) -> float:
    return float(np.mean(test.apply_head(head).argmax(1) == test.labels))


def test_small_site_among_identical_sites_is_as_accurate_as_the_shared_head() -> None:
    def measure_loss(seed: int) -> float:
        generator = np.random.default_rng(seed)
        means = 0.26 * generator.normal(size=(10, WIDTH))

        def draw(count: int) -> SiteRows:
            labels = np.arange(count) % 10
            embeddings = means[labels] + generator.normal(size=(count, WIDTH))
            return SiteRows(embeddings, labels, np.arange(count), None, 10)

        site, shared = join(draw(20), *(make_record(draw(350)) for _ in range(3)))
        test = draw(2000)
        return measure_accuracy(shared, test) - measure_accuracy(site.head, test)

    assert np.mean([*map(measure_loss, range(3))]) < 0.01


def measure_mean_difference(draw_site: Callable[[int], SiteRows], *peers: SiteRows) -> float:
    terms = [WeightedPeer(make_record(peer), 1.0) for peer in peers]
    sites = map(draw_site, range(10, 30))
    return float(np.mean([measure_difference(site, terms, np.ones(WIDTH)) for site in sites]))


@pytest.mark.quick_cases(2)
@ALL_TASKS
@pytest.mark.parametrize("images_per_patient", [1, 5])
def test_site_from_the_distribution_of_its_peer_hardly_differs(
    classes: int, images_per_patient: int
) -> None:
    def draw(seed: int, patients: int = 12) -> SiteRows:
        rows = draw_rows(seed, patients, classes)
        repeated = np.arange(patients).repeat(images_per_patient)
        values = None if rows.values is None else rows.values[repeated]
        embeddings = rows.embeddings[repeated]
        return SiteRows(embeddings, rows.labels[repeated], repeated, None, classes, values)

    assert measure_mean_difference(draw, draw(0, 100), draw(1, 100)) < 0.15


def test_site_with_other_class_shares_hardly_differs() -> None:
    def draw(seed: int) -> SiteRows:
        rows = draw_rows(seed, 60, sign=6 * AXES[0])
        return rows.select_rows((rows.labels == 1) | (rows.patients < 6))

    assert measure_mean_difference(draw, draw_rows(0, 200, sign=6 * AXES[0])) < 0.15


@pytest.mark.quick_cases(3)
@ALL_TASKS
@pytest.mark.parametrize(
    ("offset", "sign"),
    [(8 * AXES[2], 3 * AXES[0]), (2 * AXES[0], 3 * AXES[0]), (0 * AXES[0], 3 * AXES[1])],
    ids=["other scanner", "moved threshold", "other disease"],
)
def test_site_that_is_unlike_its_peer_clearly_differs(
    classes: int, offset: Floats, sign: Floats
) -> None:
    def draw(seed: int) -> SiteRows:
        return move(draw_rows(seed, 12, classes, sign), offset)

    assert measure_mean_difference(draw, draw_rows(0, 200, classes)) > 0.85


@pytest.mark.parametrize(("addition", "expected"), [(0, 0), (1.5, 1)], ids=["honest", "forged"])
def test_peer_that_hides_a_class_difference_where_no_image_varies_clearly_differs(
    addition: float, expected: float
) -> None:
    def draw(seed: int, count: int, hidden: float = 0.0) -> SiteRows:
        """Draw images that vary mostly along the class difference, and never along `AXES[1]`."""
        rows = draw_rows(seed, count, sign=8 * AXES[0])
        spread = np.random.default_rng([seed, 1]).normal(size=count)
        along = hidden * rows.labels - rows.embeddings @ AXES[1]
        return move(rows, np.outer(6 * spread, AXES[0]) + np.outer(along, AXES[1]))

    peer = draw(0, 2 * WIDTH, addition)  # too few images to count as different by their number
    difference = measure_mean_difference(lambda seed: draw(seed, 40), peer)
    assert difference == pytest.approx(expected, abs=0.15)


def test_differences_of_two_peers_do_not_cancel() -> None:
    peers = [move(draw_rows(k, 200), side * 8 * AXES[2]) for k, side in enumerate((-1, 1))]
    assert measure_mean_difference(lambda seed: draw_rows(seed, 12), *peers) == 1


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [((200, 200, 4000, 4000), 1), ((4000,), 1), ((4000, 4000, 4000), 0), ((20, 20, 240), 0)],
    ids=["two of five sites", "only peer", "most sites", "few images for the width"],
)
def test_alike_peer_counts_as_different_only_if_it_outweighs_most_sites_and_the_penalty(
    sizes: tuple[int, ...], expected: float
) -> None:
    peers = [WeightedPeer(make_record(draw_rows(k, size)), 1.0) for k, size in enumerate(sizes, 1)]
    difference = measure_difference(draw_rows(0, 12), peers, np.ones(WIDTH))
    assert difference == pytest.approx(expected, abs=0.1)


@pytest.mark.slow
def test_class_shares_of_a_site_shift_its_head_no_more_than_the_shared_head() -> None:
    peer = make_record(draw_rows(1, 400))
    test = move(draw_rows(99, 400), 4 * AXES[2])

    def measure_midpoints(seed: int, frequent: int) -> Floats:
        rows = move(draw_rows(seed, 60), 4 * AXES[2])
        site, shared = join(rows.select_rows((rows.labels == frequent) | (rows.patients < 6)), peer)
        margins = np.hstack([np.diff(test.apply_head(head)) for head in (site.head, shared)])
        return margins.mean(0) / margins.std(0)

    shifts = [measure_midpoints(seed, 1) - measure_midpoints(seed, 0) for seed in range(10, 18)]
    site, shared = np.mean(shifts, 0)
    assert abs(site) < shared + 0.05


def test_threshold_follows_the_scanner_of_a_small_site() -> None:
    own, test = (draw_rows(seed, count) for seed, count in ((0, 20), (1, 400)))
    own, test = (move(one, 3 * AXES[0]) for one in (own, test))
    site, shared = join(own, make_record(draw_rows(2, 400)))
    accuracies = [measure_accuracy(one, test) for one in (site.head, shared)]
    assert accuracies[0] > 0.85 > 0.7 > accuracies[1]
    assert site.temperature is not None


@pytest.mark.parametrize(
    ("own", "peers"),
    [
        (draw_rows(0, 30), [draw_rows(1, 250)]),
        (move(draw_rows(0, 30)), [draw_rows(1, 50)]),
        (move(draw_rows(0, 30, 3)).select_rows(np.arange(30) % 3 < 2), [draw_rows(1, 300, 3)]),
    ],
    ids=["alike peer", "peer of similar size", "site lacks a class"],
)
def test_head_without_own_part_is_the_ridge_of_the_sum(
    own: SiteRows, peers: list[SiteRows]
) -> None:
    records = [*map(make_record, peers)]
    site, _ = join(own, *records)
    total = add_records([make_record(own), *records], [1.0, *site.weights.values()])
    expected = total.make_ridge(Penalty()).fit_head()
    assert site.weights["0"] > 0.5
    np.testing.assert_array_equal(np.append(*site.head), np.append(*expected))


def test_small_site_learns_from_peers_that_have_one_class_each() -> None:
    rows = draw_rows(1, 400, sign=2 * AXES[0])
    peers = [make_record(rows.select_rows(rows.labels == label)) for label in (0, 1)]
    site, shared = join(draw_rows(0, 8, sign=2 * AXES[0]), *peers)
    test = draw_rows(99, 400, sign=2 * AXES[0])
    assert measure_auroc(site.head, test) > measure_auroc(shared, test) - 0.02 > 0.8


def test_secure_sum_counts_as_a_large_peer_only_if_its_sites_are_large() -> None:
    local = make_local_data(move(draw_rows(0, 20)))
    factor = make_record(draw_rows(1, 200))
    others = DenseRecord(factor.values, 2)
    plain = add_records([local.record, others], [1.0, 1.0]).make_ridge(Penalty())

    def fit(peer: PeerStatistics) -> Floats:
        return add_own_part(plain, local, {"all": peer}, {"all": 1.0}).solve().coefficients

    assert np.array_equal(fit(PeerStatistics(others, sites=10)), plain.solve().coefficients)
    np.testing.assert_allclose(fit(PeerStatistics(others)), fit(PeerStatistics(factor)), atol=1e-4)
    assert not np.allclose(fit(PeerStatistics(others)), plain.solve().coefficients, atol=1e-3)


def test_capped_peer_counts_like_a_peer_with_as_few_images() -> None:
    local = make_local_data(move(draw_rows(0, 12)))
    rows = draw_rows(1, 60)
    small = PeerStatistics(make_record(rows))
    capped = PeerStatistics(make_record(replace(rows, weights=np.full(60, 50.0))), cap=1 / 50)
    plain = add_records([local.record, small.record], [1.0, 1.0]).make_ridge(Penalty())
    first, second = (add_own_part(plain, local, {"a": one}, {"a": 1.0}) for one in (small, capped))
    assert isinstance(first, SiteRidge)
    np.testing.assert_allclose(first.solve().coefficients, second.solve().coefficients, atol=1e-5)


def test_forger_that_is_left_out_has_no_effect_on_a_small_site() -> None:
    own = move(draw_rows(0, 40))
    honest = make_record(draw_rows(1, 200))
    rows = draw_rows(2, 400, sign=-3 * AXES[0])
    forged = make_record(replace(rows, embeddings=1e3 * rows.embeddings))
    attacked, _ = join(own, honest, forged)
    plain = add_records([make_record(own), honest], [1.0, attacked.weights["0"]])
    local = make_local_data(own)
    peers = {"0": PeerStatistics(honest)}
    expected = add_own_part(plain.make_ridge(Penalty()), local, peers, {"0": attacked.weights["0"]})
    assert attacked.weights["1"] == 0
    assert isinstance(expected, SiteRidge)
    np.testing.assert_array_equal(np.append(*attacked.head), np.append(*expected.solve().head))

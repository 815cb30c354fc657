"""Attack a site's head with records that pass all checks and get a full peer weight."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.core.intervals import compute_auroc
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.heads import LocalData, PeerStatistics, SiteHead, fit_heads, fit_site_head
from p2pftl.gossip_lda.policy import Records
from p2pftl.gossip_lda.record import FactorRecord, add_records
from p2pftl.learning.lda.class_statistics import REGRESSION
from p2pftl.learning.lda.ridge import LinearHead, Penalty
from p2pftl.learning.lda.site_rows import SiteRows
from p2pftl.policies.pace import Synchronous
from p2pftl.reporting.results.lda_provenance import RecordTracker
from p2pftl.topology.topologies import Ring
from tests.support.cases import keep_fast, slow
from tests.support.policies.lda_sites import CENTRES, draw_site, make_sites
from tests.support.toys import simulate

WIDTH = 16


def draw_rows(seed: int, classes: int = 2, count: int = 120) -> SiteRows:
    labels = np.arange(count) % classes
    embeddings = np.random.default_rng(seed).normal(size=(count, WIDTH))
    values = embeddings[:, :1].copy() if classes == REGRESSION else None
    embeddings += 1.8 * np.eye(WIDTH)[labels]
    return SiteRows(embeddings, labels, np.arange(count), None, classes, values)


def move_and_inflate(rows: SiteRows, distance: float) -> SiteRows:
    """Move rows from class 0 towards class 1, and count each a hundred times."""
    moved = rows.embeddings + distance * (np.eye(WIDTH)[1] - np.eye(WIDTH)[0])
    return replace(rows, embeddings=moved, weights=np.full(len(moved), 100.0))


def forge_one_class(seed: int, classes: int = 2) -> SiteRows:
    rows = draw_rows(seed, classes)
    return move_and_inflate(rows.select_rows(rows.labels == 0), 4.0)


def fit_at_site(own: SiteRows, peers: dict[str, SiteRows]) -> tuple[SiteHead, LinearHead]:
    """Return the site head and the shared head."""
    records = [FactorRecord.from_rows((rows, rows.labels >= 0)) for rows in (own, *peers.values())]
    total = add_records(records, [1.0] * len(records))
    local = LocalData(
        own, draw_rows(98, own.classes, len(own.labels) // 3), own.labels >= 0, records[0]
    )
    statistics = dict(zip(peers, map(PeerStatistics, records[1:]), strict=True))
    return fit_site_head(local, total, statistics, Penalty()), fit_heads(total, Penalty())[0]


def draw_honest(count: int, classes: int = 2) -> dict[str, SiteRows]:
    return {f"honest {k}": draw_rows(k + 1, classes) for k in range(count)}


def measure_auroc(head: LinearHead) -> float:
    test = draw_rows(99, count=1000)
    margins = np.diff(test.apply_head(head))[:, 0]
    return compute_auroc(margins[test.labels == 1], margins[test.labels == 0])


@pytest.mark.parametrize("classes", [2, 4])
@pytest.mark.parametrize(
    ("honest", "forgers"), [(0, 1), slow(1, 1), (3, 2), slow(30, 1), slow(30, 2)]
)
def test_site_leaves_out_exactly_the_forgers_who_reverse_the_shared_head(
    classes: int, honest: int, forgers: int
) -> None:
    forged = {f"forger {k}": forge_one_class(50 + k, classes) for k in range(forgers)}
    site, shared = fit_at_site(draw_rows(0, classes), draw_honest(honest, classes) | forged)
    assert measure_auroc(shared) < 0.3
    assert {*site.left_out} == {*forged}
    assert not any(site.weights[name] for name in forged)
    assert measure_auroc(site.head) > 0.92


@pytest.mark.slow
def test_sites_of_eight_patients_usually_leave_out_a_forger_and_keep_honest_peers() -> None:
    honest = draw_honest(3)
    forged = {"forger": move_and_inflate(draw_rows(50, count=2000), 3.0)}
    sites = [draw_rows(seed, count=8) for seed in range(100, 120)]
    attacked = [fit_at_site(own, honest | forged)[0].left_out for own in sites]
    assert attacked.count(("forger",)) >= 10
    assert not any(fit_at_site(own, honest)[0].left_out for own in sites)


def test_site_among_three_forgers_uses_its_own_head() -> None:
    peers = draw_honest(2) | {f"forger {k}": forge_one_class(50 + k) for k in range(3)}
    site, _ = fit_at_site(draw_rows(0), peers)
    _, own = fit_at_site(draw_rows(0), {})
    np.testing.assert_allclose(site.head[0], own[0], atol=1e-4)


def test_forger_who_moves_only_the_threshold_is_left_out() -> None:
    forged = move_and_inflate(draw_rows(50, count=2000), 3.0)
    site, shared = fit_at_site(draw_rows(0), draw_honest(3) | {"forger": forged})
    assert measure_auroc(shared) > 0.95
    assert site.left_out == ("forger",)


def test_head_that_is_right_only_in_the_span_of_the_training_images_is_refused() -> None:
    own = draw_rows(0)
    own.embeddings[:, -1] = 0
    forged = move_and_inflate(draw_rows(50, count=2000), 0.0)
    forged.embeddings[:, -1] = 0.2 * forged.embeddings[:, -1] + forged.labels - 0.5
    site, shared = fit_at_site(own, {"forger": forged})
    assert measure_auroc(shared) < 0.7
    assert site.left_out == ("forger",)


def test_small_record_with_high_leverage_is_left_out_of_a_regression() -> None:
    rows = draw_rows(50, REGRESSION, 1)
    forged = replace(rows, embeddings=60 * np.eye(1, WIDTH), values=np.array([[-10.0]]))
    site, _ = fit_at_site(draw_rows(0, REGRESSION), draw_honest(3, REGRESSION) | {"forger": forged})
    assert site.left_out == ("forger",)
    assert site.head[0][0, 0] > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("classes", keep_fast([REGRESSION, 2, 8], 1))
def test_honest_peers_are_kept_also_by_a_site_that_lacks_classes(classes: int) -> None:
    for seed in range(100, 110):
        own = draw_rows(seed, classes)
        site, _ = fit_at_site(own.select_rows(own.labels < 2), draw_honest(4, classes))
        assert site.left_out == ()


@pytest.mark.slow
def test_twins_leave_out_a_forger_in_every_round_and_name_it_in_a_note(tmp_path: Path) -> None:
    pixels = np.tile(2 * CENTRES[1] - CENTRES[0], (3000, 1))
    pixels += 0.5 * np.random.default_rng(0).normal(size=pixels.shape)
    pixels /= np.sqrt(np.square(pixels).mean(1, keepdims=True))
    forged = Cohort(pixels, np.zeros(len(pixels), int), "grey")
    sites = {"ct-01": draw_site("a", 150), "ct-02": draw_site("b", 150), "ct-03": forged}
    studies = {name: lambda _, name=name: sites[name] for name in sites}
    run = make_sites(
        Ring(twins=3), exchange=Records(), studies=studies, rounds=2, pace=Synchronous(1e4)
    )
    honest = [one for one in simulate(run, tmp_path).of(events.PeersWeighted) if one.patients]
    assert ["ct-03" in event.left_out for event in honest] == [True] * 4
    tracker = RecordTracker()
    tracker.peer_weights = {event.twin: event for event in honest}
    assert "ct-03" in tracker.describe_left_out_records()
    assert not tracker.list_suspicious_records()  # these go into model cards


@pytest.mark.parametrize("scale", [1.0, 1e5])
def test_site_among_many_peers_fits_the_head_of_its_weighted_records(scale: float) -> None:
    """Most peers have the full weight. One with reversed labels may also have huge features."""
    own = draw_rows(0)
    liar = draw_rows(500)
    liar = replace(liar, labels=1 - liar.labels, embeddings=scale * liar.embeddings)
    peers = {f"honest {k}": own for k in range(110)} | {"liar": liar}
    site, _ = fit_at_site(own, peers)
    assert site.weights["liar"] < 1
    assert sum(weight == 1 for weight in site.weights.values()) == 110
    records = [FactorRecord.from_rows((rows, rows.labels >= 0)) for rows in (own, liar)]
    (expected,) = fit_heads(add_records(records, [111.0, site.weights["liar"]]), Penalty())
    np.testing.assert_allclose(np.append(*site.head), np.append(*expected), atol=1e-4)

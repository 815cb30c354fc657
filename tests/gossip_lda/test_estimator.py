"""Take sites from their embeddings to their heads, without a twin or a network."""

import numpy as np

from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.estimator import Estimator, PooledRecords
from p2pftl.gossip_lda.features import SiteData
from p2pftl.gossip_lda.record import RecordFormat
from p2pftl.gossip_lda.statistics import SiteStatistics
from p2pftl.learning.lda.ridge import Penalty
from p2pftl.learning.lda.site_rows import SiteRows
from tests.support.policies.lda_sites import CLASSES, WIDTH, draw_site, fit_pooled


def make_estimator(name: str, images: Cohort) -> Estimator:
    rows = [SiteRows(images.pixels, images.labels, images.get_patients(), None, CLASSES)]
    statistics = SiteStatistics(
        SiteData(images, rows, [rows[0].select_rows(images.labels < 0)]),
        RecordFormat("classes", CLASSES, WIDTH),
    )
    return Estimator(name, statistics, Penalty())


def pool_at_first_site(**cohorts: Cohort) -> tuple[Estimator, PooledRecords]:
    sites = [make_estimator(name, images) for name, images in cohorts.items()]
    records = {site.name: site.statistics.record for site in sites}
    return sites[0], sites[0].pool_records(records, {}, None, {})


def test_shared_head_of_three_records_equals_head_of_pooled_images() -> None:
    cohorts = {name: draw_site(name) for name in "abc"}
    estimator, pooled = pool_at_first_site(**cohorts)
    (head,) = estimator.fit_shared_heads(pooled.total)
    np.testing.assert_allclose(np.column_stack(head), fit_pooled([*cohorts.values()]), atol=2e-4)


def test_site_head_gives_no_weight_to_peer_with_other_labels() -> None:
    estimator, pooled = pool_at_first_site(
        own=draw_site("a", 150), alike=draw_site("b", 150), other=draw_site("c", 150, flipped=True)
    )
    (head,) = estimator.fit_site_heads(pooled.total, pooled.peers)
    assert head.weights["other"] == 0
    assert head.weights["alike"] > 0.8


def test_total_minus_own_images_equals_record_of_the_only_peer() -> None:
    estimator, pooled = pool_at_first_site(own=draw_site("a"), peer=draw_site("b"))
    rest = estimator.subtract_own_statistics(pooled.total, np.ones(40, bool))
    np.testing.assert_allclose(rest.record.values, pooled.peers[0]["peer"].record.values, atol=1e-4)

"""Test the penalty on the change of embeddings under random rescans."""

from dataclasses import replace

import numpy as np
import pytest

from p2pftl.gossip_lda.checks import Checks, validate_and_detect_poisoning
from p2pftl.gossip_lda.heads import LocalData, PeerStatistics, fit_site_head
from p2pftl.gossip_lda.policy import LdaHead
from p2pftl.gossip_lda.record import FactorRecord, RecordFormat, add_records
from p2pftl.learning.lda.class_statistics import REGRESSION
from p2pftl.learning.lda.ridge import Penalty
from p2pftl.learning.lda.site_rows import SiteRows, compute_held_out_scores
from p2pftl.learning.privacy.ledger import SimulatedLedger
from tests.support.policies.lda_rows import WIDTH, draw_rows, make_record
from tests.support.policies.tiny_studies import SLICES, build_estimator, draw_studies


def add_differences(rows: SiteRows) -> SiteRows:
    return replace(rows, differences=np.random.default_rng(99).normal(size=rows.embeddings.shape))


@pytest.mark.parametrize("classes", [REGRESSION, 2, 3])
def test_differences_add_their_products_to_the_record_and_nothing_else(classes: int) -> None:
    plain = draw_rows(classes)
    rows = add_differences(plain)
    expected = make_record(plain).unpack_moments()
    expected[1][:WIDTH, :WIDTH] += rows.differences.T @ rows.differences
    for found, wanted in zip(make_record(rows).unpack_moments(), expected, strict=True):
        np.testing.assert_allclose(found, wanted, atol=1e-4)


@pytest.mark.parametrize("classes", [REGRESSION, 2])
@pytest.mark.parametrize("weight", [1.0, 0.5])
def test_held_out_scores_equal_refit_without_patients_images_and_rescans(
    classes: int, weight: float
) -> None:
    rows = replace(add_differences(draw_rows(classes)), weights=np.arange(12) % 3 + 1.0)
    is_fitted = np.arange(12) != 3

    def fit(mask):
        total = add_records([FactorRecord.from_rows((rows, mask))], [weight])
        return total.make_ridge(Penalty(), np.ones(WIDTH))

    scores = compute_held_out_scores(fit(is_fitted), rows, is_fitted, weight)
    for patient in range(6):
        own = rows.patients == patient
        expected = fit(is_fitted & ~own).solve().compute_scores(rows.embeddings[own])
        np.testing.assert_allclose(scores[own], expected, atol=1e-4)


def test_planned_size_of_record_with_rescans_is_exact() -> None:
    record_format = RecordFormat("classes", 2, WIDTH, rescan=1)
    body = record_format.encode_factors(make_record(add_differences(draw_rows())))
    assert len(body) == record_format.count_factor_bytes(12)


def test_checks_accept_rescans_but_refuse_forged_rank_means_and_scatter() -> None:
    rows = add_differences(draw_rows())
    lengths = np.sqrt(np.square(rows.embeddings).mean(1, keepdims=True))
    rows = replace(rows, embeddings=rows.embeddings / lengths)
    factor = make_record(rows).factor

    def is_refused(rescan: float = 1, **forged) -> bool:
        records = {"site": FactorRecord((replace(factor, **forged),), 2)}
        checks = Checks(None, True, {}, rescan=rescan)
        return bool(validate_and_detect_poisoning(records, checks, None).refused)

    assert not is_refused()
    assert is_refused(rescan=0)
    assert is_refused(counts=factor.counts - 1)
    assert is_refused(means=np.full_like(factor.means, 1.1))
    assert is_refused(entries=2 * factor.entries)


def test_peer_weights_and_suspects_find_only_flipped_labels_with_rescans() -> None:
    sites = {name: add_differences(draw_rows(2, 100, seed)) for seed, name in enumerate("abcd")}
    flipped = add_differences(draw_rows(2, 250, 9))
    sites["flipped"] = replace(flipped, labels=1 - flipped.labels)
    records = {name: make_record(rows) for name, rows in sites.items()}
    own = sites["a"]
    local = LocalData(own, draw_rows(2, 20, 8), own.mask_usable_rows(), records["a"])
    peers = {name: PeerStatistics(record) for name, record in records.items() if name != "a"}
    head = fit_site_head(local, add_records([*records.values()], [1] * 5), peers, Penalty())
    assert head.weights == {"b": 1, "c": 1, "d": 1, "flipped": 0}
    verdict = validate_and_detect_poisoning(records, Checks(None, False, {}, rescan=1), "name")
    assert verdict.suspects == ("flipped",)


def test_difference_of_two_records_shows_no_patient_after_withheld_images_arrive() -> None:
    later = draw_studies(range(13))
    # One more patient arrives, and so does half of an earlier patient's study.
    earlier = later.select(np.arange(SLICES // 2, 12 * SLICES))
    ledger = SimulatedLedger()
    policy = LdaHead(min_patients=10, rescan=1)
    first, second = (
        build_estimator(cohort, policy, ledger=ledger).statistics.record
        for cohort in (earlier, later)
    )
    assert first.factor.rank > first.count_images()
    np.testing.assert_array_equal(first.values, second.values)


def test_blurred_and_sharpened_slices_do_not_cancel_in_the_mean_of_a_study() -> None:
    study = draw_studies(range(4))
    study.pixels[:] = 90 + study.pixels // 20
    study.pixels[:, ::2] += 60
    (rows,) = build_estimator(study, LdaHead(rescan=1)).statistics.site.train
    lengths = [np.linalg.norm(one.differences, axis=1) for one in (rows, rows.average_bags())]
    assert lengths[1].min() > 0.7 * lengths[0].mean()

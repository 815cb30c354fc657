"""Test the factor in which a site's statistics are kept and sent."""

import hashlib
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.gossip_lda.checks import Checks, validate_and_detect_poisoning
from p2pftl.gossip_lda.factor_encoding import (
    MalformedFactorError,
    choose_entry_type,
    encode_factors,
)
from p2pftl.gossip_lda.heads import fit_heads
from p2pftl.gossip_lda.record import FactorRecord, RecordFormat, add_records
from p2pftl.learning.lda.class_statistics import REGRESSION
from p2pftl.learning.lda.ridge import Penalty, Ridge
from p2pftl.learning.lda.site_rows import SiteRows, compute_held_out_scores
from tests.support.policies.lda_rows import WIDTH, draw_rows, make_record

FORMATS = {
    REGRESSION: RecordFormat("values", 1, WIDTH),
    2: RecordFormat("classes", 2, WIDTH),
    3: RecordFormat("classes", 3, WIDTH),
}


def encode(rows: SiteRows) -> np.ndarray:
    return FORMATS[rows.classes].encode_factors(make_record(rows))


def decode(body: np.ndarray, classes: int = 2) -> FactorRecord:
    return FORMATS[classes].decode_factors(body, hashlib.sha256(body).digest())


def is_refused(record: FactorRecord, *, has_key_slices: bool = False) -> bool:
    checks = Checks(None, False, {}, has_key_slices=has_key_slices)
    return bool(validate_and_detect_poisoning({"site": record}, checks, None).refused)


@pytest.mark.parametrize("classes", FORMATS)
@pytest.mark.parametrize("count", [12, 100])
@pytest.mark.parametrize("penalty", [Penalty(), Penalty(0.1), Penalty(covariates=2)])
def test_factor_gives_the_held_out_scores_of_the_matrix(
    classes: int, count: int, penalty: Penalty
) -> None:
    rows = draw_rows(classes, count)
    is_fitted = rows.mask_usable_rows()
    dense = Ridge(rows.compute_statistics(is_fitted), classes, penalty)
    np.testing.assert_allclose(
        compute_held_out_scores(make_record(rows).make_ridge(penalty), rows, is_fitted),
        compute_held_out_scores(dense, rows, is_fitted),
        atol=1e-3,
    )


@pytest.mark.parametrize("classes", FORMATS)
@pytest.mark.parametrize("scale", [1e-9, 1.0, 1e9, np.logspace(-6, 6, WIDTH)])
def test_sent_factors_give_the_pooled_outputs_at_any_feature_scale(
    classes: int, scale: float
) -> None:
    sites = [draw_rows(classes, count, count) for count in (1, 12, 100)]
    sites = [replace(rows, embeddings=scale * rows.embeddings) for rows in sites]
    received = [decode(encode(rows), classes) for rows in sites]
    assert not any(map(is_refused, received))
    (head,) = fit_heads(add_records(received, [1.0] * 3), Penalty())
    dense = sum(rows.compute_statistics(rows.mask_usable_rows()) for rows in sites)
    expected = sites[-1].apply_head(Ridge(dense, classes, Penalty()).fit_head())
    np.testing.assert_allclose(sites[-1].apply_head(head), expected, atol=0.01 * expected.std())


@pytest.mark.parametrize("shrink", [None, 0.5, 0.01, 0.001])
def test_rounding_of_a_sent_factor_does_not_change_held_out_scores(shrink: float | None) -> None:
    rows = draw_rows()
    record_format = replace(FORMATS[2], entry_type=choose_entry_type(shrink))
    body = record_format.encode_factors(make_record(rows))
    records = make_record(rows), record_format.decode_factors(body, hashlib.sha256(body).digest())
    ridges = (record.make_ridge(Penalty(shrink)) for record in records)
    scores = (compute_held_out_scores(ridge, rows, rows.mask_usable_rows()) for ridge in ridges)
    np.testing.assert_allclose(*scores, atol=0.005)


@pytest.mark.parametrize("count", [1, 2, 12, 100])
def test_size_of_a_sent_factor_follows_from_the_image_count(count: int) -> None:
    assert len(encode(draw_rows(3, count))) == FORMATS[3].count_factor_bytes(count)


def test_factor_of_1536_features_takes_3_kb_per_image_and_at_most_2_4_mb() -> None:
    record_format = RecordFormat("classes", 2, 1536)
    assert record_format.count_factor_bytes(150) < 150 * 3000
    assert record_format.count_factor_bytes(10**6) == record_format.count_factor_bytes() < 2.4e6


def test_different_images_with_equal_sums_are_sent_as_equal_bytes() -> None:
    """So the factor reveals nothing about the images that the dense sums would hide."""
    rows = draw_rows()
    # A reflection within one class keeps its sum and its outer products.
    axis = np.random.default_rng(1).normal(size=12) * rows.labels
    axis -= axis.sum() / 6 * rows.labels
    others = rows.embeddings - 2 * np.outer(axis, axis @ rows.embeddings) / (axis @ axis)
    assert np.abs(others - rows.embeddings).max() > 1
    sent = encode(replace(rows, embeddings=others))
    assert sent.tobytes() == encode(rows).tobytes()


def test_factor_with_wrong_length_rank_or_pivots_is_malformed() -> None:
    factor = make_record(draw_rows()).factor
    body = encode_factors([factor])
    pivots = 0 * factor.pivots, factor.pivots + WIDTH, np.arange(WIDTH + 1)
    forged = [encode_factors([replace(factor, pivots=one)]) for one in pivots]
    for damaged in (body[:3], body[:-1], np.append(body, body[:2]), *forged):
        with pytest.raises(MalformedFactorError):
            decode(damaged)


def test_rank_above_the_image_count_is_refused_except_for_key_slices() -> None:
    factor = replace(make_record(draw_rows()).factor, counts=np.float32([6, 5]))
    record = decode(encode_factors([factor]))
    assert is_refused(record)
    assert not is_refused(record, has_key_slices=True)


@pytest.mark.slow
@settings(max_examples=200)
@given(st.dictionaries(st.integers(0, 450), st.sampled_from([0, 1, 124, 127, 128, 255])))
def test_damaged_factor_is_refused_or_adds_up_to_finite_values(changes: dict[int, int]) -> None:
    body = encode(draw_rows()).copy()
    body[[*changes]] = [*changes.values()]
    try:
        record = decode(body)
    except MalformedFactorError:
        return
    assert is_refused(record) or np.isfinite(record.values).all()

"""Test the ridge on sums, its held-out scores, the peer weights and the record checks."""

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest

from p2pftl.core.params import Vector
from p2pftl.gossip_lda.checks import (
    Checks,
    StatisticsCheckResult,
    find_suspects,
    validate_and_detect_poisoning,
)
from p2pftl.gossip_lda.heads import LocalData, PeerStatistics, SiteHead, fit_heads, fit_site_head
from p2pftl.gossip_lda.peer_weights import PeerScores, compute_peer_weights
from p2pftl.gossip_lda.record import DenseRecord, FactorRecord, RecordFormat
from p2pftl.learning.lda.class_statistics import REGRESSION
from p2pftl.learning.lda.ridge import Penalty, Ridge
from p2pftl.learning.lda.site_rows import UNKNOWN, SiteRows, compute_held_out_scores
from tests.support.cases import slow

WIDTH = 12
ALL_TASKS = pytest.mark.parametrize("classes", [REGRESSION, 2, 4])


def draw_rows(classes: int, seed: int = 0, count: int = 200) -> SiteRows:
    """Draw two images for each patient. The first features predict the target."""
    generator = np.random.default_rng(seed)
    labels = generator.integers(classes, size=count)
    embeddings = generator.normal(size=(count, WIDTH)) + 1.5 * np.eye(WIDTH)[labels] + 1
    values = embeddings[:, :1] - 2.5 + 0.5 * generator.normal(size=(count, 1))
    rows = SiteRows(embeddings, labels, np.arange(count) // 2, None, classes)
    return replace(rows, values=values) if classes == REGRESSION else rows


def reverse_targets(rows: SiteRows) -> SiteRows:
    values = None if rows.values is None else -rows.values
    return replace(rows, labels=rows.classes - 1 - rows.labels, values=values)


def sum_rows(rows: SiteRows) -> Vector:
    return rows.compute_statistics(np.ones(len(rows.labels), bool))


def make_record(rows: SiteRows) -> FactorRecord:
    return FactorRecord.from_rows((rows, rows.mask_usable_rows()))


def make_local_data(rows: SiteRows) -> LocalData:
    return LocalData(
        rows, draw_rows(rows.classes, 99, 60), rows.mask_usable_rows(), make_record(rows)
    )


def weigh_peers(own: SiteRows, **peers: SiteRows) -> SiteHead:
    total = DenseRecord(sum(map(sum_rows, [own, *peers.values()])), own.classes)
    records = {name: PeerStatistics(make_record(rows)) for name, rows in peers.items()}
    return fit_site_head(make_local_data(own), total, records, Penalty())


@ALL_TASKS
def test_ridge_from_sufficient_statistics_equals_ridge_fitted_on_labelled_samples(
    classes: int,
) -> None:
    rows = draw_rows(classes)
    rows.labels[:50] = UNKNOWN
    solution = Ridge(sum_rows(rows), classes, Penalty(covariates=2, factor=3)).solve()
    x = rows.embeddings[50:] - rows.embeddings[50:].mean(0)
    y = rows.targets[50:]
    penalty = 3 * WIDTH * (x.var(0) + 1e-3 * x.var(0).mean()) * ([1] * 10 + [1e-3] * 2)
    expected = x @ np.linalg.solve(x.T @ x + np.diag(penalty), x.T @ y) + y.mean(0)
    np.testing.assert_allclose(solution.compute_scores(rows.embeddings[50:]), expected, atol=1e-5)


@ALL_TASKS
@pytest.mark.parametrize("images_per_patient", [2, 40])
def test_leave_one_patient_out_ridge_scores_match_refitting_without_the_patient(
    classes: int, images_per_patient: int
) -> None:
    rows = replace(draw_rows(classes), patients=np.arange(200) % (200 // images_per_patient))
    is_fitted = np.arange(200) % 7 > 0
    ridge = Ridge(0.5 * rows.compute_statistics(is_fitted), classes, Penalty(), np.ones(WIDTH))
    scores = compute_held_out_scores(ridge, rows, is_fitted, 0.5)
    for own in (rows.patients == 0, rows.patients == 4):
        refit = replace(ridge, statistics=0.5 * rows.compute_statistics(is_fitted & ~own)).solve()
        np.testing.assert_allclose(
            scores[own], refit.compute_scores(rows.embeddings[own]), atol=1e-5
        )


def test_computing_peer_weights_for_a_large_site_uses_little_memory() -> None:
    rows = replace(draw_rows(2, count=20_000), patients=np.arange(20_000) % 5)
    tracemalloc.start()
    weigh_peers(rows, peer=draw_rows(2, 1))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 50e6  # the hat matrix of one patient would take 128 MB


def test_identical_ridge_problems_reuse_cached_solution() -> None:
    statistics = sum_rows(draw_rows(2))
    first = Ridge(statistics, 2, Penalty()).solve()
    for factor in (2, 3, 4):
        assert Ridge(statistics, 2, Penalty(factor=factor)).solve() is not first
        assert Ridge(factor * statistics, 2, Penalty()).solve() is not first
    assert Ridge(statistics.copy(), 2, Penalty()).solve() is first


def test_peer_weights_for_binary_classification_follow_documented_formula() -> None:
    rows = replace(draw_rows(2, count=36), labels=np.arange(36) % 2, patients=np.arange(36))
    noise = np.outer(np.arange(36) // 2 % 2, [-1, 1]) * 3**0.5  # halves the correlation
    patients = np.array([[50, 50], [8, 8], [2, 2], [9, 0]], float)
    peers = [PeerScores(rows.targets + noise, by_class) for by_class in patients]
    assert compute_peer_weights(rows, rows.targets, peers) == pytest.approx([0.28, 7 / 15, 1, 1])


def test_one_reversed_pair_of_patients_does_not_cost_a_peer_its_weight() -> None:
    rows = replace(draw_rows(3, count=4), labels=np.array([0, 0, 1, 2]), patients=np.arange(4))
    scores = np.array([[1, 0, 0], [1, 0, 0], [0, 1, 2], [0, 2, 1]], float)
    peer = PeerScores(scores, np.full(3, 50.0))
    # The pairs have the evidence 8/3, 8/3 and 2, and the shortfalls 0, 0 and 2.
    size = 11 / 3
    shortfall = (6 / 11 - size**-0.5) / (1 - size**-0.5)
    expected = 1 - 2 * size / (size + 4) * shortfall
    assert compute_peer_weights(rows, np.zeros((4, 3)), [peer]) == pytest.approx([expected])


@ALL_TASKS
def test_peer_with_flipped_labels_gets_zero_weight_in_personalised_classifier(classes: int) -> None:
    own, alike, other = (draw_rows(classes, seed) for seed in range(3))
    result = weigh_peers(own, alike=alike, reversed=reverse_targets(other))
    assert result.weights["reversed"] == 0
    assert result.weights["alike"] > 0.8
    total = sum_rows(own) + result.weights["alike"] * sum_rows(alike)
    np.testing.assert_allclose(
        result.head[0], Ridge(total, classes, Penalty()).fit_head()[0], atol=1e-4
    )


def test_peer_weight_depends_only_on_classes_that_both_sites_have() -> None:
    own, peer = (draw_rows(4, seed, 400) for seed in range(2))
    result = weigh_peers(own.select_rows(own.labels < 3), peer=peer.select_rows(peer.labels > 0))
    assert result.weights["peer"] > 0.8


@pytest.mark.parametrize(("scale", "offset"), [(10, 0), (1, 3)])
def test_regression_peer_with_rescaled_or_shifted_targets_gets_zero_weight(
    scale: float, offset: float
) -> None:
    peer = draw_rows(REGRESSION, 1)
    peer = replace(peer, values=scale * peer.values + offset)
    assert weigh_peers(draw_rows(REGRESSION), peer=peer).weights == {"peer": 0}


@pytest.mark.parametrize(
    "change", [{"labels": np.zeros(200, int)}, {"patients": np.arange(200) % 2}]
)
def test_site_with_one_class_or_two_patients_does_not_personalise_its_classifier(
    change: dict[str, np.ndarray],
) -> None:
    result = weigh_peers(replace(draw_rows(2), **change), peer=reverse_targets(draw_rows(2, 1)))
    assert (result.head, result.weights, result.patients) == (None, {"peer": 1}, 0)


def test_weight_of_aggregate_containing_sites_own_data_is_chosen_on_validation_set() -> None:
    own = draw_rows(2)
    total = DenseRecord(sum_rows(own) + sum_rows(reverse_targets(draw_rows(2, 1, 1000))), 2)
    peers = {"all": PeerStatistics(total, includes_site=True)}
    result = fit_site_head(make_local_data(own), total, peers, Penalty())
    assert (result.weights, result.patients) == ({"all": 0}, 30)
    np.testing.assert_allclose(
        result.head[0], Ridge(sum_rows(own), 2, Penalty()).fit_head()[0], atol=1e-5
    )


def test_labels_that_are_constant_or_never_known_get_constant_logits() -> None:
    rows = draw_rows(2)
    record = np.concatenate(
        [sum_rows(replace(rows, labels=np.full(200, k))) for k in (0, 1, UNKNOWN)]
    )
    record_format = RecordFormat("labels", 3, WIDTH)
    weight, bias = record_format.join_heads(fit_heads(record_format.decode(record), Penalty()))
    assert not weight.any()
    assert bias.tolist() == [-7, 7, 0]


def check_records(sent: dict[str, Vector], record_format: RecordFormat) -> StatisticsCheckResult:
    factors = make_record(draw_rows(record_format.classes)).factors * record_format.blocks
    template = FactorRecord(factors, record_format.classes)
    records = {name: template.with_values(values) for name, values in sent.items()}
    return validate_and_detect_poisoning(records, Checks(None, False, {}), "name")


def test_impossible_regression_statistics_are_refused_and_flipped_ones_flagged() -> None:
    records = {f"honest {k}": sum_rows(draw_rows(REGRESSION, k)) for k in range(3)}
    rows = draw_rows(REGRESSION, 9, 400)
    records["reversed"] = sum_rows(reverse_targets(rows))
    records["huge"] = sum_rows(replace(rows, values=1e3 * rows.values))
    records["impossible"] = sum_rows(rows)
    records["impossible"][-1] += 0.5  # the count
    result = check_records(records, RecordFormat("values", 1, WIDTH))
    assert result.refused.keys() == {"huge", "impossible"}
    assert result.suspects == ("reversed",)


def test_multilabel_statistics_are_checked_per_label_and_may_lack_a_label() -> None:
    records = {f"honest {k}": np.tile(sum_rows(draw_rows(2, k)), 2) for k in range(3)}
    rows = draw_rows(2, 9, 400)
    block = sum_rows(rows)
    seconds = {
        "lacking": 0 * block,
        "negative": -block,
        "reversed": sum_rows(reverse_targets(rows)),
    }
    records |= {name: np.append(block, second) for name, second in seconds.items()}
    result = check_records(records, RecordFormat("labels", 2, WIDTH))
    assert result.refused.keys() == {"negative"}
    assert result.suspects == ("reversed",)


@pytest.mark.parametrize("attackers", [(), slow(("ct-03",)), slow(("ct-03", "ct-31"))])
def test_poisoning_detection_flags_exactly_the_attackers_among_forty_sites(
    attackers: tuple[str, ...],
) -> None:
    generator = np.random.default_rng(0)
    labels = np.arange(60) % 2
    records = {}
    for name in (f"ct-{number:02}" for number in range(40)):
        shift = -3.0 if name in attackers else 0.25
        embeddings = generator.normal(size=(60, 96)) + shift * labels[:, None]
        records[name] = make_record(SiteRows(embeddings, labels, np.arange(60), None, 2))
    assert find_suspects(records, Checks(None, False, {})) == attackers


@pytest.mark.slow
def test_honest_sites_with_few_patients_and_a_weak_signal_are_rarely_suspects() -> None:
    generator = np.random.default_rng(0)
    patients = np.arange(10).repeat(12)

    def draw_record() -> FactorRecord:
        embeddings = generator.normal(size=(10, WIDTH))[patients] + 0.2 * (patients[:, None] % 2)
        embeddings += 0.3 * generator.normal(size=embeddings.shape)
        return make_record(SiteRows(embeddings, patients % 2, patients, None, 2))

    federations = ({name: draw_record() for name in "abcdef"} for _ in range(60))
    assert sum(bool(find_suspects(one, Checks(None, False, {}))) for one in federations) <= 3

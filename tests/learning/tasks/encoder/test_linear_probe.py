"""Test linear probing of an encoder."""

from __future__ import annotations

import numpy as np

from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.tasks.encoder.config import EncoderSpec
from p2pftl.learning.tasks.encoder.linear_probe import (
    pool_features,
    ridge_scores,
    score_linear_probe,
)
from p2pftl.learning.tasks.encoder.model import UniversalModel
from p2pftl.learning.torch_setup import prepare_torch
from tests.learning.tasks.encoder.shapes import domain, stripes

prepare_torch()
SPEC = EncoderSpec(width=8)
DECODER, HEAD = UniversalModel(SPEC, 0, 1), UniversalModel(SPEC, 3, 1)


def test_features_are_those_that_a_head_sees_whatever_the_end_is() -> None:
    encoder, cohort = HEAD.to_vector()[: HEAD.encoder_length], stripes(10)
    assert pool_features(HEAD, encoder, cohort).shape == (10, 64)
    assert np.array_equal(
        pool_features(HEAD, encoder, cohort), pool_features(DECODER, encoder, cohort)
    )


def test_a_probe_finds_the_direction_of_stripes_and_nothing_in_labels_without_meaning() -> None:
    encoder = HEAD.to_vector()[: HEAD.encoder_length]
    assert score_linear_probe(HEAD, encoder, domain(2, 1)) > 0.9
    assert score_linear_probe(HEAD, encoder, domain(4, 1, train=48)) > 0.6


def test_the_probe_is_ridge_regression() -> None:
    rng = make_generator(1, "ridge")
    train, test = rng.normal(2, 3, (40, 5)), rng.normal(2, 3, (9, 5))
    labels = np.arange(40) % 2
    x = np.c_[(train - train.mean(0)) / train.std(0), np.ones(40)]
    shrunk = np.diag([0.5] * 5 + [0.0])
    known = np.linalg.solve(x.T @ x + shrunk, x.T @ np.eye(2)[labels])
    asked = np.c_[(test - train.mean(0)) / train.std(0), np.ones(9)]
    assert np.allclose(ridge_scores(train, labels, test, 2, ridge=0.5), asked @ known)


def test_a_rare_class_weighs_as_much_as_a_common_one() -> None:
    rng = make_generator(2, "ridge")
    train, labels = rng.normal(0, 1, (30, 3)), np.repeat([0, 1], [24, 6])
    twice = np.concatenate((train, *[train[24:]] * 3))
    again = np.concatenate((labels, [1] * 18))
    ours, theirs = (
        ridge_scores(x, y, train, 2, ridge=1e-9) for x, y in ((train, labels), (twice, again))
    )
    assert np.allclose(ours, theirs)

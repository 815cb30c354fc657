"""Test the label-free fusion of encoders."""

from __future__ import annotations

import numpy as np
import pytest

from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.tasks.encoder.config import EncoderSpec, Fusion, Masking
from p2pftl.learning.tasks.encoder.fusion import (
    average_encoders,
    distil_encoders,
    fuse_encoders,
    normalize_features,
)
from p2pftl.learning.tasks.encoder.model import UniversalModel, replace_encoder
from p2pftl.learning.torch_setup import prepare_torch
from tests.learning.tasks.encoder.shapes import mislabelled, stripes

prepare_torch()
MODEL = UniversalModel(EncoderSpec(width=8), 0, 1)
START = MODEL.to_vector()
IMAGES = stripes(24).images()
FUSION, MASKING = Fusion(steps=12, batch=8), Masking()


def encoders(n: int, spread: float = 0.02) -> list[Vector]:
    noise = [
        make_generator(k, "noise").standard_normal(MODEL.encoder_length, np.float32)
        * np.float32(spread)
        for k in range(n)
    ]
    return [START[: MODEL.encoder_length] + one for one in noise]


def test_the_mean_of_encoders_is_their_mean() -> None:
    some = encoders(3)
    assert np.allclose(average_encoders(some), (some[0] + some[1] + some[2]) / 3, atol=1e-6)
    assert np.array_equal(average_encoders(some[:1]), some[0])


def test_fusion_is_a_function_of_encoders_and_images_alone() -> None:
    poisoned = mislabelled(stripes(24)).images()
    found = [
        fuse_encoders(MODEL, START, encoders(2), images, FUSION, MASKING, 3, 0)
        for images in (IMAGES, poisoned)
    ]
    assert found[0].tobytes() == found[1].tobytes()
    assert (
        fuse_encoders(MODEL, START, encoders(2), IMAGES, FUSION, MASKING, 3, 1).tobytes()
        != found[0].tobytes()
    )


@pytest.mark.parametrize(
    "wrong", [None, stripes(4), [stripes(4).images(), stripes(4).labels], stripes(4).pixels]
)
def test_what_is_more_than_images_does_not_get_in(wrong: object) -> None:
    with pytest.raises(TypeError, match="without labels"):
        fuse_encoders(MODEL, START, encoders(2), wrong, FUSION, MASKING, 3, 0)  # type: ignore[arg-type]


def test_averaging_needs_no_images_and_keeps_the_decoder() -> None:
    found = fuse_encoders(MODEL, START, encoders(2), None, Fusion(mode="average"), MASKING, 3, 0)
    assert np.array_equal(found, replace_encoder(START, average_encoders(encoders(2))))


def test_a_student_comes_to_say_what_its_teacher_says() -> None:
    teacher = encoders(1, spread=0.05)
    images = stripes(16, seed=9).images()
    plain = Fusion(steps=80, batch=8, lr=2e-3, masked=0)
    student = distil_encoders(MODEL, START, teacher, IMAGES, plain, MASKING, 3, 0)
    before, after = (_distance(vector, teacher[0], images) for vector in (START, student))
    assert after < 0.6 * before


def test_a_student_that_agrees_stays_where_it_is() -> None:
    same = [START[: MODEL.encoder_length]] * 2
    student = distil_encoders(MODEL, START, same, IMAGES, Fusion(steps=4, masked=0), MASKING, 3, 0)
    assert np.array_equal(student[MODEL.encoder_length :], START[MODEL.encoder_length :])
    assert _distance(student, START[: MODEL.encoder_length], IMAGES) < 1e-2


def _distance(vector: Vector, teacher: Vector, images: np.ndarray) -> float:  # type: ignore[type-arg]
    import torch

    said = []
    for one in (vector, replace_encoder(vector, teacher)):
        MODEL.load(one)
        with torch.no_grad():
            said.append(normalize_features(MODEL.features(torch.from_numpy(images))))
    return float((said[0] - said[1]).square().mean())

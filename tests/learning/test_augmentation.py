"""Test random shifts and flips."""

from dataclasses import replace

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.augmentation import augment_images
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import fit_model

prepare_torch()
IMAGES = make_generator(1, "images").random((64, 1, 16, 16), np.float32)


def test_augmentation_applies_only_configured_shifts_and_flips() -> None:
    seen = augment_images(IMAGES, TrainingConfig(shift=2, flip=True), make_generator(1, "augment"))
    found = set()
    for image, target in zip(IMAGES[:, 0], seen[:, 0], strict=True):
        padded = np.pad(image, 2, mode="edge")
        views = {
            (d, r, m): padded[d : d + 16, r : r + 16][:, :: -1 if m else 1]
            for d in range(5)
            for r in range(5)
            for m in (0, 1)
        }
        found.add(next(key for key, view in views.items() if np.array_equal(view, target)))
    assert len(found) > 20
    assert {mirrored for _, _, mirrored in found} == {0, 1}


def test_augmentation_is_deterministic_per_seed() -> None:
    training_config = TrainingConfig(shift=3)
    first = augment_images(IMAGES, training_config, make_generator(1, "augment", "ct-01", 0, 0))
    assert np.array_equal(
        first, augment_images(IMAGES, training_config, make_generator(1, "augment", "ct-01", 0, 0))
    )
    assert not np.array_equal(
        first, augment_images(IMAGES, training_config, make_generator(1, "augment", "ct-01", 0, 1))
    )


def test_shift_only_augmentation_never_flips() -> None:
    ramp = np.tile(np.arange(16, dtype=np.float32), (8, 1, 16, 1))
    seen = augment_images(ramp, TrainingConfig(shift=2), make_generator(1, "augment"))
    assert (np.diff(seen, axis=3) >= 0).all()


def trained(training_config: TrainingConfig, *, round: int, moved: int | None = None) -> Vector:
    """What a local training makes of the blobs

    Args:
        moved: of the blobs as that view shows them
    """
    model, cohort, moving = (
        build_model(ModelSpec(), 2, 1),
        blobs(12),
        TrainingConfig(shift=3, flip=True),
    )
    if moved is not None:
        seen = augment_images(cohort.images(), moving, make_generator(7, "view", "ct-01", moved))
        cohort = replace(cohort, pixels=np.rint(seen[:, 0] * 255).astype(np.uint8))
    return fit_model(
        model,
        model.to_vector(),
        cohort,
        training_config,
        Full().plan(round, model.layout),
        Full(),
        seed=7,
        twin="ct-01",
        round=round,
    ).vector


def test_training_cycles_through_fixed_augmented_views() -> None:
    still = TrainingConfig(lr=0.02, batch=8)
    views = replace(still, shift=3, flip=True, views=3)
    for round in (0, 1, 4):
        assert np.array_equal(
            trained(views, round=round), trained(still, round=round, moved=round % 3)
        )


def test_fixed_views_setting_has_no_effect_without_augmentation() -> None:
    still = TrainingConfig(lr=0.02, batch=8, epochs=2)
    assert np.array_equal(trained(replace(still, views=5), round=0), trained(still, round=0))

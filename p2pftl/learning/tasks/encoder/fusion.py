"""Fuse separately trained encoders, using unlabelled images."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import layer_norm

from p2pftl.core import codes
from p2pftl.core.params import Vector, weighted_sum
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.interfaces import TrainingDiverged
from p2pftl.learning.tasks.encoder.config import Fusion, Masking
from p2pftl.learning.tasks.encoder.masked_images import compute_masked_loss, draw_masks
from p2pftl.learning.tasks.encoder.model import UniversalModel, replace_encoder

Images = npt.NDArray[np.float32]
TEACHER_BATCH_SIZE = 64


def average_encoders(encoders: Sequence[Vector]) -> Vector:
    """Return the mean of encoders that started from the same values."""
    return weighted_sum(encoders, [1 / len(encoders)] * len(encoders))


def fuse_encoders(
    model: UniversalModel,
    start: Vector,
    encoders: Sequence[Vector],
    images: Images | None,
    fusion: Fusion,
    masking: Masking,
    seed: int,
    stage: int,
) -> Vector:
    """Return the next universal encoder with its decoder. The same arguments give the same bytes.

    Args:
        model: network with a decoder, for the computation; its parameters are overwritten
        start: parameters before; the decoder is taken from them
        images: without labels, [n, 1, H, W] float32; the mode `average` needs none
        masking: masks for the student's masked-image loss

    Raises:
        TypeError: `images` are not plain images
        TrainingDiverged: E340, if the student diverged
    """
    mean = replace_encoder(start, average_encoders(encoders))
    if fusion.mode == "average":
        return mean
    images = check_unlabelled(images)
    return distil_encoders(model, mean, encoders, images, fusion, masking, seed, stage)


def distil_encoders(
    model: UniversalModel,
    start: Vector,
    teachers: Sequence[Vector],
    images: Images,
    fusion: Fusion,
    masking: Masking,
    seed: int,
    stage: int,
) -> Vector:
    """Return a student that starts from `start` and learns the features of all teachers.

    It minimises mean_k ||P_k n(f_S(x)) - n(f_k(x))||^2 / channels + masked x the masked-image
    loss. n normalises the channels of each cell. P_k is a matrix that starts as the identity, is
    learnt too, and is not kept. Arguments and errors are those of `fuse_encoders`.
    """
    targets = [
        _compute_teacher_features(model, replace_encoder(start, teacher), images)
        for teacher in teachers
    ]
    model.load(start)
    model.set_trainable(model.parameters)
    identity = torch.eye(targets[0].shape[1])
    # the matrices P_k, [teachers, C, C]
    alignments = identity.repeat(len(teachers), 1, 1).to(model.device).requires_grad_()
    alignments.grad = torch.zeros_like(alignments)
    optimizer = torch.optim.Adam([*model.parameters.values(), alignments], fusion.lr, fused=True)
    for step in range(fusion.steps):
        rows = make_generator(seed, "fusion", stage, step).permutation(len(images))[: fusion.batch]
        batch = torch.from_numpy(images[rows])
        model.grad.zero_()
        alignments.grad.zero_()
        features = normalize_features(model.features(batch))
        loss = torch.zeros((), device=model.device)
        for alignment, target in zip(alignments, targets, strict=True):
            aligned = torch.einsum("oc,bchw->bohw", alignment, features)
            expected = target[torch.from_numpy(rows)].to(model.device)
            loss = loss + 1 / len(targets) * (aligned - expected).square().mean()
        if fusion.masked:
            generator = make_generator(seed, "fusion mask", stage, step)
            mask = draw_masks(len(batch), batch.shape[-1], masking, generator)
            loss = loss + fusion.masked * compute_masked_loss(model, batch, torch.from_numpy(mask))
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    model.freeze()
    student = model.to_vector()
    if not np.isfinite(student).all():
        raise TrainingDiverged(
            codes.TRAINING_DIVERGED,
            "the fusion of encoders diverged",
            fix=f"lower its lr, for example to {fusion.lr / 10:g}",
        )
    return student


def check_unlabelled(images: object) -> Images:
    """Return `images` if they are images without labels.

    Raises:
        TypeError: they are anything else, for example a cohort
    """
    if (
        type(images) is np.ndarray
        and images.dtype == np.float32
        and images.ndim == 4
        and images.shape[1] == 1
    ):
        return images
    raise TypeError("fusion needs images [n, 1, H, W] float32, without labels")


def normalize_features(features: Tensor) -> Tensor:
    """Scale features [B, C, H, W] to mean 0 and variance 1 over the channels of each cell."""
    return layer_norm(features.permute(0, 2, 3, 1).float(), features.shape[1:2]).permute(0, 3, 1, 2)


def _compute_teacher_features(model: UniversalModel, vector: Vector, images: Images) -> Tensor:
    """Return the normalised features of images, [n, C, H / 8, W / 8], on the CPU."""
    model.load(vector)
    model.freeze()
    features = []
    with torch.no_grad():
        for start in range(0, len(images), TEACHER_BATCH_SIZE):
            batch = torch.from_numpy(images[start : start + TEACHER_BATCH_SIZE])
            features.append(normalize_features(model.features(batch)))
    return torch.cat(features).cpu()

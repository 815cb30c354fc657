"""FedProto: the mean embedding of each class, and the loss that pulls embeddings towards it."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import mse_loss

from p2pftl.learning.distillation.class_statistics import count_classes
from p2pftl.learning.distillation.losses import EmbeddingHook
from p2pftl.learning.interfaces import Batch
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.transfer import Phase
from p2pftl.params import Vector


class PrototypeLoss:
    """Adds the squared distance between each image's embedding and the prototype of its class.

    The distance is the mean over batch and width. An image whose class has no prototype adds 0.
    """

    def __init__(self, model: FlatModule, start: Vector, sums: Vector, weight: float) -> None:
        """Prepare the loss for local training.

        Args:
            sums: merged result of `sum_class_embeddings`
            weight: weight of the distance beside the loss of the task
        """
        self.start, self.weight = start, weight
        prototypes, self.known_classes = compute_prototypes(sums, count_classes(model.layout))
        self.prototypes = torch.from_numpy(prototypes).to(model.device)
        self.known_mask = torch.from_numpy(self.known_classes).to(model.device)
        self._hook = EmbeddingHook(model)

    def common_depth(self, frozen: int) -> int:
        return frozen

    def begin_phase(self, phase: Phase) -> None:
        pass

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        if not self.known_classes.any():
            return loss
        embeddings, labels = self._hook.embeddings, batch.targets
        target = torch.where(
            self.known_mask[labels][:, None], self.prototypes[labels], embeddings.detach()
        )
        return loss + self.weight * mse_loss(embeddings, target)

    def final_vector(self, vector: Vector) -> Vector:
        return vector

    def close(self) -> None:
        self._hook.close()


def compute_prototypes(sums: Vector, classes: int) -> tuple[Vector, np.ndarray]:
    """Return the prototypes [classes, width], and which classes have one, [classes] bool.

    A class without images has the prototype 0.
    """
    totals, counts = sums[:-classes].reshape(classes, -1), sums[-classes:]
    known = counts > 0
    prototypes = np.divide(totals, counts[:, None], out=np.zeros_like(totals), where=known[:, None])
    return prototypes, known


def sum_class_embeddings(
    embeddings: npt.NDArray[np.float64],
    labels: npt.NDArray[np.int64],
    classes: int,
    min_images: int,
) -> Vector:
    """Return [sum of embeddings per class, classes x width | images per class] of a cohort.

    The sums are in float64, in the order of the cohort.

    Args:
        embeddings: [images, width]
        min_images: a class with fewer images counts as absent: zeros
    """
    counts = np.bincount(labels, minlength=classes)
    counts[counts < min_images] = 0
    sums = np.zeros((classes, embeddings.shape[1]))
    for label in np.flatnonzero(counts):
        sums[label] = embeddings[labels == label].sum(0)
    return np.concatenate((sums.ravel(), counts)).astype(np.float32)

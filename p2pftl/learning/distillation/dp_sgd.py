"""A proxy model that is trained with DP-SGD, so that it reveals little about any single image.

See Abadi et al. 2016, and ProxyFL (Kalra et al. 2023).
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from p2pftl.learning.augmentation import augment_images
from p2pftl.learning.distillation.interfaces import Student
from p2pftl.learning.distillation.losses import PeerModel, compute_kl_loss
from p2pftl.learning.interfaces import Batch
from p2pftl.params import Vector
from p2pftl.rng import make_generator


class DPSGDPeerModel(PeerModel):
    """The proxy of ProxyFL, trained with steps of its own.

    In each step every image is in the batch with the same probability, independently of the others.
    The gradient of each image over all trained parameters is clipped to the length `clip`, normal
    noise of standard deviation noise x clip is added to their sum, and the result is divided by the
    expected number of images. An empty batch is noise alone. Neither model may use batch
    statistics, because they would mix images.
    """

    def __init__(
        self, student: Student, vector: Vector, share: float, noise: float, clip: float
    ) -> None:
        """Load the proxy.

        Args:
            vector: parameters of the proxy
            share: weight of the KL terms; the cross-entropy gets the rest
            noise: standard deviation of the noise, relative to `clip`
            clip: largest length of the gradient of one image
        """
        super().__init__(
            student, vector, (share, share), keep_peer=False, ce_weights=(1 - share, 1 - share)
        )
        self.private_model, self.proxy, self.key = student.model, student.peer_model, student.key
        self.noise, self.clip, self.steps = noise, clip, 0

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        with torch.no_grad():
            peer_logits = self.proxy.forward_from(batch.inputs, batch.depth)
        self._step()
        kl_loss = compute_kl_loss(peer_logits, logits)
        return self.ce_weights[0] * loss + self.kl_weights[0] * kl_loss

    def _step(self) -> None:
        cohort, recipe, gradient = self.cohort, self.recipe, self.network.grad
        seed, twin, round = self.key
        generator = make_generator(seed, "noisy", twin, round, self.steps)
        self.steps += 1
        rate = min(1.0, recipe.batch / len(cohort))
        rows = np.flatnonzero(generator.random(len(cohort)) < rate)
        images = augment_images(cohort.images(rows), recipe, generator)
        total = torch.zeros_like(gradient)
        for image, label in zip(images, cohort.labels[rows], strict=True):
            total += self._clipped_gradient(
                torch.from_numpy(image[None]), torch.tensor([label], device=gradient.device)
            )
        noise = torch.from_numpy(generator.standard_normal(len(total), np.float32)).to(total)
        gradient.copy_((total + self.noise * self.clip * noise) / (rate * len(cohort)))
        self.optimizer.step()

    def _clipped_gradient(self, image: Tensor, label: Tensor) -> Tensor:
        """Return the gradient of one image, scaled to a length of at most `clip`."""
        gradient = self.network.grad
        gradient.zero_()
        logits = self.proxy(image)
        with torch.no_grad():
            private_logits = self.private_model(image)
        ce_loss = self.ce_weights[1] * cross_entropy(logits, label)
        loss = ce_loss + self.kl_weights[1] * compute_kl_loss(private_logits, logits)
        loss.backward()  # type: ignore[no-untyped-call]
        return gradient * min(1.0, self.clip / max(float(gradient.norm()), 1e-12))

"""A proxy model that is trained with DP-SGD, so that it reveals little about any single image.

See Abadi et al. 2016, and ProxyFL (Kalra et al. 2023).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from p2pftl.learning.distillation.interfaces import Student
from p2pftl.learning.distillation.losses import PeerModel, compute_kl_loss
from p2pftl.learning.interfaces import Batch
from p2pftl.learning.privacy.dp_sgd import NoiseSource, PrivateTraining, drop_statistics
from p2pftl.learning.privacy.settings import GaussianMechanism, Privacy
from p2pftl.learning.training_loop import Objective, RowIndices
from p2pftl.learning.transfer import Full, Phase
from p2pftl.params import Vector


class DPSGDPeerModel(PeerModel):
    """The proxy of ProxyFL: one step of `PrivateTraining` for each step of the private model.

    It draws batches of its own, and the protected unit is the image. The private model must not
    use batch statistics.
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
        self._private = student.make_objective(student.model)
        images = len(self.objective)
        mechanism = GaussianMechanism(
            Privacy(noise=noise, clip=clip, unit="image"),
            units=tuple((row,) for row in range(images)),
            sampling_rate=min(1.0, self.recipe.batch / images),
            noise=noise,
        )
        objective = _ProxyObjective(self.objective, self._private, share)
        source = NoiseSource(student.key)
        self._training = PrivateTraining(
            self.network, objective, self.recipe, Full(), student.key, mechanism, source
        )

    def adapt_phase(self, phase: Phase) -> Phase:
        return drop_statistics(super().adapt_phase(phase), self.network)

    def begin_phase(self, phase: Phase) -> None:
        super().begin_phase(phase)
        self._private.begin_phase(phase, 0)
        self._steps = self._training.iterate_steps(
            self.adapt_phase(phase), self.optimizer, self.network.parameters
        )

    def loss(self, loss: Tensor, logits: Tensor, batch: Batch) -> Tensor:
        with torch.no_grad():
            peer_logits = self.objective.compute_outputs(batch)
        next(self._steps)
        return self.ce_weights[0] * loss + self.kl_weights[0] * compute_kl_loss(peer_logits, logits)


@dataclass
class _ProxyObjective(Objective):
    """The task's loss of the proxy, plus `share` of its distance from the private model."""

    proxy: Objective
    private: Objective
    share: float

    def __len__(self) -> int:
        return len(self.proxy)

    def begin_epoch(self, epoch: int) -> None:
        self.proxy.begin_epoch(epoch)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        return self.proxy.make_batch(rows, step)

    def compute_outputs(self, batch: Batch) -> Tensor:
        """Return the logits of the proxy and of the private model, [2, B, classes]."""
        with torch.no_grad():
            private_logits = self.private.compute_outputs(batch)
        return torch.stack((self.proxy.compute_outputs(batch), private_logits))

    def compute_loss(self, outputs: Tensor, targets: Any) -> Tensor:
        logits, private_logits = outputs
        task_loss = self.proxy.compute_loss(logits, targets)
        return (1 - self.share) * task_loss + self.share * compute_kl_loss(private_logits, logits)

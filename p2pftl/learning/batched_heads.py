"""Fits the heads of several twins as one batched computation.

Small layers cost more in calls than in arithmetic. On a CPU this pays only for heads on cached
features: batched convolutions are slower than one after the other.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, grad_and_value, vmap
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

from p2pftl.learning.config import Recipe
from p2pftl.learning.interfaces import LocalTrainingResult
from p2pftl.learning.networks.models import Model
from p2pftl.learning.optimizer import FlatOptimizer
from p2pftl.params import Vector

MIN_BATCHED_TWINS, MAX_BATCHED_TWINS = 16, 256
"""Smallest and largest number of twins in one computation.

Eight twins are as fast one after the other; more than the maximum would need too much memory.
"""

# Layers that depend on the whole batch or draw random numbers.
_UNBATCHABLE_LAYERS = (nn.modules.batchnorm._BatchNorm, nn.modules.dropout._DropoutNd)


def can_batch_heads(model: Model) -> bool:
    """Return whether the heads of many twins can be fitted at once.

    They can unless the head has normalisation or dropout layers, or cannot be computed alone.
    """
    depth = model.layout.depth - 1
    return model.nearest_cut(depth) == depth > 0 and not any(
        isinstance(module, _UNBATCHABLE_LAYERS) for module in model.leaf_modules(depth)
    )


def fit_batched_heads(
    model: Model,
    heads: Sequence[Vector],
    batches: Iterable[Sequence[tuple[Tensor, Tensor]]],
    recipe: Recipe,
) -> list[LocalTrainingResult]:
    """Fit the heads of all twins together, each to its own batches, with the same recipe.

    The result equals single fits up to rounding, because matrix products sum in another order.

    Args:
        model: the model; `can_batch_heads(model)` must be true
        heads: parameters of each twin's head, [n] each
        batches: for each step one (features [B, ...], labels [B] int64) per twin; B may differ
        recipe: how to fit

    Returns:
        One result per twin; its `vector` holds the head only, [n].
    """
    values = torch.from_numpy(np.stack(heads)).to(model.device)
    optimizer = FlatOptimizer(recipe, recipe.lr, values, torch.empty_like(values))
    compute_gradients = vmap(grad_and_value(_FunctionalHead(model).loss))
    loss_sums = torch.zeros(len(heads), device=model.device)
    samples = np.zeros(len(heads), int)
    steps = 0
    for batch in batches:
        sizes = [len(labels) for _, labels in batch]
        features = pad_sequence([features for features, _ in batch], batch_first=True)
        # cross_entropy ignores the label -100
        labels = pad_sequence([labels for _, labels in batch], batch_first=True, padding_value=-100)
        gradients, losses = compute_gradients(values, features, labels)
        optimizer.gradient.copy_(gradients)
        optimizer.step()
        loss_sums = loss_sums + losses * torch.tensor(sizes, device=model.device)
        samples = samples + sizes
        steps += 1
    results = zip(values.cpu().numpy(), loss_sums.tolist(), samples.tolist(), strict=True)
    return [
        LocalTrainingResult(head, loss_sum / count, count, steps, len(head) / model.layout.size)
        for head, loss_sum, count in results
    ]


class _FunctionalHead(nn.Module):
    """The last layer group of a model as a function of its parameters."""

    def __init__(self, model: Model) -> None:
        super().__init__()
        self.network, self.model, self.depth = model.module, model, model.layout.depth - 1

    def forward(self, features: Tensor) -> Tensor:
        return self.model.forward_from(features, self.depth)

    def loss(self, values: Tensor, features: Tensor, labels: Tensor) -> Tensor:
        """Return the mean cross-entropy of one twin whose head parameters are `values`."""
        named = {
            f"network.{name}": view
            for name, view in self.model.named_views(values, self.depth).items()
        }
        return cross_entropy(functional_call(self, named, (features,), tie_weights=False), labels)

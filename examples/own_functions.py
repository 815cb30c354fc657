"""Custom loss, augmentation and metric for a built-in task."""

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from p2pftl.policies import metric


def focal(logits, labels):
    """Focal loss (Lin et al. 2017): images that are easy already count less."""
    losses = cross_entropy(logits, labels, reduction="none")
    return ((1 - torch.exp(-losses)) ** 2 * losses).mean()


def add_noise(images, labels, generator):
    noise = generator.normal(0, 0.02, images.shape).astype(np.float32)
    return images + torch.from_numpy(noise), labels


@metric
def kappa(labels, probabilities):
    """Cohen's kappa: agreement beyond chance."""
    answers, classes = probabilities.argmax(1), np.arange(probabilities.shape[1])[:, None]
    chance = float(((labels == classes).mean(1) * (answers == classes).mean(1)).sum())
    return ((answers == labels).mean() - chance) / (1 - chance) if chance < 1 else None

"""A small model for the update filter."""

import numpy as np

from p2pftl.core.params import ParameterLayout, Vector

LAYOUT = ParameterLayout(
    names=("conv", "gain", "variance", "head", "counts"),
    shapes=((200,), (8,), (8,), (100,), (4,)),
    kinds=("weight", "norm", "statistic", "weight", "sum"),
    groups=(0, 0, 0, 1, 1),
)
ALL = ((0, LAYOUT.size),)


def draw(seed: int, scale: float = 1.0) -> Vector:
    return np.random.default_rng(seed).normal(0, scale, LAYOUT.size).astype(np.float32)


INITIAL = draw(0)
OWN, *HONEST = (INITIAL + draw(seed, 0.2) for seed in range(1, 6))

"""Train the linear heads of several twins as one stack, on the features of frozen layers.

A step of one head is a few microseconds of arithmetic within hundreds for the calls. A stack is a
network whose only parameter holds `STACK_SIZE` heads, and whose loss is the sum of theirs. The
usual training loop trains it with one batched product for each step.

A head's result does not depend on the heads beside it, or on its place in the stack:

- Every stack has the same size, and is filled with empty heads. Otherwise torch could choose other
  kernels, which round differently.
- Rows and columns are padded to a multiple of `BLOCK`, so that all heads have the same alignment,
  and none ends in the scalar remainder of a vectorised loop. The bias is a column of the weight.
- A stack is computed by one thread.
"""

import math
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.device_memory import CPU
from p2pftl.learning.interfaces import Batch, OptimizerState, TrainingDiverged
from p2pftl.learning.math_settings import PYTORCH_DEFAULTS
from p2pftl.learning.networks.linear_head import LinearHead
from p2pftl.learning.torch_setup import use_one_thread
from p2pftl.learning.training_loop import (
    Objective,
    RowIndices,
    TrainingKey,
    TrainingResult,
    train_network,
)
from p2pftl.learning.transfer import Phase, TrainingPlan, Transfer

STACK_SIZE = 8
BLOCK = 16  # float32 values in a cache line, and in the widest register
MAX_PRODUCT = 1 << 19  # multiplications of one head's step, above which empty heads would cost time
_HEADS = "heads"


@dataclass(frozen=True)
class HeadTraining:
    """One round of one twin's training of a head.

    Attributes:
        start: the twin's whole vector
        scaling: the result of `LinearHead.read_scaling` for it
        features: the inputs of the head for the images that the round uses, [images, inputs]
        labels: their classes, [images]
        batches: the rows of `features` for each step
        log_priors: added to the logits before the loss, [classes]
        trained: the names to report as trained
    """

    head: LinearHead
    start: Vector
    scaling: tuple[Vector, Vector]
    features: Vector
    labels: npt.NDArray[np.int64]
    batches: Sequence[RowIndices]
    log_priors: npt.NDArray[np.float64]
    config: TrainingConfig
    transfer: Transfer
    key: TrainingKey
    optimizer_state: OptimizerState
    trained: tuple[str, ...]

    @cached_property
    def own_state(self) -> dict[str, tuple[Vector, Vector]]:
        """Each kind of the optimizer's state, such as "exp_avg", for the weight and the bias."""
        weight, bias = (f"{name}/" for name in self.head.trained_names)
        state = self.optimizer_state
        kinds = (path.removeprefix(weight) for path in state if path.startswith(weight))
        return {kind: (state[weight + kind], state[bias + kind]) for kind in kinds}

    @cached_property
    def shape(self) -> tuple[int, int, int]:
        """The padded rows of a batch, the classes, and the padded columns of the weight."""
        return _pad(max(map(len, self.batches))), self.head.classes, _pad(self.head.inputs + 1)

    @property
    def stack_key(self) -> Hashable:
        """All that the heads of one stack must have in common."""
        config = self.config
        optimizer = config.optimizer, config.lr, config.reset_optimizer
        counts = [(kind, one.shape or float(one)) for kind, (one, _) in self.own_state.items()]
        return (
            self.shape,
            len(self.batches),
            optimizer,
            *config.optimizer_arguments.items(),
            *counts,
        )


def is_small_enough(head: LinearHead, batch: int) -> bool:
    """Return whether a head gains from a stack, even if it is alone in it."""
    return _pad(batch) * head.classes * head.inputs <= MAX_PRODUCT


def train_heads(trainings: Sequence[HeadTraining]) -> list[TrainingResult | TrainingDiverged]:
    """Train the heads in as few stacks as possible, and return their results in the same order."""
    groups: dict[Hashable, list[int]] = {}
    for place, training in enumerate(trainings):
        groups.setdefault(training.stack_key, []).append(place)
    results: dict[int, TrainingResult | TrainingDiverged] = {}
    with use_one_thread():
        for places in groups.values():
            for first in range(0, len(places), STACK_SIZE):
                part = places[first : first + STACK_SIZE]
                results.update(zip(part, _train_stack([trainings[k] for k in part]), strict=True))
    return [results[place] for place in range(len(trainings))]


def _train_stack(members: Sequence[HeadTraining]) -> Iterable[TrainingResult | TrainingDiverged]:
    with suppress(TrainingDiverged):
        if len(members) > 1:
            return HeadStack(members).train()
    # Alone, each has the same result, and an error names its twin.
    results: list[TrainingResult | TrainingDiverged] = []
    for member in members:
        try:
            results += HeadStack([member]).train()
        except TrainingDiverged as error:
            results.append(error)
    return results


class HeadStack(Objective):
    """Heads with equal `stack_key`, as the network and the objective of the training loop."""

    device = CPU
    math = PYTORCH_DEFAULTS
    statistics = frozenset[str]()

    def __init__(self, members: Sequence[HeadTraining]) -> None:
        self._members = members
        self._steps = len(members[0].batches)
        rows, classes, columns = members[0].shape
        self._shape = STACK_SIZE, classes, columns
        self.layout = ParameterLayout((_HEADS,), (self._shape,), ("weight",), (0,))
        self.flat = torch.empty(self.layout.size)
        self.grad = torch.zeros(self.layout.size)
        self._heads = nn.Parameter(self.flat.view(self._shape))
        self._heads.grad = self.grad.view(self._shape)
        self.parameters = {_HEADS: self._heads}
        self._losses: list[Tensor] = []
        # The inputs of all members follow a row of zeros, which pads their batches.
        inputs = np.zeros((1 + sum(len(one.labels) for one in members), columns), np.float32)
        positions = np.zeros((self._steps, STACK_SIZE, rows), np.int64)
        log_priors = np.zeros((STACK_SIZE, classes, 1), np.float32)
        first = 1
        for place, member in enumerate(members):
            own = inputs[first : first + len(member.labels)]
            offset, factor = member.scaling
            with np.errstate(all="ignore"):  # the loop reports values that are not finite
                np.multiply(member.features - offset, factor, out=own[:, : len(offset)])
            own[:, len(offset)] = 1
            for step, batch in enumerate(member.batches):
                positions[step, place, : len(batch)] = first + batch
            log_priors[place, :, 0] = member.log_priors
            first += len(own)
        labels = np.concatenate([[0], *(one.labels for one in members)])
        self._is_used = positions > 0
        shares = self._is_used / self._is_used.sum(2, keepdims=True).clip(min=1)
        self._inputs = torch.from_numpy(inputs)
        self._log_priors = torch.from_numpy(log_priors)
        self._positions = torch.from_numpy(positions).flatten(1)
        self._labels = torch.from_numpy(labels[positions])
        self._shares = torch.from_numpy(shares.astype(np.float32)).flatten(1)

    def train(self) -> list[TrainingResult]:
        """Train the stack, and return the result of each head.

        Raises:
            TrainingDiverged: E340 if any head diverges
        """
        members = self._members
        first = members[0]
        start = self._join([one.head.read_parameters(one.start) for one in members])
        state = {
            f"{_HEADS}/{kind}": self._join([one.own_state[kind] for one in members])
            if values.ndim
            else values
            for kind, (values, _) in first.own_state.items()
        }
        # Each of the loop's samples stands for one step of all heads.
        config = replace(first.config, batch=1, steps=self._steps, loader=None)
        plan = TrainingPlan(Phase((_HEADS,)), ())
        result = train_network(
            self, start.ravel(), self, config, plan, first.transfer, first.key, state
        )
        return list(self._split(result))

    def _join(self, heads: Sequence[tuple[Vector, Vector]]) -> Vector:
        """Return weights and biases, or values like them, as one array of the stack's shape."""
        joined = np.zeros(self._shape, np.float32)
        for place, (weight, bias) in enumerate(heads):
            joined[place, :, : weight.shape[1]] = weight
            joined[place, :, weight.shape[1]] = bias
        return joined

    def _split(self, result: TrainingResult) -> Iterator[TrainingResult]:
        losses = torch.stack(self._losses).numpy().reshape(self._is_used.shape)
        for place, member in enumerate(self._members):
            head = member.head
            vector = member.start.copy()
            weight, bias = head.read_parameters(vector)
            weight[:], bias[:] = _take_head(result.vector.reshape(self._shape), place, head)
            state = result.optimizer_state and _take_state(result.optimizer_state, place, head)
            state = None if state is None else {**member.optimizer_state, **state}
            own = losses[:, place][self._is_used[:, place]].tolist()
            loss = math.fsum(own) / len(own)
            yield TrainingResult(vector, loss, len(own), self._steps, member.trained, state)

    # ------------------------------------------------------------------ for the training loop

    def load(self, vector: Vector) -> None:
        np.copyto(self.flat.numpy(), vector)

    def to_vector(self) -> Vector:
        return self.flat.numpy()

    def set_trainable(self, trained: Iterable[str]) -> None:
        """Do nothing, because the stack holds only what is trained."""

    def __len__(self) -> int:
        return self._steps

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        inputs = self._inputs.index_select(0, self._positions[step])
        return Batch(inputs.view(STACK_SIZE, -1, self._shape[2]), step)

    def compute_outputs(self, batch: Batch) -> Tensor:
        # With the classes first, the gradient has the order of the heads, which halves a step.
        return torch.baddbmm(self._log_priors, self._heads, batch.inputs.mT)

    def compute_loss(self, outputs: Tensor, targets: Any) -> Tensor:
        losses = cross_entropy(outputs, self._labels[targets], reduction="none").flatten()
        self._losses.append(losses.detach())
        return losses @ self._shares[targets]


def _take_head(stacked: Vector, place: int, head: LinearHead) -> tuple[Vector, Vector]:
    return stacked[place, :, : head.inputs].copy(), stacked[place, :, head.inputs].copy()


def _take_state(state: Mapping[str, Vector], place: int, head: LinearHead) -> dict[str, Vector]:
    """Return one head's part of a stack's optimizer state, under the names that it has alone."""
    own = {}
    for path, values in state.items():
        parts = _take_head(values, place, head) if values.ndim else (values, values)
        for name, part in zip(head.trained_names, parts, strict=True):
            own[name + path.removeprefix(_HEADS)] = part
    return own


def _pad(count: int) -> int:
    return -(-count // BLOCK) * BLOCK

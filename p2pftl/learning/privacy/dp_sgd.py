"""Differentially private stochastic gradient descent (DP-SGD) for any task.

A trained model can reveal its training data. DP-SGD bounds the influence of each privacy unit, a
patient or an image, and hides that influence in noise. One step:

1. samples each unit independently with the same probability (Poisson sampling)
2. computes each unit's gradient separately, so that no layer or loss can mix two units
3. clips each gradient to the L2 norm `clip`
4. adds Gaussian noise with standard deviation `noise * clip` to the sum
5. divides by the expected number of units, since the actual number is private

For example, with clip 1, three patients' gradients with the norms 0.5, 2 and 4 are scaled by 1, 1/2
and 1/4. With 100 patients and a sampling rate of 0.04, the noisy sum is divided by 4.

Frozen layers run on one image at a time (`feature_cache`), and a forward pass leaves no state in
the network (`networks.isolation`).

An empty batch still takes a step, of noise alone. Running statistics get no noise, so they must not
change. `training.max_gradient_norm` clips the noisy gradient, which costs no privacy. The task's
default limit is meant for gradients without noise and is not applied.

See Abadi et al. 2016, https://arxiv.org/abs/1607.00133, and docs/how-to/privacy.md.
"""

import math
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import Vector, gather_ranges
from p2pftl.core.utils.progress import track_items
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.algorithms.hooks import TrainingHooks
from p2pftl.learning.batching import count_batches, iterate_batches
from p2pftl.learning.cached_backbone import count_frozen_groups
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.device_memory import CPU, upload
from p2pftl.learning.interfaces import Batch, TrainingDiverged
from p2pftl.learning.math_settings import use_math
from p2pftl.learning.networks.flat_module import FlatModule, FunctionalCallWrapper
from p2pftl.learning.phase_optimizer import FlatOptimizerState, PhaseOptimizer
from p2pftl.learning.privacy.settings import GaussianMechanism
from p2pftl.learning.training_loop import (
    FlatNetwork,
    Objective,
    TrainingKey,
    TrainingResult,
    use_isolated_random_state,
)
from p2pftl.learning.transfer import Phase, TrainingPlan, Transfer

MAX_STACKED_VALUES = 2**22  # elements of all gradients that vmap computes at once
Unit = Sequence[int]


class NoiseSource:
    """The source of random numbers for DP-SGD's batch sampling and noise.

    Args:
        key: seed, twin and round for reproducible numbers, or None to use `os.urandom`
    """

    def __init__(self, key: tuple[int, str, int] | None) -> None:
        self._read = os.urandom if key is None else make_generator(key[0], "dp", *key[1:]).bytes

    def draw_integers(self, count: int) -> npt.NDArray[np.uint64]:
        """Draw `count` uniform random integers below 2^52."""
        return np.frombuffer(self._read(8 * count), "<u8") >> np.uint64(12)

    def draw_uniform(self, count: int) -> npt.NDArray[np.float64]:
        """Draw `count` uniform random numbers from the open interval (0, 1)."""
        return (self.draw_integers(count).astype(np.float64) + 0.5) / 2.0**52

    def draw_normal(self, count: int, device: torch.device = CPU) -> Tensor:
        """Return [count] standard normal numbers, float64. The host draws only their bits."""
        integers = upload(self.draw_integers(count).view(np.int64), device)
        normal: Tensor = torch.special.ndtri((integers.double() + 0.5) / 2.0**52)
        return normal


def sum_clipped_gradients(gradients: Tensor, clip: float) -> Tensor:
    """Clip each of the gradients [units, n] to L2 norm `clip`, and sum them in float64.

    A non-finite gradient counts as 0, because aborting the training would reveal its unit.
    """
    gradients = gradients.double()
    norms = torch.linalg.vector_norm(gradients, dim=1)
    factors = torch.where(norms.isfinite(), (clip / norms).clamp(max=1.0), 0.0)
    return factors @ gradients.nan_to_num(0.0, 0.0, 0.0)


def exclude_norm_statistics(phase: Phase, network: FlatNetwork) -> Phase:
    """Freeze norm layers' running statistics in a training phase, as DP-SGD cannot protect them."""
    return replace(phase, trained=tuple(n for n in phase.trained if n in network.parameters))


@dataclass
class PrivateTraining:
    """Local training with DP-SGD. Running statistics stay frozen, because they get no noise.

    Attributes:
        network: network to compute with; its parameters are overwritten
        transfer: policy that may add a term to the loss
        key: seed, twin and round
        source: random numbers, which no other training run may use
        hooks: FedProx and the drift correction. They see only noisy gradients and models, so they
            cost no privacy.
    """

    network: FlatNetwork
    objective: Objective
    training_config: TrainingConfig
    transfer: Transfer
    key: TrainingKey
    mechanism: GaussianMechanism
    source: NoiseSource
    hooks: TrainingHooks | None = None
    # Reading a loss would wait for a GPU, which computes while the host prepares the next unit.
    _loss: Tensor | float = field(default=0.0, init=False)
    _samples: int = field(default=0, init=False)
    _steps: int = field(default=0, init=False)
    _epochs: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self._hooks = self.hooks or TrainingHooks.for_network(
            self.network, self.training_config, self.key
        )

    def run(
        self, start: Vector, plan: TrainingPlan, optimizer_state: FlatOptimizerState | None = None
    ) -> TrainingResult:
        """Train with DP-SGD from the parameters `start`. See `train_network` for the arguments.

        Raises:
            TrainingDiverged: E340 if the parameters are not finite
            ScenarioError: E167 if the network changed values that no noise covers
        """
        network = self.network
        keeps_state = not self.training_config.reset_optimizer
        network.load(start)
        phase = exclude_norm_statistics(plan.phase, network)
        anchor = {name: network.parameters[name].detach().clone() for name in phase.trained}
        state = optimizer_state if optimizer_state and keeps_state else {}
        try:
            seed = int(self.source.draw_integers(1)[0])
            with use_math(network.math), use_isolated_random_state(network.device, seed):
                state = self._run_phase(phase, start, anchor, state)
        finally:
            network.set_trainable(())
        vector = network.to_vector()
        trained = tuple(name for name in network.layout.names if name in anchor)
        self._check_vector(vector, start, trained)
        loss = float(self._loss) / max(self._samples, 1)
        return TrainingResult(
            vector, loss, self._samples, self._steps, trained, state if keeps_state else None
        )

    def iterate_steps(
        self, phase: Phase, optimizer: PhaseOptimizer, anchor: Mapping[str, Tensor]
    ) -> Iterator[None]:
        """Run the DP-SGD steps of a phase, yielding after each step.

        The network and the objective must be ready for the phase.

        Args:
            phase: a phase without norm statistics, see `exclude_norm_statistics`
            anchor: trained parameters by name, as they were when training began
        """
        network = self.network
        objective = self.objective
        mechanism = self.mechanism
        parameters = {name: network.parameters[name] for name in phase.trained}
        gradients = PrivacyUnitGradients(
            network, objective, parameters, self.training_config.batch, self.source
        )
        clip = mechanism.privacy.clip
        rate = mechanism.sampling_rate
        units = mechanism.units
        # The ordinary batches only set the number of steps. The units are Poisson-sampled.
        batches = list(iterate_batches(len(objective), self.training_config, phase))
        for _, rows in track_items("training steps", batches):
            if rows.start == 0:
                objective.begin_epoch(self._epochs)
                self._epochs += 1
            chosen = [units[k] for k in np.flatnonzero(self.source.draw_uniform(len(units)) < rate)]
            # Start from the noise, and add the clipped gradients.
            total = self.source.draw_normal(gradients.size, network.device)
            total *= mechanism.noise * clip
            for stack, loss in gradients.iterate_gradient_chunks(chosen):
                total += sum_clipped_gradients(stack, clip)
                self._loss += loss
            self._set_gradient(total / (rate * len(units)), parameters, anchor)
            self._hooks.call_hook("before_step")
            optimizer.step()
            self._hooks.call_hook("after_step")
            self._samples += sum(map(len, chosen))
            self._steps += 1
            yield

    def _run_phase(
        self, phase: Phase, start: Vector, anchor: Mapping[str, Tensor], state: FlatOptimizerState
    ) -> FlatOptimizerState:
        network = self.network
        optimizer = PhaseOptimizer(network, phase, self.training_config, state)
        network.set_trainable(phase.trained)
        self.objective.begin_phase(phase, count_frozen_groups(network.layout, phase.trained))
        steps = count_batches(len(self.objective), self.training_config, phase)
        with self._hooks.attach_to_training(start, phase.trained, steps, objective=None):
            for _ in self.iterate_steps(phase, optimizer, anchor):
                pass
        return optimizer.collect_state()

    def _set_gradient(
        self, gradient: Tensor, parameters: dict[str, nn.Parameter], anchor: Mapping[str, Tensor]
    ) -> None:
        """Set the gradient to the noisy gradient plus that of the regularisation terms."""
        values = torch.cat([parameter.flatten() for parameter in parameters.values()])
        surrogate = values @ gradient.to(values)  # a task loss that has exactly this gradient
        self.network.grad.zero_()
        loss = self.transfer.loss(surrogate, parameters, {n: anchor[n] for n in parameters})
        loss.backward()  # type: ignore[no-untyped-call]

    def _check_vector(self, vector: Vector, start: Vector, trained: Sequence[str]) -> None:
        _, twin, round = self.key
        layout = self.network.layout
        rate = self.training_config.lr
        fixed = layout.ranges(set(layout.names) - set(trained))
        if gather_ranges(vector, fixed).tobytes() != gather_ranges(start, fixed).tobytes():
            raise ScenarioError(
                codes.DP_UNSUPPORTED_NETWORK,
                "a buffer or frozen parameter changed during training, which DP-SGD cannot protect",
                where="privacy",
                fix="do not change the network's tensors in a loss, an augmentation or a task",
            )
        if not np.isfinite(vector).all():
            problem = f"{twin}, round {round}: the weights are not finite at learning rate {rate:g}"
            raise TrainingDiverged(
                codes.TRAINING_DIVERGED,
                problem,
                fix=f"lower the learning rate, for example to {rate / 10:g}",
            )


class PrivacyUnitGradients:
    """Computes a separate gradient for each privacy unit (a patient or an image).

    Args:
        objective: batches and loss of the task, ready for the phase
        batch: maximum number of images per forward pass
        source: random numbers for the augmentation

    Attributes:
        size: number of trained elements
        uses_vmap: whether units are batched with vmap. It becomes False if vmap fails.
    """

    def __init__(
        self,
        network: FlatNetwork,
        objective: Objective,
        parameters: dict[str, nn.Parameter],
        batch: int,
        source: NoiseSource,
    ) -> None:
        self._network = network
        self._objective = objective
        self._parameters = parameters
        self._batch = batch
        self._source = source
        self.size = sum(parameter.numel() for parameter in parameters.values())
        self.uses_vmap = isinstance(network, FlatModule)
        self._isolate_state = (
            network.isolate_state if isinstance(network, FlatModule) else nullcontext
        )

    def iterate_gradient_chunks(self, units: Sequence[Unit]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield chunks of per-patient or per-image gradients, with each chunk's total loss."""
        # vmap can batch only units with the same number of images.
        by_size: defaultdict[int, list[Unit]] = defaultdict(list)
        for unit in units:
            by_size[len(unit)].append(unit)
        for images, alike in by_size.items():
            count = max(1, min(self._batch // images, MAX_STACKED_VALUES // self.size))
            for first in range(0, len(alike), count):
                group = alike[first : first + count]
                stacked = self._try_vmap(group) if self.uses_vmap and len(group) > 1 else None
                yield from [stacked] if stacked else map(self._compute_alone, group)

    def _make_batch(self, rows: Unit) -> Batch:
        # The number of the step would let the augmentation of one unit depend on the others.
        return self._objective.make_batch(np.array(rows), int(self._source.draw_integers(1)[0]))

    def _compute_loss(self, batch: Batch) -> Tensor:
        return self._objective.compute_loss(self._objective.compute_outputs(batch), batch.targets)

    def _compute_alone(self, unit: Unit) -> tuple[Tensor, Tensor]:
        parameters = list(self._parameters.values())
        gradient = torch.zeros(self.size, device=self._network.device)
        total = gradient.new_zeros((), dtype=torch.float64)
        for part in np.array_split(unit, math.ceil(len(unit) / self._batch)):
            batch = self._make_batch(part.tolist())
            with self._isolate_state():  # with checkpointing, the backward pass runs layers again
                loss = self._compute_loss(batch) * len(part)
                total += loss.detach().sum()
                if loss.requires_grad:
                    parts = torch.autograd.grad(loss, parameters, materialize_grads=True)
                    gradient += torch.cat([part.flatten() for part in parts])
        return gradient[None] / len(unit), total

    def _try_vmap(self, units: Sequence[Unit]) -> tuple[Tensor, Tensor] | None:
        """Compute the gradients of equally sized units with vmap, or return None if that fails."""
        assert isinstance(self._network, FlatModule)
        batches = [self._make_batch(unit) for unit in units]
        module = FunctionalCallWrapper(self._network.module, self._compute_loss)

        def compute_loss(values: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
            batch = Batch(inputs, targets, batches[0].depth)
            loss: Tensor = torch.func.functional_call(module, values, (batch,))
            return loss

        values = {f"network.{name}": value.detach() for name, value in self._parameters.items()}
        compute_all = torch.func.vmap(
            torch.func.grad_and_value(compute_loss), (None, 0, 0), randomness="different"
        )
        try:
            with self._isolate_state():
                gradients, losses = compute_all(
                    values,
                    torch.stack([batch.inputs for batch in batches]),
                    torch.stack([batch.targets for batch in batches]),
                )
            # A network that keeps parameters elsewhere than in its modules used the originals.
            self.uses_vmap = not losses.requires_grad
        except Exception:  # a real error in the task is raised again without vmap
            self.uses_vmap = False
        if not self.uses_vmap:
            return None
        stack = torch.cat([gradient.flatten(1) for gradient in gradients.values()], 1)
        return stack, losses.sum().double() * len(units[0])

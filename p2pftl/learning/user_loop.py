"""Call the user's own functions for training and evaluation.

Each call gets a new copy of the network with the twin's parameters, and seeded random numbers. The
twins of a process therefore cannot affect each other, whatever the function does to the network.
The only values that last from one round to the next are the parameters, and the state that the
function passes to `TrainingRound.keep`. Both are in a twin's checkpoint, so a run gives the same
result in one process, on Ray, and after a crash or a resume.
"""

from __future__ import annotations

import copy
import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, default_collate

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import Vector
from p2pftl.core.plugins.user_errors import explain_user_errors
from p2pftl.core.utils.progress import track_items
from p2pftl.core.utils.rng import derive_seed
from p2pftl.data.cohort import Cohort
from p2pftl.data.datasets.cohort import DatasetCohort
from p2pftl.data.datasets.generators import GLOBAL_GENERATORS, use_seed
from p2pftl.learning.batching import iterate_batches, samples_seen
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import OptimizerState, TrainingDiverged
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.training_loop import TrainingKey, TrainingResult, use_isolated_random_state
from p2pftl.learning.training_round import FUNCTION_KEY, TrainingRound
from p2pftl.learning.transfer import TrainingPlan


def train_with_function(
    model: FlatModule,
    start: Vector,
    cohort: Cohort,
    training_config: TrainingConfig,
    plan: TrainingPlan,
    key: TrainingKey,
    state: OptimizerState | None,
) -> TrainingResult:
    """Train for one round with `training_config.function`, from the parameters `start`.

    Parameters that `plan` does not train are returned unchanged.

    Args:
        state: the `optimizer_state` of the previous result, or None in the first round

    Raises:
        ScenarioError: E140 if the function fails
        TrainingDiverged: E340 if the loss or the parameters are not finite
    """
    assert training_config.function is not None
    seed, twin, number = key
    trained = plan.phase.trained
    batches = [rows for _, rows in iterate_batches(len(cohort), training_config, plan.phase)]
    dataset, collate_fn = _get_dataset(model, cohort)
    sampler = _ShuffledBatches(len(cohort), batches, training_config.batch)
    loader = _RoundLoader(dataset, batch_sampler=sampler, collate_fn=collate_fn)
    with _isolate(model, cohort, derive_seed(seed, "train", twin, number), FUNCTION_KEY):
        network = _copy_network(model, start, trained)
        round = TrainingRound(key, training_config.lr, network, state or {})
        loss = _read_loss(training_config.function.import_function()(network, loader, round))
        state = round.finish()
        _check_constants(model, network)
        tensors = dict(network.named_parameters()) | dict(network.named_buffers())
        changed = {name: tensors[name].detach().float().cpu().numpy() for name in trained}
        vector = model.layout.flatten(model.layout.unflatten(start) | changed)
    if not (math.isfinite(loss or 0.0) and np.isfinite(vector).all()):
        problem = f"{twin}, round {number}: training diverged (loss or weights are not finite)"
        raise TrainingDiverged(codes.TRAINING_DIVERGED, problem, fix="lower the learning rate")
    samples = samples_seen(training_config, plan, len(cohort))
    return TrainingResult(vector, loss, samples, len(batches), trained, state)


def evaluate_with_function(
    function: Callable[[nn.Module, DataLoader[Any]], object],
    model: FlatModule,
    vector: Vector,
    cohort: Cohort,
    batch: int,
) -> object:
    """Return the result of `function(network, loader)` for the parameters `vector`.

    The network is in evaluation mode, gradients are off, and the loader keeps the items' order.

    Raises:
        ScenarioError: E140 if the function fails
    """
    with _isolate(model, cohort, 0, "task.evaluate"), torch.no_grad():
        network = _copy_network(model, vector, ())
        dataset, collate_fn = _get_dataset(model, cohort)
        return function(network, DataLoader(dataset, batch, collate_fn=collate_fn))


@contextmanager
def _isolate(model: FlatModule, cohort: Cohort, seed: int, where: str) -> Iterator[None]:
    """Seed all generators for a call of the user's function, and explain its exceptions."""
    generators = cohort.generators if isinstance(cohort, DatasetCohort) else GLOBAL_GENERATORS
    with (
        explain_user_errors(where),
        use_isolated_random_state(model.device, seed),
        use_seed(seed, generators),
    ):
        yield


def _copy_network(model: FlatModule, vector: Vector, trained: Sequence[str]) -> nn.Module:
    """Return a copy of the module in which only the tensors `trained` can change."""
    model.load(vector)
    model.set_trainable(trained)
    # Each module has a dozen empty tables of hooks, which would take most of the time to copy.
    members = [member for layer in model.module.modules() for member in vars(layer).values()]
    empty = [one for one in members if type(one) in (OrderedDict, dict, set) and not one]
    network = copy.deepcopy(model.module, {id(one): type(one)() for one in empty})
    model.freeze()
    model.number_types.restore(network)
    # After `network.train()`, a frozen BatchNorm would use the statistics of each batch.
    for path, layer in network.named_modules():
        has_statistics = getattr(layer, "running_mean", None) is not None
        if trained and has_statistics and f"{path}.running_mean" not in trained:
            layer.register_forward_pre_hook(_use_running_statistics)
    return network


def _use_running_statistics(layer: nn.Module, inputs: object) -> None:
    layer.eval()


def _check_constants(model: FlatModule, network: nn.Module) -> None:
    """Raise E140 if training has changed a tensor that a twin does not store, such as an EMA."""
    state = network.state_dict()
    for name, constant in model.list_constants().items():
        if not torch.equal(state[name].to(constant), constant):
            problem = f"the function changes {name}, which is frozen, so the change would be lost"
            fix = "build it with requires_grad=True, and use a transfer policy that trains it"
            raise ScenarioError(codes.USER_CODE_FAILED, problem, where=FUNCTION_KEY, fix=fix)


def _read_loss(result: Any) -> float | None:
    if result is None:
        return None
    if isinstance(result, float | int | np.floating | Tensor):
        return float(torch.as_tensor(result, dtype=torch.float64).detach())
    problem = f"the function returns a {type(result).__name__}"
    fix = "change the given network in place, and return the mean loss or nothing"
    raise ScenarioError(codes.USER_CODE_FAILED, problem, where=FUNCTION_KEY, fix=fix)


@dataclass(frozen=True)
class _ShuffledBatches:
    """A batch sampler for the epochs or steps of one round, which shuffles before each epoch."""

    count: int
    batches: Sequence[slice]
    batch_size: int

    def __len__(self) -> int:
        return len(self.batches)

    def __iter__(self) -> Iterator[list[int]]:
        for rows in track_items("training steps", self.batches):
            if rows.start == 0:
                order = torch.randperm(self.count).tolist()
            yield order[rows]


class _RoundLoader(DataLoader[Any]):
    """A loader with a batch sampler that still tells its `batch_size`, as training code expects."""

    batch_sampler: _ShuffledBatches

    @property
    def batch_size(self) -> int:
        return self.batch_sampler.batch_size

    @batch_size.setter
    def batch_size(self, size: int | None) -> None:
        """Ignore the None that `DataLoader` assigns."""


@dataclass(frozen=True)
class _ReadImages(Dataset[tuple[Tensor, Tensor]]):
    """Images from p2pftl's own readers, as items of a network input and its label or targets."""

    cohort: Cohort
    model: FlatModule

    def __len__(self) -> int:
        return len(self.cohort)

    def __getitem__(self, row: int) -> tuple[Tensor, Tensor]:
        inputs = self.model.prepare_input(torch.from_numpy(self.cohort.images([row])))
        targets = self.cohort.targets if self.cohort.target_names else self.cohort.labels
        target = torch.as_tensor(targets[row])
        return inputs[0].cpu(), target.float() if target.is_floating_point() else target


def _get_dataset(model: FlatModule, cohort: Cohort) -> tuple[Dataset[Any], Any]:
    """Return the items of a cohort as a dataset, and the function that collates them."""
    if isinstance(cohort, DatasetCohort):
        return cohort.dataset, cohort.collate_fn
    return _ReadImages(cohort, model), default_collate

"""Call the user's own functions for training and evaluation.

Each call gets a clean copy of the network with the twin's parameters, and seeded random numbers.
The twins of a process therefore cannot affect each other, whatever a function does to the network.
The only values that last from one round to the next are the parameters, and the state that the
function passes to `TrainingRound.keep`. Both are in a twin's checkpoint, so a run gives the same
result in one process, on Ray, and after a crash or a resume.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, default_collate

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import Vector
from p2pftl.core.plugins.user_errors import explain_user_errors
from p2pftl.core.utils.progress import Activity, track_activity
from p2pftl.core.utils.rng import derive_seed
from p2pftl.data.cohort import Cohort
from p2pftl.data.datasets.arguments import LoaderSettings
from p2pftl.data.datasets.cohort import DatasetCohort
from p2pftl.data.datasets.generators import GLOBAL_GENERATORS, use_seed
from p2pftl.learning.batching import iterate_batches, split_as_loader
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.device_memory import download_vector
from p2pftl.learning.interfaces import OptimizerState, TrainingDiverged
from p2pftl.learning.networks.change_detection import NetworkOutline
from p2pftl.learning.networks.copying import copy_module
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.number_types import Remainders
from p2pftl.learning.training_loop import TrainingKey, TrainingResult, use_isolated_random_state
from p2pftl.learning.training_round import FUNCTION_KEY, TrainingRound
from p2pftl.learning.transfer import TrainingPlan

MAX_NAME_LENGTH = 64
_EVALUATE_KEY = "task.evaluate"
REMAINDERS = "float64 remainders"  # key of a twin's state; see `NumberTypes.measure_remainders`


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
    steps = iterate_batches(len(cohort), training_config, plan.phase, number)
    batches = [rows for _, rows in steps]
    settings = LoaderSettings(training_config.batch, shuffle=True)
    if training_config.loader:
        settings = replace(training_config.loader, batch_size=training_config.batch)
    dataset, collate_fn = _get_training_dataset(model, cohort)
    with _isolate(
        model, cohort, derive_seed(seed, "train", twin, number), FUNCTION_KEY
    ) as activity:
        sampler = _Batches(len(cohort), batches, settings, activity)
        loader = _RoundLoader(dataset, batch_sampler=sampler, collate_fn=collate_fn)
        network = _copy_network(model, start, trained, (state or {}).get(REMAINDERS))
        round = TrainingRound(key, training_config.lr, network, state or {})
        numbers = _read_numbers(training_config.function.import_function()(network, loader, round))
        state = round.finish()
        _check_constants(model, network)
        values = _collect_values(model, network, trained)
    if remainders := model.number_types.measure_remainders(network, trained):
        state = {**state, REMAINDERS: remainders}
        if number + 1 == training_config.rounds:
            model.number_types.check_rounding(network, remainders)
    loss = numbers.pop("loss", None)
    if not all(map(math.isfinite, [loss or 0.0, *torch.stack(values.aminmax()).tolist()])):
        problem = f"{twin}, round {number}: training diverged (loss or weights are not finite)"
        raise TrainingDiverged(codes.TRAINING_DIVERGED, problem, fix="lower the learning rate")
    samples = sum(rows.stop - rows.start for rows in batches)
    vector = download_vector(values)
    return TrainingResult(vector, loss, samples, len(batches), trained, state, numbers)


@dataclass(frozen=True)
class EvaluationSet:
    """The items for one call of the user's function `evaluate`, which are those of one site.

    Attributes:
        key: names these items in every cohort and process of a run. Empty if they have no such
            name, or if their random transforms may depend on the rest of the cohort.
    """

    dataset: Any
    collate_fn: Any
    settings: LoaderSettings
    key: tuple[object, ...] = ()


def evaluate_with_function[T](
    function: Callable[[nn.Module, DataLoader[Any]], T],
    model: FlatModule,
    vector: Vector,
    cohort: Cohort,
    sites: Sequence[EvaluationSet],
) -> list[T]:
    """Return the result of `function(network, loader)` for each site's items of a cohort.

    The network has the parameters `vector`, and is in evaluation mode. Gradients are off, and the
    loader keeps the items' order. The sites share one copy of the network. If the function changes
    it, each site is scored with a copy of its own instead, so that no site affects another.

    Raises:
        ScenarioError: E140 if the function fails
    """

    def copy_network() -> nn.Module:
        with explain_user_errors(_EVALUATE_KEY):
            return _copy_network(model, vector, ())

    if len(sites) > 1 and not model.is_changed_by_scoring:
        network = copy_network()
        outline = NetworkOutline(network)
        try:
            results = [_evaluate_site(function, model, network, cohort, items) for items in sites]
        except ScenarioError:
            if outline.is_unchanged(network, model.module):
                raise
        else:
            if outline.is_unchanged(network, model.module):
                return results
        model.is_changed_by_scoring = True
    return [_evaluate_site(function, model, copy_network(), cohort, items) for items in sites]


def _evaluate_site[T](
    function: Callable[[nn.Module, DataLoader[Any]], T],
    model: FlatModule,
    network: nn.Module,
    cohort: Cohort,
    items: EvaluationSet,
) -> T:
    count = len(items.dataset)
    settings = replace(items.settings, shuffle=False)
    batches = split_as_loader(count, settings.batch_size, drop_last=settings.drop_last)
    with _isolate(model, cohort, 0, _EVALUATE_KEY) as activity, torch.no_grad():
        sampler = _Batches(count, batches, settings, activity)
        loader = _RoundLoader(items.dataset, batch_sampler=sampler, collate_fn=items.collate_fn)
        return function(network, loader)


@contextmanager
def _isolate(model: FlatModule, cohort: Cohort, seed: int, where: str) -> Iterator[Activity]:
    """Seed all generators for a call of the user's function, watch it, and explain its errors."""
    generators = cohort.generators if isinstance(cohort, DatasetCohort) else GLOBAL_GENERATORS
    with (
        explain_user_errors(where),
        use_isolated_random_state(model.device, seed),
        use_seed(seed, generators),
        track_activity(where, is_watched=True) as activity,
    ):
        yield activity


def _copy_network(
    model: FlatModule, vector: Vector, trained: Sequence[str], remainders: Remainders | None = None
) -> nn.Module:
    """Return a copy of the module in which only the tensors `trained` can change."""
    model.load(vector, keep=not trained)
    model.set_trainable(trained)
    network = copy_module(model.module, map(model.module.get_buffer, model.statistics))
    model.freeze()
    model.number_types.restore(network, remainders)
    # After `network.train()`, a frozen BatchNorm would use the statistics of each batch.
    for path, layer in network.named_modules():
        has_statistics = getattr(layer, "running_mean", None) is not None
        if trained and has_statistics and f"{path}.running_mean" not in trained:
            layer.register_forward_pre_hook(_use_running_statistics)
    return network


@torch.no_grad()
def _collect_values(model: FlatModule, network: nn.Module, trained: Sequence[str]) -> Tensor:
    """Return the loaded model as a flat tensor, with the tensors `trained` of its copy."""
    tensors = dict(network.named_parameters()) | dict(network.named_buffers())
    views = model.split_into_tensors(model.flat)
    for name in trained:
        views[name].copy_(tensors[name].reshape(views[name].shape))
    return model.flat


def _use_running_statistics(layer: nn.Module, inputs: object) -> None:
    layer.eval()


def _check_constants(model: FlatModule, network: nn.Module) -> None:
    """Raise E140 if training has changed a tensor that a twin does not store, such as an EMA."""
    state = network.state_dict()
    for name, constant in model.list_constants().items():
        if not torch.equal(state[name].to(constant), constant):
            problem = f"the function changes {name}, which is frozen, so the change would be lost"
            fix = "build it with requires_grad=True, and use a transfer policy that trains it"
            if name in dict(network.named_buffers()):
                fix = "twins share all buffers with your own `evaluate` and transfer: full"
            raise ScenarioError(codes.USER_CODE_FAILED, problem, where=FUNCTION_KEY, fix=fix)


def _read_numbers(result: Any) -> dict[str, float]:
    """Return the named numbers that `train` has returned. A single number is the loss."""
    numbers = {}
    for name, value in (result if isinstance(result, Mapping) else {"loss": result}).items():
        is_number = isinstance(value, float | int | np.number | np.ndarray | Tensor)
        is_named = isinstance(name, str) and len(name) <= MAX_NAME_LENGTH and name.isprintable()
        if is_named and is_number and math.prod(np.shape(value)) == 1:
            numbers[name] = float(value.item() if hasattr(value, "item") else value)
        elif value is not None:
            problem = f"the function returns a {type(value).__name__} instead of a named number"
            fix = (
                "change the given network in place, and return nothing, the mean loss, or a"
                " dictionary of numbers, such as {'loss': 0.4, 'epsilon': 2.1}"
            )
            raise ScenarioError(codes.USER_CODE_FAILED, problem, where=FUNCTION_KEY, fix=fix)
    return numbers


@dataclass(frozen=True)
class _Batches:
    """A batch sampler for the epochs or steps of one round, or for one evaluation.

    Attributes:
        count: number of items
        activity: counts the batches that the function has taken
    """

    count: int
    batches: Sequence[slice]
    settings: LoaderSettings
    activity: Activity

    def __len__(self) -> int:
        return len(self.batches)

    def __iter__(self) -> Iterator[list[int]]:
        order = list(range(self.count))
        for done, rows in enumerate(self.batches):
            self.activity.update(done, len(self.batches))
            if rows.start == 0 and self.settings.shuffle:
                order = torch.randperm(self.count).tolist()
            yield order[rows]
        self.activity.update(len(self.batches), len(self.batches))


class _RoundLoader(DataLoader[Any]):
    """A loader with a batch sampler that still tells its settings, as training code expects."""

    batch_sampler: _Batches

    @property
    def batch_size(self) -> int:
        return self.batch_sampler.settings.batch_size

    @batch_size.setter
    def batch_size(self, size: int | None) -> None:
        """Ignore the None that `DataLoader` assigns."""

    @property
    def drop_last(self) -> bool:
        return self.batch_sampler.settings.drop_last

    @drop_last.setter
    def drop_last(self, value: bool) -> None:
        """Ignore the False that `DataLoader` assigns."""


@dataclass(frozen=True)
class _ReadImages(Dataset[tuple[Tensor, Tensor]]):
    """Images from p2pftl's own readers, as items of a network input and its label or targets.

    Attributes:
        preprocess: a copy of the network's input layers on the CPU, so that no item waits for a GPU
    """

    cohort: Cohort
    preprocess: nn.Module

    @classmethod
    def for_model(cls, cohort: Cohort, model: FlatModule) -> _ReadImages:
        return cls(cohort, copy_module(model.preprocess or nn.Identity()).cpu())

    def __len__(self) -> int:
        return len(self.cohort)

    def __getitem__(self, row: int) -> tuple[Tensor, Tensor]:
        inputs = self.preprocess(torch.from_numpy(self.cohort.images([row])))
        targets = self.cohort.targets if self.cohort.target_names else self.cohort.labels
        target = torch.as_tensor(targets[row])
        return inputs[0], target.float() if target.is_floating_point() else target


def _get_training_dataset(model: FlatModule, cohort: Cohort) -> tuple[Dataset[Any], Any]:
    """Return the items of a cohort as a dataset, and the function that collates them."""
    if not isinstance(cohort, DatasetCohort):
        return _ReadImages.for_model(cohort, model), default_collate
    parts = [dataset for _, dataset in cohort.split_by_source()]
    return parts[0] if len(parts) == 1 else cohort.dataset, cohort.collate_fn


def list_evaluation_sets(model: FlatModule, cohort: Cohort, batch: int) -> Iterator[EvaluationSet]:
    """Yield each site's items of a cohort.

    Args:
        batch: the batch size for items that were not given in a `DataLoader`
    """
    if not isinstance(cohort, DatasetCohort):
        images = _ReadImages.for_model(cohort, model)
        yield EvaluationSet(images, default_collate, LoaderSettings(batch))
        return
    for source, dataset in cohort.split_by_source():
        settings = source.loader or LoaderSettings(batch)
        is_whole = len(dataset) == len(source.dataset)
        if source.argument == "data" or not is_whole:
            # `drop_last` was meant for other items than those that p2pftl has held out.
            settings = LoaderSettings(batch if source.argument == "data" else settings.batch_size)
        key = (source.name,) if is_whole else (source.name, *dataset.indices)
        yield EvaluationSet(dataset, source.collate_fn, settings, () if cohort.is_random else key)

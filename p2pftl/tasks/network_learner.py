"""Training and scoring of the network of a task, with one twin's data."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pftl import codes
from p2pftl.errors import P2pftlError, ScenarioError
from p2pftl.learning.augmentation import call_augmentation
from p2pftl.learning.batching import split_into_batches
from p2pftl.learning.config import CustomModelSpec, Recipe
from p2pftl.learning.distillation.interfaces import DistillationPolicy, Student
from p2pftl.learning.distillation.losses import train_with_teachers
from p2pftl.learning.head_cache import HeadCache
from p2pftl.learning.interfaces import (
    Batch,
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
)
from p2pftl.learning.networks.custom_model import build_task_network, load_module_weights
from p2pftl.learning.networks.deep_supervision import compute_mean_loss
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.precision import choose_device
from p2pftl.learning.training_loop import Objective, RowIndices, TrainingKey, use_own_random_state
from p2pftl.learning.transfer import Phase
from p2pftl.metrics import ImageMetric, compute_metrics
from p2pftl.optional import suggest_install
from p2pftl.params import Vector
from p2pftl.policy_files import MAX_ERROR_LENGTH, OwnFunction, locate_error
from p2pftl.rng import derive_seed, make_generator
from p2pftl.tasks.interfaces import DataShape, NetworkPolicy, TwinSetup, join_names
from p2pftl.tasks.local_task import LocalTask


def build_flat_network(
    policy: NetworkPolicy, data: DataShape, seed: int, device: str = "cpu"
) -> FlatModule:
    """Build the network of a task, or the one that the scenario names.

    Its initial values depend on `seed` alone.

    Raises:
        ScenarioError: E118, E126, E127, E139 or E140, if the network or its weights do not fit
    """
    with (
        _explain_errors(policy),
        use_own_random_state(torch.device("cpu"), derive_seed(seed, "init")),
    ):
        example = policy.make_example(data)
        network = policy.build_network(data)
        if isinstance(data.model, CustomModelSpec):
            flat = build_task_network(data.model, example, network(example), device)
        else:  # lazy layers draw their values when they see the example
            flat = FlatModule(network, [example], device=device)
    if data.model.weights is not None:
        has_own_network = isinstance(data.model, CustomModelSpec)
        load_module_weights(flat, data.model, "" if has_own_network else policy.describe_network())
    return flat


@contextmanager
def _explain_errors(policy: NetworkPolicy) -> Iterator[None]:
    """Turn an exception of a task's own code into one error.

    Raises:
        ScenarioError: E140
    """
    try:
        yield
    except P2pftlError:
        raise
    except Exception as error:
        text = " ".join(str(error).split())[:MAX_ERROR_LENGTH]
        raise ScenarioError(
            codes.USER_CODE_FAILED,
            f"its network cannot be built or used: {type(error).__name__} at"
            f" {locate_error(error)}: {text}",
            where=f"task.use = {type(policy).__name__}",
            fix=suggest_install(error) or "the network must take what `make_example` returns",
        ) from None


def build_learner(policy: NetworkPolicy, setup: TwinSetup) -> NetworkLearner:
    """Return what one twin learns; the twins of a process share one network."""
    network = setup.make_once(
        "model",
        lambda: build_flat_network(policy, setup.data, setup.seed, choose_device(setup.compute)),
    )
    peer_network = None
    if setup.knowledge is not None:
        peer_network = setup.make_once(
            "peer model",
            lambda: build_flat_network(policy, setup.data, setup.seed, str(network.device)),
        )
    head_cache = None
    if policy.repeats_inputs:
        head_cache = setup.make_once(
            "features",
            lambda: HeadCache(network, policy.make_example(setup.data), setup.feature_cache),
        )
    return NetworkLearner(
        setup.name,
        network,
        setup.make_once("start", network.to_vector),
        setup.cohorts,
        setup.recipe,
        setup.transfer,
        setup.seed,
        policy,
        setup.preview_path,
        setup.last_round,
        setup.extra_metrics,
        setup.knowledge,
        peer_network,
        head_cache,
    )


@dataclass(frozen=True)
class NetworkLearner(LocalTask):
    """Trains and scores the network of a task on a twin's own data.

    Attributes:
        preview_path: file for a picture of results in test data, None for no picture
        last_round: round whose test draws the picture
        extra_metrics: additional metrics by key
        knowledge: how the twin learns from received models; needs `peer_network`
        peer_network: second network, for a received model; shared too
        head_cache: what the body makes of an input while only the head is trained; shared too
    """

    model: FlatModule
    policy: NetworkPolicy
    preview_path: Path | None = None
    last_round: int = 0
    extra_metrics: Mapping[str, ImageMetric] = field(default_factory=dict)
    knowledge: DistillationPolicy | None = None
    peer_network: FlatModule | None = None
    head_cache: HeadCache | None = None

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train on the current data, and learn from `teachers` as the knowledge policy says.

        Raises:
            TrainingDiverged: E340 if the loss or the parameters are not finite
            DataError: E304 if there are no training data
        """
        if not teachers or self.knowledge is None or self.peer_network is None:
            return super().train_locally(vector, round, data, optimizer_state)
        student = NetworkStudent(
            self.model,
            self.peer_network,
            vector,
            self.cohort("train", data),
            self.recipe.at_round(round),
            (self.seed, self.name, round),
            policy=self.policy,
        )
        plan = self.training_plan(round, data)
        return self.summarise_training(
            train_with_teachers(
                student, teachers, self.knowledge, plan, self.transfer, optimizer_state
            )
        )

    def make_objective(self, cohort: Any, recipe: Recipe, key: TrainingKey) -> NetworkObjective:
        is_augmented = recipe.shift or recipe.flip or recipe.augment  # no input comes twice
        cache = None if is_augmented else self.head_cache
        return NetworkObjective(self.model, self.policy, cohort, recipe, key, cache)

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the metrics of the task; empty if the split has no data.

        Raises:
            ScenarioError: E140 if the task does not return its leading metric
        """
        cohort = self.cohort(split, data)
        if not len(cohort):
            return {}
        self.model.load(vector)
        phases = self.training_plan(round, data).phases
        trained = (name for phase in phases for name in phase.trained)
        predict = partial(self.predict, cache=_prepare_cache(self.head_cache, trained))
        scores: dict[str, Any] = _convert_to_numbers(self.policy.score(predict, cohort))
        lead = self.policy.metrics.leading
        if lead.key not in scores and (lead.on_validation or split == "test"):
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                f"`score` returns {join_names(scores) or 'nothing'}, but `metrics` has {lead.key}",
                where=f"task.use = {type(self.policy).__name__}",
                fix="use the same names",
            )
        if self.extra_metrics:
            truth, answers = self.policy.list_answers(predict, cohort)
            scores |= compute_metrics(self.extra_metrics, truth, answers)
        if self.preview_path is not None and split == "test" and round == self.last_round:
            self.policy.draw_results(predict, cohort, self.preview_path)
        return scores

    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Return the output of the model `vector` for a batch of inputs, as `score` gets it."""
        self.model.load(vector)
        self.model.freeze()
        return [self.predict(images)]

    def predict(self, inputs: Tensor, cache: HeadCache | None = None) -> Tensor:
        """Return the output of the network for a batch of inputs, on the CPU."""
        with torch.inference_mode():
            if cache is not None:
                return cache.compute_outputs(inputs).cpu()
            outputs: Tensor = self.model.module(self.model.prepare_input(inputs))
            return outputs.cpu()


def _prepare_cache(cache: HeadCache | None, trained: Iterable[str]) -> HeadCache | None:
    """Return the cache if it can stand for the network while `trained` are trained."""
    return cache if cache is not None and cache.prepare(trained) else None


def _convert_to_numbers(scores: Any) -> Any:
    """Return the values of a mapping, and of those in it, as numbers of Python."""
    if isinstance(scores, Mapping):
        return {key: _convert_to_numbers(value) for key, value in scores.items()}
    return scores.item() if isinstance(scores, Tensor | np.generic) else scores


def move_tensors(value: Any, device: torch.device) -> Any:
    """Return `value` with the tensors in it on `device`: in sequences, mappings and dataclasses."""
    if isinstance(value, Tensor):
        return value.to(device)
    if isinstance(value, Mapping):
        return {key: move_tensors(part, device) for key, part in value.items()}
    if type(value) in (tuple, list):
        return type(value)(move_tensors(part, device) for part in value)
    if is_dataclass(value) and not isinstance(value, type):
        parts = {item.name: getattr(value, item.name) for item in fields(value) if item.init}
        return replace(value, **move_tensors(parts, device))
    return value


@dataclass
class NetworkObjective(Objective):
    """Batches and loss of a task, for local training.

    Attributes:
        key: seed, twin and round
        head_cache: cache for phases that train the head alone, None for no cache
    """

    max_gradient_norm = 10.0

    network: FlatModule
    policy: NetworkPolicy
    cohort: Any
    recipe: Recipe
    key: TrainingKey
    head_cache: HeadCache | None = None
    _phase_cache: HeadCache | None = field(default=None, init=False)

    def __len__(self) -> int:
        return len(self.cohort)

    def begin_phase(self, phase: Phase, frozen: int) -> None:
        cache = self.head_cache if frozen == self.network.layout.depth - 1 else None
        self._phase_cache = _prepare_cache(cache, phase.trained)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        seed, twin, round = self.key
        generator = make_generator(seed, "augment", twin, round, step)
        batch = self.policy.make_batch(self.cohort, rows, self.recipe, generator)
        inputs, targets = batch.inputs, batch.targets
        if (augment := self.recipe.augment) is not None:
            inputs, targets = call_augmentation(augment, inputs, targets, self.key, step)
        return Batch(inputs, move_tensors(targets, self.network.device))

    def compute_outputs(self, batch: Batch) -> Tensor:
        if self._phase_cache is not None:
            return self._phase_cache.compute_outputs(batch.inputs)
        inputs = self.network.prepare_input(batch.inputs)
        try:
            outputs: Tensor = self.network.module(inputs)
        except ValueError:
            if len(inputs) > 1:
                raise
            # A single value has no variance; and if one batch is a single image, all are.
            self.network.fix_statistics()
            outputs = self.network.module(inputs)
        return outputs

    def compute_loss(self, outputs: Tensor, targets: Any) -> Tensor:
        loss = self.recipe.loss
        own = loss.load() if isinstance(loss, OwnFunction) else self.policy.compute_loss
        return compute_mean_loss(own, outputs, targets)

    def mark_possible_classes(self, logits: Tensor, targets: Any) -> Tensor:
        return self.policy.mark_possible_classes(logits, targets)


@dataclass(frozen=True, kw_only=True)
class NetworkStudent(Student):
    """The network of a task that learns from others, and its data."""

    policy: NetworkPolicy

    def make_objective(self, network: FlatModule) -> NetworkObjective:
        return NetworkObjective(network, self.policy, self.cohort, self.recipe, self.key)

    def iterate_samples(self) -> Iterator[Batch]:
        """Yield a batch of each part of the training data, not shifted or mirrored."""
        plain, (seed, twin, _) = replace(self.recipe, shift=0, flip=False), self.key
        generator = make_generator(seed, "samples", twin)
        for rows in split_into_batches(len(self.cohort), self.recipe.batch):
            yield self.policy.make_batch(
                self.cohort, np.arange(rows.start, rows.stop), plain, generator
            )

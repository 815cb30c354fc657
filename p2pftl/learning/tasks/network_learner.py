"""Training and scoring of the network of a task, with one twin's data."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, field, fields, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl import __version__
from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, ScenarioError
from p2pftl.core.metrics import ImageMetric, compute_metrics
from p2pftl.core.params import Vector
from p2pftl.core.plugins.fingerprints import compute_fingerprint
from p2pftl.core.plugins.policy_files import MAX_ERROR_LENGTH, get_policy_file, locate_error
from p2pftl.core.utils.optional import suggest_install
from p2pftl.core.utils.rng import derive_seed
from p2pftl.data.cohort import Cohort
from p2pftl.data.datasets.cohort import DatasetCohort
from p2pftl.learning.augmentation import is_sharpening
from p2pftl.learning.cached_backbone import count_frozen_groups, find_cached_backbone
from p2pftl.learning.config import (
    ComputeSettings,
    CustomModelSpec,
    FeatureCache,
    ModelSpec,
    PretrainedSpec,
    TrainingConfig,
    find_feature_folder,
)
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.distillation.interfaces import DistillationPolicy, Student
from p2pftl.learning.distillation.losses import compute_embeddings, train_with_distillation
from p2pftl.learning.feature_cache import AugmentedView, CachedFeatures
from p2pftl.learning.interfaces import (
    CachedBackbone,
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    RoundWorkload,
    Teacher,
)
from p2pftl.learning.math_settings import FULL_FLOAT32
from p2pftl.learning.metrics import iterate_outputs, join_batches
from p2pftl.learning.networks.build import NetworkBuilder
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.privacy.ledger import ReleaseLedger, SimulatedLedger
from p2pftl.learning.result_cache import FinalPredictor, Predictor, ResultCache, hash_model
from p2pftl.learning.standardisation import MEAN, MIN_SHARE, SHARE, VARIANCE, find_standardised_head
from p2pftl.learning.tasks.bag_objective import BagObjective
from p2pftl.learning.tasks.interfaces import (
    NETWORK_KEY,
    DataShape,
    NetworkPolicy,
    TaskPolicy,
    TwinSetup,
    join_names,
)
from p2pftl.learning.tasks.learner import Learner
from p2pftl.learning.tasks.network_objective import NetworkObjective
from p2pftl.learning.training_loop import (
    TrainingKey,
    use_isolated_random_state,
)
from p2pftl.learning.transfer import TrainingPlan

NO_CACHE = FeatureCache(cache=False)


def build_flat_network(
    policy: NetworkPolicy, data: DataShape, seed: int, compute: ComputeSettings
) -> FlatModule:
    """Build the network of a task, or the one that the scenario names.

    Its initial values depend on `seed` alone.

    Raises:
        ScenarioError: E118, E126, E127, E139 or E140, if the network or its weights do not fit
    """
    with (
        _explain_errors(policy),
        use_isolated_random_state(torch.device("cpu"), derive_seed(seed, "init")),
    ):
        example = policy.make_example(data)
        builder = NetworkBuilder(data.model, example, compute, data.transfer, policy.needs_logits)
        network = policy.build_network(data)
        if isinstance(policy, TaskPolicy) and policy.builds_on_backbone(data.model):
            if not data.model.head:  # the backbone has its weights already
                builder = replace(builder, spec=replace(data.model, weights=None))
        elif isinstance(data.model, CustomModelSpec | PretrainedSpec):
            return builder.build_for_task(network(builder.example))
        # Lazy layers draw their values when they see the example.
        return builder.wrap_as_flat_module(network, name=policy.describe_network())


@contextmanager
def _explain_errors(policy: NetworkPolicy) -> Iterator[None]:
    """Convert exceptions from a task's network code into a `ScenarioError`.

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
            f"the task's network cannot be built or used: {type(error).__name__} at"
            f" {locate_error(error)}: {text}",
            where=f"task.use = {type(policy).__name__}",
            fix=suggest_install(error) or "the network must take what `make_example` returns",
            quoted=text,
        ) from None


def list_learner_fields(policy: NetworkPolicy, setup: TwinSetup) -> dict[str, Any]:
    """Return the constructor arguments of one twin's `NetworkLearner`.

    All twins in a process share one network.
    """

    def build() -> FlatModule:
        network = policy.build_flat_network(setup.data, setup.seed, setup.compute)
        network.is_private = setup.is_private
        # Sums over many images are inverted or released, and must agree between unlike machines.
        if setup.is_private or (setup.knowledge and setup.knowledge.has_closed_form_head):
            network.math = FULL_FLOAT32
        return network

    model = setup.make_once(NETWORK_KEY, build)
    has_teachers = setup.knowledge is not None and not isinstance(
        setup.knowledge, ParameterExtension
    )
    folder = find_feature_folder(setup.data.model, setup.feature_cache)
    code = _make_network_cache_key(policy, setup.data.model)
    return {
        "name": setup.name,
        "model": model,
        "start": setup.make_once(f"{NETWORK_KEY} start", model.to_vector),
        "cohorts": setup.cohorts,
        "training_config": setup.training_config,
        "transfer": setup.transfer,
        "seed": setup.seed,
        "policy": policy,
        "features": setup.make_once(
            f"{NETWORK_KEY} features",
            lambda: CachedFeatures(model, setup.feature_cache, folder, code),
        ),
        "knowledge": setup.knowledge,
        "peer_model": (
            setup.make_once(f"{NETWORK_KEY} of peers", lambda: build().share_frozen_tensors(model))
            if has_teachers
            else None
        ),
        "extra_metrics": setup.extra_metrics,
        "preview_path": setup.preview_path,
        "last_round": setup.last_round,
        "ledger": setup.ledger,
        "receive_only": setup.receive_only,
        "results": setup.results,
    }


def _make_network_cache_key(policy: NetworkPolicy, model: ModelSpec) -> str:
    """Return a cache key for the network's code and settings.

    Weights and file paths are excluded.
    """
    network_file = model.file if isinstance(model, CustomModelSpec) else None
    task_file = get_policy_file(type(policy).__module__)
    task_code = task_file.sha256 if task_file else compute_fingerprint(type(policy))
    ignored = {"weights", "head", "sha256", "file", "config_file", "config_sha256", "revision"}
    ignored.add("covariates")  # they bypass the frozen layers
    names = (item.name for item in fields(model) if item.compare and item.name not in ignored)
    settings = [getattr(model, name) for name in names]
    return repr([__version__, settings, network_file and network_file.sha256, task_code])


@dataclass(frozen=True)
class NetworkLearner(Learner):
    """Trains and scores the network of a task on a twin's own data.

    Attributes:
        features: cached outputs of frozen layers, shared by the twins of a process; None: no cache
        knowledge: how the twin learns from received models; needs `peer_model`
        peer_model: second network, for a received model; shared too
        preview_path: file for a preview image of test results, or None for no preview
        ledger: the record of the patients whose statistics the twin has released
        receive_only: whether the twin trains and sends nothing
        results: the test results that twins with identical models share, or None
    """

    model: FlatModule
    _: KW_ONLY
    policy: NetworkPolicy
    features: CachedFeatures | None = None
    knowledge: DistillationPolicy | None = None
    peer_model: FlatModule | None = None
    extra_metrics: Mapping[str, ImageMetric] = field(default_factory=dict)
    preview_path: Path | None = None
    last_round: int = 0
    ledger: ReleaseLedger = field(default_factory=SimulatedLedger)
    receive_only: bool = False
    results: ResultCache | None = None

    @cached_property
    def cache(self) -> CachedFeatures:
        """The feature cache, or a disabled cache if none was given."""
        return self.features or CachedFeatures(self.model, NO_CACHE)

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        workload = super().workload(round, data)
        if self.receive_only:
            return replace(workload, available_samples=0, receive_only=True)
        return workload

    def find_cached_backbone(self, plan: TrainingPlan, data: CurrentData) -> CachedBackbone:
        if not self.policy.repeats_inputs:
            return CachedBackbone()
        cohort = self.cohort("train", data)
        return find_cached_backbone(
            self.layout,
            plan.phase,
            self.training_config,
            max(len(cohort), data.acquired_images),
            has_random_items=isinstance(cohort, DatasetCohort) and cohort.is_random,
        )

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train on the current data, distilling from `teachers` if there is a knowledge policy.

        Raises:
            TrainingDiverged: E340 if the loss or the parameters are not finite
            DataError: E304 if there are no training data
        """
        if not teachers or self.knowledge is None or self.peer_model is None:
            vector = self.update_feature_statistics(vector, round, data)
            return super().train_locally(vector, round, data, optimizer_state)
        student = self.make_student(vector, round, data, self.peer_model)
        plan = self.training_plan(round)
        loss = self.knowledge.build_loss(student, teachers)
        return self.summarise_training(
            train_with_distillation(student, loss, plan, self.transfer, optimizer_state)
        )

    def make_objective(
        self, cohort: Any, training_config: TrainingConfig, key: TrainingKey
    ) -> NetworkObjective:
        return _choose_objective(cohort)(self.cache, self.policy, cohort, training_config, key)

    def make_student(
        self, vector: Vector, round: int, data: CurrentData, peer_model: FlatModule
    ) -> Student:
        """Bundle this twin's model, data and settings as the student for distillation.

        Args:
            peer_model: second network, for another model
        """
        cohort = self.cohort("train", data)
        training_config = self.training_config.at_round(round)
        key = self.seed, self.name, round

        def make_objective(network: FlatModule) -> NetworkObjective:
            if network is self.model:
                return self.make_objective(cohort, training_config, key)
            cache = CachedFeatures(network, NO_CACHE)
            return _choose_objective(cohort)(cache, self.policy, cohort, training_config, key)

        vector = self.update_feature_statistics(vector, round, data)
        return Student(self.model, peer_model, vector, cohort, training_config, key, make_objective)

    def update_feature_statistics(self, vector: Vector, round: int, data: CurrentData) -> Vector:
        """Return the parameters with the head's input mean and variance measured, if missing."""
        head = find_standardised_head(self.layout)
        cohort = self.cohort("train", data)
        if head is None or not len(cohort):
            return vector
        if vector[self.layout.ranges([head + SHARE])[0][0]] > MIN_SHARE:
            return vector
        tensors = self.layout.unflatten(vector)
        # These statistics are sent without noise, so the ledger chooses the patients.
        everyone = np.ones(len(cohort), np.bool_)
        rows = self.ledger.select_images_for_noiseless_sharing(
            cohort, everyone, self.transfer.min_patients
        )
        if rows.sum() < 2:
            return vector
        features = self.embed_images(vector, cohort, round)[rows, : len(tensors[head + MEAN])]
        own = {MEAN: features.mean(0), VARIANCE: features.var(0), SHARE: np.ones(1)}
        return self.layout.flatten(tensors | {head + k: own[k].astype(np.float32) for k in own})

    def count_cacheable_groups(self, round: int) -> int:
        """Count the leading frozen layer groups, or return 0 if caching them would not help."""
        trained = self.training_plan(round).phase.trained
        return count_frozen_groups(self.layout, trained) if self.policy.repeats_inputs else 0

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the metrics of the task; empty if the split has no data.

        Raises:
            ScenarioError: E140 if the task does not return its leading metric
        """
        cohort = self.cohort(split, data)
        if not len(cohort):
            return {}
        compute = partial(self._compute_scores, vector, cohort, split, round)
        scores = self.test_once("scores", vector, cohort, round, compute)
        if self.preview_path is not None and split == "test" and round == self.last_round:
            self.policy.draw_results(self.make_predictor(vector, round), cohort, self.preview_path)
        return scores

    def test_once[T](
        self, kind: str, vector: Vector, cohort: object, round: int, compute: Callable[[], T]
    ) -> T:
        """Return `compute()`, or that kind of result of an identical model on the same test set."""
        if self.results is None:
            return compute()
        # Cached features may be rounded, so a result depends on the layers that are cached.
        depth = self.count_cacheable_groups(round)
        return self.results.test_once((kind, depth), vector, cohort, compute)

    def _compute_scores(
        self, vector: Vector, cohort: Any, split: str, round: int
    ) -> dict[str, Any]:
        predict = self.make_predictor(vector, round)
        scores: dict[str, Any] = _convert_to_numbers(self.policy.score(predict, cohort))
        lead = self.policy.metrics.leading
        if lead.key not in scores and (lead.on_validation or split == "test"):
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                f"the task's `score` returns {join_names(scores) or 'nothing'}, but not its leading"
                f" metric {lead.key}",
                where=f"task.use = {type(self.policy).__name__}",
                fix="use the same names in `score` and `metrics`",
            )
        if self.extra_metrics:
            truth, predictions = self.policy.list_answers(predict, cohort)
            scores |= compute_metrics(self.extra_metrics, truth, predictions)
        return scores

    def make_predictor(self, vector: Vector, round: int) -> Callable[[Tensor], Tensor]:
        """Load `vector` and return an inference function, valid until the network is reused."""
        self.model.load(vector, keep=True)
        self.model.freeze()
        layers = self.cache.wrap_frozen_layers(self.count_cacheable_groups(round))

        @torch.inference_mode()
        def predict(inputs: Tensor) -> Tensor:
            outputs: Tensor = self.model.forward_from(
                layers.get_or_compute_features(inputs), layers.depth
            )
            return outputs.to(inputs.device)

        def predict_all(cohort: Cohort) -> Tensor:
            return join_batches(iterate_outputs(layers, cohort), len(cohort)).cpu()

        device = self.model.device.type
        if self.results is not None and round >= self.last_round:
            model = hash_model(vector)
            return FinalPredictor(predict, device, model, self.results, predict_cohort=predict_all)
        return Predictor(predict, device, predict_cohort=predict_all)

    def embed_images(self, vector: Vector, cohort: Cohort, round: int) -> npt.NDArray[np.float64]:
        """Return the embeddings [N, width]; outputs of layers frozen in `round` may be cached."""
        return compute_embeddings(self.cache, vector, cohort, self.count_cacheable_groups(round))

    def measure_rescan_differences(
        self, vector: Vector, cohort: Cohort, round: int, embeddings: npt.NDArray[np.float64]
    ) -> npt.NDArray[np.float64]:
        """Return how a cohort's `embeddings` [N, width] differ from those of its random rescans.

        A difference is the sharper minus the softer one, so that a study's do not cancel.
        """
        view = self.cache.rescan_view(AugmentedView(cohort))
        changes = compute_embeddings(self.cache, vector, view, self.count_cacheable_groups(round))
        changes -= embeddings
        changes[[not is_sharpening(scanner) for scanner in view.scanners]] *= -1
        return changes

    @torch.no_grad()
    def compute_outputs(self, vector: Vector, images: Tensor) -> list[Tensor]:
        """Run the model on a batch of images as in evaluation, but always in float32."""
        self.model.load(vector)
        self.model.freeze()
        layers = self.cache.wrap_frozen_layers(self.count_cacheable_groups(self.last_round))
        with self.model.use_full_precision():
            return [self.model.forward_from(layers.look_up_batch(images), layers.depth).cpu()]

    def with_last_round(self, round: int) -> Self:
        return replace(self, last_round=round)


def _choose_objective(cohort: object) -> type[NetworkObjective]:
    has_bags = isinstance(cohort, Cohort) and cohort.bags is not None
    return BagObjective if has_bags else NetworkObjective


def _convert_to_numbers(scores: Any) -> Any:
    """Recursively convert the tensor and NumPy scalars in a mapping to Python numbers."""
    if isinstance(scores, Mapping):
        return {key: _convert_to_numbers(value) for key, value in scores.items()}
    return scores.item() if isinstance(scores, Tensor | np.generic) else scores

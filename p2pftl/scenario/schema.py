"""Define the keys of a scenario file.

The `Attributes:` sections are shown to users by `p2pftl schema`.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal, cast

from annotated_types import Ge, Interval, Len
from pydantic import AfterValidator, WithJsonSchema

from p2pftl.core import codes
from p2pftl.core.events import SinkPolicy
from p2pftl.core.formats.scenarios import SCENARIO
from p2pftl.core.metrics import ImageMetric, Metric, MetricSet
from p2pftl.core.plugins.policy_files import PolicyFile
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.bags import Pooling
from p2pftl.data.columns import Columns
from p2pftl.data.datasets.arguments import LoaderSettings
from p2pftl.data.kernel_table import Kernel
from p2pftl.data.sources.domains import Domains
from p2pftl.learning.algorithms.interfaces import LocalAlgorithm
from p2pftl.learning.config import (
    ComputeSettings,
    CustomModelSpec,
    FeatureCache,
    ModelSpec,
    TrainingConfig,
)
from p2pftl.learning.distillation.interfaces import DistillationPolicy
from p2pftl.learning.privacy.settings import Privacy
from p2pftl.learning.tasks.interfaces import TaskPolicy
from p2pftl.learning.tasks.sent_values import SentValuesExtension
from p2pftl.learning.tasks.target_task import TargetTask
from p2pftl.learning.thresholds import find_negative_class
from p2pftl.learning.transfer import Transfer
from p2pftl.policies.attacks.interfaces import BACKDOOR_SUCCESS, ScriptedAttack, list_triggers
from p2pftl.policies.knowledge.predictions import PublicPredictions
from p2pftl.scanner.simulator.section import DeviceSection
from p2pftl.scanner.state.tube import SECONDS_PER_DAY
from p2pftl.scanner.synthetic.study_stream import StudyArrivalSettings
from p2pftl.scenario.methods import METHODS, POLICY_KEYS
from p2pftl.scenario.model_section import ModelSection
from p2pftl.scenario.parsing.validation import (
    DefaultPolicy,
    PolicyField,
    SectionField,
    build_validator,
    make_validation_error,
)
from p2pftl.scenario.sections import (
    CheckpointSection,
    CloudSection,
    DataSection,
    EvaluateSection,
    LiveSection,
    Seed,
    StopSection,
    TuningSection,
)
from p2pftl.scenario.source_task import SourceTask
from p2pftl.scenario.twin_section import TwinSection, locate_model_errors
from p2pftl.topology.conversion import apply_edge_attributes
from p2pftl.topology.graph import Topology, TopologyPolicy
from p2pftl.topology.incidents import Incident
from p2pftl.topology.links import Link
from p2pftl.topology.uplink import Uplinks
from p2pftl.twin.exchange_policy import ExchangePolicy
from p2pftl.twin.interfaces import (
    Aggregator,
    Codec,
    Mixing,
    Pace,
    Partners,
)
from p2pftl.twin.security.section import SecuritySection
from p2pftl.twin.security.secure_aggregation import SecureAggregation

NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


def _check_name(name: str) -> str:
    if not NAME_PATTERN.fullmatch(name):
        raise make_validation_error(
            codes.INVALID_NAME,
            "the scenario name is not a valid folder name",
            "use at most 64 letters, digits, '.', '_' and '-', starting with a letter or digit",
        )
    return name


def _check_distinct_seeds(seeds: tuple[int, ...]) -> tuple[int, ...]:
    twice = sorted({seed for seed in seeds if seeds.count(seed) > 1})
    if twice:
        raise make_validation_error(
            codes.OUT_OF_RANGE,
            f"seed {twice[0]} is listed twice",
            "list each seed once",
            show_value=False,
        )
    return seeds


@dataclass(frozen=True)
class Scenario:
    """A scenario of federated transfer learning between digital twins of CT scanners.

    Attributes:
        name: name of the scenario and its run folder. Defaults to the file name
        rounds: number of rounds. In each round, every twin trains, sends its model and merges the
            models it receives
        topology: which twins are neighbours and can exchange models
        data: the studies, and how they are distributed to the twins
        seed: random seed of the run. By default, a seed is chosen and printed
        method: federated learning method, such as gossip, fedavg, local or pooled. A method fills
            in defaults for other keys. You can swap its policies, but a key that makes it another
            method is an error
        model: the image network and its initial weights: built-in, custom, or pretrained, such as
            timm/resnet18.a1_in1k. A custom network can also replace the default network of tasks
            other than classification
        source: a pretraining scenario that runs first and supplies the initial model, or null for
            none
        task: the learning task, such as classification or segmentation
        training: settings for each twin's local training
        fine_tune: number of final rounds without communication, in which each twin adapts the last
            merged model to its own patients
        privacy: differential privacy for the training patients, or null to disable it
        compute: numerical precision and compute device
        feature_cache: cache for the outputs of frozen layers, so that they are computed only once
        transfer: which layers are trained and which are shared
        algorithm: an algorithm that changes local training, such as SCAFFOLD or your own class, or
            null for none
        knowledge: an addition to parameter averaging, such as distillation or an LDA head, or null
            for none
        exchange: protocol that spreads models or statistics beyond direct neighbours, or null to
            merge only the neighbours' models
        aggregator: how a twin merges received models into its own. Live gossip defaults to
            geometric_median where its protocol allows that (docs/how-to/attacks.md)
        codec: how the parameters of a model are encoded for sending
        partners: which neighbours a twin exchanges models with in a round. fastest and evidence
            also set the weights
        pace: how long a twin waits for the models of its neighbours
        mixing: weight of each neighbour when models are merged
        update_filter: whether the twins and the cloud reject absurdly large and inverted models,
            and a twin checks its own training. With a robust aggregator, they also reject outliers
        cloud: a central server that merges the twins' models, or null for no server
        secure_aggregation: mask the sites' values so that only their sum is revealed, or null to
            disable masking
        links: latency, bandwidth and faults of the links between twins
        uplink: how fast each twin and the cloud can send over all their links together
        live: when a live run starts, and the minimum duration of a round
        security: whether messages are encrypted
        twins: settings by twin name, for twins whose scanner, training or network differs
        kernels: custom CT reconstruction kernels by name, in addition to soft, standard, lung and
            bone
        incidents: events that disturb the run, such as crashes and link failures, with their times
        attacks: Byzantine twins and their attacks. Mean scores then cover only the honest twins
        evaluate: how often the models are evaluated, and which test set is the primary one
        duration: virtual seconds after which the run ends even if rounds are left, or null for no
            limit. Each twin keeps the model of its last complete round
        stop: early stopping when a validation metric no longer improves, or null to run all rounds
        metrics: metrics to compute in addition to the task's standard metrics
        checkpoint: how often checkpoints are saved, for restarting a twin or resuming the run
        device: a simulated CT scanner for every twin, or null for no scanner simulation
        arrivals: new studies that arrive during the run, or null for a fixed data set
        local_baseline: also run the local-only baseline, without any exchange, and report the
            difference
        transfer_baseline: also run the baseline without transfer, and report the difference. It
            leaves out the source task if there is one, and otherwise the pretrained weights
        pooled: train a single twin on the training data of all twins, as an upper bound
        previews: whether the report shows one slice per twin. With null, only synthetic data are
            shown
        save_predictions: whether to save each final model's prediction for every test image, for
            patient-level statistics. With null, they are saved only for synthetic data and with
            `data.folds`
        models: which parameters of each twin's last and best model to save in the run folder:
            "all", "trained" (parameters that were ever trained or shared) or "none"
        twins_per_actor: number of twins that share a Ray actor. "auto" uses one actor per twin for
            up to 16 twins if memory allows, and otherwise at most one actor per core. With GPUs,
            it starts no more actors than fit into their free memory
        variants: named sets of changes to this scenario, for `p2pftl compare` (at most 1000)
        seeds: the seeds with which `p2pftl compare` repeats each variant
        tune: hyperparameter search that `p2pftl compare` first runs for each variant, or null for
            none
        sinks: additional destinations for the run's events, such as tensorboard, mlflow or wandb
        version: version of the file format
        dropped_presets: the method's presets that were dropped because of a conflict, as (key,
            reason) pairs; not a key of the file
        head_presets: the values that `fill_presets` chose for training a head, by dotted key; not
            a key of the file
        load_notes: what another method or `--live` left out; not a key of the file
        has_default_aggregator: whether neither the user nor the method has chosen `aggregator`; not
            a key of the file
        loaders: the settings of each twin's `DataLoader`, if they differ; not a key of the file
        runs_at_live_site: whether the scenario runs at a live site, without a common test set
        seed_chosen: whether the seed was chosen because the file gives none; not a key of the file
        files: Python files with classes that the scenario or a variant uses; not a key of the file
    """

    name: Annotated[
        str,
        AfterValidator(_check_name),
        WithJsonSchema({"type": "string", "pattern": f"^{NAME_PATTERN.pattern}$"}),
    ]
    rounds: Annotated[int, Interval(ge=1, le=1_000_000)]
    topology: Annotated[TopologyPolicy, PolicyField("topology")]
    data: Annotated[DataSection, PolicyField("data", slot="source")]
    seed: Seed
    method: Annotated[str, WithJsonSchema({"enum": list(METHODS)})] | None = None
    model: Annotated[ModelSpec, ModelSection()] = field(default_factory=ModelSpec)
    source: Annotated[SourceTask, SectionField()] | None = None
    task: Annotated[TaskPolicy, PolicyField("task")] = field(
        default_factory=DefaultPolicy("task", "classification")
    )
    training: Annotated[TrainingConfig, SectionField()] = field(default_factory=TrainingConfig)
    fine_tune: Annotated[int, Ge(0)] = 0
    privacy: Annotated[Privacy, SectionField()] | None = None
    compute: Annotated[ComputeSettings, SectionField()] = field(default_factory=ComputeSettings)
    feature_cache: Annotated[FeatureCache, SectionField()] = field(default_factory=FeatureCache)
    transfer: Annotated[Transfer, PolicyField("transfer")] = field(
        default_factory=DefaultPolicy("transfer", "full")
    )
    algorithm: Annotated[LocalAlgorithm, PolicyField("algorithm")] | None = None
    knowledge: Annotated[DistillationPolicy, PolicyField("knowledge")] | None = None
    exchange: Annotated[ExchangePolicy, PolicyField("exchange")] | None = None
    aggregator: Annotated[Aggregator, PolicyField("aggregator")] = field(
        default_factory=DefaultPolicy("aggregator", "weighted_mean")
    )
    codec: Annotated[Codec, PolicyField("codec")] = field(
        default_factory=DefaultPolicy("codec", "dense")
    )
    partners: Annotated[Partners, PolicyField("partners")] = field(
        default_factory=DefaultPolicy("partners", "all")
    )
    pace: Annotated[Pace, PolicyField("pace")] = field(
        default_factory=DefaultPolicy("pace", "synchronous")
    )
    mixing: Annotated[Mixing, PolicyField("mixing")] = field(
        default_factory=DefaultPolicy("mixing", "metropolis")
    )
    update_filter: bool = True
    cloud: Annotated[CloudSection, PolicyField("cloud", slot="coordinator")] | None = None
    secure_aggregation: Annotated[SecureAggregation, SectionField()] | None = None
    links: Annotated[Link, SectionField()] = field(default_factory=Link)
    uplink: Annotated[Uplinks, SectionField()] = field(default_factory=Uplinks)
    live: Annotated[LiveSection, SectionField()] = field(default_factory=LiveSection)
    security: Annotated[SecuritySection, SectionField()] = field(default_factory=SecuritySection)
    twins: dict[str, Annotated[TwinSection, SectionField()]] = field(default_factory=dict)
    kernels: dict[str, Annotated[Kernel, SectionField()]] = field(default_factory=dict)
    incidents: tuple[Annotated[Incident, PolicyField("incident", key="kind")], ...] = ()
    attacks: tuple[Annotated[ScriptedAttack, PolicyField("attack", slot="attack")], ...] = ()
    evaluate: Annotated[EvaluateSection, SectionField()] = field(default_factory=EvaluateSection)
    duration: Annotated[float, Interval(gt=0, le=1e9)] | None = None
    stop: Annotated[StopSection, SectionField()] | None = None
    metrics: tuple[Annotated[ImageMetric, PolicyField("metric")], ...] = ()
    checkpoint: Annotated[CheckpointSection, SectionField()] = field(
        default_factory=CheckpointSection
    )
    device: Annotated[DeviceSection, SectionField()] | None = None
    arrivals: Annotated[StudyArrivalSettings, SectionField()] | None = None
    local_baseline: bool = False
    transfer_baseline: bool = False
    pooled: bool = False
    previews: bool | None = None
    save_predictions: bool | None = None
    models: Literal["all", "trained", "none"] = "all"
    twins_per_actor: Annotated[int, Ge(1)] | Literal["auto"] = "auto"
    variants: dict[str, dict[str, Any]] = field(default_factory=dict)
    seeds: Annotated[tuple[Seed, ...], Len(0, 1000), AfterValidator(_check_distinct_seeds)] = ()
    tune: Annotated[TuningSection, SectionField()] | None = None
    sinks: tuple[Annotated[SinkPolicy, PolicyField("sink")], ...] = ()
    version: Annotated[int, Ge(1), WithJsonSchema({"const": SCENARIO.number})] = SCENARIO.number
    dropped_presets: tuple[tuple[str, str], ...] = field(
        default=(), compare=False, metadata={"key": False}
    )
    head_presets: Mapping[str, object] = field(
        default_factory=dict, compare=False, metadata={"key": False}
    )
    load_notes: tuple[str, ...] = field(default=(), compare=False, metadata={"key": False})
    has_default_aggregator: bool = field(default=False, compare=False, metadata={"key": False})
    loaders: Mapping[str, LoaderSettings] = field(
        default_factory=dict, compare=False, metadata={"key": False}
    )
    runs_at_live_site: bool = field(default=False, repr=False, metadata={"key": False})
    seed_chosen: bool = field(default=False, compare=False, metadata={"key": False})
    files: frozenset[PolicyFile] = field(
        default=frozenset(), compare=False, metadata={"key": False}
    )

    def __post_init__(self) -> None:
        """Copy settings between sections that depend on each other, such as the image size."""
        source = self.data.source.adapt_to_scenario(self)
        object.__setattr__(self, "data", replace(self.data, source=source))
        model = replace(
            self.model,
            volume_slices=source.volume_slices,
            image_size=source.size,
            image_channels=source.image_channels,
            item_shape=source.item_shape,
        )
        object.__setattr__(self, "model", model)
        object.__setattr__(self, "training", replace(self.training, rounds=self.rounds))
        if self.knowledge is not None:
            object.__setattr__(self, "knowledge", self.knowledge.adapt_to_scenario(self))
        if self.transfer.trains_only_head:
            # Decide whether features may be standardised. The feature statistics would be sent
            # without noise, and a pretrained head expects unstandardised features.
            is_barred = self.privacy or self.model.head or (self.source and self.source.head)
            # A secure sum would reveal the statistics of a late site, or of a sole contributor.
            is_allowed = self.trains_linear_probe and not (is_barred or self.secure_aggregation)
            transfer = self.transfer.with_standardisation(is_allowed=is_allowed)
            object.__setattr__(self, "transfer", transfer)

    @property
    def data_seed(self) -> int:
        """The seed of the partition, the held-out patients and synthetic images."""
        return self.seed if self.data.seed is None else self.data.seed

    @property
    def learner_extension(self) -> DistillationPolicy | None:
        """The policy that extends a twin's learner: `knowledge`, or the algorithm's sent values."""
        if self.algorithm and self.algorithm.sends:
            return SentValuesExtension(self.algorithm)
        return self.knowledge

    @property
    def trains_linear_probe(self) -> bool:
        """Whether the run trains only a head on pretrained features, by gradient descent."""
        return (
            self.transfer.trains_only_head
            # The baseline without transfer has random features, but is trained in the same way.
            and (self.model.is_pretrained or self.source is not None or self.transfer_baseline)
            and (self.task.is_classifier or isinstance(self.task, TargetTask))
            and not self.task.has_private_heads
            and not (self.knowledge and self.knowledge.has_closed_form_head)
        )

    def for_twin(self, name: str) -> Scenario:
        """Return the scenario as if every twin had this twin's `model` and `training`.

        The result may lack `twins`, so it cannot describe another twin or a scanner.
        """
        if loader := self.loaders.get(name):
            training = self.training.with_loader(loader)
            return replace(self, training=training, loaders={}).for_twin(name)
        twin = self.twins.get(name)
        if self.pooled or twin is None or not (twin.model or twin.training):
            return self
        training = twin.training.override(self.training) if twin.training else self.training
        return replace(self, model=twin.model or self.model, training=training, twins={})

    @property
    def own_models(self) -> dict[str, ModelSpec]:
        """The sections `twins.NAME.model` by name, for the twins that have one."""
        return {name: twin.model for name, twin in self.twins.items() if twin.model}

    def map_own_models(self, change: Callable[[str, ModelSpec], ModelSpec]) -> Scenario:
        """Return a copy in which each of `own_models` is replaced by `change(name, model)`."""
        twins = dict(self.twins)
        for name, model in self.own_models.items():
            with locate_model_errors(name):
                twins[name] = replace(twins[name], model=change(name, model))
        return replace(self, twins=twins)

    @property
    def public_predictions(self) -> PublicPredictions | None:
        """The knowledge policy, if twins send predictions on public images instead of models."""
        policy = self.knowledge
        return cast(PublicPredictions, policy) if policy and policy.sends_predictions else None

    def build_scanner(self, twin: str) -> AcquisitionSettings:
        """Return a twin's scanner settings, including the scenario's custom kernels."""
        return self.twins.get(twin, TwinSection()).resolve(self.kernels)

    @property
    def incidents_rescan_archive(self) -> bool:
        """Whether a scanner incident rescans the stored studies, because no new ones arrive.

        With privacy it does not, because a patient's statistics are released only once. The
        baselines of a private run must have its images, so they follow the same rule.
        """
        has_fixed_archive = self.data.source.can_rescan and self.arrivals is None
        return has_fixed_archive and not self.treats_patients_alone

    @property
    def columns(self) -> Columns:
        """The covariate and subgroup columns to read from the label table."""
        return Columns(self.model.covariates, self.evaluate.subgroups)

    @property
    def uses_gossip(self) -> bool:
        """Whether twins send to their neighbours."""
        return not self.partners.chooses_none

    @property
    def exchanges_models(self) -> bool:
        """Whether twins send anything, to neighbours or to a cloud."""
        return self.uses_gossip or self.cloud is not None

    @property
    def sends_statistics_once(self) -> bool:
        """Whether twins share each patient's statistics once, instead of sharing models."""
        return self.exchange is not None and self.exchange.releases_once

    def build_topology(self) -> Topology:
        """Build the topology, which need not have edges unless the twins gossip.

        Raises:
            TopologyError: if no graph can be built with these settings
        """
        policy = self.topology
        topology = (policy.build if self.uses_gossip else policy.build_without_partners)(self.seed)
        is_built_in = type(policy).__module__.startswith("p2pftl.")
        return topology if is_built_in else apply_edge_attributes(topology)

    def choose_pooling(self, classes: Sequence[str], *, has_bags: bool = True) -> Pooling | None:
        """Return how the task combines the predictions for images that are labelled together.

        A closed-form head uses the mean. If it can also choose key slices, these are returned.

        Args:
            has_bags: whether the training labels belong to several images. Only then is the
                negative class guessed, see `find_negative_class`.
        """
        head = self.knowledge
        if has_bags and head and head.has_closed_form_head and not head.compares_pooling:
            return Pooling()
        positive = self.evaluate.positive_class
        return self.task.choose_pooling(find_negative_class(classes, positive, guess=has_bags))

    @property
    def treats_patients_alone(self) -> bool:
        """Whether no patient may affect how another is read or assigned to a twin and part."""
        return self.privacy is not None or self.data.per_patient

    def with_private_split(self) -> Scenario:
        """Return a copy that has the patients and the split of a private run."""
        return replace(self, data=replace(self.data, per_patient=True))

    @property
    def uses_dp_sgd(self) -> bool:
        """Whether the twins train with DP-SGD."""
        return self.privacy is not None and not self.sends_statistics_once

    @property
    def releases_private_statistics(self) -> bool:
        """Whether twins share only differentially private statistics.

        A twin's local model is not private in this case.
        """
        return self.privacy is not None and self.sends_statistics_once

    @property
    def releases_test_scores(self) -> bool:
        """Whether twins sum a noisy histogram of the public model's scores on test patients."""
        return self.privacy is not None and self.privacy.evaluate

    @property
    def seconds_per_day(self) -> float:
        """The length of a simulated scanner day, in virtual seconds."""
        return self.device.day_s if self.device else SECONDS_PER_DAY

    @property
    def has_robust_rule(self) -> bool:
        """Whether the twins or the cloud merge by a rule that expects attackers."""
        if self.cloud and self.cloud.coordinator.robust_rule:
            return True
        return self.uses_gossip and self.aggregator.expects_attackers

    @property
    def filters_updates(self) -> bool:
        """Whether the update filter is enabled and can inspect individual models."""
        sees_models = self.exchange is None or self.exchange.filters_updates
        return self.update_filter and sees_models and not self.secure_aggregation

    @property
    def builds_on_backbone(self) -> bool:
        """Whether `model` is only the backbone of the task's network, as for a detector."""
        return self.task.builds_on_backbone(self.model)

    @property
    def network_description(self) -> str:
        """A short description of the network that the twins train."""
        if self.builds_on_backbone:
            return f"{self.task.describe_network()} on {self.source_network_description}"
        if isinstance(self.model, CustomModelSpec):
            return self.model.constructor_call
        return self.task.describe_network() or self._backbone

    @property
    def source_network_description(self) -> str:
        """A short description of the network that a pretraining scenario must supply."""
        if isinstance(self.model, CustomModelSpec):
            return self.model.constructor_call
        if self.builds_on_backbone:
            return self._backbone
        return self.task.describe_network() or self._backbone

    @property
    def _backbone(self) -> str:
        return self.model.backbone + (" for volumes" if self.model.volume_slices else "")

    @property
    def weights_key(self) -> tuple[str, str]:
        """The path of the scenario key that sets the initial weights."""
        return ("task" if self.task.has_own_weights else "model", "weights")

    @property
    def weights(self) -> str | None:
        """The file or name of the initial weights, or None if not set."""
        weights: str | None = getattr(self, self.weights_key[0]).weights
        return weights

    def with_weights(self, weights: str, *, head: bool) -> Scenario:
        """Return the scenario with initial weights from a file, with or without the head."""
        if self.weights_key[0] == "task":
            return replace(self, task=replace(self.task, weights=weights))  # type: ignore[type-var]
        return replace(self, model=replace(self.model, weights=weights, head=head, sha256=None))

    @property
    def extra_metrics(self) -> dict[str, ImageMetric]:
        """The additional metrics by key.

        The key is the name under `use`. If a name occurs more than once, its settings are appended.
        """
        names = [get_policy_name(metric).rpartition(":")[2] for metric in self.metrics]
        metrics: dict[str, ImageMetric] = {}
        for name, metric in zip(names, self.metrics, strict=True):
            settings = [str(value) for value in vars(metric).values()]
            key = name if names.count(name) == 1 else "_".join([name, *settings])
            is_taken = metrics.get(key, metric) != metric  # by another class of the same name
            metrics[f"{key}_{len(metrics) + 1}" if is_taken else key] = metric
        return metrics

    @property
    def averages_statistics_in_tree(self) -> bool:
        """Whether an exchange without records averages the class statistics anew in each round."""
        has_statistics = self.knowledge is not None and self.knowledge.has_closed_form_head
        is_averaged = self.exchange is not None and not self.sends_statistics_once
        return has_statistics and is_averaged and self.uses_gossip

    @property
    def all_metrics(self) -> MetricSet:
        """All metrics of the run: the task's metrics on each test set, plus any extra metrics."""
        has_one_test = self.runs_at_live_site or self.data.folds == "sites"
        tests: tuple[str, ...] = (
            () if isinstance(self.data.source, Domains) or has_one_test else ("own",)
        )
        if self.data.left_out_sites:
            tests = (*tests, "left_out")
        lead = "" if self.evaluate.lead in ("auto", "all") else self.evaluate.lead
        metrics = self.task.metrics.add_site_tests(tests, lead)
        if list_triggers(self.attacks):
            metrics = metrics.extend([BACKDOOR_SUCCESS])
        return metrics.extend(
            Metric(key, metric.title, metric.higher_is_better, is_share=False)
            for key, metric in self.extra_metrics.items()
        )


def build_json_schema() -> Mapping[str, Any]:
    """Return the JSON schema of a scenario file, with all installed policies."""
    schema = build_validator(Scenario).json_schema()
    optional = {"name", "seed"}  # `load_scenario` chooses them if they are missing
    schema["required"] = [key for key in schema["required"] if key not in optional]
    for key in POLICY_KEYS:  # `method` supplies their `use`
        choices = schema["properties"][key].get("oneOf") or schema["properties"][key]["anyOf"]
        choices.append({"type": "object", "not": {"required": ["use"]}})
    schema["if"] = {"not": {"required": ["method"]}}
    named = {"required": ["use"], "description": "needs `use` unless `method` sets it"}
    schema["then"] = {"properties": dict.fromkeys(POLICY_KEYS, named)}
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        **schema,
        "title": "p2pftl scenario",
    }

"""Define the keys of a scenario file. The `Attributes:` are the help of `p2pftl schema`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal

from annotated_types import Ge, Interval, Len
from pydantic import AfterValidator, WithJsonSchema

from p2pftl.core import codes
from p2pftl.core.events import SinkPolicy
from p2pftl.core.metrics import ImageMetric, Metric, MetricSet
from p2pftl.core.plugins.policy_files import PolicyFile
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.bags import Pooling
from p2pftl.data.cohort import SiteSource
from p2pftl.data.columns import Columns
from p2pftl.data.kernel_table import Kernel
from p2pftl.data.sources.domains import Domains
from p2pftl.learning.config import Compute, CustomModelSpec, FeatureCache, ModelSpec, TrainingConfig
from p2pftl.learning.distillation.interfaces import DistillationPolicy
from p2pftl.learning.privacy.settings import Privacy
from p2pftl.learning.tasks.interfaces import TaskPolicy
from p2pftl.learning.tasks.target_task import TargetTask
from p2pftl.learning.tasks.thresholds import find_negative_class
from p2pftl.learning.transfer import Transfer
from p2pftl.policies.attacks.interfaces import BACKDOOR_SUCCESS, ScriptedAttack, list_triggers
from p2pftl.scanner.simulator.section import DeviceSection
from p2pftl.scanner.state.tube import SECONDS_PER_DAY
from p2pftl.scanner.synthetic.study_stream import Arrivals
from p2pftl.scenario.methods import METHODS, POLICY_KEYS
from p2pftl.scenario.model_section import ModelSection
from p2pftl.scenario.parsing.validation import (
    DefaultPolicy,
    Policy,
    Section,
    build_form,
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
from p2pftl.topology.graph import TopologyPolicy
from p2pftl.topology.incidents import Incident
from p2pftl.topology.links import Link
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

SCHEMA_VERSION = 1
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


def _check_name(name: str) -> str:
    if not NAME_PATTERN.fullmatch(name):
        raise make_validation_error(
            codes.INVALID_NAME,
            "cannot be the name of a folder",
            "use at most 64 letters, digits, '.', '_' and '-', starting with a letter or digit",
        )
    return name


def _check_version(version: int) -> int:
    if version > SCHEMA_VERSION:
        raise make_validation_error(
            codes.NEWER_FORMAT,
            f"written for a newer p2pftl; this one reads up to version {SCHEMA_VERSION}",
            "upgrade p2pftl",
        )
    return version


def _check_distinct_seeds(seeds: tuple[int, ...]) -> tuple[int, ...]:
    twice = sorted({seed for seed in seeds if seeds.count(seed) > 1})
    if twice:
        raise make_validation_error(
            codes.OUT_OF_RANGE,
            f"{twice[0]} is listed twice",
            "list each seed once",
            show_value=False,
        )
    return seeds


@dataclass(frozen=True)
class Scenario:
    """A scenario of federated transfer learning between digital twins of CT scanners.

    Attributes:
        name: name of the scenario and of its run folder, by default the name of the file
        rounds: number of rounds; in each, every twin trains, sends its model and merges others
        topology: which twins are neighbours and can exchange models
        data: the studies, and how they are distributed to the twins
        seed: seed of all random numbers; by default one is chosen and printed
        method: federated learning method, such as gossip, fedavg, local or pooled; it sets the keys
            that make up the method, unless they are given
        model: the network that classifies images, and its initial weights: built in, or pretrained,
            such as timm/resnet18.a1_in1k; a network of one's own can also replace that of another
            task
        source: another scenario that is run first and whose final model is the initial model of
            this one, null for none
        task: what the twins learn, such as classification or segmentation
        training: local training of a twin in each round
        fine_tune: number of rounds at the end in which twins train without exchange, so that each
            adapts the last merged model to its own patients
        privacy: differential privacy for the patients that twins train on, null for none
        compute: precision and device of the computation
        feature_cache: storage for the outputs of frozen layers, so that they are computed once
        transfer: which layers are trained and which are shared
        knowledge: how a twin learns from the predictions or features of received models, null for
            no distillation
        exchange: how values travel beyond the neighbours; null to merge only their models
        aggregator: how a twin merges received models into its own
        codec: how the parameters of a model are encoded for sending
        partners: which neighbours a twin sends its model to in a round
        pace: how long a twin waits for the models of its neighbours
        mixing: weight of each neighbour when models are merged
        update_filter: whether twins and cloud reject anomalous updates before aggregation,
            such as inverted or huge ones
        cloud: an optional server that merges the models of the twins, null for none
        secure_aggregation: reveal only the sum of the sites' values, null for none
        links: latency, bandwidth and faults of the links between twins
        live: when a live run starts, and the least duration of a round
        security: whether messages are encrypted
        twins: settings of the scanners that differ from the standard scanner, by twin
        kernels: reconstruction kernels besides soft, standard, lung and bone, by name
        incidents: events that disturb the run, such as crashes and link failures, with their times
        attacks: Byzantine twins and their attacks; mean scores are then those of the other twins
        evaluate: how often the models are evaluated, and which test leads
        stop: ends the run early when a metric does not improve any more, null for never
        metrics: additional metrics for classifiers
        checkpoint: how often the run is saved, to revive a twin or to resume the run
        device: a simulated scanner for every twin, null for none
        arrivals: new studies acquired during the run, null for a fixed set
        local_baseline: also run the local-only baseline, without any exchange, and report the
            difference
        pooled: train a single twin on the training data of all twins, as an upper bound
        previews: whether the report shows one slice per twin, null for synthetic data only
        save_predictions: whether to record the predictions of each final model for every test
            image, for statistics over patients; null for synthetic data and `data.folds` only
        models: parameters of the last and the best model of each twin to write to the run folder,
            "all", "trained" (those that were ever trained or shared) or "none"
        twins_per_actor: number of twins that share a Ray actor. "auto" gives each twin its own, up
            to 16 twins and while the memory allows; otherwise each core gets one actor
        variants: changes of this scenario to compare, by name; up to 1000
        seeds: seeds of a comparison
        tune: settings that a comparison searches for each variant first, null for none
        sinks: further outputs for the events of the run, such as tensorboard, mlflow or wandb
        version: version of the file format
        dropped_presets: keys that its method would set, but that its other keys rule out, each
            with the conflict
        seed_chosen: whether the seed was chosen because the file gives none; not a key of the file
        files: Python files with classes that the scenario or a variant uses; not a key of the file
    """

    name: Annotated[
        str,
        AfterValidator(_check_name),
        WithJsonSchema({"type": "string", "pattern": f"^{NAME_PATTERN.pattern}$"}),
    ]
    rounds: Annotated[int, Interval(ge=1, le=1_000_000)]
    topology: Annotated[TopologyPolicy, Policy("topology")]
    data: Annotated[DataSection, Policy("data", slot="source")]
    seed: Seed
    method: Annotated[str, WithJsonSchema({"enum": list(METHODS)})] | None = None
    model: Annotated[ModelSpec, ModelSection()] = field(default_factory=ModelSpec)
    source: Annotated[SourceTask, Section()] | None = None
    task: Annotated[TaskPolicy, Policy("task")] = field(
        default_factory=DefaultPolicy("task", "classification")
    )
    training: Annotated[TrainingConfig, Section()] = field(default_factory=TrainingConfig)
    fine_tune: Annotated[int, Ge(0)] = 0
    privacy: Annotated[Privacy, Section()] | None = None
    compute: Annotated[Compute, Section()] = field(default_factory=Compute)
    feature_cache: Annotated[FeatureCache, Section()] = field(default_factory=FeatureCache)
    transfer: Annotated[Transfer, Policy("transfer")] = field(
        default_factory=DefaultPolicy("transfer", "full")
    )
    knowledge: Annotated[DistillationPolicy, Policy("knowledge")] | None = None
    exchange: Annotated[ExchangePolicy, Policy("exchange")] | None = None
    aggregator: Annotated[Aggregator, Policy("aggregator")] = field(
        default_factory=DefaultPolicy("aggregator", "weighted_mean")
    )
    codec: Annotated[Codec, Policy("codec")] = field(
        default_factory=DefaultPolicy("codec", "dense")
    )
    partners: Annotated[Partners, Policy("partners")] = field(
        default_factory=DefaultPolicy("partners", "all")
    )
    pace: Annotated[Pace, Policy("pace")] = field(
        default_factory=DefaultPolicy("pace", "synchronous")
    )
    mixing: Annotated[Mixing, Policy("mixing")] = field(
        default_factory=DefaultPolicy("mixing", "metropolis")
    )
    update_filter: bool = True
    cloud: Annotated[CloudSection, Policy("cloud", slot="coordinator")] | None = None
    secure_aggregation: Annotated[SecureAggregation, Section()] | None = None
    links: Annotated[Link, Section()] = field(default_factory=Link)
    live: Annotated[LiveSection, Section()] = field(default_factory=LiveSection)
    security: Annotated[SecuritySection, Section()] = field(default_factory=SecuritySection)
    twins: dict[str, Annotated[AcquisitionSettings, Section()]] = field(default_factory=dict)
    kernels: dict[str, Annotated[Kernel, Section()]] = field(default_factory=dict)
    incidents: tuple[Annotated[Incident, Policy("incident", key="kind")], ...] = ()
    attacks: tuple[Annotated[ScriptedAttack, Policy("attack", slot="attack")], ...] = ()
    evaluate: Annotated[EvaluateSection, Section()] = field(default_factory=EvaluateSection)
    stop: Annotated[StopSection, Section()] | None = None
    metrics: tuple[Annotated[ImageMetric, Policy("metric")], ...] = ()
    checkpoint: Annotated[CheckpointSection, Section()] = field(default_factory=CheckpointSection)
    device: Annotated[DeviceSection, Section()] | None = None
    arrivals: Annotated[Arrivals, Section()] | None = None
    local_baseline: bool = False
    pooled: bool = False
    previews: bool | None = None
    save_predictions: bool | None = None
    models: Literal["all", "trained", "none"] = "all"
    twins_per_actor: Annotated[int, Ge(1)] | Literal["auto"] = "auto"
    variants: dict[str, dict[str, Any]] = field(default_factory=dict)
    seeds: Annotated[tuple[Seed, ...], Len(0, 1000), AfterValidator(_check_distinct_seeds)] = ()
    tune: Annotated[TuningSection, Section()] | None = None
    sinks: tuple[Annotated[SinkPolicy, Policy("sink")], ...] = ()
    version: Annotated[
        int, Ge(1), AfterValidator(_check_version), WithJsonSchema({"const": SCHEMA_VERSION})
    ] = SCHEMA_VERSION
    dropped_presets: tuple[tuple[str, str], ...] = field(
        default=(), compare=False, metadata={"key": False}
    )
    seed_chosen: bool = field(default=False, compare=False, metadata={"key": False})
    files: frozenset[PolicyFile] = field(
        default=frozenset(), compare=False, metadata={"key": False}
    )

    def __post_init__(self) -> None:
        """Pass on to each section what it must know of the others."""
        source = self.data.source
        if isinstance(source, SiteSource) and source.columns != self.columns:
            source = replace(source, columns=self.columns)
            object.__setattr__(self, "data", replace(self.data, source=source))
        model = replace(self.model, volume_slices=source.volume_slices, image_size=source.size)
        object.__setattr__(self, "model", model)
        object.__setattr__(self, "training", replace(self.training, rounds=self.rounds))
        if self.knowledge is not None:
            privacy = self.privacy if self.sends_statistics_once else None
            object.__setattr__(self, "knowledge", self.knowledge.with_privacy(privacy))
        if self.transfer.trains_only_head:
            # No noise would cover the statistics, and a given head expects the plain features.
            is_barred = self.privacy or self.model.head or (self.source and self.source.head)
            # A secure sum would show those of a site that is late, or alone in having any.
            is_allowed = self.trains_linear_probe and not (is_barred or self.secure_aggregation)
            transfer = self.transfer.with_standardisation(is_allowed=is_allowed)
            object.__setattr__(self, "transfer", transfer)

    @property
    def trains_linear_probe(self) -> bool:
        """Whether only a head for whole images is trained, by gradients, on pretrained features."""
        return (
            self.transfer.trains_only_head
            and (self.model.is_pretrained or self.source is not None)
            and (self.task.is_classifier or isinstance(self.task, TargetTask))
            and not self.task.has_private_heads
            and not (self.knowledge and self.knowledge.has_closed_form_head)
        )

    def build_scanner(self, twin: str) -> AcquisitionSettings:
        """Return the scanner of a twin, which knows the added kernels."""
        return replace(self.twins.get(twin, AcquisitionSettings()), kernels=self.kernels)

    @property
    def columns(self) -> Columns:
        """The further columns that are read from the table of the data."""
        return Columns(self.model.covariates, self.evaluate.subgroups)

    @property
    def gossips(self) -> bool:
        """Whether twins send to their neighbours."""
        return not self.partners.chooses_none

    @property
    def exchanges(self) -> bool:
        """Whether twins send anything, to neighbours or to a cloud."""
        return self.gossips or self.cloud is not None

    @property
    def sends_statistics_once(self) -> bool:
        """Whether the exchange releases the statistics of each patient once, and no model."""
        return self.exchange is not None and self.exchange.releases_once

    def choose_pooling(self, classes: Sequence[str], *, guess: bool = True) -> Pooling | None:
        """Return how the task pools a bag of images; see `find_negative_class` for `guess`."""
        positive = self.evaluate.positive_class
        return self.task.choose_pooling(find_negative_class(classes, positive, guess=guess))

    @property
    def uses_dp_sgd(self) -> bool:
        """Whether twins train with noise, so that their models are private."""
        return self.privacy is not None and not self.sends_statistics_once

    @property
    def releases_private_statistics(self) -> bool:
        """Whether only statistics with noise leave a twin; its model is not private."""
        return self.privacy is not None and self.sends_statistics_once

    @property
    def day_s(self) -> float:
        """Length of a device day, virtual s."""
        return self.device.day_s if self.device else SECONDS_PER_DAY

    @property
    def filters_updates(self) -> bool:
        """Whether the update filter is on, and gets to see single models."""
        sees_models = self.exchange is None or self.exchange.filters_updates
        return self.update_filter and sees_models and not self.secure_aggregation

    @property
    def network(self) -> str:
        """The network that the twins train, in a few words."""
        if self.task.is_detector:
            return f"{self.task.describe_network()} on {self.source_network}"
        if isinstance(self.model, CustomModelSpec):
            return self.model.call
        return self.task.describe_network() or self._backbone

    @property
    def source_network(self) -> str:
        """The network that a source task must train."""
        if isinstance(self.model, CustomModelSpec):
            return self.model.call
        return self.task.describe_source_network() or self._backbone

    @property
    def _backbone(self) -> str:
        return self.model.backbone + (" for volumes" if self.model.volume_slices else "")

    @property
    def weights_key(self) -> tuple[str, str]:
        """Path of the key with the initial weights."""
        return ("task" if self.task.has_own_weights else "model", "weights")

    @property
    def weights(self) -> str | None:
        """The initial weights, None for random ones."""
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
        metrics = {}
        for name, metric in zip(names, self.metrics, strict=True):
            settings = [str(value) for value in vars(metric).values()]
            key = name if names.count(name) == 1 else "_".join([name, *settings])
            metrics[key] = metric
        return metrics

    @property
    def at_site(self) -> bool:
        """Whether this is the scenario of one site, whose twins have only their own test set."""
        return self.data.source.at_site

    @property
    def measured(self) -> MetricSet:
        """All metrics of the run: those of the task on each test set, and the additional ones."""
        has_one_test = self.at_site or self.data.folds == "sites"
        tests = () if isinstance(self.data.source, Domains) or has_one_test else ("own",)
        if self.data.left_out_sites:
            tests = (*tests, "left_out")
        lead = "" if self.evaluate.lead == "all" else self.evaluate.lead
        metrics = self.task.metrics.add_site_tests(tests, lead)
        if list_triggers(self.attacks):
            metrics = metrics.extend([BACKDOOR_SUCCESS])
        return metrics.extend(
            Metric(key, metric.title, metric.higher_is_better, is_share=False)
            for key, metric in self.extra_metrics.items()
        )


def build_json_schema() -> Mapping[str, Any]:
    """Return the JSON schema of a scenario file, with all installed policies."""
    schema = build_form(Scenario).json_schema()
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

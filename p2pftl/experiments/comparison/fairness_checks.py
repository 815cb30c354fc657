"""Check that all variants of a seed run under equal conditions, before any training.

The conditions are the initial parameters, the test images, the studies and the training budget.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import astuple, dataclass, field, fields, replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.data.cohort import Sample
from p2pftl.experiments.comparison.run_matrix import RunSpec
from p2pftl.experiments.runner.source_task import SourceStage
from p2pftl.learning.config import PretrainedSpec, TrainingConfig
from p2pftl.reporting.results.formatting import format_count
from p2pftl.scenario.federation import Federation
from p2pftl.scenario.load import load_source_task
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario

BOUND_CONDITIONS = ("start", "test", "studies", "rounds")
"""Conditions that the local and pooled bounds must share with the method being compared."""


@dataclass(frozen=True)
class FairnessConditions:
    """The conditions of a run that must be equal across variants for a fair comparison.

    Attributes:
        start: digest of everything that determines the initial parameters
        test: digest of the test images, in order
        studies: digest of the training and validation images, for synthetic ones with the scanner
            that acquires them
        split: digest of the images that each twin has
        budget: epochs or steps per round, and batch size
        settings: settings that would benefit any method, by key: task settings that do not affect
            the initial parameters, the loss, the duration, and the personalisation settings
        closed_form_head: whether the head is closed-form (LDA)
        links: digest of the links between twins, and to the cloud
    """

    start: str
    test: str
    studies: str
    split: str
    rounds: int
    budget: str
    settings: Mapping[str, object] = field(default_factory=dict)
    closed_form_head: bool = False
    links: str = ""


def get_fairness_conditions(federation: Federation) -> FairnessConditions:
    """Collect the conditions of a run that the fairness check compares.

    Studies are attributed to the twins that acquired them, even in a pooled run.
    """
    scenario = federation.scenario
    catalogue = federation.catalogue
    shards = federation.acquired_shards
    scanners = {name: _describe_scanner(federation, name) for name in shards}
    images = [
        (name, scanners[name], part, sample)
        for name, shard in shards.items()
        for part, samples in (("train", shard.train), ("validation", shard.validation))
        for sample in samples
    ]
    model = scenario.model
    training = scenario.training
    task = scenario.task
    budgets = {name: _describe_budget(scenario.for_twin(name).training) for name in shards}
    common = _describe_budget(training)
    own_budgets = [f"{name} with {text}" for name, text in budgets.items() if text != common]
    settings = {item.name: getattr(task, item.name) for item in fields(task) if item.init}  # type: ignore[arg-type]
    settings.pop("weights", None)  # compare the content of the weights, not their path
    exchanges = scenario.exchanges_models
    initial = settings.keys() if task.initial_settings is None else task.initial_settings
    if isinstance(model, PretrainedSpec):  # a bound's scenario sets data.size explicitly
        model = replace(model, sets_data_size=False)
    return FairnessConditions(
        start=_hash_parts(
            [
                *astuple(replace(model, weights=None)),
                *(
                    (name, astuple(replace(own, weights=None)))  # `sha256` identifies the weights
                    for name, own in sorted(scenario.own_models.items())
                ),
                _describe_initial_weights(scenario),
                get_policy_name(task),
                *(value for key, value in settings.items() if key in initial),
                *catalogue.classes,
                scenario.seed,
            ]
        ),
        test=_hash_parts(
            [
                *map(_format_sample_key, federation.test_samples),
                *map(_format_sample_key, federation.left_out_samples),
                *(scanners.values() if catalogue.synthetic else ()),
            ]
        ),
        studies=_hash_parts(
            sorted(
                f"{scanner} {part} {_format_sample_key(sample)}"
                for _, scanner, part, sample in images
            )
        ),
        split=_hash_parts(
            sorted(
                f"{'' if scenario.pooled else name} {part} {_format_sample_key(sample)}"
                for name, _, part, sample in images
            )
        ),
        rounds=scenario.rounds,
        budget=" and ".join([common, *own_budgets]),
        settings={
            **{f"task.{key}": value for key, value in settings.items() if key not in initial},
            "training.loss": training.loss,
            "training.rescan": training.rescan,
            "duration": f"{scenario.duration:.10g} s" if scenario.duration else "null",
            # Fine-tuning has no effect if the twins exchange nothing.
            **({"fine_tune": scenario.fine_tune} if exchanges else {}),
        },
        closed_form_head=bool(scenario.knowledge and scenario.knowledge.has_closed_form_head),
        links=_hash_parts(
            [
                scenario.links,
                (scenario.cloud and scenario.cloud.links) or scenario.links,
                scenario.uplink,
            ]
        ),
    )


def describe_differences(conditions: FairnessConditions, baseline: FairnessConditions) -> list[str]:
    """Return one phrase for each way in which `conditions` differ from `baseline`."""
    differences = []
    if conditions.start != baseline.start:
        differences.append("starts from other parameters")
    if conditions.test != baseline.test:
        differences.append("is tested on other images")
    if conditions.studies != baseline.studies:
        differences.append("learns from other studies")
    elif conditions.split != baseline.split:
        differences.append("splits the studies differently")
    if conditions.rounds != baseline.rounds:
        rounds = format_count(conditions.rounds, "round")
        differences.append(f"may do {rounds} instead of {baseline.rounds}")
    if conditions.budget != baseline.budget:
        differences.append(f"has {conditions.budget} instead of {baseline.budget}")
    if conditions.closed_form_head != baseline.closed_form_head:
        has = "has a" if conditions.closed_form_head else "has no"
        differences.append(f"{has} closed-form head (knowledge: lda)")
    if conditions.links != baseline.links:
        differences.append("has other links")
    differences += [
        f"has {key} {value} instead of {baseline.settings[key]}"
        for key, value in conditions.settings.items()
        if key in baseline.settings and value != baseline.settings[key]
    ]
    return differences


def check_fairness(
    specs: Iterable[RunSpec], baseline: str, bounds: Mapping[str, str]
) -> dict[str, list[str]]:
    """Compare the conditions of every variant with those of the baseline, for every seed.

    This builds the federation of every run, so that an invalid scenario is refused before any run.

    Returns:
        For each variant, phrases that describe its differences from the baseline.

    Raises:
        UsageError: E617 if a bound's conditions differ from those of the variant that it bounds
        P2pftlError: if a scenario is invalid
    """
    conditions: dict[tuple[str, str], FairnessConditions] = {}
    for spec in specs:
        federation = spec.build_federation()
        if spec.scenario.source is not None:
            SourceStage.from_target(federation)  # validate the source task before it is run
        conditions[spec.variant, spec.repetition_label] = get_fairness_conditions(federation)
    differences: dict[str, list[str]] = {}
    for (name, seed), current in conditions.items():
        texts = differences.setdefault(name, [])
        for text in describe_differences(current, conditions[baseline, seed]):
            if text not in texts:
                texts.append(text)
        if name in bounds:
            _check_bound(name, current, conditions[bounds[name], seed])
    return differences


def _check_bound(name: str, bound: FairnessConditions, method: FairnessConditions) -> None:
    if any(getattr(bound, key) != getattr(method, key) for key in BOUND_CONDITIONS):
        text = "; ".join(describe_differences(bound, method))
        raise UsageError(
            codes.UNFAIR_BOUND,
            f"the variant {name} is not a fair reference run (lower or upper bound): it {text}",
            fix="give the variant another name; --bounds then adds the bound",
        )


def _describe_budget(training: TrainingConfig) -> str:
    length = f"steps {training.steps}" if training.steps else f"epochs {training.epochs}"
    return f"training.{length}, training.batch {training.batch}"


def _describe_scanner(federation: Federation, name: str) -> str:
    """Return a twin's scanner settings as text for synthetic data, or "" for real data."""
    if not federation.catalogue.synthetic:
        return ""
    return repr(replace(federation.acquired_by[name], speed=1.0))


def _format_sample_key(sample: Sample) -> str:
    # A private run does not merge near copies, so it can number the same patients differently.
    key = f"{sample.location} {sample.label} {'' if sample.file else sample.patient}"
    return f"{key} {sample.rescan.describe()}" if sample.rescan else key


def _describe_initial_weights(scenario: Scenario) -> str:
    """Return a digest that identifies the initial weights: a source task or a weights file."""
    if scenario.source is None:
        return scenario.model.sha256 or _hash_weights_file(scenario.weights)
    task = _hash_parts([dump_scenario(load_source_task(scenario))])
    return f"{task} {scenario.source.model} {scenario.source.head}"


def _hash_weights_file(weights: str | None) -> str:
    """Return the SHA-256 digest of a weights file, or the name of torchvision weights."""
    if weights is None or not weights.endswith(".safetensors"):
        return weights or ""
    with Path(weights).open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _hash_parts(parts: Iterable[object]) -> str:
    digest = hashlib.blake2b(digest_size=12)
    for part in parts:
        digest.update(f"{part}\n".encode())
    return digest.hexdigest()

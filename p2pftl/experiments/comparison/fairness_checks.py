"""Check that all variants of a seed run under equal conditions, before any training.

Conditions are the first parameters, the test images, the studies and the training budget.
"""

from __future__ import annotations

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
from p2pftl.learning.config import PretrainedSpec
from p2pftl.reporting.results.formatting import format_count
from p2pftl.scenario.federation import Federation, build_federation
from p2pftl.scenario.load import load_source_task
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario

BOUND_CONDITIONS = ("start", "test", "studies", "rounds")
"""Conditions that a bound must share with the method that it bounds."""


@dataclass(frozen=True)
class FairnessConditions:
    """Conditions of a run that a fair comparison keeps equal, as digests, numbers and words.

    Attributes:
        start: digest of everything that determines the first parameters
        test: digest of the test images, in order
        studies: digest of the training and validation images, for synthetic ones with the scanner
            that acquires them
        split: digest of the images that each twin has
        budget: epochs or steps per round, and batch size
        settings: settings that help any method, by key: those of the task that do not change the
            first parameters, the loss, and what adapts a common model to a twin's own patients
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
    """Return the conditions of a run; studies count as the twins acquired them, also if pooled."""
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
    per_round = (
        f"training.steps {training.steps}"
        if training.steps is not None
        else f"training.epochs {training.epochs}"
    )
    settings = {item.name: getattr(task, item.name) for item in fields(task) if item.init}  # type: ignore[arg-type]
    settings.pop("weights", None)  # their content counts, not where they are
    exchanges = scenario.exchanges
    initial = settings.keys() if task.initial_settings is None else task.initial_settings
    if isinstance(model, PretrainedSpec):  # a bound has data.size written out
        model = replace(model, sets_data_size=False)
    return FairnessConditions(
        start=_hash_parts(
            [
                *astuple(replace(model, weights=None)),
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
        budget=f"{per_round}, training.batch {training.batch}",
        settings={
            **{f"task.{key}": value for key, value in settings.items() if key not in initial},
            "training.loss": training.loss,
            "training.own_prior": training.own_prior,
            **({"fine_tune": scenario.fine_tune} if exchanges else {}),  # else it changes nothing
        },
        closed_form_head=bool(scenario.knowledge and scenario.knowledge.has_closed_form_head),
        links=_hash_parts(
            [scenario.links, (scenario.cloud and scenario.cloud.links) or scenario.links]
        ),
    )


def describe_differences(conditions: FairnessConditions, baseline: FairnessConditions) -> list[str]:
    """Return in words what `conditions` has that `baseline` does not; empty if they are equal."""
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
        differences.append(f"does {rounds} instead of {baseline.rounds}")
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
    cells: Iterable[RunSpec], baseline: str, bounds: Mapping[str, str]
) -> dict[str, list[str]]:
    """Compare the conditions of every variant with those of the baseline, for every seed.

    This builds the federation of every run, so that an invalid scenario is refused before any run.

    Returns:
        differences to the baseline in words, by variant

    Raises:
        UsageError: E617 if a bound has other conditions than its variant
        P2pftlError: if a scenario is invalid
    """
    conditions: dict[tuple[str, str], FairnessConditions] = {}
    for cell in cells:
        federation = build_federation(cell.scenario)
        if cell.scenario.source is not None:
            SourceStage.from_target(federation)  # an invalid one must fail now, not after its run
        conditions[cell.variant, cell.repetition] = get_fairness_conditions(federation)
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
            f"{name} cannot be a bound: it {text}",
            fix="give the variant another name; --bounds then adds the bound",
        )


def _describe_scanner(federation: Federation, name: str) -> str:
    """Return the settings that shape a twin's synthetic images; "" for real images."""
    if not federation.catalogue.synthetic:
        return ""
    return repr(replace(federation.acquired_by[name], speed=1.0))


def _format_sample_key(sample: Sample) -> str:
    return f"{sample.file} {sample.index} {sample.label} {sample.patient}"


def _describe_initial_weights(scenario: Scenario) -> str:
    """Return a digest of the source task and what is taken from it, else of the weights file."""
    if scenario.source is None:
        return scenario.model.sha256 or _hash_weights_file(scenario.weights)
    task = _hash_parts([dump_scenario(load_source_task(scenario))])
    return f"{task} {scenario.source.model} {scenario.source.head}"


def _hash_weights_file(weights: str | None) -> str:
    """Return the digest of a weights file; the name itself for weights of torchvision."""
    if weights is None or not weights.endswith(".safetensors"):
        return weights or ""
    with Path(weights).open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _hash_parts(parts: Iterable[object]) -> str:
    digest = hashlib.blake2b(digest_size=12)
    for part in parts:
        digest.update(f"{part}\n".encode())
    return digest.hexdigest()

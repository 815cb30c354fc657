"""Validate a scenario across keys: unknown twins, missing weights, incompatible policies."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path as File
from typing import Any

from p2pftl import codes
from p2pftl.data.cohort import DataSource
from p2pftl.data.kernel_table import BUILT_IN_KERNELS
from p2pftl.data.sources.domains import Domains
from p2pftl.errors import P2pftlError, suggest_name
from p2pftl.learning.config import ModelSpec, Recipe
from p2pftl.learning.distillation.extension import has_extra_parameters
from p2pftl.learning.transfer import DFedPGP
from p2pftl.scanner.simulator.faults import affects_images
from p2pftl.scanner.state.tube import SECONDS_PER_DAY
from p2pftl.scenario.checks.attacks import find_attack_mistakes
from p2pftl.scenario.checks.domains import find_domain_conflicts
from p2pftl.scenario.checks.privacy import find_privacy_leaks
from p2pftl.scenario.checks.secure_aggregation import (
    find_secure_aggregation_conflicts,
    find_small_neighbourhoods,
)
from p2pftl.scenario.checks.task import find_task_conflicts
from p2pftl.scenario.parsing.dataclass_forms import find_registered_name
from p2pftl.scenario.parsing.yaml_text import KeyPath
from p2pftl.scenario.robustness import find_rule_mistakes
from p2pftl.scenario.schema import Scenario
from p2pftl.strategies.aggregators import PushSum
from p2pftl.strategies.partners import NoPartners
from p2pftl.strategies.server.ifca import IFCA
from p2pftl.strategies.server.swarm_leader import SwarmLeader
from p2pftl.world.device_incidents import (
    CaseMixShift,
    KernelChange,
    SoftwareUpgrade,
    convert_to_seconds,
)
from p2pftl.world.incidents import DeviceFault
from p2pftl.world.timeline import check_incidents

_GREY_DATA = ("images", "npz", "medmnist", "coco_boxes")
_TORCHVISION_WEIGHTS = (
    "DEFAULT",
    "IMAGENET1K_V1",
    "IMAGENET1K_V2",
    "IMAGENET1K_SWAG_E2E_V1",
    "IMAGENET1K_SWAG_LINEAR_V1",
)
# Keys of an incident that an error may be about; the first that the file contains is reported.
_REPORTED_KEYS = {
    codes.UNKNOWN_TWIN: ("twin", "link", "groups"),
    codes.INVALID_INCIDENT_TIME: ("until", "revive_after", "at", "day"),
    codes.NO_TWIN_LEFT: (),
    codes.INVALID_PARTITION: ("groups",),
    codes.CONFLICTING_SETTINGS: ("twin",),
}


@dataclass(frozen=True)
class Contradiction:
    """A contradiction between two keys of a scenario.

    Attributes:
        path: path of the key to report
        where: place of the error if it is in another file, such as a topology file
        key: whether the key is wrong, not its value
    """

    code: str
    path: KeyPath
    problem: str
    fix: str = ""
    where: str = ""
    key: bool = False


def find_contradictions(scenario: Scenario, text: Mapping[str, Any]) -> Iterator[Contradiction]:
    """Yield the contradictions of a scenario: E120 to E123, E127, E128, and E2xx of its topology.

    Args:
        text: plain values of its file
    """
    for path, problem, fix in (*find_task_conflicts(scenario), *find_domain_conflicts(scenario)):
        yield Contradiction(codes.CONFLICTING_SETTINGS, path, problem, fix)
    yield from (Contradiction(codes.PRIVACY_LEAK, *leak) for leak in find_privacy_leaks(scenario))
    yield from (
        Contradiction(codes.CONFLICTING_SETTINGS, *conflict)
        for conflict in find_secure_aggregation_conflicts(scenario)
    )
    yield from _check_requirements(scenario)
    yield from _check_first_weights(scenario)
    yield from _check_training_length(text)
    yield from _check_recipe(scenario.training)
    yield from _check_personal_part(scenario)
    yield from _check_aggregator(scenario)
    yield from _check_dfedpgp(scenario)
    yield from _check_extra_metrics(scenario)
    yield from _check_gate(scenario)
    if scenario.stop is not None:
        yield from _check_validation_metric(scenario, scenario.stop.metric, "stop")
    if scenario.tune is not None and scenario.tune.metric is not None:
        yield from _check_validation_metric(scenario, scenario.tune.metric, "tune")
    yield from _check_extended_parameters(scenario)
    yield from _check_permuted_labels(scenario)
    yield from _check_kernels(scenario)
    yield from _check_device_incidents(scenario)
    yield from _check_protocol_changes(scenario)
    yield from _check_crashes(scenario)
    yield from _check_twin_names(scenario, text)


def _check_requirements(scenario: Scenario) -> Iterator[Contradiction]:
    """Check what the policies declare in `requires`."""
    for policy in vars(scenario).values():
        for wanted in getattr(policy, "requires", ()):
            if not wanted.is_met(scenario):
                path = tuple(wanted.key.split("."))
                yield Contradiction(wanted.code, path, wanted.because, wanted.describe_fix())


def _check_first_weights(scenario: Scenario) -> Iterator[Contradiction]:
    weights = scenario.model.weights
    if weights in _TORCHVISION_WEIGHTS and scenario.model.backbone == "compact":
        yield Contradiction(
            codes.INVALID_WEIGHTS,
            ("model", "weights"),
            "there are no torchvision weights for the compact backbone",
            "use null, a .safetensors file or another backbone",
        )
    if scenario.model.head and weights is None:
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("model", "head"),
            "the head is taken from model.weights, which is not set",
            "set model.weights, or leave `head` out",
        )
    yield from _check_weights_source(scenario.weights, scenario.weights_key)
    name = scenario.model.backbone.removeprefix("torchvision.models:")
    if weights in _TORCHVISION_WEIGHTS and not name.isidentifier():
        yield Contradiction(
            codes.INVALID_WEIGHTS,
            ("model", "weights"),
            "torchvision has weights for its own networks only",
            "use null or a .safetensors file",
        )


def _check_weights_source(weights: str | None, path: KeyPath) -> Iterator[Contradiction]:
    """Check that `weights` is a .safetensors file or a name of torchvision."""
    if weights is None:
        return
    if weights.endswith(".safetensors"):
        if not File(weights).is_file():
            yield Contradiction(
                codes.INVALID_WEIGHTS, path, "no such file", _suggest_weights_file(File(weights))
            )
    elif re.search(r"\.(pt|pth|bin|pkl|ckpt)$", weights):
        yield Contradiction(
            codes.INVALID_WEIGHTS,
            path,
            "pickled weights are never loaded",
            "save them as .safetensors",
        )
    elif weights not in _TORCHVISION_WEIGHTS:
        yield Contradiction(
            codes.INVALID_WEIGHTS,
            path,
            "must be null, a .safetensors file or a torchvision name",
            suggest_name(weights, _TORCHVISION_WEIGHTS),
        )


def _suggest_weights_file(file: File) -> str:
    try:
        names = [item.name for item in file.parent.iterdir() if item.suffix == ".safetensors"]
    except OSError:
        return "the folder does not exist either"
    return suggest_name(file.name, names) if names else "the folder contains no .safetensors file"


def _check_training_length(text: Mapping[str, Any]) -> Iterator[Contradiction]:
    training = text.get("training") or {}
    if training.get("steps") is not None and training.get("epochs") is not None:
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("training", "steps"),
            "epochs and steps are both given",
            "keep one of them",
        )


def _check_recipe(recipe: Recipe) -> Iterator[Contradiction]:
    """Check for keys that would have no effect; `check_optimizer` does what needs torch."""
    repeated = min(recipe.optimizer_args.keys() & {"lr", "momentum", "weight_decay"}, default="")
    rate_changes = recipe.decay < 1 or recipe.schedule != "constant" or recipe.warmup > 0
    checks = (
        (
            "optimizer_args",
            bool(repeated),
            f"{repeated} has a key of its own",
            f"use training.{repeated}",
        ),
        (
            "momentum",
            recipe.momentum is not None and recipe.optimizer in ("adam", "adamw"),
            f"{recipe.optimizer} has betas instead of momentum",
            "leave it out, or use optimizer_args: {betas: [0.9, 0.999]}",
        ),
        (
            "decay",
            recipe.decay < 1 and recipe.schedule == "cosine",
            "decay and schedule: cosine both lower the learning rate",
            "keep one of them",
        ),
        (
            "warmup",
            recipe.warmup >= recipe.rounds,
            f"no round after the warm-up is left of {recipe.rounds}",
            "it counts rounds, not steps: use a smaller number, or more rounds",
        ),
        (
            "reset_optimizer",
            recipe.optimizer == "rprop" and rate_changes and not recipe.reset_optimizer,
            "rprop reads the learning rate only when it is reset",
            "use true, or leave out decay, schedule and warmup",
        ),
    )
    for key, is_wrong, problem, fix in checks:
        if is_wrong:
            yield Contradiction(codes.CONFLICTING_SETTINGS, ("training", key), problem, fix)


def _check_personal_part(scenario: Scenario) -> Iterator[Contradiction]:
    """Check what adapts a common model to a twin's own patients."""
    if scenario.fine_tune >= scenario.rounds:
        problem = f"no round with exchange is left of {scenario.rounds}"
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("fine_tune",),
            problem,
            "use a smaller number, or more rounds",
        )
    if scenario.fine_tune and scenario.stop is not None:
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("stop",),
            "a run that stops early would leave out the rounds without exchange at its end",
            "leave out stop or fine_tune",
        )


def _check_dfedpgp(scenario: Scenario) -> Iterator[Contradiction]:
    """Check that bodies travel by push-sum, or not at all as in the local-only baseline."""
    if not isinstance(scenario.transfer, DFedPGP):
        return
    if scenario.cloud is not None:
        problem = "dfedpgp is a method without a server, but there is a cloud"
        yield Contradiction(
            codes.CONFLICTING_SETTINGS, ("cloud",), problem, "leave it out, or use transfer: fedrep"
        )
    elif not (
        isinstance(scenario.aggregator, PushSum) or isinstance(scenario.partners, NoPartners)
    ):
        aggregator = find_registered_name("aggregator", scenario.aggregator)
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("transfer",),
            f"dfedpgp merges bodies by push-sum, but the aggregator is {aggregator}",
            "use aggregator: push_sum, or transfer: fedrep",
        )


def _check_aggregator(scenario: Scenario) -> Iterator[Contradiction]:
    aggregator = find_registered_name("aggregator", scenario.aggregator)
    transfer = find_registered_name("transfer", scenario.transfer)
    codec = find_registered_name("codec", scenario.codec)
    if getattr(scenario.aggregator, "requires_every_update", False):
        if not getattr(scenario.transfer, "fixed", True):
            yield Contradiction(
                codes.CONFLICTING_SETTINGS,
                ("transfer",),
                f"{aggregator} needs the same shared layers in every round, but {transfer} shares"
                " more layers in later rounds",
                "use another aggregator, or another transfer policy",
            )
        if scenario.cloud is not None:
            yield Contradiction(
                codes.CONFLICTING_SETTINGS,
                ("cloud",),
                f"{aggregator} does not work with a cloud: the cloud's answer replaces a model, and"
                " its mass would be lost",
                "use cloud: null, or another aggregator",
            )
        if getattr(scenario.codec, "partial", False):
            yield Contradiction(
                codes.CONFLICTING_SETTINGS,
                ("codec",),
                f"{aggregator} needs complete models, but {codec} sends only parts of them",
                "use a codec that sends everything, or another aggregator",
            )
    if transfer == "adapters" and not scenario.model.adapters:
        has_none = (
            type(scenario.model) is not ModelSpec or "model.adapters" in scenario.task.unsupported
        )
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("transfer",),
            "only adapters are trained, but the model has none",
            "use transfer: lora; only the built-in classifiers can have adapters"
            if has_none
            else "add adapters to the model, model: {adapters: 8}, or use transfer: head",
        )


def _check_extra_metrics(scenario: Scenario) -> Iterator[Contradiction]:
    """Check that additional metrics have keys of their own."""
    if not scenario.metrics:
        return
    if len(scenario.extra_metrics) < len(scenario.metrics):
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("metrics",),
            "the same metric is listed twice",
            "list each metric once",
        )
    built_in = {"confusion", *scenario.task.metrics.keys}
    for name in scenario.extra_metrics.keys() & built_in:
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("metrics",),
            f"the task already measures {name}",
            "leave it out, or register your metric under another name",
        )


def _check_gate(scenario: Scenario) -> Iterator[Contradiction]:
    """Check that updates may be rejected, and that the gate's metric is measured."""
    gate, aggregator = scenario.gate, find_registered_name("aggregator", scenario.aggregator)
    if gate is None:
        return
    if gate.can_reject and getattr(scenario.aggregator, "requires_every_update", False):
        problem = f"{aggregator} would lose the mass of rejected updates"
        yield Contradiction(
            codes.CONFLICTING_SETTINGS, ("gate",), problem, "use gate: watch, or another aggregator"
        )
    if gate.can_reject and aggregator == "keep_own":
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("gate",),
            "keep_own merges nothing, so there is no gain to measure",
            "leave it out, or use another aggregator",
        )
    yield from _check_validation_metric(scenario, gate.metric, "gate")


def _check_validation_metric(
    scenario: Scenario, metric: str, section: str
) -> Iterator[Contradiction]:
    known = [metric.key for metric in scenario.measured if metric.on_validation]
    if metric not in known:
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            (section, "metric"),
            f"{metric} is not measured on validation images here",
            suggest_name(metric, known),
        )


def _check_extended_parameters(scenario: Scenario) -> Iterator[Contradiction]:
    """Check what does not work with a knowledge policy that adds parameters to the model."""
    knowledge = scenario.knowledge
    if not has_extra_parameters(knowledge):
        return
    name = find_registered_name("knowledge", knowledge)
    coordinator = scenario.cloud and scenario.cloud.coordinator
    model_is_private = not getattr(knowledge, "share_model", False)
    checks: tuple[tuple[KeyPath, bool, str, str], ...] = (
        (
            ("cloud", "merge"),
            isinstance(coordinator, SwarmLeader) and coordinator.merge != "mean",
            f"{name} needs the mean of what twins send, and a median is none",
            "use merge: mean",
        ),
        (
            ("cloud",),
            isinstance(coordinator, IFCA) and model_is_private,
            f"ifca offers models to choose from, but with {name} models are not shared",
            "use another cloud policy",
        ),
    )
    for path, wrong, problem, fix in checks:
        if wrong:
            yield Contradiction(codes.CONFLICTING_SETTINGS, path, problem, fix)


def _check_permuted_labels(scenario: Scenario) -> Iterator[Contradiction]:
    """Check that permuted labels are used only with a fixed set of studies."""
    if not scenario.data.permuted_labels:
        return
    for key in ("device", "arrivals"):
        if getattr(scenario, key) is not None:
            yield Contradiction(
                codes.CONFLICTING_SETTINGS,
                (key,),
                "does not work with data.permuted_labels, which is for a fixed set of studies",
                "leave one of them out",
            )


def check_kernel_names(names: Iterable[str]) -> Iterator[Contradiction]:
    """Check that added kernels hide no built-in one, and that DICOM can hold their names."""
    for name in names:
        if name in BUILT_IN_KERNELS:
            problem, fix = "this kernel is built in", "choose another name"
        elif not re.fullmatch(r"[A-Za-z0-9_+-]{1,16}", name):
            problem, fix = "not a name of a kernel", "allowed: 1 to 16 letters, digits and _+-"
        else:
            continue
        yield Contradiction(codes.OUT_OF_RANGE, ("kernels", name), problem, fix, key=True)


def _check_kernels(scenario: Scenario) -> Iterator[Contradiction]:
    """Check that twins and incidents name kernels that exist."""
    yield from check_kernel_names(scenario.kernels)
    known = (*BUILT_IN_KERNELS, *scenario.kernels)
    named: list[tuple[KeyPath, str]] = [
        (("twins", name, "kernel"), scanner.kernel) for name, scanner in scenario.twins.items()
    ]
    named += [
        (("incidents", index, "kernel"), incident.kernel)
        for index, incident in enumerate(scenario.incidents)
        if isinstance(incident, KernelChange | SoftwareUpgrade) and incident.kernel
    ]
    for path, kernel in named:
        if kernel not in known:
            hint = suggest_name(kernel, known)
            fix = hint if hint.startswith("did") else "or add it under `kernels`"
            yield Contradiction(
                codes.UNKNOWN_POLICY, path, "must be one of " + ", ".join(known), fix
            )


def _check_device_incidents(scenario: Scenario) -> Iterator[Contradiction]:
    """Check that incidents of scanners have a device to act on, and studies that can show them."""
    data = find_registered_name("data", scenario.data.source)
    incidents = convert_to_seconds(scenario.incidents, get_device_day(scenario))
    for index, incident in enumerate(incidents):
        kind = find_registered_name("incident", incident) or incident.kind
        faults = [effect for effect in incident.effects() if isinstance(effect, DeviceFault)]
        if not faults:
            continue
        path: KeyPath = ("incidents", index, "kind")
        if any(affects_images(fault.kind, fault.params) for fault in faults) and data in _GREY_DATA:
            problem = f"{kind} changes CT numbers, but the images of data: {data} have none"
            yield Contradiction(
                codes.CONFLICTING_SETTINGS, path, problem, "use synthetic_ct or dicom data"
            )
        elif scenario.device is None:
            problem = f"{kind} needs simulated scanners, but the scenario has none"
            yield Contradiction(codes.CONFLICTING_SETTINGS, path, problem, "add `device: {}`")
        elif isinstance(incident, CaseMixShift) and scenario.arrivals is None:
            problem = f"{kind} changes the arriving patients, but no studies arrive during the run"
            yield Contradiction(codes.CONFLICTING_SETTINGS, path, problem, "add `arrivals: {}`")
        elif isinstance(incident, CaseMixShift) and scenario.data.source.targets:
            problem = f"{kind} changes the shares of classes, but these images have values"
            yield Contradiction(codes.CONFLICTING_SETTINGS, path, problem, "leave it out")


def _check_protocol_changes(scenario: Scenario) -> Iterator[Contradiction]:
    """Check that there are images of a new protocol to re-learn from and to be tested on."""
    if scenario.device and scenario.device.relearn and scenario.arrivals is None:
        problem = "no studies of a new protocol arrive during the run"
        yield Contradiction(
            codes.CONFLICTING_SETTINGS, ("device", "relearn"), problem, "add `arrivals: {}`"
        )
    rescans = scenario.arrivals is not None and scenario.arrivals.rescan_test
    if rescans and type(scenario.data.source).load_anatomy is DataSource.load_anatomy:
        problem, fix = (
            "existing images cannot be scanned anew",
            "use synthetic_ct or synthetic_emphysema",
        )
        yield Contradiction(codes.CONFLICTING_SETTINGS, ("arrivals", "rescan_test"), problem, fix)
    if scenario.evaluate.recovery_threshold is not None and not (rescans and scenario.device):
        problem = "the test images do not show a change of a scanner"
        fix = "add `device: {}` and `arrivals: {rescan_test: true}`"
        yield Contradiction(
            codes.CONFLICTING_SETTINGS, ("evaluate", "recovery_threshold"), problem, fix
        )


def _check_crashes(scenario: Scenario) -> Iterator[Contradiction]:
    """Check that no twin crashes again before it is restarted."""
    crashes: dict[str, list[tuple[float, float]]] = {}
    for index, incident in enumerate(scenario.incidents):
        if find_registered_name("incident", incident) != "crash":
            continue
        name, (start, stop) = str(getattr(incident, "twin", "")), incident.time_span()
        for other_start, other_stop in crashes.get(name, []):
            if start < other_stop and other_start < stop:
                yield Contradiction(
                    codes.INVALID_INCIDENT_TIME,
                    ("incidents", index, "at"),
                    f"{name} has already crashed, and is down from {other_start:g} s to"
                    f" {other_stop:g} s",
                    "let it crash again only after it is restarted",
                )
        crashes.setdefault(name, []).append((start, stop))


def _check_twin_names(scenario: Scenario, text: Mapping[str, Any]) -> Iterator[Contradiction]:
    try:
        topology = scenario.topology.build(scenario.seed)
    except P2pftlError as error:
        yield Contradiction(error.code, ("topology",), error.problem, error.fix, error.where)
        return
    yield from _check_site_tests(scenario, topology.names)
    for mistake in find_attack_mistakes(scenario, topology.names):
        yield Contradiction(*mistake)
    for mistake in find_rule_mistakes(scenario, topology):
        yield Contradiction(*mistake)
    for name in scenario.twins:
        if name not in (*topology.names, *scenario.data.left_out_sites):
            yield Contradiction(
                codes.UNKNOWN_TWIN,
                ("twins", name),
                "the topology has no such twin",
                _suggest_twin(name, topology.names),
                key=True,
            )
    for index, name in enumerate(scenario.data.permuted_labels):
        if name not in topology.names:
            yield Contradiction(
                codes.UNKNOWN_TWIN,
                ("data", "permuted_labels", index),
                f"the topology has no twin {name}",
                _suggest_twin(name, topology.names),
            )
    for problem, fix in find_small_neighbourhoods(scenario, topology):
        yield Contradiction(codes.INVALID_SECURE_GROUP, ("secure_aggregation",), problem, fix)
    try:
        check_incidents(
            convert_to_seconds(scenario.incidents, get_device_day(scenario)),
            topology,
            cloud=scenario.cloud is not None,
        )
    except P2pftlError as error:
        fix = error.fix
        if (
            error.code == codes.UNKNOWN_TWIN
            and "'cloud'" in error.problem
            and scenario.cloud is None
        ):
            fix = "the scenario has no cloud; add cloud: {use: fedavg}"
        yield Contradiction(error.code, _locate_incident_key(error, text), error.problem, fix)


def _check_site_tests(scenario: Scenario, twins: Sequence[str]) -> Iterator[Contradiction]:
    has_domains = isinstance(scenario.data.source, Domains)
    for index, name in enumerate(scenario.data.left_out_sites):
        if name in twins or has_domains:
            yield Contradiction(
                codes.CONFLICTING_SETTINGS,
                ("data", "left_out_sites", index),
                "every domain has a twin" if has_domains else f"{name} is a twin, and would train",
                "use data.left_out" if has_domains else "name a further site, or use fewer twins",
            )
    if scenario.evaluate.lead not in ("all", *(metric.test for metric in scenario.measured)):
        yield Contradiction(
            codes.CONFLICTING_SETTINGS,
            ("evaluate", "lead"),
            "the scenario has no such test",
            "use all" if has_domains else "name a site in data.left_out_sites",
        )


def get_device_day(scenario: Scenario) -> float:
    """Return the length of a device day, virtual s."""
    return scenario.device.day_s if scenario.device else SECONDS_PER_DAY


def _locate_incident_key(error: P2pftlError, text: Mapping[str, Any]) -> KeyPath:
    match = re.fullmatch(r"incidents\[(\d+)\]", error.where)
    if not match:
        return ("incidents",)
    index = int(match[1])
    incident = text["incidents"][index]
    key = next((key for key in _REPORTED_KEYS.get(error.code, ()) if key in incident), None)
    return ("incidents", index, key) if key else ("incidents", index)


def _suggest_twin(name: str, names: tuple[str, ...]) -> str:
    hint = suggest_name(name, names)
    if hint.startswith("did") or len(names) <= 12:
        return hint
    return f"allowed: {names[0]} to {names[-1]}"

"""Find conflicts between the keys of a scenario.

Each policy and section declares its own requirements (see `plugins.requirements`). This module
evaluates them, and adds the checks that do not belong to a single policy.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import MISSING, fields, is_dataclass
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, suggest_name
from p2pftl.core.plugins.registry import find_policy, get_policy_name, list_policies
from p2pftl.core.plugins.requirements import LEAVE_OUT, Component, Conflict
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.data.cohort import DataSource
from p2pftl.data.kernel_table import BUILT_IN_KERNELS
from p2pftl.data.manifest import is_reserved_column
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.domains import Domains
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.learning.algorithms.checks import find_algorithm_conflicts
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.distillation.extension import has_extra_parameters
from p2pftl.learning.tasks.interfaces import DataKind, TaskPolicy
from p2pftl.policies.attacks.interfaces import ScriptedAttack
from p2pftl.policies.attacks.script import find_attack_conflicts
from p2pftl.scanner.simulator.section import find_fault_conflicts
from p2pftl.scenario.parsing.yaml_text import KeyPath
from p2pftl.scenario.pretraining import EXAMPLE_MODEL, find_weights_conflicts, find_window_conflicts
from p2pftl.scenario.robustness import find_aggregator_conflicts
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.sections import CloudSection, DataSection
from p2pftl.topology.device_incidents import KernelChange, SoftwareUpgrade, convert_to_seconds
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.topology.incidents import Crash, CutLink, SlowLink
from p2pftl.topology.timeline import check_incidents
from p2pftl.twin.selection import Selection, find_selection_conflicts

# Conflicts of these keys are reported first, because changing another policy cannot resolve them.
_LEADING_KEYS = ("task", "data", "privacy", "secure_aggregation")
_DATA_WORDS: dict[DataKind, str] = {
    "labels": "images with class labels",
    "targets": "images with target values (data.targets)",
    "domains": "images with a different domain and different classes for each twin",
    "boxes": "images with boxes",
    "masks": "volumes with masks",
    "volume_labels": "volumes with class labels",
    "volume_targets": "volumes with target values",
    "items": "PyTorch datasets",
}
# For each error code, the incident keys that can cause it. The error points at the first of these
# keys that the scenario file contains.
_REPORTED_KEYS = {
    codes.UNKNOWN_TWIN: ("twin", "link", "groups"),
    codes.INVALID_INCIDENT_TIME: ("until", "revive_after", "at", "day"),
    codes.NO_TWIN_LEFT: (),
    codes.INVALID_PARTITION: ("groups",),
    codes.CONFLICTING_SETTINGS: ("twin",),
}


def find_conflicts(scenario: Scenario, text: Mapping[str, Any]) -> Iterator[Conflict]:
    """Yield the conflicts between a scenario's settings, the most fundamental first.

    An invalid topology is reported as a conflict with a code E2xx.

    Args:
        text: the parsed YAML of the scenario, before defaults are filled in
    """
    # Check that the data, task and model fit together.
    yield from _check_data_kind(scenario)
    yield from _check_volumes(scenario)
    yield from _check_unsupported(scenario)
    yield from find_window_conflicts(scenario)
    yield from _check_columns(scenario)
    yield from _check_metrics(scenario)
    yield from _caused_by("task", _check_extension(scenario))
    yield from find_algorithm_conflicts(scenario)
    # Check the requirements that each policy and section declares.
    for key in dict.fromkeys((*_LEADING_KEYS, *vars(scenario))):
        for feature in _list_features(getattr(scenario, key)):
            if isinstance(feature, Component):
                yield from _caused_by(key, _check_feature(scenario, key, feature))
    yield from find_weights_conflicts(scenario)
    yield from _check_plain_keys(scenario, text)
    yield from _caused_by("aggregator", _check_aggregator(scenario))
    yield from _check_validation_metrics(scenario)
    yield from _check_kernels(scenario)
    yield from find_fault_conflicts(scenario)
    yield from _check_crashes(scenario)
    # The remaining checks need the topology and its twin names.
    try:
        topology = scenario.build_topology()
    except P2pftlError as error:
        yield Conflict("topology", error.problem, error.fix, error.code, error.where)
        return
    yield from _caused_by("exchange", _check_directions(scenario, topology))
    yield from _caused_by("topology", _check_edge_weights(scenario, topology))
    if isinstance(scenario.partners, Selection):
        yield from _caused_by("partners", _check_selection(scenario, topology))
    yield from _check_site_tests(scenario, topology.names)
    yield from _check_twin_names(scenario, topology.names)
    yield from find_attack_conflicts(scenario, topology.names)
    yield from _caused_by("topology", find_aggregator_conflicts(scenario, topology))
    yield from _check_incidents(scenario, topology, text)
    for name in scenario.own_models:
        yield from _check_own_model(scenario, name, text)


def _check_own_model(scenario: Scenario, name: str, text: Mapping[str, Any]) -> Iterator[Conflict]:
    """Yield the conflicts of a twin's own network, given that the common one has none."""
    path = ("twins", name, "model")
    own = scenario.for_twin(name)
    if scenario.pooled:
        problem = "pooled training has a single network, but the twins have unlike networks"
        yield Conflict(path, problem, "compare with method: local, or name one network in `model`")
        return
    if scenario.exchanges_models and not scenario.public_predictions:
        problem = "this method exchanges parameters, so all twins need the same network"
        yield Conflict(path, problem, "use method: fedmd, which exchanges predictions")
    if scenario.source or scenario.transfer_baseline:
        problem = "`source` and `transfer_baseline` need the same network at all twins"
        yield Conflict(path, problem, "remove those keys, and give each network its `weights`")
    if own.model.covariates != scenario.model.covariates:
        yield Conflict(
            path, "all networks must have the same covariates", "repeat those of `model`"
        )
    for conflict in find_conflicts(own, text):
        section, *keys = conflict.parts
        yield conflict._replace(path=(*path, *keys) if section == "model" else path)


def _caused_by(key: str, conflicts: Iterable[Conflict]) -> Iterator[Conflict]:
    return (conflict._replace(cause=conflict.cause or key) for conflict in conflicts)


def _list_features(value: object) -> Iterator[object]:
    """Yield the value of a scenario key, followed by the policies nested in that value."""
    items = value if isinstance(value, tuple) else (value,)
    for item in items:
        yield item
        if isinstance(item, DataSection | CloudSection | ScriptedAttack):
            yield from vars(item).values()


def _check_feature(scenario: Scenario, key: str, feature: Component) -> Iterator[Conflict]:
    """Yield the conflicts between one policy or section and the rest of the scenario."""
    for wanted in feature.requires:
        try:
            if not wanted.is_met(scenario):
                yield Conflict(wanted.key, wanted.because, wanted.describe_fix(), wanted.code)
        except AttributeError as error:
            problem = f"`requires` of {get_policy_name(feature)} cannot be checked: {error}"
            fix = "list Requires(KEY, VALUE, because) with keys that `p2pftl schema` shows"
            yield Conflict(key, problem, fix, codes.USER_CODE_FAILED)
    yield from (Conflict(*found) for found in feature.find_conflicts(scenario))


def _check_unsupported(scenario: Scenario) -> Iterator[Conflict]:
    """Yield a conflict for each setting that the task, the data or the training rules out."""
    task = scenario.task
    task_name = get_policy_name(task)
    if scenario.compute.precision == "bf16" and not task.supports_bf16:
        problem = f"the task {task_name} does not support bfloat16"
        yield Conflict("compute.precision", problem, cause="task")
    by_cause = {
        "task": {
            key: f"{text} (the task is {task_name})" for key, text in task.unsupported.items()
        },
        "training": scenario.training.unsupported,
        "data": scenario.data.source.unsupported,
    }
    for cause, unsupported in by_cause.items():
        for setting, problem in unsupported.items():
            key, _, refused = setting.partition("=")
            value, default = read_setting(scenario, key)
            # "KEY=VALUE" rules out one value. A bare "KEY" rules out everything but the default.
            is_unsupported = _format_value(value) == refused if refused else value != default
            if is_unsupported:
                fix = "use another policy" if refused and is_dataclass(value) else LEAVE_OUT
                yield Conflict(key, problem, fix, cause=cause)


def _check_volumes(scenario: Scenario) -> Iterator[Conflict]:
    """Yield a conflict for each setting that needs 2D slices when the data are volumes."""
    if not scenario.model.volume_slices:
        return
    problem = "this setting requires 2D slices, but the data are volumes"
    if read_setting(scenario, "model.backbone")[0] not in (None, "compact"):
        fix = (
            f"use compact, {EXAMPLE_MODEL} on each slice, or a model for volumes such as"
            ' "torchvision.models.video:r3d_18"'
        )
        yield Conflict("model.backbone", problem, fix)
    embedding = () if isinstance(scenario.model, PretrainedSpec) else ("model.embedding",)
    for key in (*embedding, "arrivals"):
        value, default = read_setting(scenario, key)
        if value != default:
            yield Conflict(key, problem)


def _check_columns(scenario: Scenario) -> Iterator[Conflict]:
    """Yield a conflict for each covariate or subgroup column that cannot be used."""
    source = scenario.data.source
    columns = scenario.columns
    named = [("model.covariates", name) for name in columns.covariates]
    for key, name in (*named, *(("evaluate.subgroups", name) for name in columns.subgroups)):
        if not isinstance(source, Images | Dicom | LabelledVolumes):
            problem = "this key names columns of a label table, but the data source has no table"
            yield Conflict(key, problem, "use images, dicom or labelled_volumes with a manifest")
        elif is_reserved_column(name) or name.lower() in map(str.lower, source.targets):
            problem = f"the column {name} holds the label or the split, or identifies a patient"
            yield Conflict(key, problem)


def _check_metrics(scenario: Scenario) -> Iterator[Conflict]:
    """Yield a conflict for each extra metric that is a duplicate or does not fit the task."""
    for metric in scenario.metrics:
        if scenario.task.accepts_metric(metric):
            continue
        if metric.for_classifiers:
            problem = (
                f"{get_policy_name(metric)} requires classification, but the task is"
                f" {get_policy_name(scenario.task)}"
            )
            yield Conflict("metrics", problem)
        else:
            problem = "the task provides no predictions for additional metrics to score"
            fix = "remove the metrics, or define the method `list_answers` on the task"
            yield Conflict("metrics", problem, fix)
    if len(scenario.extra_metrics) < len(scenario.metrics):
        yield Conflict("metrics", "the same metric is listed twice", "list each metric once")
    for name in scenario.extra_metrics.keys() & {"confusion", *scenario.task.metrics.keys}:
        fix = "leave it out, or register your metric under another name"
        yield Conflict("metrics", f"the task already measures {name}", fix)


def _check_extension(scenario: Scenario) -> Iterator[Conflict]:
    """Yield a conflict for each policy that extends a learner which the task builds itself."""
    extends_learner = {
        "knowledge": has_extra_parameters(scenario.knowledge),
        "algorithm": scenario.algorithm is not None,
    }
    for key, extends in extends_learner.items():
        if extends and not scenario.task.applies_extensions:
            name = get_policy_name(getattr(scenario, key))
            problem = f"{name} changes local training, which a custom build_task does not allow"
            fix = "leave it out, or derive the task from NetworkTask and override build_learner"
            yield Conflict(key, problem, fix)


def _check_data_kind(scenario: Scenario) -> Iterator[Conflict]:
    """Yield conflicts between the kind of labels in the data, the split and the task."""
    kind = _get_data_kind(scenario.data.source)
    task = scenario.task
    split = scenario.data.split
    if scenario.data.source.targets and vars(scenario.data.source).get("classes"):
        problem = "data.classes would be ignored, because data.targets is also set"
        yield Conflict("data.classes", problem, "keep one of them")
    if kind in ("targets", "volume_targets", "masks") and split.needs_classes:
        problem = f"{get_policy_name(split)} splits patients by class, but the data have no classes"
        yield Conflict("data.split", problem, "use iid, quantity, scanner or site")
    if kind in task.data_kinds:
        return
    tasks = [name for name in list_policies("task") if kind in _list_data_kinds(name)]
    yield Conflict(
        "data.use",
        f"the data are {_DATA_WORDS[kind]}, but task: {get_policy_name(task)} learns from"
        f" {join_names(_DATA_WORDS[kind] for kind in task.data_kinds)}",
        f"use task: {' or '.join(tasks)}, or other data" if tasks else "use other data",
    )


def _get_data_kind(source: DataSource) -> DataKind:
    if isinstance(source, Domains):
        return "domains"
    if source.item_shape is not None:
        return "items"
    if source.has_boxes:
        return "boxes"
    if source.has_masks:
        return "masks"
    has_targets = bool(source.targets)
    if source.volume_slices:
        return "volume_targets" if has_targets else "volume_labels"
    return "targets" if has_targets else "labels"


def _list_data_kinds(task: str) -> tuple[DataKind, ...]:
    policy_class = find_policy("task", task)
    return policy_class.data_kinds if issubclass(policy_class, TaskPolicy) else ()


def read_setting(scenario: Scenario, key: str) -> tuple[Any, Any]:
    """Return the value and default of a dotted key, or (None, None) for an unknown key."""
    owner: Any = None
    value: Any = scenario
    name = ""
    for name in key.split("."):
        owner = value
        value = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
    item = next((item for item in fields(owner) if item.name == name), None) if owner else None
    if item is None or not item.metadata.get("key", True):
        return None, None
    return value, item.default if item.default_factory is MISSING else item.default_factory()


def _format_value(value: object) -> str:
    """Format a value as it is written in `--set KEY=VALUE`. A policy becomes its name."""
    if is_dataclass(value):
        return get_policy_name(value.coordinator if isinstance(value, CloudSection) else value)
    return str(value).lower()


def _check_plain_keys(scenario: Scenario, text: Mapping[str, Any]) -> Iterator[Conflict]:
    """Yield conflicts between keys that are not policies, such as `fine_tune` and `stop`."""
    training = text.get("training") or {}
    if training.get("steps") is not None and training.get("epochs") is not None:
        yield Conflict("training.steps", "epochs and steps are both given", "keep one of them")
    if scenario.fine_tune >= scenario.rounds:
        problem = f"fine-tuning would take all {scenario.rounds} rounds, leaving none for exchange"
        yield Conflict("fine_tune", problem, "use a smaller number, or more rounds")
    for key in ("stop", "duration"):
        if scenario.fine_tune and getattr(scenario, key) is not None:
            problem = f"`{key}` could end the run before its fine-tuning rounds, which come last"
            yield Conflict(key, problem, f"leave out {key} or fine_tune")
    for key in ("device", "arrivals"):
        if scenario.data.permuted_labels and getattr(scenario, key) is not None:
            problem = f"{key} cannot be combined with data.permuted_labels, which needs fixed data"
            yield Conflict(key, problem, "leave one of them out")


def _check_aggregator(scenario: Scenario) -> Iterator[Conflict]:
    """Yield the settings that conflict with an aggregator that must receive every update."""
    name = get_policy_name(scenario.aggregator)
    if not scenario.aggregator.requires_every_update:
        return
    if not scenario.transfer.fixed:
        problem = (
            f"{name} needs the same shared layers in every round, but"
            f" {get_policy_name(scenario.transfer)} shares other layers in later rounds"
        )
        yield Conflict("transfer", problem, "use another aggregator, or another transfer policy")
    if scenario.cloud is not None:
        reason = "the cloud's reply replaces a twin's model, so its push-sum mass would be lost"
        problem = f"{name} does not work with a cloud: {reason}"
        yield Conflict("cloud", problem, "use cloud: null, or another aggregator")


def _check_validation_metrics(scenario: Scenario) -> Iterator[Conflict]:
    for key, section in (("stop", scenario.stop), ("tune", scenario.tune)):
        if section is None or (wanted := section.metric) is None:
            continue
        known = [metric.key for metric in scenario.all_metrics if metric.on_validation]
        if wanted not in known:
            problem = f"{wanted} is not measured on validation images in this scenario"
            yield Conflict(f"{key}.metric", problem, suggest_name(wanted, known))


def check_kernel_names(names: Iterable[str]) -> Iterator[Conflict]:
    """Check that custom CT kernel names are valid in DICOM and differ from built-in names."""
    for name in names:
        if name in BUILT_IN_KERNELS:
            problem = "a built-in kernel already has this name"
            fix = "choose another name"
        elif not re.fullmatch(r"[A-Za-z0-9_+-]{1,16}", name):
            problem = "invalid kernel name"
            fix = "allowed: 1 to 16 letters, digits and _+-"
        else:
            continue
        yield Conflict(("kernels", name), problem, fix, codes.OUT_OF_RANGE, key=True)


def _check_kernels(scenario: Scenario) -> Iterator[Conflict]:
    """Check that twins and incidents only refer to known reconstruction kernels."""
    yield from check_kernel_names(scenario.kernels)
    known = (*BUILT_IN_KERNELS, *scenario.kernels)
    named: list[tuple[KeyPath, str]] = [
        (("twins", name, "kernel"), scanner.kernel)
        for name, scanner in scenario.twins.items()
        if scanner.kernel is not None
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
            problem = "the kernel must be one of " + ", ".join(known)
            yield Conflict(path, problem, fix, codes.UNKNOWN_POLICY)


def _check_crashes(scenario: Scenario) -> Iterator[Conflict]:
    """Check that no twin crashes again before it is restarted."""
    crashes: dict[str, list[tuple[float, float]]] = {}
    for index, incident in enumerate(scenario.incidents):
        if not isinstance(incident, Crash):
            continue
        name = incident.twin
        (start, stop) = incident.time_span()
        for down, up in crashes.get(name, []):
            if start < up and down < stop:
                problem = f"{name} has already crashed, and is down from {down:g} s to {up:g} s"
                fix = "schedule the next crash after the twin has restarted"
                path = ("incidents", index, "at")
                yield Conflict(path, problem, fix, codes.INVALID_INCIDENT_TIME)
        crashes.setdefault(name, []).append((start, stop))


def _check_directions(scenario: Scenario, topology: Topology) -> Iterator[Conflict]:
    """Check that an exchange in which twins reply to each other has no one-way edges."""
    exchange = scenario.exchange
    if topology.directed and scenario.uses_gossip and exchange and exchange.needs_both_directions:
        problem = (
            "the graph has one-way edges, but the twins of this method reply to each other"
            f" (exchange: {get_policy_name(exchange)})"
        )
        fix = "give every edge both directions, or use method: gossip with aggregator: push_sum"
        yield Conflict("topology", problem, fix)


def _check_edge_weights(scenario: Scenario, topology: Topology) -> Iterator[Conflict]:
    """Check that the mixing weights on the edges are used, if the twins gossip."""
    if not (topology.weighted and scenario.uses_gossip):
        return
    reason = "the topology states the mixing weights"
    value, default = read_setting(scenario, "mixing")
    if value != default:
        yield Conflict("mixing", f"{reason} already")
    if scenario.exchange:
        yield Conflict("topology", f"{reason}, but this method uses none", "use method: gossip")
    elif not scenario.aggregator.uses_mixing_weights:
        yield Conflict("aggregator", f"{reason}, but this aggregator uses none")
    if not (topology.static or scenario.pace.lockstep):
        problem = f"{reason} of each round, but asynchronous twins merge the models of any round"
        yield Conflict("pace", problem, "use pace: synchronous")


def _check_selection(scenario: Scenario, topology: Topology) -> Iterator[Conflict]:
    """Check the settings of twins that choose and weigh their peers."""
    yield from find_selection_conflicts(scenario)
    value, default = read_setting(scenario, "mixing")
    if value != default:
        yield Conflict("mixing", "the policy under `partners` sets the weights")
    if topology.weighted:
        problem = "the policy under `partners` sets the weights, and can read those of the edges"
        yield Conflict("topology", problem, "leave out `weighted`")
    if topology.directed:
        problem = "the graph has one-way edges, but these twins ask their neighbours for models"
        yield Conflict("topology", problem, "give every edge both directions")


def _check_site_tests(scenario: Scenario, twins: Sequence[str]) -> Iterator[Conflict]:
    """Check the held-out sites, the cross-validation folds and `evaluate.lead`."""
    for index, name in enumerate(scenario.data.left_out_sites):
        if name in twins:
            problem = f"{name} is a twin that trains, so it cannot be left out"
            fix = "name a site that is not a twin, or use fewer twins"
            yield Conflict(("data", "left_out_sites", index), problem, fix)
    data = scenario.data
    count = len(twins) if data.folds == "sites" else data.folds
    if count == 1:
        yield Conflict("data.folds", "a single fold leaves no training data", "use two or more")
    elif data.fold > max(count, 1):
        fix = f"use 1 to {count}" if count else "set data.folds"
        yield Conflict("data.fold", f"this fold does not exist: there are {count} folds", fix)
    if data.folds and data.labelled_patients:
        problem = "a limited site is tested on all its other patients, so it cannot have folds"
        yield Conflict("data.labelled_patients", problem, "use several seeds instead of folds")
    if scenario.evaluate.lead not in (
        "auto",
        "all",
        *(metric.test for metric in scenario.all_metrics),
    ):
        has_domains = _get_data_kind(scenario.data.source) == "domains"
        fix = "use all" if has_domains or data.folds else "name a site in data.left_out_sites"
        yield Conflict("evaluate.lead", "the scenario has no such test set", fix)


def _check_twin_names(scenario: Scenario, twins: tuple[str, ...]) -> Iterator[Conflict]:
    """Check that every twin that a setting names is in the topology."""
    data = scenario.data
    sections = {
        ("twins",): [name for name in scenario.twins if name not in data.left_out_sites],
        ("uplink", "twins"): list(scenario.uplink.twins),
        ("data", "labelled_patients"): list(data.labelled_patients),
    }
    lists: dict[KeyPath, Sequence[str]] = {("data", "permuted_labels"): data.permuted_labels}
    for index, scripted in enumerate(scenario.attacks):
        lists["attacks", index, "twins"] = scripted.twins
    for path, names in (*sections.items(), *lists.items()):
        is_key = path in sections
        for index, name in enumerate(names):
            if name not in twins:
                place = (*path, name if is_key else index)
                problem = f"the topology has no twin {name}"
                fix = _suggest_twin(name, twins)
                yield Conflict(place, problem, fix, codes.UNKNOWN_TWIN, key=is_key)


def _check_incidents(
    scenario: Scenario, topology: Topology, text: Mapping[str, Any]
) -> Iterator[Conflict]:
    try:
        incidents = convert_to_seconds(scenario.incidents, scenario.seconds_per_day)
        links = (one.link for one in incidents if isinstance(one, SlowLink | CutLink))
        if not scenario.uses_gossip and any(CLOUD not in link for link in links):
            topology = scenario.topology.build(scenario.seed)  # the link must be in the graph
        check_incidents(incidents, topology, cloud=scenario.cloud is not None)
    except P2pftlError as error:
        fix = error.fix
        if error.code == codes.UNKNOWN_TWIN and "'cloud'" in error.problem and not scenario.cloud:
            fix = "the scenario has no cloud; add cloud: {use: fedavg}"
        row = "" if error.where.startswith("incidents") else error.where
        yield Conflict(_locate_incident_key(error, text), error.problem, fix, error.code, row)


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

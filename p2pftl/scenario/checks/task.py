"""Validate a scenario against the requirements of its task."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import MISSING, fields, is_dataclass
from typing import Any

from p2pftl.data.sources.domains import Domains
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.distillation.extension import has_extra_parameters
from p2pftl.policy_files import get_policy_file
from p2pftl.registry import find_policy, get_policy_name, list_policies
from p2pftl.scenario.pretraining import EXAMPLE_MODEL, find_window_conflicts
from p2pftl.scenario.schema import Scenario
from p2pftl.tasks.interfaces import Conflict, DataKind, join_names

LEAVE_OUT = "leave it out"
_DATA_WORDS: dict[DataKind, str] = {
    "labels": "images with a class",
    "targets": "images with values, which data.targets names",
    "domains": "images of another domain, with other classes, for each twin",
    "boxes": "images with boxes",
    "masks": "volumes with masks",
    "volume_labels": "volumes with a class",
    "volume_targets": "volumes with values",
}


def find_task_conflicts(scenario: Scenario) -> Iterator[Conflict]:
    """Yield path of the key, problem and fix for each setting that does not fit the task."""
    yield from _check_data_kind(scenario)
    yield from _check_volumes(scenario)
    for setting, reason in scenario.task.unsupported.items():
        key, _, refused = setting.partition("=")
        value, default = _read_setting(scenario, key)
        if _format_value(value) == refused if refused else value != default:
            is_policy = refused and is_dataclass(value)
            yield tuple(key.split(".")), reason, "use another policy" if is_policy else LEAVE_OUT
    if scenario.training.augment is not None and scenario.training.views is not None:
        yield (
            ("training", "views"),
            "`augment` makes new images each time, so none are fixed",
            LEAVE_OUT,
        )
    yield from find_window_conflicts(scenario)
    yield from _check_metrics(scenario)
    yield from _check_knowledge(scenario)
    yield from scenario.task.find_conflicts(scenario)


def _check_volumes(scenario: Scenario) -> Iterator[Conflict]:
    """Check that whole volumes meet nothing that is made for slices."""
    if not scenario.model.volume_slices:
        return
    problem = "this is for slices, and the data are volumes"
    for key in ("model.backbone", "knowledge.backbone"):
        if _read_setting(scenario, key)[0] not in (None, "compact"):
            fix = (
                f"use compact, {EXAMPLE_MODEL} on each slice, or a model for volumes such as"
                ' "torchvision.models.video:r3d_18"'
            )
            yield tuple(key.split(".")), problem, fix
    embedding = () if isinstance(scenario.model, PretrainedSpec) else ("model.embedding",)
    for key in ("model.adapters", *embedding, "device", "arrivals"):
        value, default = _read_setting(scenario, key)
        if value != default:
            yield tuple(key.split(".")), problem, LEAVE_OUT


def _check_metrics(scenario: Scenario) -> Iterator[Conflict]:
    for metric in scenario.metrics:
        if scenario.task.accepts_metric(metric):
            continue
        if metric.for_classifiers:
            problem = f"{get_policy_name(metric)} is for classifiers, and the task is another one"
            yield ("metrics",), problem, LEAVE_OUT
        else:
            problem = "this task gives additional metrics nothing to judge"
            yield ("metrics",), problem, "leave them out, or define its method `list_answers`"


def _check_knowledge(scenario: Scenario) -> Iterator[Conflict]:
    knowledge, task = scenario.knowledge, scenario.task
    if knowledge is None:
        return
    name = get_policy_name(knowledge)
    has_embeddings = "model.embedding" not in task.unsupported
    if not task.has_class_logits:
        problem = f"{name} compares which class twins predict, and they learn no common classes"
        is_own = get_policy_file(type(task).__module__) is not None
        fix = "if they do, write has_class_logits: ClassVar = True in the task"
        yield ("knowledge",), problem, fix if is_own else LEAVE_OUT
    elif has_extra_parameters(knowledge) and not has_embeddings:
        problem = f"{name} shares parameters of its own, which is for classifiers"
        yield ("knowledge",), problem, "use gcml, mutual, distil or similar"
    elif getattr(knowledge, "uses_embeddings", False) and not has_embeddings:
        problem = "embeddings are those of classifiers, and the task is another one"
        yield ("knowledge", "features"), problem, LEAVE_OUT


def _check_data_kind(scenario: Scenario) -> Iterator[Conflict]:
    kind, task = _get_data_kind(scenario.data.source), scenario.task
    split = scenario.data.split
    if kind in ("targets", "volume_targets", "masks") and getattr(split, "needs_classes", False):
        problem = f"{get_policy_name(split)} divides patients by class, and these have none"
        yield ("data", "split"), problem, "use iid, quantity, scanner or site"
    if kind in task.data_kinds:
        return
    tasks = [name for name in list_policies("task") if kind in _list_data_kinds(name)]
    yield (
        ("data", "use"),
        f"these are {_DATA_WORDS[kind]}, and task: {get_policy_name(task)} learns from"
        f" {join_names(_DATA_WORDS[kind] for kind in task.data_kinds)}",
        f"use task: {' or '.join(tasks)}, or other data" if tasks else "use other data",
    )


def _get_data_kind(source: Any) -> DataKind:
    if isinstance(source, Domains):
        return "domains"
    if getattr(source, "has_boxes", False):
        return "boxes"
    if getattr(source, "has_masks", False):
        return "masks"
    has_targets = bool(getattr(source, "targets", ()))
    if getattr(source, "volume_slices", 0):
        return "volume_targets" if has_targets else "volume_labels"
    return "targets" if has_targets else "labels"


def _list_data_kinds(task: str) -> tuple[DataKind, ...]:
    kinds: tuple[DataKind, ...] = getattr(find_policy("task", task), "data_kinds", ())
    return kinds


def _read_setting(scenario: Scenario, key: str) -> tuple[Any, Any]:
    """Return the value of a key and its default, twice None where the scenario has no such key."""
    owner: Any = None
    value: Any = scenario
    name = ""
    for name in key.split("."):
        owner, value = value, getattr(value, name, None)
    item = next((item for item in fields(owner) if item.name == name), None) if owner else None
    if item is None or not item.metadata.get("key", True):
        return None, None
    return value, item.default if item.default_factory is MISSING else item.default_factory()


def _format_value(value: Any) -> str:
    """Return a value as in `--set KEY=VALUE`, a policy by its name."""
    if is_dataclass(value):
        return get_policy_name(getattr(value, "coordinator", value))
    return str(value).lower()

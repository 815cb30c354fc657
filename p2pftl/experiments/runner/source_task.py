"""Two-stage transfer learning: a source task, and a target that starts from its weights."""

import hashlib
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import (
    P2pftlError,
    ScenarioError,
    UsageError,
    describe_os_error,
    suggest_name,
)
from p2pftl.core.events.facts import SourceTaskInfo
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.data.cohort import Sample
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER, START_WEIGHTS_FOLDER
from p2pftl.experiments.runner.run_identity import DataIdentity, list_differences
from p2pftl.learning.distillation.extension import strip_extra_layout
from p2pftl.learning.networks.model_file import read_model_file
from p2pftl.policies.attacks.interfaces import list_attackers
from p2pftl.reporting.results import summary
from p2pftl.reporting.results.evaluation.headline import (
    read_headline_score,
)
from p2pftl.scanner.synthetic.sources.phantom_cache import UNRENDERED
from p2pftl.scenario.federation import Federation, build_federation
from p2pftl.scenario.load import load_source_task
from p2pftl.scenario.plan import Plan, build_plan_from_federation
from p2pftl.scenario.pretraining import pin_pretrained_model
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.source_task import MEAN_MODEL, SourceTask


@dataclass(frozen=True)
class SourceStage:
    """A pretraining (source) task and the target scenario that starts from its weights."""

    target: Federation
    scenario: Scenario
    federation: Federation

    @classmethod
    def from_target(cls, target: Federation) -> SourceStage:
        """Load the source task of `target`, and check that the two fit together.

        Raises:
            ScenarioError: E120, unknown source model; E128, other classes; E136, shared studies;
                and the errors of `build_federation`
        """
        scenario = pin_pretrained_model(load_source_task(target.scenario))
        stage = cls(target, scenario, build_federation(scenario))
        stage._check_compatible()
        return stage

    @property
    def task(self) -> SourceTask:
        assert self.target.scenario.source is not None
        return self.target.scenario.source

    @cached_property
    def plan(self) -> Plan:
        """The plan of the source task. Imports torch."""
        return build_plan_from_federation(self.federation)

    def facts(self) -> SourceTaskInfo:
        """Return the source task's settings and predicted cost, for display in the plan."""
        data = self.federation.catalogue
        cost = self.plan.cost
        return {
            "name": self.scenario.name,
            "seed": self.scenario.seed,
            "rounds": self.scenario.rounds,
            "twins": len(self.federation.topology.names),
            "model": self.task.model,
            "head": self.task.head,
            "overlap": self.task.overlap,
            "synthetic": data.synthetic,
            "classes": list(data.classes),
            "images": len(data.samples),
            "bytes": cost["bytes"],
            "virtual_seconds": cost["virtual_seconds"],
        }

    @contextmanager
    def prefix_errors(self) -> Iterator[None]:
        """Prefix errors raised within the `with` block with the name of the source task."""
        try:
            yield
        except P2pftlError as error:
            problem = f"source task {self.scenario.name}: {error.problem}"
            raise type(error)(error.code, problem, where=error.where, fix=error.fix) from None

    def load_target_federation(self, folder: Path) -> Federation:
        """Return the main run's federation, set to start from the pretrained weights.

        The weights are written to a file in `folder`.

        Raises:
            UsageError: E619, if the run is not complete or of another scenario; E510, if the
                weights cannot be written
        """
        source_summary = read_source_summary(folder, self.scenario, self.federation)
        file = self._write_start_weights(folder)
        with file.open("rb") as content:
            weights_digest = hashlib.file_digest(content, "sha256").hexdigest()[:32]
        headline = read_headline_score(source_summary)
        result: SourceTaskInfo = {
            "digest": source_summary["digest"],
            "content": weights_digest,
            "metric": headline.metric.title,
            "value": headline.value,
        }
        scenario = self.target.scenario.with_weights(str(file.absolute()), head=self.task.head)
        return replace(self.target, scenario=scenario, source_facts=self.facts() | result)

    def _check_compatible(self) -> None:
        self._check_model_name()
        self._check_classes()
        self._check_shared_studies()

    def _check_model_name(self) -> None:
        names = self.federation.topology.names
        if self.task.model != MEAN_MODEL and self.task.model not in names:
            fix = suggest_name(self.task.model, (*names, MEAN_MODEL))
            raise ScenarioError(
                codes.UNKNOWN_TWIN,
                f"source.model: {self.task.model} is not a twin of {self.scenario.name} (the "
                "pretraining scenario), so it has no pretrained model to start from",
                fix=fix,
            )

    def _check_classes(self) -> None:
        classes = self.target.catalogue.classes
        source_classes = self.federation.catalogue.classes
        if self.task.head and classes != source_classes:
            problem = (
                f"source.head: the classes of {self.scenario.name} are {', '.join(source_classes)},"
                f" but this scenario has {', '.join(classes)}"
            )
            raise ScenarioError(
                codes.CONFLICTING_SETTINGS,
                problem,
                fix="leave source.head out, so that only the backbone is transferred",
            )

    def _check_shared_studies(self) -> None:
        """Check that the source task does not train on studies that the target is tested on.

        Without `overlap` it must not use any study of the target.
        """
        shared = len(
            _collect_study_keys(self.target, only_test=self.task.overlap)
            & _collect_study_keys(self.federation, but_test=self.task.overlap)
        )
        if shared and not self.task.overlap:
            problem = (
                f"the source task {self.scenario.name} has {shared} studies of this scenario, so"
                " the model may have seen test images"
            )
            raise ScenarioError(
                codes.SOURCE_TASK_OVERLAP,
                problem,
                fix="use other data, or `overlap: true`, which allows shared training studies",
            )
        if shared:
            problem = (
                f"the source task {self.scenario.name} trains on {shared} studies that this"
                " scenario is tested on"
            )
            raise ScenarioError(
                codes.SOURCE_TASK_OVERLAP,
                problem,
                fix="give both scenarios the same data and `test` fraction; the twins may differ",
            )

    def _write_start_weights(self, folder: Path) -> Path:
        """Save the pretrained weights that the main run starts from, and return the path.

        The file holds the whole source model, including its frozen and unread layers. The head is
        left out unless the task asks for it. Several runs may write the file at the same time.
        """
        part = "whole" if self.task.head else "backbone"
        file = folder / START_WEIGHTS_FOLDER / f"{self.task.model}-{part}.safetensors"
        if file.is_file():
            return file
        attackers = list_attackers(self.scenario.attacks)
        model = _load_source_model(folder / MODELS_FOLDER, self.task.model, attackers)
        layout = strip_extra_layout(self.plan.layout)
        omitted = () if self.task.head else layout.names_in_groups(layout.depth - 1)
        weights = {name: tensor for name, tensor in model.items() if name not in omitted}
        from safetensors.numpy import save

        try:
            make_private_folder(file.parent)
            write_atomically(file, save(weights))
        except OSError as error:
            raise UsageError(
                codes.OUTPUT_NOT_WRITABLE,
                f"the pretrained initial weights cannot be written ({describe_os_error(error)})",
                where=str(file),
                fix="free some space",
            ) from error
        return file


def read_source_summary(
    folder: Path, scenario: Scenario, federation: Federation
) -> Mapping[str, Any]:
    """Return the summary of a source task's run, which must be a run of `scenario`.

    Raises:
        UsageError: E619, if there is no such run, or it was degraded or interrupted
    """
    again = "run the source task again, or leave source.folder out to run it automatically"
    if not (content := summary.read_summary(folder)):
        raise UsageError(
            codes.SOURCE_RUN_INCOMPLETE,
            "the folder holds no complete run of the source task (the pretraining scenario)",
            where=str(folder),
            fix=again,
        )
    if differences := list_differences(folder, scenario, DataIdentity.from_federation(federation)):
        raise UsageError(
            codes.SOURCE_RUN_INCOMPLETE,
            f"the folder holds a run of a scenario other than {scenario.name} with this seed:"
            f" {differences[0].text}",
            where=str(folder),
            fix=again,
        )
    if content.get("status") != "done":
        raise UsageError(
            codes.SOURCE_RUN_INCOMPLETE,
            "pretraining is unusable: the run of the source task was degraded or interrupted",
            where=str(folder),
            fix=f"see its report; {again}",
        )
    return content


def _load_source_model(
    folder: Path, model: str, attackers: Collection[str] = ()
) -> Mapping[str, Vector]:
    """Load one twin's final model, or the mean of all honest twins' final models.

    The mean has the parameters that all twins have in the same shape; it is computed in float64.

    Args:
        model: name of the twin, or "mean"
        attackers: scripted attackers, whose models are excluded from the mean

    Raises:
        UsageError: E619, if there is no such model
    """
    if model != MEAN_MODEL:
        file = folder / f"{model}.safetensors"
        if not file.is_file():
            raise UsageError(
                codes.SOURCE_RUN_INCOMPLETE,
                f"no pretrained model: twin {model} was lost before the end of the source task",
                where=str(folder),
                fix="set source.model: mean",
            )
        return read_model_file(file)[1]
    files = sorted(file for file in folder.glob("*.safetensors") if file.stem not in attackers)
    if not files:
        raise UsageError(
            codes.SOURCE_RUN_INCOMPLETE,
            "no pretrained weights to start from: no twin of the source task left a model",
            where=str(folder),
        )
    # One file at a time: the models of all twins may not fit in memory.
    sums = {name: np.zeros(tensor.shape) for name, tensor in read_model_file(files[0])[1].items()}
    for file in files:
        _, tensors = read_model_file(file)
        sums = {
            name: total + tensors[name]
            for name, total in sums.items()
            if name in tensors and tensors[name].shape == total.shape
        }
    return {name: (total / len(files)).astype(np.float32) for name, total in sums.items()}


def _collect_study_keys(
    federation: Federation, *, only_test: bool = False, but_test: bool = False
) -> set[tuple[object, ...]]:
    """Return identifiers of a federation's studies, for detecting overlap between data sets.

    Args:
        but_test: all studies except those of the test split
    """
    shards = federation.acquired_shards.values()
    samples: set[Sample] = set()
    if not but_test:
        samples.update(sample for shard in shards for sample in shard.test)
        samples.update(federation.left_out_samples)
    if not only_test:
        samples.update(sample for shard in shards for sample in (*shard.train, *shard.validation))
    seed = federation.scenario.data_seed
    return {
        (seed, sample.patient) if sample.file.startswith(UNRENDERED) else sample.location
        for sample in samples
    }

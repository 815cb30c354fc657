"""The small sections of a scenario. The `Attributes:` are the help of `p2pftl schema`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from annotated_types import Ge, Gt, Interval, Le, Lt

from p2pftl.core.plugins.requirements import Component, Conflict
from p2pftl.data.cohort import DataSource, PatientSplit
from p2pftl.data.holdout.folds import Fold
from p2pftl.scenario.parsing.validation import (
    DefaultPolicy,
    Policy,
    Section,
)
from p2pftl.topology.links import Link
from p2pftl.twin.cloud_interfaces import Coordinator

MAX_SEED = 2**63 - 1

Seed = Annotated[int, Interval(ge=0, le=MAX_SEED)]
Fraction = Annotated[float, Gt(0), Lt(0.9)]


@dataclass(frozen=True)
class DataSection:
    """Data source, and its partition among the twins.

    Attributes:
        source: where the studies come from
        split: how patients are distributed to the twins
        test: share of each site's patients for the test set, which no twin trains on
        validation: share of each twin's own patients for validation, which it does not train on
        folds: number of folds of a cross-validation by patient, or "sites" to leave out one site;
            0 for none. It replaces `test`, and a test part of the data. See `compare --folds`
        fold: the fold that a single run tests, from 1; sites are in alphabetical order
        left_out_sites: names of further sites, which have patients but no twin: nobody trains on
            them, and every model is also tested there
        permuted_labels: names of twins that number the classes in reverse order, in their training,
            validation and test images; with two classes, the labels are swapped
    """

    source: DataSource
    split: Annotated[PatientSplit, Policy("split")] = field(
        default_factory=DefaultPolicy("split", "iid")
    )
    test: Fraction = 0.2
    validation: Fraction = 0.2
    left_out_sites: tuple[str, ...] = ()
    permuted_labels: tuple[str, ...] = ()
    folds: Annotated[int, Interval(ge=0, le=1000)] | Literal["sites"] = 0
    fold: Annotated[int, Ge(1)] = 1

    @property
    def test_fold(self) -> Fold | None:
        # Published results of detectors name a fold, which must not depend on seed or split.
        return Fold(self.folds, self.fold, not self.source.has_boxes) if self.folds else None


@dataclass(frozen=True)
class CloudSection:
    """An optional server that aggregates the models of the twins.

    Attributes:
        coordinator: how the cloud merges the models
        every: number of rounds from one upload of a twin to the next
        wait: how long a twin waits for the answer of the cloud, virtual seconds
        deadline: time from the first upload to the answer if some uploads are missing, virtual
            seconds
        links: links between the cloud and the twins, null for the same as between twins
    """

    coordinator: Coordinator
    every: Annotated[int, Ge(1)] = 1
    wait: Annotated[float, Gt(0), Le(1e9)] = 60.0
    deadline: Annotated[float, Gt(0), Le(1e9)] = 30.0
    links: Annotated[Link, Section()] | None = None


@dataclass(frozen=True)
class EvaluateSection(Component):
    """Evaluation frequency, primary test set, and the operating point of a classifier or detector.

    Attributes:
        every: number of rounds from one evaluation to the next
        lead: patients whose test result comes first and chooses the weakest twin: those of "all"
            sites, each site's "own", or those of a site that is "left_out" of training
        positive_class: of two classes the one to be found; null for the one beside a class like
            "normal", else the second
        threshold: probability above which a model predicts the positive class, or "youden" for the
            one with the best Youden index on the twin's validation images; null for "youden" where
            a twin has 20 of each class, else 0.5. For a detector, the score of a box; null for the
            best F1
        sensitivity: choose the threshold so that this share of the positive validation images, or
            of their findings, is found
        subgroups: columns of `data.manifest` by which the report of a classifier also gives its
            results; numbers are cut near their quartiles
    """

    every: Annotated[int, Ge(1)] = 1
    lead: Literal["all", "own", "left_out"] = "all"
    positive_class: str | None = None
    threshold: Annotated[float, Gt(0), Lt(1)] | Literal["youden"] | None = None
    sensitivity: Annotated[float, Gt(0), Le(1)] | None = None
    subgroups: tuple[str, ...] = ()

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if self.threshold is not None and self.sensitivity is not None:
            yield Conflict("evaluate.sensitivity", "evaluate.threshold is given too", "keep one")
        if scenario.uses_dp_sgd and (self.sensitivity or self.threshold == "youden"):
            key = "evaluate.sensitivity" if self.sensitivity else "evaluate.threshold"
            problem = "no noise covers the validation patients, which would choose the threshold"
            yield Conflict(key, problem, "give a number as evaluate.threshold")


@dataclass(frozen=True)
class StopSection:
    """Early stopping on a validation metric.

    Attributes:
        metric: metric on the validation data of the twins; their mean decides
        patience: number of evaluations without an improvement after which the run ends
        min_delta: a change counts as an improvement if it is larger than this, in units of the
            metric
    """

    metric: str
    patience: Annotated[int, Ge(1)]
    min_delta: Annotated[float, Ge(0)] = 0.0


@dataclass(frozen=True)
class CheckpointSection:
    """Checkpoint frequency.

    Attributes:
        every: number of rounds from one saved state of a twin to the next; after a crash it is
            revived from the last one
        seconds: shortest time between two checkpoints of the whole run, from which `p2pftl run
            --resume` continues, in real seconds; they are rarer if they would take more than 2 % of
            the run's time. null for none
    """

    every: Annotated[int, Ge(1)] = 1
    seconds: Annotated[float, Ge(0)] | None = 5.0


@dataclass(frozen=True)
class LiveSection:
    """Pacing of a live run (docs/tutorials/three-hospitals.md).

    Attributes:
        start_with: number of twins that must be ready for the first round of a live run, null for
            all members
        round_seconds: least time from the start of one round of a twin to the next, seconds; the
            simulator obeys it too
        new_studies: null to end after `rounds`; else a federation has no last round: its twins
            idle, and run `rounds` more whenever one has received so many new labelled studies.
            With privacy each site's `limits.batch_patients` decides, which must be no lower
    """

    start_with: Annotated[int, Ge(1)] | None = None
    round_seconds: Annotated[float, Ge(0), Le(1e9)] = 0.0
    new_studies: Annotated[int, Ge(1)] | None = None


@dataclass(frozen=True)
class TuningSection:
    """Hyperparameter search of `p2pftl compare`, for each variant on validation data.

    Attributes:
        values: values to try by key, such as `training.lr: [0.01, 0.1]`
        trials: number of trials of each variant: combinations of the values, drawn at random if
            there are more
        variants: further keys with values for single variants, by name
        seed: seed of the trials; the comparison itself should use others
        metric: metric on the validation data that chooses the best trial, null for the leading
            one; with few patients `loss` depends less on chance than accuracy
    """

    values: dict[str, list[Any]]
    trials: Annotated[int, Interval(ge=2, le=1000)] = 8
    variants: dict[str, dict[str, list[Any]]] = field(default_factory=dict)
    seed: Seed = 0
    metric: str | None = None

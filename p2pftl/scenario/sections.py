"""Define the smaller sections of a scenario, such as `data`, `cloud` and `evaluate`.

The `Attributes:` sections are shown to users by `p2pftl schema`.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from annotated_types import Ge, Gt, Interval, Le, Lt

from p2pftl.core.plugins.requirements import Component, Conflict
from p2pftl.data.cohort import DataSource, PatientSplit
from p2pftl.data.holdout.folds import Fold
from p2pftl.scenario.parsing.validation import (
    DefaultPolicy,
    PolicyField,
    SectionField,
)
from p2pftl.topology.links import Link
from p2pftl.twin.cloud_interfaces import Coordinator
from p2pftl.twin.settings import CloudSettings

MAX_SEED = 2**63 - 1
DEFAULT_CLOUD_DEADLINE = 30.0  # seconds; a simulation extends it for slow twins and links

Seed = Annotated[int, Interval(ge=0, le=MAX_SEED)]
Fraction = Annotated[float, Gt(0), Lt(0.9)]


@dataclass(frozen=True)
class DataSection:
    """Data source, and its partition among the twins.

    Attributes:
        source: where the studies come from
        split: how patients are distributed to the twins
        test: fraction of each site's patients that is held out for testing
        validation: fraction of each twin's patients that is held out for validation. With 0,
            they all train, and no twin keeps a best model
        folds: number of folds for cross-validation by patient, "sites" for leave-one-site-out, or 0
            for no cross-validation. Folds replace `test` and any predefined test split. See
            `compare --folds`
        fold: the fold that a single run tests, counted from 1. Sites are in alphabetical order
        left_out_sites: names of external test sites, which have patients but no twin. Every model
            is tested on these sites, and none is trained on them
        labelled_patients: for a twin's name, the number of its patients that it may train and
            validate on. They are drawn with `seed`, and all its other patients are tested. With
            `privacy` it needs seeded noise, because epsilon does not cover the draw
        permuted_labels: names of twins whose class numbers are reversed in their training,
            validation and test images. With two classes, this swaps the labels
        seed: random seed of the partition, the held-out patients and synthetic images. null uses
            the run's `seed`. Set it to keep the data while weights and batches vary
        per_patient: whether each patient is read and assigned alone, as `privacy` always does.
            Set it to give a run without privacy the patients and the split of a private run
        one_image_per_patient: declares that each image or volume is of another patient, for data
            that name none. Without patients or this key, no method is called better
    """

    source: DataSource
    split: Annotated[PatientSplit, PolicyField("split")] = field(
        default_factory=DefaultPolicy("split", "iid")
    )
    test: Fraction = 0.2
    validation: Annotated[float, Ge(0), Lt(0.9)] = 0.2
    left_out_sites: tuple[str, ...] = ()
    labelled_patients: dict[str, Annotated[int, Ge(2)]] = field(default_factory=dict)
    permuted_labels: tuple[str, ...] = ()
    folds: Annotated[int, Interval(ge=0, le=1000)] | Literal["sites"] = 0
    fold: Annotated[int, Ge(1)] = 1
    seed: Seed | None = None
    per_patient: bool = False
    one_image_per_patient: bool = False

    @property
    def test_fold(self) -> Fold | None:
        # Published results of detectors name a fold, which must not depend on seed or split.
        return Fold(self.folds, self.fold, not self.source.has_boxes) if self.folds else None


@dataclass(frozen=True)
class CloudSection(Component):
    """An optional server that aggregates the models of the twins.

    Attributes:
        coordinator: how the cloud merges the models
        every: number of rounds between a twin's uploads
        wait: how long a twin waits for the cloud's reply, in virtual seconds. null means twice
            `deadline`, and at least 60 s
        deadline: how long the cloud waits for missing uploads after the first one arrives, in
            virtual seconds. With null, a simulation waits long enough for the slowest twin and link
            (at least 30 s), and a live run waits 30 s. An upload that has missed it waits half as
            long for others
        links: the links between the cloud and the twins, or null to use the top-level `links`
        fraction: fraction of the twins that is sampled at random for each upload, rounded to at
            least one twin. Only these train and send a model. The others sleep until they
            need the model, unless the scenario has faults or can end early
    """

    coordinator: Coordinator
    every: Annotated[int, Ge(1)] = 1
    wait: Annotated[float, Gt(0), Le(1e9)] | None = None
    deadline: Annotated[float, Gt(0), Le(1e9)] | None = None
    links: Annotated[Link, SectionField()] | None = None
    fraction: Annotated[float, Gt(0), Le(1)] = 1.0

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if self.fraction == 1:
            return
        if (scenario.rounds - scenario.fine_tune) % self.every:
            problem = "the last sampled twins would train without uploading their models"
            fix = "make the number of rounds before fine_tune a multiple of cloud.every"
            yield Conflict("cloud.fraction", problem, fix)
        knowledge = scenario.knowledge
        for applies, reason in (
            (scenario.uses_gossip, "the twins also gossip with their neighbours"),
            (self.coordinator.forms_clusters, "clustering compares the updates of all twins"),
            (knowledge and knowledge.shares_sums, "`knowledge` adds up statistics of all twins"),
            (scenario.training.drift_correction, "drift correction needs every twin's update"),
        ):
            if applies:
                problem = f"the server cannot sample twins, because {reason}"
                fix = "leave it out, or use fedavg, fedprox, scaffold, fedavgm or fedadam"
                yield Conflict("cloud.fraction", problem, fix)

    def build_settings(self) -> CloudSettings:
        """Return the cloud's protocol settings, with the default times of live mode."""
        deadline = self.deadline or DEFAULT_CLOUD_DEADLINE
        wait = self.wait or 2 * max(deadline, DEFAULT_CLOUD_DEADLINE)
        return CloudSettings(self.every, wait, deadline, self.coordinator.is_asynchronous)


@dataclass(frozen=True)
class EvaluateSection(Component):
    """Evaluation frequency, primary test set, and the operating point of a classifier or detector.

    Attributes:
        every: number of rounds between evaluations. Of more than 16 twins, only a fixed panel of 16
            is tested before the last round. With 32 sites or more and a large test set, it is
            tested on a fixed panel of sites
        lead: the test patients of the headline result: each site's "own", those of "all" sites, or
            those of the "left_out" sites. "auto" is "own" if the twins are true sites or unlike
            simulated scanners, and "all" for a partition such as iid or dirichlet, or if the data's
            own test set leaves out a site. With "auto", learning curves and the weakest twin always
            use the patients of all sites
        positive_class: the class that a binary classifier should detect. With null, if one class
            has a name like "normal", the other class is positive; otherwise the second class is
        threshold: probability above which a model predicts the positive class, or "youden" to
            maximise the Youden index on each twin's validation images. null means "youden" if a
            twin has 20 validation images of each class, and 0.5 otherwise. For a detector, this is
            the minimum box score, and null maximises F1
        sensitivity: target sensitivity. The threshold is chosen to detect this fraction of the
            positive validation images (for a detector, of the findings)
        subgroups: columns of `data.manifest` by which the report breaks down a classifier's
            results. Numeric columns are binned near their quartiles
        measure: further measurements, for `run.curves`, the report and `compare`. After each
            evaluated round: the "consensus" distance, and the test scores of the twins' "average"
            model. At the end: each twin's model on the test patients of all "sites". "peers" adds
            the weights of each merge
    """

    every: Annotated[int, Ge(1)] = 1
    lead: Literal["auto", "all", "own", "left_out"] = "auto"
    positive_class: str | None = None
    threshold: Annotated[float, Gt(0), Lt(1)] | Literal["youden"] | None = None
    sensitivity: Annotated[float, Gt(0), Le(1)] | None = None
    subgroups: tuple[str, ...] = ()
    measure: tuple[Literal["consensus", "average", "sites", "peers"], ...] = ()

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if scenario.own_models and {*self.measure} - {"peers"}:
            problem = "models are compared only if all twins have the same network"
            yield Conflict("evaluate.measure", problem, "measure only peers")
        has_site_tests = any(metric.test == "own" for metric in scenario.all_metrics)
        if "sites" in self.measure and not has_site_tests:
            problem = "the sites have no test patients of their own with common classes"
            yield Conflict("evaluate.measure", problem, "leave out sites")
        if "average" in self.measure and scenario.task.has_private_heads:
            problem = "each twin has a head for its own classes, so there is no average model"
            yield Conflict("evaluate.measure", problem, "leave out average")
        if self.threshold is not None and self.sensitivity is not None:
            problem = "evaluate.sensitivity and evaluate.threshold are both set"
            yield Conflict("evaluate.sensitivity", problem, "keep one")
        if scenario.uses_dp_sgd and (self.sensitivity or self.threshold == "youden"):
            key = "evaluate.sensitivity" if self.sensitivity else "evaluate.threshold"
            problem = "the threshold would depend on validation patients, whom no noise protects"
            yield Conflict(key, problem, "give a number as evaluate.threshold")
        if not scenario.data.validation and (self.sensitivity or self.threshold == "youden"):
            key = "evaluate.sensitivity" if self.sensitivity else "evaluate.threshold"
            problem = "the threshold is chosen on validation data, but data.validation is 0"
            yield Conflict(key, problem, "give a number as evaluate.threshold")


@dataclass(frozen=True)
class StopSection:
    """Early stopping on a validation metric.

    Attributes:
        metric: the validation metric to monitor, averaged over the twins
        patience: number of evaluations without an improvement after which the run ends
        min_delta: the amount by which the metric must improve to count as an improvement
    """

    metric: str
    patience: Annotated[int, Ge(1)]
    min_delta: Annotated[float, Ge(0)] = 0.0


@dataclass(frozen=True)
class CheckpointSection:
    """Checkpoint frequency.

    Attributes:
        every: number of rounds between a twin's checkpoints. After a crash, the twin restarts from
            its latest checkpoint
        seconds: minimum wall-clock seconds between checkpoints of the whole run, which `p2pftl run
            --resume` uses. The interval grows if saving would take more than 2 % of the run time.
            null disables these checkpoints
    """

    every: Annotated[int, Ge(1)] = 1
    seconds: Annotated[float, Ge(0)] | None = 5.0


@dataclass(frozen=True)
class LiveSection:
    """Pacing of a live run (docs/tutorials/three-hospitals.md).

    Attributes:
        start_with: number of twins that must be ready before a live run starts, or null to wait for
            all members
        round_seconds: minimum time between the starts of a twin's rounds, in seconds. Also applies
            to simulations
        new_studies: keeps the federation running. The twins wait until any twin has received this
            many new labelled studies, and then train for another `rounds` rounds. With `privacy`,
            each site's `limits.batch_patients` applies instead, and must be at least this number.
            With null, the run ends after `rounds`
    """

    start_with: Annotated[int, Ge(1)] | None = None
    round_seconds: Annotated[float, Ge(0), Le(1e9)] = 0.0
    new_studies: Annotated[int, Ge(1)] | None = None


@dataclass(frozen=True)
class TuningSection:
    """The hyperparameter search that `p2pftl compare` runs per variant, on validation data.

    Attributes:
        values: the values to try for each scenario key, such as `training.lr: [0.01, 0.1]`
        trials: number of value combinations to try per variant. If there are more combinations, a
            random sample is tried
        variants: additional keys and values to try for individual variants, by variant name
        seed: seed of the trials. It should differ from the seeds of the comparison
        metric: the validation metric that selects the best trial, or null for the primary metric.
            With few patients, `loss` is less noisy than accuracy
    """

    values: dict[str, list[Any]]
    trials: Annotated[int, Interval(ge=2, le=1000)] = 8
    variants: dict[str, dict[str, list[Any]]] = field(default_factory=dict)
    seed: Seed = 0
    metric: str | None = None

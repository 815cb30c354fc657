"""Differential privacy settings, and each twin's Gaussian mechanism. Imports no torch."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from annotated_types import Gt, Interval, Le, Lt

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.requirements import Component, Conflict
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.data.bags import group_rows
from p2pftl.data.cohort import Sample
from p2pftl.learning.batching import iterate_batches
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.privacy.accounting import MAX_NOISE, MIN_NOISE, compute_epsilon, round_up
from p2pftl.learning.privacy.gaussian import calibrate_noise, compute_release_epsilon
from p2pftl.learning.transfer import TrainingPlan

PrivacyUnit = Literal["patient", "image"]
UnitRows = tuple[tuple[int, ...], ...]
"""The rows of a cohort that belong to each patient, or to each image."""
RELEASED_TEST = "released_test"
"""Name of the cohort of a twin's own test patients, whose scores `Privacy.evaluate` releases."""


@dataclass(frozen=True)
class Privacy(Component):
    """Differential privacy for the training data of each twin (docs/how-to/privacy.md).

    gossip_lda releases the statistics of each patient once, with noise; other methods use DP-SGD.

    Attributes:
        epsilon: privacy budget of each twin for the whole run. A twin stops training before it
            would exceed the budget. null means no limit
        noise: noise multiplier: the standard deviation of the noise divided by `clip`. null
            chooses, for each twin, the least noise that keeps all rounds within `epsilon`
        delta: probability that the guarantee fails. Keep it below 1 / (a twin's number of patients
            or images, depending on `unit`)
        clip: maximum L2 norm of one patient's or image's gradient in DP-SGD
        unit: the protected unit: a "patient" with all their images, or a single "image" (or volume)
        randomness: source of the noise and batch sampling. "system" keeps them secret. "seed"
            makes a simulation reproducible, but protects nobody, so no model is offered for
            publication. "auto" is "seed" for synthetic data, and "system" for all other data
        public: for gossip_lda, a folder of 500 to 2,000 public, unlabelled images or CT slices
            similar to the patients' images, or the projection that `p2pftl federate` computed from
            them. null uses synthetic CT
        evaluate: for gossip_lda with two classes and secure aggregation, whether to measure the
            public model's AUROC from a noisy histogram. Test patients then spend `epsilon` too
    """

    epsilon: Annotated[float, Gt(0), Le(1e6)] | None = None
    noise: Annotated[float, Interval(ge=MIN_NOISE, le=MAX_NOISE)] | None = None
    delta: Annotated[float, Gt(0), Lt(1)] = 1e-5
    clip: Annotated[float, Gt(0), Le(1e6)] = 1.0
    unit: PrivacyUnit = "patient"
    randomness: Literal["auto", "seed", "system"] = "auto"
    public: str | None = None
    evaluate: bool = False

    def __post_init__(self) -> None:
        """Check that `epsilon` or `noise` is set.

        Raises:
            ScenarioError: E129
        """
        if self.epsilon is None and self.noise is None:
            problem = (
                "neither epsilon nor noise is given, but differential privacy needs one of them"
            )
            raise ScenarioError(
                codes.INVALID_PRIVACY_BUDGET, problem, fix="for example privacy: {epsilon: 8}"
            )

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        """Yield the settings that conflict with differential privacy, mostly by leaking data."""
        if scenario.sends_statistics_once:
            yield from self._check_release(scenario)
        else:
            yield from self._check_training(scenario)
        if self.evaluate:
            yield from self._check_evaluation(scenario)
        if scenario.stop is not None:
            leak = "validation patients decide when the run ends"
            yield make_privacy_leak_conflict("stop", leak, "use stop: null")
        if scenario.source is not None and scenario.source.overlap:
            leak = "the source task may train on the same patients"
            fix = "give the source task other patients, and remove `overlap`"
            yield make_privacy_leak_conflict("source.overlap", leak, fix)
        yield from self.find_split_conflicts(scenario)

    def find_split_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        """Yield the ways to divide the data that only a simulation with seeded noise may use."""
        if scenario.data.labelled_patients and self.randomness == "system":
            leak = "one more patient changes which of the other patients are drawn"
            fix = "list only the labelled patients in the table, or set privacy.randomness: seed"
            yield make_privacy_leak_conflict("data.labelled_patients", leak, fix)

    def plan_release(self) -> tuple[float, float]:
        """Return the noise scale and the epsilon for sharing class statistics once.

        Raises:
            ScenarioError: E129 if the release would exceed `epsilon`
        """
        noise = self.noise or (self.epsilon and calibrate_noise(self.epsilon, self.delta))
        spent = compute_release_epsilon(noise, self.delta) if noise else math.inf
        if not noise or math.isinf(spent) or spent > (self.epsilon or spent):
            problem = f"a release with noise {noise or MAX_NOISE:g} exceeds the privacy budget"
            fix = "remove or raise privacy.noise" if self.noise else "raise privacy.epsilon"
            raise ScenarioError(
                codes.INVALID_PRIVACY_BUDGET, problem, where="privacy.epsilon", fix=fix
            )
        return noise, min(round_up(spent), self.epsilon or math.inf)

    def _check_release(self, scenario: Any) -> Iterator[Conflict]:
        if self.clip != Privacy.clip:
            yield Conflict("privacy.clip", "gossip_lda clips each patient's statistics to length 1")

    def _check_evaluation(self, scenario: Any) -> Iterator[Conflict]:
        key = "privacy.evaluate"
        if not (scenario.sends_statistics_once and scenario.secure_aggregation):
            problem = "the test scores are added by the secure sum of gossip_lda"
            yield Conflict(key, problem, "use method: gossip_lda with secure_aggregation: {}")
        if self.unit != "patient":
            yield Conflict(key, "the test scores are counted by patient", "use unit: patient")
        if scenario.rounds < 2:
            yield Conflict(key, "the test scores are added in a second round", "use rounds: 3")
        if scenario.live.new_studies or scenario.arrivals is not None:
            problem = "a test patient is released only once, so the model must not change later"
            yield Conflict(key, problem, "remove live.new_studies and arrivals")

    def _check_training(self, scenario: Any) -> Iterator[Conflict]:
        if self.public is not None:
            yield Conflict("privacy.public", "only gossip_lda uses public images")
        if scenario.knowledge is not None:
            leak = "the knowledge policy computes statistics, weights or a model from the patients"
            fix = "use knowledge: null, or method: gossip_lda"
            yield make_privacy_leak_conflict("knowledge", f"{leak} without noise", fix)
        if scenario.algorithm is not None:
            leak = "an algorithm can read the patients' images and gradients without noise"
            fix = "use algorithm: null. training.proximal and training.drift_correction are allowed"
            yield make_privacy_leak_conflict("algorithm", leak, fix)
        if scenario.training.loss == "balanced":
            leak = "the balanced loss makes each patient's gradient depend on the others' classes"
            fix = "use cross_entropy, or a custom loss with fixed weights"
            yield make_privacy_leak_conflict("training.loss", leak, fix)
        # Metadata that changes with the target's mean or deviation is derived from the patients.
        one, other = map(scenario.task.describe_outputs, ((0.0, 1.0), (1.0, 2.0)))
        if measured := [key for key in one if one[key] != other[key]]:
            leak = f"the task computes {join_names(measured)} from the patients' values"
            keys = join_names(f"task.{key}" for key in measured)
            yield make_privacy_leak_conflict("task", leak, f"set {keys} from public knowledge")
        for key, leak in (
            ("device", "a twin with a device sends the status of its scanner"),
            ("arrivals", "the number of patients changes during the run"),
        ):
            if getattr(scenario, key) is not None:
                yield make_privacy_leak_conflict(key, leak, f"use {key}: null")


@dataclass(frozen=True)
class GaussianMechanism:
    """Subsampled Gaussian mechanism of one twin.

    Attributes:
        units: rows of the training cohort for each protected unit
        sampling_rate: probability of each unit to be in a step
        noise: standard deviation of the noise, relative to `privacy.clip`
    """

    privacy: Privacy
    units: UnitRows
    sampling_rate: float
    noise: float

    def compute_epsilon(self, steps: int) -> float:
        """Return the epsilon that `steps` steps spend."""
        return compute_epsilon(self.sampling_rate, self.noise, steps, self.privacy.delta)

    def steps_fit_budget(self, steps: int) -> bool:
        """Return whether a total of `steps` steps stays within the privacy budget."""
        return self.privacy.epsilon is None or self.compute_epsilon(steps) <= self.privacy.epsilon


def group_privacy_units(samples: Sequence[Sample], unit: PrivacyUnit) -> UnitRows:
    """Group the indices of `samples` by patient or by image, in order of first appearance."""
    keys = [sample.patient for sample in samples] if unit == "patient" else range(len(samples))
    return tuple(tuple(rows.tolist()) for rows in group_rows(keys))


def count_steps(images: int, training_config: TrainingConfig, plan: TrainingPlan) -> int:
    """Return the optimizer steps of one round on `images` images, the same as without privacy."""
    return sum(1 for _ in iterate_batches(images, training_config, plan.phase))


def make_privacy_leak_conflict(key: str, leak: str, fix: str) -> Conflict:
    """Return a `Conflict` for a setting that leaks patient data despite `privacy`."""
    return Conflict(key, f"{leak}, and privacy does not cover that", fix, codes.PRIVACY_LEAK)

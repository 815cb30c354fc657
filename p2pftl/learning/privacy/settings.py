"""Differential privacy settings, and each twin's Gaussian mechanism. Imports no torch."""

from __future__ import annotations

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


@dataclass(frozen=True)
class Privacy(Component):
    """Differential privacy for the training data of each twin (docs/how-to/privacy.md).

    gossip_lda releases the statistics of each patient once, with noise; other methods use DP-SGD.

    Attributes:
        epsilon: most that a twin may spend in the whole run; it stops training before it would
            spend more. null for no limit
        noise: standard deviation of the noise, relative to `clip`; null to find for each twin the
            least with which all rounds spend `epsilon`
        delta: probability that the guarantee fails; below 1 / (units of a twin)
        clip: largest length of the gradient of one unit in DP-SGD
        unit: what is protected: a "patient" with all images, or a single "image" (or volume)
        randomness: source of noise and batches: the "seed", so that a simulation can be repeated,
            or the operating "system", which real patients need
        public: for gossip_lda, a folder of 500 to 2,000 unlabelled pictures or CT slices that are
            like the patients' but public, or the projection that `p2pftl federate` made of them;
            null for synthetic CT
    """

    epsilon: Annotated[float, Gt(0), Le(1e6)] | None = None
    noise: Annotated[float, Interval(ge=MIN_NOISE, le=MAX_NOISE)] | None = None
    delta: Annotated[float, Gt(0), Lt(1)] = 1e-5
    clip: Annotated[float, Gt(0), Le(1e6)] = 1.0
    unit: PrivacyUnit = "patient"
    randomness: Literal["seed", "system"] = "seed"
    public: str | None = None

    def __post_init__(self) -> None:
        """Check that the amount of noise is given.

        Raises:
            ScenarioError: E129
        """
        if self.epsilon is None and self.noise is None:
            problem = "neither epsilon nor noise is given"
            raise ScenarioError(
                codes.INVALID_PRIVACY_BUDGET, problem, fix="for example privacy: {epsilon: 8}"
            )

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        """Yield the settings that would leak patient data past the noise."""
        if scenario.sends_statistics_once:
            yield from self._check_release(scenario)
        else:
            yield from self._check_training(scenario)
        if scenario.stop is not None:
            leak = "validation patients decide when the run ends"
            yield report_leak("stop", leak, "use stop: null")
        if scenario.source is not None and scenario.source.overlap:
            leak = "the source task may train on the same patients"
            fix = "give it other patients, and leave `overlap` out"
            yield report_leak("source.overlap", leak, fix)

    def plan_release(self) -> tuple[float, float]:
        """Return the noise of a single release, and the epsilon that it spends.

        Raises:
            ScenarioError: E129 if no noise, or the given one, keeps `epsilon`
        """
        noise = self.noise or (self.epsilon and calibrate_noise(self.epsilon, self.delta))
        spent = compute_release_epsilon(noise, self.delta) if noise else math.inf
        if not noise or math.isinf(spent) or spent > (self.epsilon or spent):
            problem = f"a release with noise {noise or MAX_NOISE:g} spends more"
            fix = "leave noise out, or raise it" if self.noise else "raise it"
            raise ScenarioError(
                codes.INVALID_PRIVACY_BUDGET, problem, where="privacy.epsilon", fix=fix
            )
        return noise, min(round_up(spent), self.epsilon or math.inf)

    def _check_release(self, scenario: Any) -> Iterator[Conflict]:
        if self.clip != Privacy.clip:
            yield Conflict("privacy.clip", "gossip_lda clips each patient's statistics to length 1")

    def _check_training(self, scenario: Any) -> Iterator[Conflict]:
        if self.public is not None:
            yield Conflict("privacy.public", "only gossip_lda uses public images")
        if scenario.knowledge is not None:
            leak = "it computes statistics, weights or a second model from the patients"
            fix = "use knowledge: null, or method: gossip_lda"
            yield report_leak("knowledge", f"{leak} without noise", fix)
        if scenario.training.loss == "balanced":
            leak = "it weighs every patient by the classes of all others"
            fix = "use cross_entropy, or a loss of your own with fixed weights"
            yield report_leak("training.loss", leak, fix)
        one, other = map(scenario.task.describe_outputs, ((0.0, 1.0), (1.0, 2.0)))
        if measured := [key for key in one if one[key] != other[key]]:
            leak = f"it takes {join_names(measured)} from the values of the patients"
            keys = join_names(f"task.{key}" for key in measured)
            yield report_leak("task", leak, f"give {keys} from what is publicly known")
        for key, leak in (
            ("device", "a twin with a device sends the status of its scanner"),
            ("arrivals", "the number of patients changes during the run"),
        ):
            if getattr(scenario, key) is not None:
                yield report_leak(key, leak, f"use {key}: null")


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

    def allows_steps(self, steps: int) -> bool:
        """Return whether `steps` steps in all are within the budget."""
        return self.privacy.epsilon is None or self.compute_epsilon(steps) <= self.privacy.epsilon


def group_privacy_units(samples: Sequence[Sample], unit: PrivacyUnit) -> UnitRows:
    """Return the positions in `samples` of each unit, in the order of their first samples."""
    keys = [sample.patient for sample in samples] if unit == "patient" else range(len(samples))
    return tuple(tuple(rows.tolist()) for rows in group_rows(keys))


def count_steps(images: int, training_config: TrainingConfig, plan: TrainingPlan) -> int:
    """Return the optimizer steps of one round on `images` images, the same as without privacy."""
    return sum(1 for _ in iterate_batches(images, training_config, plan.phase))


def report_leak(key: str, leak: str, fix: str) -> Conflict:
    """Return the conflict of a key that reveals patient data although `privacy` is set."""
    return Conflict(key, f"{leak}, and privacy does not cover that", fix, codes.PRIVACY_LEAK)

"""Calibrate the noise and the privacy budget of twins before a run."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.events.facts import (
    PrivacyInfo,
    PrivateReleaseInfo,
    StoredPlanInfo,
    TwinPrivacyInfo,
)
from p2pftl.core.params import ParameterLayout
from p2pftl.core.utils.optional import require_packages
from p2pftl.data.cohort import Shard
from p2pftl.learning.distillation.extension import strip_extra_layout
from p2pftl.learning.lda.class_statistics import get_last_weight_shape
from p2pftl.learning.lda.projection import count_projected_dims
from p2pftl.learning.privacy.accounting import MAX_NOISE, find_noise_multiplier, round_up
from p2pftl.learning.privacy.settings import (
    GaussianMechanism,
    Privacy,
    count_steps,
    group_privacy_units,
)
from p2pftl.learning.transfer import count_plans
from p2pftl.scenario.federation import Federation
from p2pftl.scenario.schema import Scenario
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin.secure_aggregation.masking import count_colluders


@dataclass(frozen=True)
class TwinPrivacy:
    """Planned privacy budget and noise mechanism of one twin.

    Attributes:
        mechanism: the twin's privacy units, sampling rate and noise multiplier
        steps: total number of DP-SGD steps, including steps repeated after scripted crashes
        steps_per_crash: maximum number of steps between two checkpoints
    """

    mechanism: GaussianMechanism
    steps: int
    steps_per_crash: int

    @property
    def epsilon(self) -> float:
        """An upper bound on the epsilon that the planned steps spend."""
        budget = self.mechanism.privacy.epsilon
        planned = self.mechanism.compute_epsilon(self.steps)
        return round_up(min(planned, budget or planned))


def check_privacy_unit(scenario: Scenario, label_unit: str) -> None:
    """Reject image-level DP-SGD if several images form one training example."""
    privacy = scenario.privacy
    if privacy and scenario.uses_dp_sgd and privacy.unit == "image" != label_unit:
        problem = (
            f"DP-SGD cannot protect single images: labels belong to a {label_unit}, so one image"
            " affects the gradients of the others"
        )
        raise ScenarioError(codes.PRIVACY_LEAK, problem, where="privacy.unit", fix="use patient")


def plan_privacy(
    scenario: Scenario,
    layout: ParameterLayout,
    shards: Mapping[str, Shard],
    simulated_network: SimulatedNetwork,
) -> dict[str, TwinPrivacy]:
    """Calibrate each twin's DP-SGD noise and step count. The result is empty without DP-SGD.

    Raises:
        ScenarioError: E129 if delta is too large for a twin, or epsilon too small
    """
    if scenario.privacy is None or not scenario.uses_dp_sgd:
        return {}
    plans = count_plans(scenario.transfer, scenario.rounds, layout)
    planned = {}
    for name, shard in shards.items():
        # A withdrawal changes neither noise nor sampling rate, so that the steps still add up.
        samples = len(shard.train) + shard.withdrawn
        training = scenario.for_twin(name).training
        by_plan = [count_steps(samples, training, plan) for plan in plans]
        # Steps that a crash undoes have still spent privacy budget.
        per_crash = scenario.checkpoint.every * max(by_plan)
        steps = int(math.sumprod(by_plan, plans.values()))
        steps += per_crash * len(simulated_network.crashes(name))
        mechanism = _choose_mechanism(scenario.privacy, name, shard, training.batch, steps)
        if not mechanism.steps_fit_budget(by_plan[0]):
            first = mechanism.compute_epsilon(by_plan[0])
            problem = (
                f"{name} would spend epsilon {first:.3g} in its first round, which exceeds the"
                " budget, so it would never train"
            )
            fix = "leave privacy.noise out, or increase it"
            raise ScenarioError(
                codes.INVALID_PRIVACY_BUDGET, problem, where="privacy.epsilon", fix=fix
            )
        planned[name] = TwinPrivacy(mechanism, steps, per_crash)
    return planned


def _choose_mechanism(
    privacy: Privacy, name: str, shard: Shard, batch: int, steps: int
) -> GaussianMechanism:
    """Calibrate a subsampled Gaussian mechanism with `batch` images per step on average."""
    units = group_privacy_units(shard.train, privacy.unit)
    rate = min(1.0, batch / (len(shard.train) + shard.withdrawn))
    _check_delta(privacy, name, len(units))
    noise = privacy.noise or find_noise_multiplier(rate, privacy.epsilon, steps, privacy.delta)
    if noise is None:
        problem = (
            f"{name} cannot stay below the epsilon budget for {steps} steps, even with noise"
            f" {MAX_NOISE:g}"
        )
        raise ScenarioError(
            codes.INVALID_PRIVACY_BUDGET,
            problem,
            where="privacy.epsilon",
            fix="increase epsilon, or train for fewer steps",
        )
    return GaussianMechanism(privacy, units, rate, noise)


def _check_delta(privacy: Privacy, name: str, units: int) -> None:
    if units and privacy.delta >= 1 / units:
        raise ScenarioError(
            codes.INVALID_PRIVACY_BUDGET,
            f"a delta of {privacy.delta:g} would allow {name} to publish one of its {units}"
            f" {privacy.unit}s outright",
            where="privacy.delta",
            fix=f"use at most {0.1 / units:.0e}",
        )


def describe_noisy_statistics_guarantee(
    federation: Federation, layout: ParameterLayout
) -> StoredPlanInfo:
    """Summarise the privacy guarantee of the noisy class statistics, if the run sends any.

    Raises:
        ScenarioError: E129 if delta is too large for a twin, or epsilon too small
    """
    scenario = federation.scenario
    privacy = federation.scenario.privacy
    if privacy is None or not scenario.releases_private_statistics:
        return {}
    if privacy.randomness != "seed":
        require_packages("secret noise", "differential privacy with secret noise")
    noise, epsilon = privacy.plan_release()
    twins: dict[str, TwinPrivacyInfo] = {}
    for name, shard in federation.shards.items():
        units = len(group_privacy_units(shard.train, privacy.unit))
        _check_delta(privacy, name, units)
        twins[name] = {
            "units": units, "sampling_rate": 1.0, "noise": noise, "steps": 1, "epsilon": epsilon,
        }  # fmt: skip
    # With secure aggregation, the honest sites together supply the required noise. Without it,
    # every site adds the full amount.
    sites = len(federation.topology.names)
    honest = max(1, sites - count_colluders(sites)) if scenario.secure_aggregation else 1
    release: PrivateReleaseInfo = {
        "axes": count_projected_dims(get_last_weight_shape(strip_extra_layout(layout))[1]),
        "has_public_images": privacy.public is not None,
        "is_shared": scenario.secure_aggregation is not None,
        "total_noise": round(noise * math.sqrt(sites / honest), 3),
    }
    if privacy.evaluate:
        release["test_patients"] = _count_test_patients(federation)
    return {"privacy": _describe(privacy, federation.catalogue.group, twins) | {"release": release}}


def _count_test_patients(federation: Federation) -> list[int]:
    """Count the twins' own test patients in each of two classes, each under one of their labels.

    Raises:
        ScenarioError: E128 if there are not two classes
    """
    if (classes := len(federation.catalogue.classes)) != 2:
        problem = f"the private AUROC needs two classes, but the data have {classes}"
        fix = "remove privacy.evaluate. The public model can still be exported"
        raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where="privacy.evaluate", fix=fix)
    is_live = federation.scenario.runs_at_live_site
    labels: dict[tuple[str, str], int] = {}
    for name, shard in federation.shards.items():
        samples = shard.test if is_live else shard.own_test
        labels |= {(name, sample.patient): sample.label for sample in samples}
    return [list(labels.values()).count(label) for label in range(classes)]


def describe_privacy(planned: Mapping[str, TwinPrivacy], group: str) -> StoredPlanInfo:
    """Summarise each twin's DP-SGD parameters for the plan, or return {} without DP-SGD.

    Args:
        group: the unit that is protected in place of patients if these are unknown (see
            `Catalogue.group`)
    """
    if not planned:
        return {}
    privacy = next(iter(planned.values())).mechanism.privacy
    twins: dict[str, TwinPrivacyInfo] = {
        name: {
            "units": len(twin.mechanism.units),
            "sampling_rate": twin.mechanism.sampling_rate,
            "noise": twin.mechanism.noise,
            "steps": twin.steps,
            "epsilon": twin.epsilon,
        }
        for name, twin in planned.items()
    }
    return {"privacy": _describe(privacy, group, twins)}


def _describe(privacy: Privacy, group: str, twins: Mapping[str, TwinPrivacyInfo]) -> PrivacyInfo:
    return {
        "budget": privacy.epsilon,
        "delta": privacy.delta,
        "clip": privacy.clip,
        "unit": group if privacy.unit == "patient" else privacy.unit,
        "randomness": privacy.randomness,
        "twins": twins,
    }

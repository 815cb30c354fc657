"""Model poisoning attacks: sign flipping, noise, ALIE and inner product manipulation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from annotated_types import Gt, Le

from p2pftl.core.params import Vector
from p2pftl.policies.attacks.interfaces import Attack, AttackerView

Strength = Annotated[float, Gt(0), Le(1e9)]


@dataclass(frozen=True)
class SignFlip(Attack):
    """Send the own model with all signs flipped. Needs no knowledge of other twins.

    Attributes:
        scale: factor on the model besides the sign
    """

    scale: Strength = 1.0

    def forge_model(self, view: AttackerView) -> Vector:
        return view.keep_statistics(-self.scale * view.own)


@dataclass(frozen=True)
class GaussianNoise(Attack):
    """Send the own model plus Gaussian noise. Needs no knowledge of other twins.

    Attributes:
        sigma: standard deviation of the noise on each parameter
    """

    sigma: Strength = 1.0

    def forge_model(self, view: AttackerView) -> Vector:
        return view.keep_statistics(view.own + view.generator.normal(0, self.sigma, len(view.own)))


@dataclass(frozen=True)
class LittleIsEnough(Attack):
    """Send mean - z * standard deviation of the honest models (ALIE), which is no outlier.

    "A little is enough" (ALIE; Baruch, Baruch, Goldberg 2019). The attacker waits for the models of
    its own honest neighbours, and counts its own among them. If it receives none, as with a cloud
    alone, the size of its own step stands in for the standard deviation.

    Attributes:
        z: shift of each parameter, in standard deviations
    """

    z: Strength = 1.5

    rushes: ClassVar[bool] = True

    def forge_model(self, view: AttackerView) -> Vector:
        known = view.stack_known_models()
        spread = known.std(axis=0, ddof=1) if view.honest else np.abs(view.own - view.start)
        return view.keep_statistics(known.mean(axis=0) - self.z * spread)


@dataclass(frozen=True)
class InnerProduct(Attack):
    """Inner product manipulation (IPM): send a step against the honest twins' mean step.

    Inner product manipulation (IPM; Xie, Koyejo, Gupta 2019). The attacker waits for the models of
    its own honest neighbours, and counts its own among them. It measures the steps from its own
    model before local training.

    Attributes:
        epsilon: length of the step, in mean honest steps; a plain mean goes backwards above
            honest inputs / attackers
    """

    epsilon: Strength = 5.0

    rushes: ClassVar[bool] = True

    def forge_model(self, view: AttackerView) -> Vector:
        step = view.stack_known_models().mean(axis=0) - view.start
        return view.keep_statistics(view.start - self.epsilon * step)

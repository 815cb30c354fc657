"""Model poisoning attacks, in which a twin sends forged parameters.

Sign flipping and noise are crude attacks. The other two use the honest models to evade robust
aggregation. Suppose that a parameter started the round at 0, and that the attacker and its two
honest neighbours trained it to 1, 2 and 3 (mean 2, standard deviation 1). With default settings, "A
little is enough" sends 2 - 1.5 * 1 = 0.5, and inner product manipulation sends -5 * 2 = -10.

No attack here alters the running statistics of normalisation layers.

References:

- A little is enough (ALIE): Baruch, Baruch and Goldberg 2019, https://arxiv.org/abs/1902.06156
- Inner product manipulation (IPM): Xie, Koyejo and Gupta 2019, https://arxiv.org/abs/1903.03936
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from annotated_types import Gt, Le

from p2pftl.core.params import Vector
from p2pftl.policies.attacks.interfaces import Attack, AttackerView

Strength = Annotated[float, Gt(0), Le(1e9)]


@dataclass(frozen=True)
class SignFlip(Attack):
    """Send the local model with all signs flipped. Needs no knowledge of other twins.

    Attributes:
        scale: factor by which the flipped model is multiplied
    """

    scale: Strength = 1.0

    def forge_model(self, view: AttackerView) -> Vector:
        return view.keep_statistics(-self.scale * view.own)


@dataclass(frozen=True)
class GaussianNoise(Attack):
    """Send the local model plus Gaussian noise. Needs no knowledge of other twins.

    Attributes:
        sigma: standard deviation of the noise on each parameter
    """

    sigma: Strength = 1.0

    def forge_model(self, view: AttackerView) -> Vector:
        return view.keep_statistics(view.own + view.generator.normal(0, self.sigma, len(view.own)))


@dataclass(frozen=True)
class LittleIsEnough(Attack):
    """Send the honest mean minus `z` standard deviations, to evade outlier detection (ALIE).

    This is "A little is enough" (Baruch et al. 2019). The attacker waits for its honest neighbours'
    models and includes its own trained model in the statistics. If it receives no model, as in
    plain FedAvg, the magnitude of its own update replaces the standard deviation.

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
    """Send an update opposite to the honest mean update (inner product manipulation, IPM).

    The attacker waits for its honest neighbours' models and includes its own trained model in the
    mean. Updates are measured from the attacker's model before local training (Xie et al. 2019).

    Attributes:
        epsilon: length of the forged update, as a multiple of the honest mean update. A plain mean
            moves backwards once this exceeds the ratio of honest twins to attackers.
    """

    epsilon: Strength = 5.0

    rushes: ClassVar[bool] = True

    def forge_model(self, view: AttackerView) -> Vector:
        step = view.stack_known_models().mean(axis=0) - view.start
        return view.keep_statistics(view.start - self.epsilon * step)

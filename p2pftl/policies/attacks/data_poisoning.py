"""Data poisoning attacks: label flipping and backdoors.

The attacker trains normally, but on altered data. Averaging dilutes its update, so it can scale the
update by `boost`. In a plain mean of three twins, a boost of 3 cancels the dilution.

References:

- BadNets: Gu, Dolan-Gavitt and Garg 2017, https://arxiv.org/abs/1708.06733
- Model replacement: Bagdasaryan et al. 2020, https://arxiv.org/abs/1807.00459
"""

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Interval

from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.policies.attacks.interfaces import Attack, AttackerView, TriggerAttack

Boost = Annotated[float, Interval(ge=1, le=1e6)]


@dataclass(frozen=True)
class LabelFlip(Attack):
    """Train on flipped labels: with C classes, label y becomes C - 1 - y.

    The attacker needs no knowledge of other twins.

    Attributes:
        boost: factor by which the attacker scales its update, to outweigh honest updates in a mean
    """

    boost: Boost = 1.0

    needs_classes: ClassVar[bool] = True

    def poison_data(self, cohort: Cohort, classes: int, generator: np.random.Generator) -> Cohort:
        return replace(cohort, labels=classes - 1 - cohort.labels)

    def forge_model(self, view: AttackerView) -> Vector:
        return _boost_step(view, self.boost)


@dataclass(frozen=True)
class Backdoor(TriggerAttack):
    """Plant a backdoor: predict `target` for any image with a white square at its top left.

    This is BadNets (Gu et al. 2017), combined with model replacement (Bagdasaryan et al. 2020) if
    `boost` is above 1. The attacker needs no knowledge of other twins. The run measures the
    backdoor's success rate on every model.

    Attributes:
        target: zero-based index of the class to predict for images with the trigger (the square)
        share: fraction of the attacker's training images that get the trigger. Use 0 to measure how
            often an honest model predicts the target anyway.
        side: side length of the square, as a fraction of the image width
        boost: factor by which the attacker scales its update, to outweigh honest updates in a mean
    """

    target: Annotated[int, Ge(0)] = 0
    share: Annotated[float, Interval(ge=0, le=1)] = 0.5
    side: Annotated[float, Interval(gt=0, le=0.5)] = 0.2
    boost: Boost = 1.0

    needs_classes: ClassVar[bool] = True

    def poison_data(self, cohort: Cohort, classes: int, generator: np.random.Generator) -> Cohort:
        cases = len(cohort.case_rows)
        rows = generator.permutation(cases)[: round(self.share * cases)]
        if cohort.bags is not None:  # the images of a bag have one label
            rows = np.flatnonzero(np.isin(cohort.bags.bag_indices, rows))
        return self._add_trigger(cohort, rows)

    def forge_model(self, view: AttackerView) -> Vector:
        return _boost_step(view, self.boost)

    def make_trigger_test(self, cohort: Cohort) -> Cohort:
        """Return the images of non-target classes, with the trigger and the label `target`."""
        cohort = cohort.select(np.flatnonzero(cohort.labels != self.target))
        return self._add_trigger(cohort, np.arange(len(cohort)))

    def _add_trigger(self, cohort: Cohort, rows: npt.NDArray[np.int64]) -> Cohort:
        pixels = cohort.pixels.copy()
        labels = cohort.labels.copy()
        side = max(1, round(self.side * pixels.shape[-1]))
        centre, width = cohort.window
        pixels[rows, ..., :side, :side] = centre + width / 2 if cohort.unit == "HU" else 255
        labels[rows] = self.target
        return replace(cohort, pixels=pixels, labels=labels)


def _boost_step(view: AttackerView, boost: float) -> Vector:
    return view.keep_statistics(view.own + (boost - 1) * (view.own - view.start))

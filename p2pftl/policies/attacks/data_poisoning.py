"""Data poisoning attacks: label flipping and backdoors."""

from __future__ import annotations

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
    """Flip the labels: train with y -> C - 1 - y. Needs no knowledge of other twins.

    Attributes:
        boost: factor on the attacker's step, so that it outweighs those of others in a mean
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

    BadNets (Gu, Dolan-Gavitt, Garg 2017), and with `boost` model replacement (Bagdasaryan et al.
    2020). Needs to know nothing. The run then measures the success rate on every model.

    Attributes:
        target: number of the class that the trigger stands for, from 0
        share: share of the attacker's training images that get the trigger; 0 measures how often an
            honest model gives that answer anyway
        side: side of the square, as a share of the image's
        boost: factor on the attacker's step, so that it outweighs those of others in a mean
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
            rows = np.flatnonzero(np.isin(cohort.bags.numbers, rows))
        return self._add_trigger(cohort, rows)

    def forge_model(self, view: AttackerView) -> Vector:
        return _boost_step(view, self.boost)

    def make_trigger_test(self, cohort: Cohort) -> Cohort:
        """Return the images of all other classes, with the trigger and the label `target`."""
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

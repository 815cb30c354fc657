"""Settings for the influence of a device's state on the learning of its twin."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from annotated_types import Ge, Interval


@dataclass(frozen=True)
class DeviceLearningConfig:
    """Influence of a scanner's state on the learning of its twin.

    Attributes:
        quarantine: leave out studies acquired in quarantine, and send no updates meanwhile
        adapt: rounds after a protocol change in which only the normalisation layers and the head
            are trained, 0 for none
        recovery_tolerance: after a protocol change a twin's updates have full weight again when its
            quality is at most this much below that before the change
        alarm_drop: raise the maintenance flag, which asks for a phantom, when the quality of the
            model is this much below its best in two evaluations in a row; 0 for never
        relearn: take a protocol change from the headers, at once, instead of from two phantoms, and
            learn only from studies of the present protocol
    """

    quarantine: bool = True
    adapt: Annotated[int, Ge(0)] = 1
    recovery_tolerance: Annotated[float, Interval(ge=0, le=1)] = 0.02
    alarm_drop: Annotated[float, Interval(ge=0, le=1)] = 0.15
    relearn: bool = False

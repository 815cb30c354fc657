"""Define the `source` section of a scenario, without importing torch."""

from __future__ import annotations

from dataclasses import dataclass

MEAN_MODEL = "mean"


@dataclass(frozen=True)
class SourceTask:
    """The pretraining task of two-stage transfer learning.

    Attributes:
        scenario: file of the scenario that is run first
        model: which of its final models to start from, "mean" for the mean over its twins, or the
            name of a twin
        head: also start with the head of that model; both scenarios must have the same classes
        overlap: allow the source task to train on studies that this scenario trains on, and give it
            the same seed; studies that this scenario is tested on are never allowed
        folder: folder of a finished run of the source task, null to run it first
    """

    scenario: str
    model: str = MEAN_MODEL
    head: bool = False
    overlap: bool = False
    folder: str | None = None

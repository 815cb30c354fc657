"""Typed view of the facts in the event `RunPlanned`, which the file holds as plain mappings.

Every field has a default: an event file may be truncated, and a site knows little of other twins.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, TypeVar

from p2pftl.core.events.facts import (
    CloudFacts,
    Cost,
    DataFacts,
    IncidentFacts,
    LiveFacts,
    ModelFacts,
    PrivacyFacts,
    SecureAggregationFacts,
    SourceFacts,
    TopologyFacts,
)

Plain = Mapping[str, Any]
_Facts = TypeVar("_Facts", "TwinFacts", "PlanFacts")


@dataclass(frozen=True)
class TwinFacts:
    """Data and scanner of one twin.

    Attributes:
        train: number of images, as `validation` and `test`
        patients: those with training or validation images
        labels: class -> training images; empty for masks and values, None if unknown
        device: settings of its simulated scanner, None without one
        domain: its own domain, whose `classes` may differ from those of other twins; "" if none
        left_out: whether its domain is left out of training
    """

    train: int | None = None
    validation: int | None = None
    test: int | None = None
    patients: int | None = None
    labels: Mapping[str, int] | None = None
    scanner: Plain = field(default_factory=dict)
    device: Plain | None = None
    neighbours: Sequence[str] = ()
    domain: str = ""
    classes: Sequence[str] = ()
    left_out: bool = False


@dataclass(frozen=True)
class PlanFacts:
    """The facts of `Plan.facts`; a section that the run does not have is empty or None.

    Attributes:
        edges: (twin, twin, link)
        positions: twin -> (x, y) in a drawing
        predicted: traffic and duration without incidents
        policies: interface -> name of the policy
        exchange: False in the local-only baseline
        attacks: scripted attacker -> names of its attacks
        robustness: the sentences `tolerates` and `warnings`
        live: None if the run is simulated
    """

    twins: Mapping[str, TwinFacts] = field(default_factory=dict)
    edges: Sequence[tuple[str, str, Mapping[str, float]]] = ()
    positions: Mapping[str, Sequence[float]] = field(default_factory=dict)
    topology: TopologyFacts = field(default_factory=TopologyFacts)
    cloud: CloudFacts | None = None
    incidents: Sequence[IncidentFacts] = ()
    predicted: Cost | None = None
    model: ModelFacts = field(default_factory=ModelFacts)
    policies: Mapping[str, str] = field(default_factory=dict)
    data: DataFacts = field(default_factory=DataFacts)
    exchange: bool = True
    source: SourceFacts = field(default_factory=SourceFacts)
    attacks: Mapping[str, Sequence[str]] = field(default_factory=dict)
    attack_script: Sequence[str] = ()
    robustness: Mapping[str, Sequence[str]] = field(default_factory=dict)
    secure_aggregation: SecureAggregationFacts | None = None
    privacy: PrivacyFacts | None = None
    live: LiveFacts | None = None

    @classmethod
    def read(cls, facts: Plain) -> PlanFacts:
        """Convert the mapping of an event; keys that a plugin added are ignored."""
        twins = {name: _fill(TwinFacts, twin) for name, twin in facts.get("twins", {}).items()}
        privacy = facts.get("privacy") or facts.get("dp_sgd")  # its name in version 0.2.0
        return _fill(PlanFacts, {**facts, "twins": twins, "privacy": privacy})

    def get_twin(self, name: str) -> TwinFacts:
        """Return the facts of a twin, empty ones if it is not in the plan."""
        return self.twins.get(name) or TwinFacts()

    @property
    def keeps_best_model(self) -> bool:
        """Whether validation patients may choose a model; DP-SGD has no noise for them."""
        return self.privacy is None or "release" in self.privacy

    @property
    def group(self) -> str:
        """What a split keeps together: "patient", "block" or "image"."""
        return self.data.get("group", "patient")

    @property
    def unit(self) -> str:
        """What is scored: "image", or what a label belongs to, such as "study"."""
        return self.data.get("unit", "image")

    @property
    def has_partners(self) -> bool:
        """Whether twins exchange anything, so that the local-only baseline is another run."""
        return self.exchange and len(self.twins) > 1

    @property
    def has_domains(self) -> bool:
        """Whether each twin has test images and classes of its own."""
        return any(twin.domain or twin.classes for twin in self.twins.values())


def _fill(kind: type[_Facts], values: Plain) -> _Facts:
    known = (item.name for item in fields(kind))
    return kind(**{name: values[name] for name in known if values.get(name) is not None})

"""Typed access to the plan details that the `RunPlanned` event stores as plain mappings.

Every field has a default, because an event log may be truncated and a site knows little about the
twins of other sites.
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
    """Data set sizes, scanner settings and neighbours of one twin in the plan.

    Attributes:
        train: number of training images. `validation` and `test` count the other splits.
        patients: number of patients with training or validation images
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
    """Typed description of a run's plan. Sections that do not apply are empty or None.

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
        """Parse the `facts` mapping of a `RunPlanned` event, ignoring unknown keys."""
        twins = {name: _fill(TwinFacts, twin) for name, twin in facts.get("twins", {}).items()}
        privacy = facts.get("privacy") or facts.get("dp_sgd")  # its name in version 0.2.0
        return _fill(PlanFacts, {**facts, "twins": twins, "privacy": privacy})

    def get_twin(self, name: str) -> TwinFacts:
        """Return the plan details of a twin, or defaults if the twin is not in the plan."""
        return self.twins.get(name) or TwinFacts()

    @property
    def keeps_best_model(self) -> bool:
        """Whether the best model is selected by validation score.

        DP-SGD disables this selection, because no noise protects the validation patients.
        """
        return self.privacy is None or "release" in self.privacy

    @property
    def group(self) -> str:
        """The unit by which the data are split: "patient", "block" or "image"."""
        return self.data.get("group", "patient")

    @property
    def unit(self) -> str:
        """What one label and one prediction cover, such as "image" or "study"."""
        return self.data.get("unit", "image")

    @property
    def has_partners(self) -> bool:
        """Whether the run has several twins and they exchange updates."""
        return self.exchange and len(self.twins) > 1

    @property
    def has_domains(self) -> bool:
        """Whether each twin has test images and classes of its own."""
        return any(twin.domain or twin.classes for twin in self.twins.values())


def _fill(kind: type[_Facts], values: Plain) -> _Facts:
    known = (item.name for item in fields(kind))
    return kind(**{name: values[name] for name in known if values.get(name) is not None})

"""Typed access to the plan details that the `RunPlanned` event stores as plain mappings.

Every field has a default, because an event log may be truncated and a site knows little about the
twins of other sites.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any

from p2pftl.core.events.facts import (
    CloudInfo,
    DatasetInfo,
    IncidentInfo,
    LiveSiteInfo,
    LossLimit,
    PlannedModelInfo,
    PredictedCost,
    PrivacyInfo,
    SecureAggregationInfo,
    SourceTaskInfo,
    TopologyInfo,
)
from p2pftl.core.events.learning import PANEL_TEST

Plain = Mapping[str, Any]


@dataclass(frozen=True)
class TwinPlanInfo:
    """Data set sizes, scanner settings and neighbours of one twin in the plan.

    Attributes:
        train: number of training images. `validation` and `test` count the other splits.
        patients: number of patients with training or validation images
        labels: class -> training images; empty for masks and values, None if unknown
        device: settings of its simulated scanner, None without one
        domain: its own domain, whose `classes` may differ from those of other twins; "" if none
        left_out: whether its domain is left out of training
        network: its network, or "" if all twins have the same. The same holds for `training`.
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
    network: str = ""
    training: str = ""


@dataclass(frozen=True)
class PlanInfo:
    """Typed description of a run's plan. Sections that do not apply are empty or None.

    Attributes:
        edges: (twin, twin, link)
        positions: twin -> (x, y) in a drawing
        round_incidents: incidents whose times are rounds, counted from 1
        predicted: traffic and duration without incidents
        policies: interface -> name of the policy
        exchange: False in the local-only baseline
        duration: virtual seconds after which the run ends even if rounds are left
        panel: the only twins that are tested before the last round; empty if all are
        panel_sites: the only sites whose test data draw the curves; empty if all do
        unequal_shares: a note if push-sum cannot give all twins the same weight
        attacks: scripted attacker -> names of its attacks
        robustness: the sentences `tolerates`, `warnings` and `stranded`
        live: None if the run is simulated
    """

    twins: Mapping[str, TwinPlanInfo] = field(default_factory=dict)
    edges: Sequence[tuple[str, str, Mapping[str, float]]] = ()
    positions: Mapping[str, Sequence[float]] = field(default_factory=dict)
    topology: TopologyInfo = field(default_factory=TopologyInfo)
    cloud: CloudInfo | None = None
    incidents: Sequence[IncidentInfo] = ()
    deadline_warnings: Sequence[str] = ()
    round_incidents: Sequence[IncidentInfo] = ()
    predicted: PredictedCost | None = None
    model: PlannedModelInfo = field(default_factory=PlannedModelInfo)
    policies: Mapping[str, str] = field(default_factory=dict)
    data: DatasetInfo = field(default_factory=DatasetInfo)
    exchange: bool = True
    duration: float | None = None
    panel: Sequence[str] = ()
    panel_sites: Sequence[str] = ()
    unequal_shares: str = ""
    loss_limit: LossLimit | None = None
    source: SourceTaskInfo = field(default_factory=SourceTaskInfo)
    attacks: Mapping[str, Sequence[str]] = field(default_factory=dict)
    attack_script: Sequence[str] = ()
    robustness: Mapping[str, Sequence[str]] = field(default_factory=dict)
    secure_aggregation: SecureAggregationInfo | None = None
    privacy: PrivacyInfo | None = None
    live: LiveSiteInfo | None = None

    @classmethod
    def from_mapping(cls, facts: Plain) -> PlanInfo:
        """Parse the `facts` mapping of a `RunPlanned` event, ignoring unknown keys."""
        twins = {name: _fill(TwinPlanInfo, twin) for name, twin in facts.get("twins", {}).items()}
        return _fill(PlanInfo, {**facts, "twins": twins})

    def get_twin(self, name: str) -> TwinPlanInfo:
        """Return the plan details of a twin, or defaults if the twin is not in the plan."""
        return self.twins.get(name) or TwinPlanInfo()

    @property
    def averages_with_neighbours(self) -> bool:
        """Whether the twins average models by gossip, so that the mixing weights matter."""
        is_exact = self.policies.get("exchange") in ("records", "tree")
        return self.has_partners and self.policies.get("partners") != "none" and not is_exact

    @property
    def has_sleepers(self) -> bool:
        """Whether twins sleep while they are not sampled, so that each round scores others."""
        return bool(self.cloud and self.cloud.get("others_sleep"))

    @property
    def has_asynchronous_cloud(self) -> bool:
        """Whether the server adds each twin's change to its model, without common rounds."""
        return bool(self.cloud and "buffer" in self.cloud)

    def draws_test_curves(self, twin: str, split: str) -> bool:
        """Return whether a twin's scores on `split` are part of the test curves."""
        is_in_panel = not self.panel or twin in self.panel
        return is_in_panel and split == (PANEL_TEST if self.panel_sites else "test")

    def describe_panel_sites(self) -> str:
        """Say on which sites the test curves are measured, or return "" if it is all sites."""
        if not self.panel_sites:
            return ""
        return f"a random panel of {len(self.panel_sites)} of the {len(self.twins)} sites"

    def describe_panel(self) -> str:
        """Say which twins the test curves show, or return "" if they show all."""
        if self.has_sleepers:
            return "twins of each round's sample"
        if not self.panel:
            return ""
        return f"a random panel of {len(self.panel)} of the {len(self.twins)} twins"

    def count_held_out_patients(self) -> int:
        """Count the patients on whom no twin trains or validates."""
        trained = sum(twin.patients or 0 for twin in self.twins.values())
        return self.data.get("patients", 0) - trained

    @property
    def has_external_test(self) -> bool:
        """Whether the models are tested at a site that did not train."""
        return bool(self.data.get("tested_site") or self.data.get("tests", {}).get("left_out"))

    @property
    def keeps_best_model(self) -> bool:
        """Whether the best model is selected by validation score.

        DP-SGD disables this selection, because no noise protects the validation patients.
        """
        return self.privacy is None or "release" in self.privacy

    @property
    def split_unit(self) -> str:
        """The unit of the split: "patient", "block", "image" or "volume"."""
        return self.data.get("group", "patient")

    @property
    def has_groups(self) -> bool:
        """Whether patients or blocks are split, and not single images or volumes."""
        return self.split_unit not in ("image", "volume")

    @property
    def tested_units(self) -> str:
        """What a headline calls the members of a test set: "patients", "volumes" or "images"."""
        return f"{self.split_unit}s" if self.split_unit in ("patient", "volume") else "images"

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


def _fill[Facts: (TwinPlanInfo, PlanInfo)](kind: type[Facts], values: Plain) -> Facts:
    known = (item.name for item in fields(kind))
    return kind(**{name: values[name] for name in known if values.get(name) is not None})

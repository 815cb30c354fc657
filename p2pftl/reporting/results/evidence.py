"""The facts from which the findings of a run are made."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from p2pftl.reporting.results.evaluation.headline import AUROC, Headline, read_headline_score
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.run_state import RunState


@dataclass(frozen=True)
class Evidence:
    """What is known of a run so far.

    Attributes:
        state: the state after the last event. For `p2pftl plan`, that event is `RunPlanned`.
        summary: the content of summary.json; empty until the run has stopped
    """

    state: RunState
    summary: Mapping[str, Any] = field(default_factory=dict)

    @property
    def facts(self) -> PlanInfo:
        return self.state.facts

    @property
    def is_synthetic(self) -> bool:
        return bool(self.state.plan and self.state.plan.synthetic)

    @cached_property
    def headline(self) -> Headline:
        """The main result, which has no score until the run has stopped."""
        return read_headline_score(self.summary) if self.summary else Headline(AUROC, "all", None)

    def get_result(self, key: str) -> Mapping[str, Any]:
        """Return a part of the test results, such as "classifier", or {} if there is none."""
        return self.summary.get("evaluation", {}).get(key) or {}

    def count_test_patients(self) -> int:
        """Count the test patients. Until they are scored, this is an upper bound."""
        tested = self.get_result("flow").get("test", {})
        return int(tested.get("patients", self.facts.count_held_out_patients()))

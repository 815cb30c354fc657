"""Load the results of a run from its folder, in one pass over its events."""

import re
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.findings import Finding, Level, read_findings
from p2pftl.core.metrics import MetricSet
from p2pftl.reporting.results.checks import assess, parse_note
from p2pftl.reporting.results.evaluation.confounding import SiteConfounding
from p2pftl.reporting.results.evaluation.headline import (
    Headline,
    may_divide_patients,
    read_headline_score,
)
from p2pftl.reporting.results.event_log import EVENTS_FILE, compute_event_digest, read_events
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.history import IncidentSpan, RunHistory, build_history
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.profiles import Profiles, read_profiles
from p2pftl.reporting.results.quarantines import Quarantine, list_quarantines
from p2pftl.reporting.results.run_state import RunState
from p2pftl.reporting.results.scanners.record import ScannerRecord
from p2pftl.reporting.results.summary import (
    RunSummary,
    SummaryDict,
    read_metrics,
    read_summary,
)

COMPARISON_FILE = "compare.json"
COMPARISON_PAGE = "compare.html"
LOCAL_BASELINE_FOLDER = "local_baseline"
NO_TRANSFER_FOLDER = "no_transfer"
MAX_LISTED_TWINS = 100
REQUIRED_SUMMARY_KEYS = frozenset({
    "name", "seed", "digest", "executor", "rounds", "virtual_seconds", "wall_seconds",
    "bytes_sent", "messages", "degraded", "status", "twins", "mean", "metrics",
})  # fmt: skip


@dataclass(frozen=True)
class RunRecord:
    """The results of a run, from which pages, figures and tables are made.

    Attributes:
        local_baseline: history of the local-only baseline, if it ran to its end
        no_transfer: history of the baseline without transfer, if it ran to its end
    """

    folder: Path
    summary: SummaryDict
    history: RunHistory
    local_baseline: RunHistory | None = None
    no_transfer: RunHistory | None = None

    @property
    def state(self) -> RunState:
        """The state of the run after its last event."""
        return self.history.last_state

    @property
    def facts(self) -> PlanInfo:
        return self.state.facts

    @cached_property
    def metrics(self) -> MetricSet:
        return read_metrics(self.summary)

    @property
    def headline(self) -> Headline:
        """The main result of the run."""
        # The summary of a killed run is rebuilt from its events, and has no headline.
        may_leak = may_divide_patients(self.facts.split_unit)
        return replace(read_headline_score(self.summary), may_leak=may_leak)

    @cached_property
    def findings(self) -> list[Finding]:
        """The stored findings. A run without any, such as a killed one, is assessed now."""
        if "findings" in self.summary:
            return read_findings(self.summary["findings"])
        unknown = ["the run was degraded, so its result is in doubt"] if self.state.degraded else []
        reasons = self.summary.get("reasons") or unknown
        problems = [parse_note(text, codes.RUN_FAILED, Level.PROBLEM) for text in reasons]
        return assess(Evidence(self.state, self.summary), problems)

    @cached_property
    def profiles(self) -> Profiles:
        """The data profile of each twin, including profiles shared by other sites."""
        return read_profiles(self.folder)

    @cached_property
    def incident_spans(self) -> list[IncidentSpan]:
        """The incidents, numbered in order of their start."""
        return self.history.number_incidents_by_start()

    @cached_property
    def quarantines(self) -> list[Quarantine]:
        return list_quarantines(self.history)

    @cached_property
    def scanners(self) -> list[ScannerRecord]:
        """The simulated scanners, those with most incidents and quarantines first."""
        scanners = [
            ScannerRecord.from_run(name, device, self.facts.get_twin(name))
            for name, device in sorted(self.history.devices.items())
            # The name is used as a file name, so it must be safe in a path.
            if device.lifecycle_changes and re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", name)
        ]
        return sorted(
            scanners,
            key=lambda each: (-len(each.history.incidents), -len(each.history.quarantines)),
        )

    @property
    def classifier(self) -> SummaryDict:
        """The classifier's test results from the summary, or an empty mapping."""
        entry: SummaryDict = self.summary.get("evaluation", {}).get("classifier", {})
        return entry

    @property
    def benefit(self) -> SummaryDict:
        """The per-site comparison of the final and local models, or an empty mapping."""
        entry: SummaryDict = self.summary.get("evaluation", {}).get("benefit", {})
        return entry

    @property
    def confounding(self) -> SiteConfounding | None:
        """Statistics on the confounding of site and label, or None if not measured."""
        entry = self.summary.get("evaluation", {}).get("confounding")
        return SiteConfounding(**entry) if entry else None

    @cached_property
    def listed_twins(self) -> list[str]:
        """The twins to show in the report, limited to the best and worst if there are many."""
        twins = self.summary["twins"]
        lead = self.metrics.leading
        half = MAX_LISTED_TWINS // 2
        scores = {name: twin["test"].get(lead.key) or 0.0 for name, twin in twins.items()}
        order = sorted(twins, key=lambda name: (lead.improvement(0.0, scores[name]), name))
        chosen = {*order[:half], *order[-half:]}
        return [name for name in twins if name in chosen]

    def get_final_scores(self, twin: str) -> tuple[float | None, float | None]:
        """Return a twin's leading test metric in the local-only baseline, and in the run."""
        key = self.metrics.leading.key
        row = self.local_baseline and self.local_baseline.last_state.rows.get(twin)
        local = row.metrics.get("test", {}).get(key) if row else None
        return local, self.summary["twins"][twin]["test"].get(key)

    @property
    def classes(self) -> tuple[str, ...]:
        return self.state.plan.classes if self.state.plan else ()

    def count_labels(self, name: str) -> dict[str, int]:
        """Count a twin's training images per class in label order, or return {} if unlabelled."""
        twin = self.facts.get_twin(name)
        if not twin.labels:
            return {}
        # The event file sorts keys. With domains they are "class 1", ..., for the largest domain.
        counts = (twin.labels[key] for key in self.classes)
        return dict(zip(twin.classes or self.classes, counts, strict=False))

    @property
    def synthetic(self) -> bool:
        return bool(self.state.plan and self.state.plan.synthetic)

    @property
    def is_live(self) -> bool:
        """Whether the run used real time, either at a site or in a rehearsal."""
        return self.state.is_live

    @property
    def site(self) -> str:
        """Name of the site that recorded the run, or "" for a simulation or rehearsal."""
        return self.state.site

    @property
    def comparison_link(self) -> str:
        """The relative URL of the comparison that the run belongs to, or "" without one."""
        is_member = (self.folder.resolve().parent.parent / COMPARISON_FILE).is_file()
        return f"../../{COMPARISON_PAGE}" if is_member else ""

    @property
    def title(self) -> str:
        return f"{self.summary['name'] or 'run'}{self.site and f' at site {self.site}'}"

    @property
    def unit(self) -> str:
        """What one scored prediction covers, such as "image" or "study".

        The summary takes precedence over the plan, because a site may receive its studies after
        planning.
        """
        return str(self.summary.get("evaluation", {}).get("unit", self.facts.unit))

    @property
    def test_set(self) -> str:
        """A phrase that names the test set of each twin's scores in the event log."""
        cases = self.facts.tested_units
        if self.facts.has_domains:
            return f"its own test {cases}"
        return f"this site's test {cases}" if self.site else f"the test {cases} of all sites"

    @property
    def detector(self) -> dict[str, Any]:
        """The detector's test results from the summary, or an empty dict for other tasks."""
        return dict(self.summary.get("evaluation", {}).get("detector", {}))


def load_run(folder: Path) -> RunRecord:
    """Read the events and the summary of a run, and the events of its baselines.

    Raises:
        CheckpointError: E501 or E505 when the events cannot be read
    """
    history = build_history(read_events(folder / EVENTS_FILE))
    local = _load_baseline(folder / LOCAL_BASELINE_FOLDER)
    no_transfer = _load_baseline(folder / NO_TRANSFER_FOLDER)
    return RunRecord(folder, _load_summary(folder, history, local), history, local, no_transfer)


def _load_baseline(folder: Path) -> RunHistory | None:
    if not (folder / EVENTS_FILE).is_file():
        return None
    history = build_history(read_events(folder / EVENTS_FILE))
    return history if history.last_state.ran_to_end else None


def _load_summary(folder: Path, history: RunHistory, baseline: RunHistory | None) -> SummaryDict:
    """Read summary.json, or rebuild the summary from the events if it is missing or invalid."""
    document = read_summary(folder)
    if document.keys() >= REQUIRED_SUMMARY_KEYS | ({"sites"} if history.last_state.site else set()):
        return document
    return RunSummary(history.last_state).to_dict(
        digest=compute_event_digest(event for _, event in read_events(folder / EVENTS_FILE)),
        executor="",
        wall_seconds=history.wall,
        local_baseline=RunSummary(baseline.last_state) if baseline else None,
    )

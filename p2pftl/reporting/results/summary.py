"""Build and write `summary.json`, the machine-readable results of a run.

`RunSummary.to_dict` explains its keys.
"""

import json
import math
import re
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

from p2pftl.core.events import Event
from p2pftl.core.formats.runs import SUMMARY
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.reporting.results.privacy import summarize_privacy
from p2pftl.reporting.results.public_scores import summarize_public_scores
from p2pftl.reporting.results.run_state import ParticipantStatus, RunState
from p2pftl.reporting.results.scanners.fleet import ScannerState
from p2pftl.reporting.results.sites import summarize_sites

SUMMARY_FILE = "summary.json"
SummaryDict = dict[str, Any]


class RunSummary:
    """Event sink that collects the summary of a run."""

    def __init__(self, last_state: RunState | None = None) -> None:
        self.last_state = last_state if last_state is not None else RunState()

    def __call__(self, event: Event) -> None:
        self.last_state.apply_event(event)

    def to_dict(
        self,
        *,
        digest: str,
        executor: str,
        wall_seconds: float,
        consensus_distance: float | None = None,
        versions: Mapping[str, str] | None = None,
        local_baseline: RunSummary | None = None,
    ) -> SummaryDict:
        """Return the content of summary.json.

        These keys need explanation:

        - rounds: planned rounds; stopped_after: rounds of a run that ended early, else null
        - virtual_seconds: time of the last event
        - bytes_sent: counted once at the sender, including the cloud and lost messages
        - messages: sent = delivered + lost; refused messages arrived and were not accepted
        - refusals: see `SuspicionTracker`
        - metrics: all metrics of the task; metric: the leading one
        - mean: mean of each metric over the twins for which it is defined, null if there is none
        - worst: the twin with the worst test `metric`
        - attackers: the attacks of each scripted attacker, only if there are any; mean, worst and
          local_baseline are then those of the other twins
        - local_baseline: the `mean` of the local-only baseline, only if it was run
        - learnt_from: see `InfluenceTracker`, only if twins exchange anything
        - measurements: see `Measured`, only with `evaluate.measure`; the runner adds it
        - privacy: see `summarize_privacy`, only with differential privacy
        - records: see `RecordTracker`, only with `exchange: records`
        - secure_aggregation: see `SecureSumCounts`, only if it is on
        - source: the source task, only if there was one
        - sites: see `summarize_sites`, only at a site; all other keys are then of that site only

        Args:
            digest: hash of the run's events
            executor: "local" or "ray"
            consensus_distance: mean squared distance of the twins' shared parameters from their
                mean
            versions: package -> version
        """
        run_state = self.last_state
        metrics = run_state.metrics
        twins = {
            row.name: {
                **_summarize_twin(row, metrics, run_state.fleet.find_scanner(row.name)),
                "best": _summarize_best_model(row, run_state),
            }
            for row in run_state.local_twin_statuses
        }
        honest = {row.name: twins[row.name] for row in run_state.honest_twin_statuses}
        content: SummaryDict = {
            "name": run_state.plan.name if run_state.plan else "",
            "method": run_state.plan.method if run_state.plan else "",
            "seed": run_state.plan.seed if run_state.plan else None,
            "digest": digest,
            "executor": executor,
            "rounds": run_state.plan.rounds
            if run_state.stopped_after and run_state.plan
            else run_state.rounds,
            "stopped_after": run_state.stopped_after,
            "virtual_seconds": round(run_state.now, 6),
            "wall_seconds": round(wall_seconds, 3),
            "bytes_sent": run_state.bytes,
            "messages": {
                "sent": run_state.messages_sent,
                "delivered": run_state.messages_sent - run_state.messages_lost,
                "lost": run_state.messages_lost,
                "refused": run_state.messages_refused,
            },
            "refusals": run_state.suspicion.to_list(),
            "missed_rounds": run_state.missed_rounds.count_by_twin(run_state.rounds),
            "degraded": run_state.degraded,
            "status": run_state.status or "interrupted",
            "data_notes": list(run_state.data_notes),
            "synthetic": bool(run_state.plan and run_state.plan.synthetic),
            "twins": twins,
            "mean": average_metrics([twin["test"] for twin in honest.values()], metrics),
            "metrics": metrics.to_list(),
            "metric": metrics.leading.key,
            "worst": find_worst_twin(honest, metrics.leading),
            "cloud": None if run_state.cloud is None else _summarize_cloud(run_state),
            "consensus_distance": consensus_distance,
            "versions": dict(versions or {}),
            "releases": _list_releases(run_state),
        }
        if run_state.is_live:  # a live sender does not know whether its messages arrived
            content["messages"] |= {
                "delivered": None,
                "lost": None,
                "queued": run_state.messages_queued,
            }
        # Add the optional sections.
        if run_state.site:
            content["sites"] = summarize_sites(run_state)
        if run_state.facts.has_partners:
            content["learnt_from"] = run_state.influence.to_dict()
        if run_state.attackers:
            content["attackers"] = run_state.attackers
        if privacy := summarize_privacy(run_state):
            content["privacy"] = privacy
        if run_state.facts.secure_aggregation:
            content["secure_aggregation"] = run_state.secure_sums.to_dict()
        if run_state.records.last:
            content["records"] = run_state.records.to_dict()
        if public := summarize_public_scores(run_state):
            content["public_model"] = public
        if run_state.records.peer_weights:
            content["peer_weights"] = run_state.records.summarize_peer_weights()
        if local_baseline:
            rows = local_baseline.last_state.honest_twin_statuses
            tests = [row.metrics.get("test", {}) for row in rows]
            content["local_baseline"] = {"mean": average_metrics(tests, metrics)}
        if run_state.facts.source:
            content["source"] = run_state.facts.source
        result: SummaryDict = _convert_to_json(SUMMARY.stamp(content))
        return result


def read_metrics(document: Mapping[str, Any]) -> MetricSet:
    """Return the metrics of the run from its summary."""
    return MetricSet.from_list(document["metrics"])


def average_metrics(
    tests: Sequence[Mapping[str, Any]], metrics: MetricSet
) -> dict[str, float | None]:
    """Return the mean of every metric over the twins for which it is defined.

    None for a metric that is defined for no twin.
    """
    defined = {
        key: [test[key] for test in tests if test.get(key) is not None] for key in metrics.keys
    }
    return {key: fmean(values) if values else None for key, values in defined.items()}


def find_worst_twin(twins: Mapping[str, SummaryDict], metric: Metric) -> str | None:
    """Return the twin with the worst test `metric`, breaking ties by name."""
    scored = [
        (metric.improvement(0.0, twin["test"][metric.key]), name)
        for name, twin in twins.items()
        if twin["test"].get(metric.key) is not None
    ]
    return min(scored)[1] if scored else None


def serialize_summary(document: SummaryDict) -> str:
    """Return canonical JSON: sorted keys, no NaN, lists of numbers on one line, newline at end."""
    text = json.dumps(
        _convert_to_json(document), sort_keys=True, allow_nan=False, indent=2, ensure_ascii=False
    )
    # A line break never occurs inside a JSON string, so only lists of numbers match.
    text = re.sub(
        r"\[\n\s*([-\d.eE,\s]+?)\n\s*\]",
        lambda match: "[" + " ".join(match[1].split()) + "]",
        text,
    )
    return text + "\n"


def write_summary(document: SummaryDict, path: Path) -> None:
    """Write the summary to `path` atomically."""
    write_atomically(path, serialize_summary(document))


def read_summary(folder: Path) -> SummaryDict:
    """Return the summary of the run in a folder, or {} if it is missing or damaged.

    Raises:
        FormatError: E505 if a newer release has written it
    """
    try:
        return SUMMARY.read_json(folder / SUMMARY_FILE)
    except OSError, ValueError:
        return {}


def is_finished(document: Mapping[str, Any]) -> bool:
    """Return whether a summary is that of a run which has reached its end, even if degraded."""
    return document.get("status") in ("done", "degraded")


def _list_releases(run_state: RunState) -> list[SummaryDict]:
    """Return the first and the last round, counted from 1, that each release has computed."""
    releases = run_state.plan.releases if run_state.plan else ()
    starts = [max(1, run_state.round_number(first)) for _, first in releases]
    done = max((row.round for row in run_state.local_twin_statuses), default=0)
    return [
        {"release": release, "first_round": start, "last_round": end - 1}
        for (release, _), (start, end) in zip(releases, pairwise([*starts, done + 1]), strict=True)
        if start < end
    ]


def _summarize_twin(
    row: ParticipantStatus, metrics: MetricSet, device: ScannerState | None = None
) -> SummaryDict:
    return {
        "test": _fill_undefined(row.metrics.get("test"), metrics),
        "validation": _fill_undefined(row.metrics.get("validation"), metrics),
        "train": dict(row.training),
        "rounds": row.round,
        "bytes_sent": row.sent,
        "compute_device": row.compute_device or None,
        "incarnation": row.incarnation,
        "model": row.model,
        "state": row.state,
        "device": _summarize_device(device) if device and device.lifecycle else None,
    }


def _summarize_best_model(row: ParticipantStatus, run_state: RunState) -> SummaryDict | None:
    """Return round and scores of a twin's best model, None if none was validated."""
    best = row.best_score
    if best is None:
        return None
    return {
        "round": run_state.round_number(best.round),
        "validation": best.validation,
        "test": best.test,
    }


def _summarize_device(scanner: ScannerState) -> SummaryDict:
    """Summarise a scanner's final status, with counts of excluded images and withheld updates."""
    return {
        "lifecycle": scanner.lifecycle,
        "quality": scanner.quality,
        "status": scanner.status,
        "images": scanner.images_arrived,
        "left_out": scanner.images_left_out,
        "withheld": scanner.updates_withheld,
    }


def _fill_undefined(scores: Mapping[str, Any] | None, metrics: MetricSet) -> SummaryDict:
    """Return a twin's scores with None for each missing metric, or {} if it has no scores."""
    return {} if scores is None else {**dict.fromkeys(metrics.keys), **scores}


def _summarize_cloud(run_state: RunState) -> SummaryDict:
    row = run_state.cloud
    return {
        "merges": None if row and row.is_remote else run_state.cloud_merges,
        "bytes_sent": row.sent if row else 0,
        "missed": sum(twin.cloud_misses for twin in run_state.rows.values()),
        "groups": [list(group) for group in run_state.cloud_groups],
        "test": dict(run_state.cloud_scores) or None,
    }


def _convert_to_json(value: object) -> Any:
    """Convert nested containers to dicts and lists, and non-finite numbers to None."""
    if isinstance(value, Mapping):
        return {str(key): _convert_to_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_convert_to_json(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value

"""Summarise and pool the results that one site knows of all sites in a live run."""

from collections.abc import Mapping, Sequence
from typing import Any

from p2pftl.core.class_metrics import score_confusion
from p2pftl.core.metrics import MetricSet
from p2pftl.data.sources.profiles import DataProfile
from p2pftl.reporting.results.evaluation.confounding import (
    SiteConfounding,
    assess_live_site_confounding,
)
from p2pftl.reporting.results.run_state import VACANT, RunState


def summarize_sites(state: RunState) -> dict[str, object]:
    """Summarise each twin's results in a live federation, and pool the final test scores.

    The result is the `sites` entry of summary.json (docs/reference/run-folder.md).
    """
    twins: dict[str, dict[str, Any]] = {
        row.name: {
            "site": row.site,
            "state": row.state,
            "rounds": row.round,
            "bytes_sent": row.sent,
            "train_images": row.train_images or None,
            "test_images": row.test_images or None,
            "tested_after": row.tested_after,
            "test": row.metrics.get("test"),
        }
        for row in state.rows.values()
    }
    # Pool only the twins that were tested after the last round.
    final = {
        name: twin
        for name, twin in twins.items()
        if twin["test"] and twin["test_images"] and twin["tested_after"] == state.rounds
    }
    total = None
    if len(final) > 1:
        total = {
            "twins": list(final),
            "missing": [n for n, t in twins.items() if n not in final and t["state"] != VACANT],
            "train_images": sum(twin["train_images"] or 0 for twin in final.values()),
            "test_images": sum(twin["test_images"] for twin in final.values()),
            **_pool_scores(list(final.values()), state.metrics),
        }
    return {"own": state.site, "fingerprint": state.fingerprint, "twins": twins, "total": total}


def assess_federation_confounding(
    state: RunState, profiles: Mapping[str, DataProfile]
) -> SiteConfounding | None:
    """Measure site confounding from the data profiles and test results known to this site."""
    tests = {name: row.metrics.get("test", {}) for name, row in state.rows.items()}
    confusions = {name: test["confusion"] for name, test in tests.items() if test.get("confusion")}
    return assess_live_site_confounding(count_labels(profiles), confusions)


def count_labels(profiles: Mapping[str, DataProfile]) -> dict[str, list[float]]:
    """Return each twin's number of patients per class.

    A count that was suppressed for privacy is estimated as half of the suppression threshold.
    """
    classes = sorted({name for profile in profiles.values() for name in profile.classes})
    return {
        twin: [profile.classes.get(name, profile.suppressed_below / 2) for name in classes]
        for twin, profile in profiles.items()
        if profile.classes
    }


def describe_pooled_twins(total: Mapping[str, Any]) -> str:
    """Describe which twins a pooled result covers, such as "all sites" or "2 of 3 twins"."""
    count = len(total["twins"])
    missing = len(total["missing"])
    return f"{count} of {count + missing} twins" if missing else "all sites"


def _pool_scores(twins: Sequence[Mapping[str, Any]], metrics: MetricSet) -> dict[str, object]:
    """Pool the test scores of several twins.

    Metrics are computed exactly from the summed confusion matrix where possible. The others are
    means weighted by test set size. The result has the scores under `test` and the keys of the
    weighted means under `weighted`.
    """
    test: dict[str, object] = {}
    matrices = [twin["test"].get("confusion") for twin in twins]
    if all(matrices) and len(set(map(len, matrices))) == 1:
        total = [list(map(sum, zip(*rows, strict=True))) for rows in zip(*matrices, strict=True)]
        exact = score_confusion(total)
        # A detector has a matrix of whole images too, but its recall is that of findings.
        keys = metrics.keys if "balanced_accuracy" in metrics else ("accuracy",)
        test = {"confusion": total} | {key: exact[key] for key in keys if key in exact}
    weighted = [key for key in metrics.keys if key not in test]
    for key in weighted:
        defined = [twin for twin in twins if twin["test"].get(key) is not None]
        images = sum(twin["test_images"] for twin in defined)
        parts = (twin["test"][key] * (twin["test_images"] / images) for twin in defined)
        test[key] = sum(parts) if defined else None
    return {"test": test, "weighted": weighted}

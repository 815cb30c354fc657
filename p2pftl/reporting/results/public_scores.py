"""Summarise the public model's AUROC, which comes from a noisy histogram and may be published."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from p2pftl.core.score_histogram import BIN_EDGES, estimate_histogram_auroc
from p2pftl.reporting.results.run_state import RunState
from p2pftl.reporting.results.suspicion import abbreviate_names


def summarize_public_scores(state: RunState, twin: str | None = None) -> dict[str, Any] | None:
    """Summarise the differentially private test AUROC of the run's publishable model.

    `auroc` is [value, lower limit, upper limit], or None for the given `reason`.

    The result is that of `twin`, or by default of any twin. It is None if no such test is planned.
    """
    privacy = state.facts.privacy
    if not (privacy and "test_patients" in privacy.get("release", ())):
        return None
    scores = state.records.scores
    event = scores.get(twin or min(scores, default=""))
    if event is None:
        return {"auroc": None, "reason": "the sum of the test scores was not completed"}
    if event.problem or state.records.totals[event.twin].refused:
        return {"auroc": None, "reason": "a total is impossible"}
    if not event.members:
        return {"auroc": None, "reason": "no site has set limits.share_scores"}
    histogram = np.array(event.histogram)
    released = {
        "members": event.members,
        "unit": "patient" if state.facts.live else privacy["unit"],  # never from a site's files
        "noisy_patients": [max(0, round(count)) for count in histogram.sum(1)],
        "histogram": event.histogram,
        "bin_edges": [round(edge, 4) for edge in BIN_EDGES],
        "noise": event.noise,
    }
    if estimate := estimate_histogram_auroc(histogram, event.noise):
        return {"auroc": [round(value, 3) for value in estimate], **released}
    return {"auroc": None, "reason": "a class has too few test patients for the noise", **released}


def describe_public_scores(evaluation: Mapping[str, Any]) -> str:
    """Format the differentially private test AUROC of the publishable model as one line."""
    if evaluation["auroc"] is None:
        return f"no AUROC, because {evaluation['reason']}"
    value, low, high = evaluation["auroc"]
    return (
        f"AUROC {value:.3f} (95 % CI {low:.3f} to {high:.3f}, including the privacy noise) on about"
        f" {sum(evaluation['noisy_patients']):,} test {evaluation['unit']}s of"
        f" {abbreviate_names(set(evaluation['members']))}"
    )

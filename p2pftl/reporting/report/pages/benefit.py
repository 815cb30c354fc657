"""Report whether each site benefits from the federation, and from which peers it learns."""

from collections import defaultdict
from collections.abc import Iterator
from statistics import fmean

from p2pftl.core.metrics import Metric
from p2pftl.gossip_lda.heads import OWN, SHARED
from p2pftl.reporting.report.headline_text import (
    format_confidence_limits,
    format_value,
)
from p2pftl.reporting.report.pages.performance import make_cell
from p2pftl.reporting.results.evaluation.benefit import USED
from p2pftl.reporting.results.evaluation.headline import (
    AUROC,
    LOCAL,
    Headline,
    classify_difference,
)
from p2pftl.reporting.results.finished_run import MAX_LISTED_TWINS, RunRecord
from p2pftl.reporting.results.summary import SummaryDict
from p2pftl.reporting.results.suspicion import abbreviate_names
from p2pftl.reporting.results.table import Cell, Table

LOW_WEIGHT = 0.2  # a small site that is like the others can well get 0.4
_OUTCOME_STYLES = {"better": "good", "worse": "bad"}


def describe_peer_weights(document: SummaryDict, group: str) -> Iterator[str]:
    """Yield a line for the terminal on the weights that the twins gave to their peers, if any."""
    sites = [site for site in document.get("peer_weights", {}).values() if site["weights"]]
    received = defaultdict[str, list[float]](list)
    for site in sites:
        for peer, weight in site["weights"].items():
            received[peer].append(weight)
    if not sites:
        return
    if not any(site["patients"] for site in sites):
        yield f"peer weights: all 1, because there are too few {group}s or classes to compare peers"
        return
    mean = fmean(weight for weights in received.values() for weight in weights)
    line = f"peer weights: {mean:.2f} on average (0 ignores a peer, 1 counts it fully)"
    low = {peer for peer, weights in received.items() if fmean(weights) < LOW_WEIGHT}
    if low and len(received) > 1:
        line += f"; below {LOW_WEIGHT} for {abbreviate_names(low)}"
    yield line


def tabulate_site_results(run: RunRecord) -> Table:
    """Tabulate each site's test score, next to that of local training if it is known."""
    known = run.benefit.get("sites", {})
    sites = [(Cell(name), known[name]) for name in run.listed_twins if name in known]
    # The row of a single site would only repeat the headline.
    if len(sites) < 2 or not any(site[USED] for _, site in sites):
        return Table([], [])
    metric = run.metrics[run.benefit["metric"]]
    titles = {USED: "this run"}
    if any(site[OWN] for _, site in sites):
        titles |= {OWN: "local training", "difference": "difference"}
    caption = ""
    if not run.detector and not all(site[USED] for _, site in sites):
        caption = (
            "A site with “-” has no score, for example because all its test cases have one class."
            " It does not count in the overall score."
        )
    if overall := run.headline.by_scope.get("own"):
        patients = sum(site["patients"] for site in known.values() if site[USED] or run.detector)
        total = {USED: overall.score, "patients": patients}
        if gain := overall.gains.get(LOCAL):
            total |= {OWN: gain.baseline, "difference": gain.difference}
        sites.append((Cell("overall", style="strong"), total))
    rows = [
        [
            name,
            site["patients"],
            *(_make_site_cell(site, key, metric, run.headline) for key in titles),
        ]
        for name, site in sites
    ]
    headings = [f">{title}" for title in (f"test {run.facts.split_unit}s", *titles.values())]
    return Table(["site", *headings], rows, caption)


def _make_site_cell(site: SummaryDict, key: str, metric: Metric, headline: Headline) -> Cell | None:
    """Return a site's score as a table cell, in colour if it is a clear difference."""
    if key != "difference" or not site.get(key):
        return make_cell(site.get(key), metric)
    style = _OUTCOME_STYLES.get(classify_difference(site[key], headline), "")
    return Cell(
        format_value(site[key][0], metric, "+"),
        format_confidence_limits(site[key], metric, "+"),
        style,
    )


def tabulate_influence(run: RunRecord) -> Table:
    """Tabulate whom each twin has learnt from, beginning with those that reached the fewest."""
    influence = run.state.influence
    reached = influence.count_reached()
    names = sorted(run.state.rows, key=reached.__getitem__)
    rows = []
    for name in names[:MAX_LISTED_TWINS]:
        sources = influence.list_sources(name)
        missing = abbreviate_names({*names} - {*sources})
        rows.append([name, reached[name], len(sources), missing or None])
    caption = f"The {len(rows)} twins that reached the fewest." if len(rows) < len(names) else ""
    headings = ["twin", ">other twins reached", ">sites learnt from", "not learnt from"]
    return Table(headings, rows, caption)


def tabulate_peer_weights(run: RunRecord) -> Table:
    """Tabulate each site's mean peer weight, and for classifiers its effect on the test AUROC."""
    sites = run.benefit.get("sites", {}) if run.classifier else {}
    headings = ["site", f">{run.facts.split_unit}s used for weighing", ">mean weight of its peers"]
    if sites:
        headings += [">test AUROC", ">test AUROC of the shared head"]
    rows = []
    for name in run.listed_twins:
        event = run.state.records.peer_weights.get(name)
        if event and event.weights:
            scores = [make_cell(sites.get(name, {}).get(key), AUROC) for key in (USED, SHARED)]
            mean = f"{fmean(event.weights.values()):.2f}"
            rows.append([name, event.patients or "too few", mean, *(scores if sites else ())])
    return Table(headings, rows)

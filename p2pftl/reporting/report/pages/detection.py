"""Build tables of an object detector's test results."""

from collections.abc import Iterator, Mapping
from typing import Any

from p2pftl.core.metrics import Metric
from p2pftl.learning.tasks.box_metrics import FROC_RATES
from p2pftl.learning.tasks.scan_metrics import LUNA16_RATES
from p2pftl.reporting.report.pages.performance import make_cell
from p2pftl.reporting.results.table import Table

FOUND = Metric("found", "sensitivity")
SENSITIVITY = Metric("sensitivity", "sensitivity at 1 FP")
FALSE_POSITIVES = Metric("false_positives", "FP per image", is_share=False)
SCAN_METRICS = (
    FOUND,
    Metric("false_positives", "FP per scan", is_share=False),
    Metric("mean_sensitivity", "LUNA16 mean sensitivity"),
)
PRECISIONS = Metric("map_30", "mAP@0.3"), Metric("map_50", "mAP@0.5"), Metric("map_75", "mAP@0.75")

Detector = Mapping[str, Any]


def tabulate_scores(detector: Detector) -> Table:
    """Tabulate the detector's test scores, compared with local-only training if available."""
    local = detector.get("local_baseline")
    rows = [("all test images", detector["all"])]
    if local:
        rows.append(("local training", local["all"]))
    metrics = (FOUND, FALSE_POSITIVES, SENSITIVITY, *PRECISIONS)
    return Table(
        ["", *(f">{metric.title}" for metric in metrics)],
        [[name, *(make_cell(own[m.key], m) for m in metrics)] for name, own in rows],
    )


def tabulate_scans(detector: Detector) -> Iterator[Table]:
    """Yield tables of the scores on whole scans, and of the sensitivity at LUNA16's rates."""
    entries = {"all test scans": detector["by_scan"]}
    if local := detector.get("local_baseline", {}).get("by_scan"):
        entries["local training"] = local
    yield Table(
        ["", *(f">{metric.title}" for metric in SCAN_METRICS)],
        [
            [name, *(make_cell(own[m.key], m) for m in SCAN_METRICS)]
            for name, own in entries.items()
        ],
    )
    if detector["by_scan"]["froc"]:
        rows = [
            [name, *(make_cell(point, FOUND) for point in select_luna16_points(own).values())]
            for name, own in entries.items()
        ]
        yield Table(["sensitivity at FP per scan", *(f">{rate:g}" for rate in LUNA16_RATES)], rows)


def select_luna16_points(by_scan: Mapping[str, Any]) -> dict[float, Any]:
    """Return the sensitivity and its limits at each of LUNA16's rates, or {} without lesions."""
    return {rate: point for rate, *point in by_scan["froc"] if rate in LUNA16_RATES}


def tabulate_froc(detector: Detector) -> Table:
    """Tabulate the sensitivity at fixed false positive rates, overall and by site."""
    sites = detector["subgroups"].get("site", {})
    curves = [("all test images", detector)]
    if len(sites) > 1:
        curves += sites.items()
    if local := detector.get("local_baseline"):
        curves.append(("local training", local))
    rows = [
        [name, *(make_cell(point, FOUND) for rate, *point in entry["froc"] if rate in FROC_RATES)]
        for name, entry in curves
        if entry["froc"]
    ]
    return Table(["FP per image", *(f">{rate:g}" for rate in FROC_RATES)], rows)


def tabulate_subgroups(detector: Detector, group: str) -> Iterator[Table]:
    """Yield tables of detection scores by finding size, finding class and image subgroup.

    Args:
        group: the unit by which the data were split, such as "patient". See `Catalogue.group`.
    """

    def tabulate_subgroup(
        kind: str, entries: Detector, counts: Mapping[str, str], *more: Metric
    ) -> Table:
        metrics = (FOUND, SENSITIVITY, *more)
        titles = [*counts, *(metric.title for metric in metrics)]
        rows = [
            [name, *map(own.get, counts.values()), *(make_cell(own[m.key], m) for m in metrics)]
            for name, own in entries.items()
        ]
        return Table([kind, *(f">{title}" for title in titles)], rows)

    counts = {"findings": "findings"}
    yield tabulate_subgroup("diameter", {own["name"]: own for own in detector["sizes"]}, counts)
    if len(detector["classes"]) > 1:
        yield tabulate_subgroup("class", {own["name"]: own for own in detector["classes"]}, counts)
    counts = {f"{group}s": "patients", "images": "images"} | counts
    for kind, entries in sorted(detector["subgroups"].items(), key=lambda one: one[0] != "site"):
        yield tabulate_subgroup(kind, entries, counts, FALSE_POSITIVES, PRECISIONS[1])


def tabulate_thresholds(detector: Detector) -> Table:
    """Tabulate each twin's detection threshold and the rule that chose it."""
    rules = {
        "f1": "the best F1 on single images",
        "sensitivity": "the target sensitivity on single images",
        "scan_f1": "the best F1 on whole scans",
        "scan_sensitivity": "the target sensitivity on whole scans",
        "fixed": "fixed before the run",
        "default": "the default, because there are too few findings or hits",
    }
    rows = [
        [name, own["value"], own.get("positives") or None, rules.get(own["rule"], own["rule"])]
        for name, own in detector["thresholds"].items()
    ]
    return Table(["twin", ">threshold", ">validation findings", "chosen as"], rows)

"""Build the tables that have one row per twin: results, data and federation sites."""

import io
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from PIL import Image

from p2pftl.core.metrics import Metric
from p2pftl.core.utils.terminal_text import join_names, pluralize
from p2pftl.reporting.report.headline_text import choose_decimals
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import (
    format_bytes,
    format_count,
    format_metric,
    format_scanner,
)
from p2pftl.reporting.results.run_state import VACANT
from p2pftl.reporting.results.sites import describe_pooled_twins
from p2pftl.reporting.results.table import Cell, Table

MAX_SLICES = 24
MAX_SCANNER_IMAGES = 18
MAX_IMAGE_SIDE = 256  # pixels
MAX_SLICE_BYTES = 900_000
_SCANNER_COLUMNS = {
    "vendor": "vendor", "kernel": "kernel", "kvp": ">kVp", "dose": ">dose",
    "slice_mm": ">slice, mm", "hu_offset": ">offset, HU", "seen": "scanners",
    "rescanned": "rescanned with", "speed": ">speed",
}  # fmt: skip


def tabulate_results(run: RunRecord) -> Table:
    """Tabulate the final scores of the twins shown in the report."""
    lead = run.metrics.leading
    names = run.listed_twins
    attackers = run.facts.attacks
    twins = [run.summary["twins"][name] for name in names]
    columns: dict[str, Sequence[object]] = {
        "twin": [f"{name} (attacker)" if name in attackers else name for name in names]
    }
    for metric in _list_metrics(run):
        columns[f">{metric.title}"] = _mark_extremes(run, metric)
    columns[f">validation {lead.title}"] = [
        _format_score(twin["validation"].get(lead.key), lead) for twin in twins
    ]
    if run.facts.keeps_best_model and not run.state.records.last:
        columns[">best model"] = [_format_best_model(twin.get("best")) for twin in twins]
    if thresholds := run.classifier.get("thresholds"):
        columns[">threshold"] = [thresholds.get(name, {}).get("value") for name in names]
    columns[">rounds"] = [twin["rounds"] for twin in twins]
    columns[">sent"] = [format_bytes(twin["bytes_sent"]) for twin in twins]
    states = []
    for twin in twins:
        state = twin.get("state", "")
        if twin["incarnation"] > 1:
            state += f" #{twin['incarnation']}"
        states.append(state)
    columns["state"] = states
    return _join_columns(columns)


def tabulate_data(run: RunRecord) -> Table:
    """Tabulate the scanner, image counts and neighbours of the twins shown in the report."""
    names = run.listed_twins
    twins = [run.facts.get_twin(name) for name in names]
    columns: dict[str, Sequence[object]] = {
        "twin": names,
        "domain": [f"{twin.domain} (left out)" if twin.left_out else twin.domain for twin in twins],
    }
    scanner_keys = list(_SCANNER_COLUMNS)
    if run.site:  # the scanner settings in a site's plan do not describe its real scanners
        scanner_keys = ["seen"]
    elif run.is_live:  # a live run does not simulate compute speed
        scanner_keys.remove("speed")
    for key in scanner_keys:
        values = [twin.scanner.get(key) for twin in twins]
        columns[_SCANNER_COLUMNS[key]] = [f"{v:g}" if isinstance(v, float) else v for v in values]
    columns[f">{run.facts.split_unit}s"] = [run.facts.has_groups and one.patients for one in twins]
    columns[">train"] = [twin.train for twin in twins]
    columns[">validation"] = [twin.validation for twin in twins]
    # A common test set is counted once, so that nobody adds up its size over the twins.
    trained = [twin for twin in twins if twin.train]
    has_own_tests = run.site or run.facts.has_domains or len(trained) < 2
    columns[">test"] = [twin.test if has_own_tests or not twin.train else None for twin in twins]
    caption = ""
    if not has_own_tests and (count := trained[0].test):
        caption = f"The twins that train share one test set of {format_count(count, 'image')}."
    if run.facts.has_domains:
        pairs = (run.count_labels(name).items() for name in names)
        columns["classes"] = [" / ".join(f"{k} {count}" for k, count in own) for own in pairs]
    else:
        counts = (" / ".join(map(str, run.count_labels(name).values())) for name in names)
        columns[f">{' / '.join(run.classes)} "] = list(counts)
    columns["neighbours"] = [join_names(twin.neighbours) for twin in twins]
    table = _join_columns({title: cells for title, cells in columns.items() if any(cells)})
    return replace(table, caption=caption)


def tabulate_networks(run: RunRecord) -> Table:
    """Tabulate the networks and training settings in which twins differ, if there are any."""
    twins = [run.facts.get_twin(name) for name in run.listed_twins]
    columns = {key: [getattr(twin, key) for twin in twins] for key in ("network", "training")}
    differing = {title: cells for title, cells in columns.items() if any(cells)}
    return _join_columns({"twin": run.listed_twins, **differing} if differing else {})


def tabulate_sites(run: RunRecord) -> Table:
    """Tabulate the results of each twin in a live federation, followed by a total row."""
    twins = run.summary["sites"]["twins"]
    total = run.summary["sites"]["total"]
    positive = run.classifier.get("positive_class")
    keys = [one.key for one in _list_metrics(run)]

    def list_results(entry: Mapping[str, Any], note: str) -> list[object]:
        scores = entry["test"] or {}
        weighted = entry.get("weighted", ())
        rates = _compute_rates(scores, run.classes.index(positive)) if positive else []
        values = [
            _format_score(scores.get(key), run.metrics[key]) + ("*" if key in weighted else "")
            for key in keys
        ]
        return [entry["train_images"] or None, entry["test_images"] or None, note, *rates, *values]

    rows: list[list[object]] = []
    for name, twin in twins.items():
        site = twin["site"]
        if site == run.site:
            site += " (here)"
        results = list_results(twin, _describe_scores(run, twin))
        rows.append([name, site or None, twin["state"], twin["rounds"], *results])
    if total:
        rows.append([Cell("sum", style="strong"), describe_pooled_twins(total), "", ""])
        rows[-1] += list_results(total, "final")
    headings = ["twin", "site", "state", ">rounds", ">training images"]
    headings.append(f">test {pluralize(run.unit)}")
    headings += ["test scores", *([">sensitivity", ">specificity"] if positive else [])]
    return Table([*headings, *(f">{metric.title}" for metric in _list_metrics(run))], rows)


def list_scanner_images(run: RunRecord) -> list[tuple[str, str, bytes]]:
    """Return (twin, scanner description, PNG) with one training image of each twin.

    Only twins that wrote a preview have one. If they are too many, unlike scanners are preferred.
    """
    files = {name: run.folder / f"previews/{name}.png" for name in run.state.rows}
    scanners = {name: _describe_scanner(run, name) for name in files if files[name].is_file()}
    seen: Counter[str] = Counter()
    repeats = {}
    for name, scanner in scanners.items():
        repeats[name] = seen[scanner]
        seen[scanner] += 1
    chosen = sorted(scanners, key=repeats.__getitem__)[:MAX_SCANNER_IMAGES]
    return [(name, scanners[name], _cut_first_image(files[name])) for name in sorted(chosen)]


def list_prediction_images(run: RunRecord) -> list[tuple[str, str, Path]]:
    """Return (twin, scanner description, image file) for the previews of predictions."""
    previews = []
    bytes_left = MAX_SLICE_BYTES
    for name in run.state.rows:
        file = run.folder / f"previews/{name}-found.png"
        if file.is_file() and (size := file.stat().st_size) <= bytes_left:
            previews.append((name, _describe_scanner(run, name), file))
            bytes_left -= size
    return previews[:MAX_SLICES]


def _describe_scanner(run: RunRecord, name: str) -> str:
    scanner = run.facts.get_twin(name).scanner
    thickness = f", {scanner['slice_mm']:g}\u00a0mm" if "slice_mm" in scanner else ""
    return format_scanner(scanner) + thickness


def _cut_first_image(preview: Path) -> bytes:
    """Return the first of a preview's square images as a PNG file."""
    with Image.open(preview) as row:
        image = row.crop((0, 0, min(row.size), row.height))
    image.thumbnail((MAX_IMAGE_SIDE, MAX_IMAGE_SIDE))
    content = io.BytesIO()
    image.save(content, "PNG")
    return content.getvalue()


def _list_metrics(run: RunRecord) -> list[Metric]:
    # Readers would mistake these means over the classes for the rates of the positive class.
    hidden = ("precision", "recall") if run.classifier.get("positive_class") else ()
    return [metric for metric in run.metrics if metric.key not in hidden]


def _join_columns(columns: Mapping[str, Sequence[object]]) -> Table:
    return Table(list(columns), list(zip(*columns.values(), strict=True)))


def _mark_extremes(run: RunRecord, metric: Metric) -> list[object]:
    """Return the twins' score cells, marking the best and worst unless many twins tie."""
    scores = {name: twin["test"].get(metric.key) for name, twin in run.summary["twins"].items()}
    honest = [v for name, v in scores.items() if v is not None and name not in run.facts.attacks]
    cells: dict[str, object] = {
        name: _format_score(value, metric) for name, value in scores.items()
    }
    for choose, mark, style in ((metric.best, "▲", "good"), (metric.worst, "▼", "bad")):
        extreme = choose(honest) if len(honest) > 1 else None
        names = [n for n, v in scores.items() if v == extreme and n not in run.facts.attacks]
        if extreme is not None and len(names) <= max(1, len(honest) // 4):
            cells |= dict.fromkeys(
                names, Cell(f"{mark} {_format_score(extreme, metric)}", style=style)
            )
    return [cells[name] for name in run.listed_twins]


def _format_score(value: float | None, metric: Metric) -> str:
    return format_metric(value, 0 if value is None else choose_decimals(value, metric))


def _format_best_model(best: Mapping[str, float] | None) -> str | None:
    if not best:
        return None
    return f"{format_metric(best['validation'])} / {format_metric(best['test'])} ({best['round']})"


def _compute_rates(scores: Mapping[str, Any], positive: int) -> list[float | None]:
    """Return sensitivity and specificity from the confusion matrix among a twin's scores."""
    matrix = scores.get("confusion") or [[0, 0], [0, 0]]
    return [
        matrix[k][k] / sum(matrix[k]) if sum(matrix[k]) else None for k in (positive, 1 - positive)
    ]


def _describe_scores(run: RunRecord, twin: Mapping[str, Any]) -> str:
    if after := twin["tested_after"]:
        return "final" if after == run.summary["rounds"] else f"after round {after}"
    if twin["site"] == run.site or twin["state"] == VACANT:
        return "none"
    return "not shared" if twin["state"] == "done" else "none received"

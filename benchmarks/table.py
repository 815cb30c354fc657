"""Write the tables of docs/performance.md from results, between their `bench` markers.

python -m benchmarks.table RESULT.json [MORE.json ...] [--page docs/performance.md]

Without --page the tables are printed.
"""

import argparse
import math
import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.results import ROOT, Row, figures, load, middle, quartiles
from p2pftl.core.intervals import compute_confidence_interval

PAGE = ROOT / "docs" / "performance.md"
NOTHING = "*not measured yet*"


def rounds_table(rows: Sequence[Row]) -> str:
    """Seconds per round and the ratio to the bare loop, one line per contender and size."""
    head = [
        "",
        "model",
        "N",
        "precision",
        "s a round",
        "x fp32 floor",
        "x best floor",
        "first sign s",
        "first round s",
        "memory GB",
        "CPU",
    ]
    lines = [
        [
            row["who"],
            row["model"],
            row["twins"],
            row["precision"],
            _spread(row, "round_s"),
            _spread(row, "x_floor"),
            _spread(row, "x_best_floor") if row["x_best_floor"] != row["x_floor"] else "",
            _one(row, "first_sign_s", 1),
            _one(row, "first_round_s", 1),
            _one(row, "memory_gb", 1),
            _percent(row, "cpu_share"),
        ]
        for row in rows
        if row.get("bench") == "rounds"
    ]
    return _table(head, lines)


def bytes_table(rows: Sequence[Row]) -> str:
    """Bytes on the wire over 4 bytes x shared elements x messages."""
    lines = [
        [row["model"], row["twins"], f"{row['bytes_x_ideal']:.4f}"]
        for row in rows
        if row.get("bench") == "rounds" and "bytes_x_ideal" in row and row["precision"] == "fp32"
    ]
    return _table(
        ["model", "N", "bytes over ideal"],
        [list(line) for line in dict.fromkeys(map(tuple, lines))],
    )


def barrier_table(rows: Sequence[Row]) -> str:
    """Share of the cores that the actors kept busy."""
    lines = [
        [
            row["pace"],
            row["layout"],
            row["model"],
            row["twins"],
            _percent(row, "actors_share"),
            _percent(row, "all_processes_share"),
            _one(row, "training_s", 2),
        ]
        for row in rows
        if row.get("bench") == "barrier"
    ]
    return _table(["pace", "layout", "model", "N", "actors", "all processes", "training s"], lines)


def scale_table(rows: Sequence[Row]) -> str:
    """Time and memory against the number of twins, then the slopes."""
    own = [row for row in rows if row.get("bench") == "scale"]
    lines = [
        [
            row["series"],
            row["twins"],
            _one(row, "round_s", 2),
            _one(row, "first_round_s", 1),
            _one(row, "total_s", 0),
            _one(row, "memory_gb", 1),
            _percent(row, "cpu_share"),
        ]
        for row in own
        if "twins" in row
    ]
    slopes = [
        f"Slope of `{row['series']}` over N = {row['of']}: {row['log_log_slope']:.3f}."
        for row in own
        if "log_log_slope" in row
    ]
    return "\n\n".join(
        [
            _table(
                ["series", "N", "s a round", "first round s", "in all s", "memory GB", "CPU"], lines
            ),
            *slopes,
        ]
    )


def head_table(rows: Sequence[Row]) -> str:
    """Return what it costs until all twins have the pooled head."""
    digits = {"total_s": 0, "cpu_s": 0, "memory_gb": 1, "sent_gb": 2, "virtual_s": 1}
    lines = [
        [
            row["series"],
            row["twins"],
            row["executor"],
            *(_one(row, key, count) for key, count in digits.items()),
            f"{row['off_pooled']:.0e}",
        ]
        for row in rows
        if row.get("bench") == "head"
    ]
    head = ["in all s", "CPU s", "memory GB", "sent GB", "virtual s", "off pooled"]
    return _table(["series", "N", "executor", *head], lines)


def start_table(rows: Sequence[Row]) -> str:
    """What a person at a terminal waits for."""
    lines = [
        [
            row["layout"],
            row["twins"],
            _one(row, "first_sign_s", 2),
            _one(row, "first_round_s", 1),
            _one(row, "round_s", 3),
        ]
        for row in rows
        if row.get("bench") == "start"
    ]
    return _table(
        ["layout", "N", "first sign s", "first round s", "s a round with the live view"], lines
    )


def peers_table(rows: Sequence[Row]) -> str:
    """Peers installed from the registry, on the same machine.

    How many times as long they take as the bare loop and as p2pftl. The ratios have a 95 %
    interval over the repeats. The seconds of a round have their quartiles.
    """
    head = [
        "peer",
        "version",
        "how",
        "model",
        "N",
        "s a round",
        "x loop",
        "x p2pftl",
        "x packed in 2",
        "first round s",
        "p2pftl's",
        "x p2pftl's first round",
        "memory GB",
    ]
    lines = [
        [
            row["peer"],
            row["version"],
            row["how"],
            row["model"],
            row["twins"],
            _spread(row, "round_s"),
            _format_ratio(row, "x_floor"),
            _format_ratio(row, "p2pftl_faster"),
            _format_ratio(row, "packed_faster"),
            _one(row, "first_round_s", 1),
            _one(row, "p2pftl_first_round_s", 1),
            _format_ratio(row, "p2pftl_sooner"),
            _one(row, "memory_gb", 1),
        ]
        for row in rows
        if row.get("bench") == "peers"
    ]
    return _table(head, lines)


def growth_table(rows: Sequence[Row]) -> str:
    """Seconds of p2pftl and of its reference, and their ratio, one line per case and figure."""
    lines = [
        [
            f"{row['case']}: {row['figure']}",
            _one(row, "ours_s", 2),
            row["against"],
            _one(row, "theirs_s", 2),
            f"{middle(row['ratio']):.2f} ({min(row['ratio']):.2f} to {max(row['ratio']):.2f})",
        ]
        for row in rows
        if row.get("bench") == "growth"
    ]
    return _table(["", "p2pftl s", "against", "its s", "ratio (range)"], lines)


def others_table(name: str, *hidden: str) -> Callable[[Sequence[Row]], str]:
    """A benchmark whose rows are shown as they are, but for the `hidden` keys."""

    def table(rows: Sequence[Row]) -> str:
        own = [row for row in rows if row.get("bench") == name]
        keys = [
            key
            for key in dict.fromkeys(key for row in own for key in row)
            if key not in ("bench", "digest", *hidden)
        ]
        head = [key.replace("_", " ") for key in keys]
        return _table(head, [[_any(row, key) for key in keys] for row in own])

    return table


def taken(environment: Mapping[str, Any]) -> str:
    """When and where, in one line."""
    bf16 = ", ".join(environment["bf16"]) or "none"
    return (
        f"{environment['date']}: {environment['processor']},"
        f" {environment['cores']} cores, bf16 instructions: {bf16}; torch {environment['torch']},"
        f" Ray {environment['ray']}."
    )


TABLES: dict[str, Callable[[Sequence[Row]], str]] = {
    "rounds": rounds_table,
    "start": start_table,
    "bytes": bytes_table,
    "barrier": barrier_table,
    "scale": scale_table,
    "head": head_table,
    "peers": peers_table,
    "growth": growth_table,
    "growth_twins": others_table("growth_twins"),
    "pacs_answer": others_table("pacs_answer"),
    "pacs_memory": others_table("pacs_memory", "seconds"),
    **{name: others_table(name) for name in ("archive", "precision", "pretrained", "segmentation")},
}


def fill(page: str, results: Sequence[Mapping[str, Any]]) -> str:
    """Return `page` with the tables that `results` have something for, each with when and where
    that was measured.

    The other tables stay as they are.

    Raises:
        KeyError: for a marker that no table belongs to
    """
    rows = [[{"bench": result["name"], **row} for row in result["rows"]] for result in results]

    def written(found: re.Match[str]) -> str:
        table = TABLES[found["name"]]
        text = table([row for own in rows for row in own])
        places = [
            taken(result["environment"])
            for result, own in zip(results, rows, strict=True)
            if "environment" in result and table(own)
        ]
        body = "\n\n".join([text, *dict.fromkeys(places)]) if text else found["body"].strip()
        return f"<!-- bench: {found['name']} -->\n{body or NOTHING}\n<!-- /bench -->"

    return re.sub(
        r"<!-- bench: (?P<name>\w+) -->\n(?P<body>.*?)<!-- /bench -->",
        written,
        page,
        flags=re.DOTALL,
    )


def _table(head: Sequence[str], lines: Sequence[Sequence[Any]]) -> str:
    if not lines:
        return ""
    filled = [column for column in zip(head, *lines, strict=True) if any(map(str, column[1:]))]
    head, *lines = zip(*filled, strict=True)
    rule = ["---"] * len(head)
    return "\n".join("| " + " | ".join(map(str, line)) + " |" for line in (head, rule, *lines))


def _spread(row: Row, key: str) -> str:
    """Median and middle half: "0.86 (0.84 to 0.90)"."""
    values = figures(row).get(key)
    if not values:
        return ""
    low, high = quartiles(values)
    return (
        f"{middle(values):.2f} ({low:.2f} to {high:.2f})" if len(values) > 1 else f"{values[0]:.2f}"
    )


def _format_ratio(row: Row, key: str) -> str:
    """Format the geometric mean of one ratio per repeat, with its 95 % t interval.

    The interval is computed on logarithms, so that the inverse ratio has the inverse limits.
    """
    ratios = figures(row).get(key)
    if not ratios:
        return ""
    mean = statistics.geometric_mean(ratios)
    interval = compute_confidence_interval([math.log(ratio) for ratio in ratios])
    if interval is None:
        return f"{mean:.2f}"
    low, high = interval
    return f"{mean:.2f} ({math.exp(low):.2f} to {math.exp(high):.2f})"


def _one(row: Row, key: str, digits: int) -> str:
    values = figures(row).get(key)
    return f"{middle(values):.{digits}f}" if values else ""


def _percent(row: Row, key: str) -> str:
    values = figures(row).get(key)
    return f"{middle(values):.0%}" if values else ""


def _any(row: Row, key: str) -> str:
    values = figures(row).get(key)
    return f"{middle(values):.4g}" if values else str(row.get(key, ""))


def main() -> None:
    """Fill the page, or print the tables."""
    options = argparse.ArgumentParser(
        description="Write the tables of docs/performance.md from results."
    )
    options.add_argument("results", type=Path, nargs="+")
    options.add_argument(
        "--page",
        type=Path,
        nargs="?",
        const=PAGE,
        help="the page to write into (docs/performance.md)",
    )
    chosen = options.parse_args()
    results = [load(path) for path in chosen.results]
    if chosen.page is None:
        print(
            fill(
                "\n\n".join(f"<!-- bench: {name} -->\n<!-- /bench -->" for name in TABLES), results
            )
        )
    else:
        chosen.page.write_text(fill(chosen.page.read_text(), results))


if __name__ == "__main__":
    main()

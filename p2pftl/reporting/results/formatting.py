"""Format numbers and settings for the live view, the log lines and the report."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from p2pftl.core.events.facts import DataFacts
from p2pftl.core.utils.terminal_text import format_count as format_count

NO_VALUE = "-"
MIN_SITE_TEST_PATIENTS = 5
"""With fewer test patients, the result of a single site says little."""


def format_bytes(count: float) -> str:
    """Format bytes in SI units with three significant figures: "812 B", "41.2 kB", "3.20 MB"."""
    value = float(count)
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if value < 999.5 or unit == "TB":
            break
        value /= 1000.0
    if unit == "B" or value >= 99.95:
        return f"{value:.0f} {unit}"
    return f"{value:.1f} {unit}" if value >= 9.995 else f"{value:.2f} {unit}"


def format_seconds(value: float | None) -> str:
    """Format virtual seconds: "0.35 s", "154.2 s", "12,340 s"."""
    if value is None or not math.isfinite(value):
        return NO_VALUE
    if abs(value) < 10:
        return f"{value:.2f} s"
    return f"{value:.1f} s" if abs(value) < 1000 else f"{value:,.0f} s"


def format_wall_time(value: float | None) -> str:
    """Format seconds of wall time as minutes and seconds: "0:42", "1:02:03"."""
    if value is None or not math.isfinite(value):
        return "-:--"
    minutes, seconds = divmod(max(0, int(value)), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02d}:{seconds:02d}" if hours else f"{minutes}:{seconds:02d}"


def format_metric(value: object, digits: int = 3) -> str:
    """Format a number with a fixed number of decimals; return NO_VALUE if it is undefined."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        return NO_VALUE
    return f"{value:.{digits}f}"


def format_difference(value: object, digits: int = 3) -> str:
    """Format a number with its sign."""
    text = format_metric(value, digits)
    return text if text == NO_VALUE or text.startswith("-") else f"+{text}"


def format_percent(value: float) -> str:
    """Format a share from 0 to 1 in percent."""
    return f"{100 * value:.1f} %"


def format_sentence(text: str) -> str:
    """Add a full stop, and a capital letter unless the text begins with the name of a twin."""
    text = text.strip().rstrip(".")
    head = text.split(" ", 1)[0]
    return (
        text
        if "-" in head or any(letter.isdigit() for letter in head)
        else text[:1].upper() + text[1:]
    ) + "."


def format_times(count: int) -> str:
    """Format how often something happened: "once", "8 times"."""
    return "once" if count == 1 else f"{count:,} times"


def format_scanner(configuration: object) -> str:
    """Describe a scanner configuration: "SIEMENS bone 0.5x"; "" if it is unknown."""
    if not isinstance(configuration, Mapping):
        return ""
    vendor, kernel, dose = (configuration.get(key) for key in ("vendor", "kernel", "dose"))
    words = [str(word) for word in (vendor, kernel) if word]
    if isinstance(dose, int | float) and not isinstance(dose, bool):
        words.append(f"{dose:g}x")
    return " ".join(words)


def format_setting(value: object) -> str:
    """Format a value of the plan's facts: a policy with its settings, a number or a text."""
    if isinstance(value, Mapping):
        settings = ", ".join(
            f"{key} {format_setting(item)}" for key, item in value.items() if key != "use"
        )
        words = (str(value.get("use", "")), f"({settings})" if settings else "")
        return " ".join(filter(None, words))
    if isinstance(value, list | tuple):
        # no commas within numbers, where they part the items
        items = (str(item) if type(item) is int else format_setting(item) for item in value)
        return ", ".join(items) or "none"
    if isinstance(value, bool) or value is None:
        return {True: "yes", False: "no", None: "none"}[value]
    return f"{value:,}" if isinstance(value, int) else str(value)


def get_group(data: DataFacts) -> str:
    """Return what the facts on the data count as "patients": "patient", "block" or "image"."""
    return str(data.get("group", "patient"))


def format_test_sets(data: DataFacts) -> str:
    """Describe who the models are tested on; "" if every twin has a domain of its own."""
    if "tests" not in data:
        return ""
    own = data["tests"]["own"].values()
    left_out = data["tests"]["left_out"]
    fewest = min(own)
    most = max(own)
    each = f"{fewest}" if fewest == most else f"{fewest} to {most}"
    text = f"{format_count(sum(own), get_group(data))} of all sites, {each} of each"
    if fewest < MIN_SITE_TEST_PATIENTS:
        text += " (too few to judge a single site: give more data, or a larger data.test)"
    if not left_out:
        return f"{text}; no site is left out of training (data.left_out_sites)"
    sites = ", ".join(f"{count} of {site}" for site, count in left_out.items())
    return f"{text}; {sites}, where nobody trains"


def format_twin_data(name: str, twin: Mapping[str, Any]) -> str:
    """Describe the data of a twin that has a domain of its own.

    Names the domain, unless it is the name of the twin, and the number of images per class.
    """
    words = [] if twin["domain"] == name else [twin["domain"]]
    if twin["left_out"]:
        words.append("left out")
    words.append(
        " / ".join(
            f"{label} {count}"
            for label, count in zip(twin["classes"], twin["labels"].values(), strict=False)
        )
    )
    return ", ".join(words)

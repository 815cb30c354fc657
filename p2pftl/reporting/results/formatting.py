"""Format numbers and settings for the live view, the log lines and the report."""

import math
from collections.abc import Mapping
from typing import Any

from p2pftl.core.events.facts import DatasetInfo
from p2pftl.core.utils.terminal_text import format_count as format_count
from p2pftl.core.utils.terminal_text import format_wall_time as format_wall_time

NO_VALUE = "-"
MIN_SITE_TEST_PATIENTS = 5
"""With fewer test patients, the result of a single site is unreliable."""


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
    """Format a fraction between 0 and 1 as a percentage."""
    return f"{100 * value:.1f} %"


def format_sentence(text: str) -> str:
    """Add a full stop and capitalise the text, unless its first word looks like a name or key."""
    text = text.strip().rstrip(".")
    head = text.split(" ", 1)[0]
    is_name = any(letter.isdigit() or letter in "-_." for letter in head)
    if not is_name:
        text = text[:1].upper() + text[1:]
    return text + "."


def format_repeat_count(count: int) -> str:
    """Format how often something happened: "once", "8 times"."""
    return "once" if count == 1 else f"{count:,} times"


def format_scanner(configuration: object) -> str:
    """Format a scanner configuration, such as "SIEMENS bone 0.5x", or return "" if unknown."""
    if not isinstance(configuration, Mapping):
        return ""
    if rescanned := configuration.get("rescanned"):
        return str(rescanned)
    vendor, kernel, dose = (configuration.get(key) for key in ("vendor", "kernel", "dose"))
    words = [str(word) for word in (vendor, kernel) if word]
    if isinstance(dose, int | float) and not isinstance(dose, bool):
        words.append(f"{dose:g}x")
    return " ".join(words)


def format_setting(value: object) -> str:
    """Format a plan setting, such as a policy with its options, a list, a number or a string."""
    if isinstance(value, Mapping):
        settings = ", ".join(
            f"{key} {format_setting(item)}" for key, item in value.items() if key != "use"
        )
        words = (str(value.get("use", "")), f"({settings})" if settings else "")
        return " ".join(filter(None, words))
    if isinstance(value, list | tuple):
        # Omit thousands separators, because commas separate the items.
        items = (str(item) if type(item) is int else format_setting(item) for item in value)
        return ", ".join(items) or "none"
    if isinstance(value, bool) or value is None:
        return {True: "yes", False: "no", None: "none"}[value]
    return f"{value:,}" if isinstance(value, int) else str(value)


def get_split_unit(data: DatasetInfo) -> str:
    """Return the unit by which the data were split, see `PlanFacts.split_unit`."""
    return str(data.get("group", "patient"))


def format_test_sets(data: DatasetInfo) -> str:
    """Describe the test patients by site, or return "" if the twins have separate domains."""
    if "tests" not in data:
        return ""
    unit = data.get("unit", "image")
    if site := data.get("tested_site"):
        return f"{format_count(data['test'], unit)} of {site}, left out of training"
    own = data["tests"]["own"].values()
    left_out = data["tests"]["left_out"]
    fewest = min(own)
    most = max(own)
    each = f"{fewest}" if fewest == most else f"{fewest} to {most}"
    text = f"{format_count(sum(own), get_split_unit(data))} of all sites, {each} per site"
    if sum(own) != data["test"]:
        text = f"{format_count(data['test'], unit)} of {text}"
    if fewest < MIN_SITE_TEST_PATIENTS:
        text += " (too few to judge a single site: give more data, or a larger data.test)"
    if not left_out:
        return f"{text}; no site is left out of training (data.left_out_sites)"
    sites = ", ".join(f"{count} of {site}" for site, count in left_out.items())
    return f"{text}; {sites}, left out of training"


def format_twin_data(name: str, twin: Mapping[str, Any]) -> str:
    """Describe a twin's data domain and its number of images per class.

    The domain is omitted if it has the same name as the twin.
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

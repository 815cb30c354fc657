"""Store the data profiles of a run's twins, and put them side by side in a table."""

import math
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path

from p2pftl.core.formats.runs import PROFILES
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.data.sources.profiles import RANGES, DataProfile
from p2pftl.reporting.results.summary import serialize_summary
from p2pftl.reporting.results.table import Table

PROFILES_FILE = "profiles.json"
MAX_LISTED_NAMES = 8
_BARS = "▁▂▃▄▅▆▇█"
_COLUMNS = {"classes": "by class", "kernels": "by kernel", "thicknesses": "by slice thickness"}

Profiles = Mapping[str, DataProfile]


def write_profiles(folder: Path, profiles: Profiles) -> None:
    """Write profiles.json of a run folder; raise OSError if that fails."""
    twins = {name: asdict(profile) for name, profile in profiles.items()}
    text = serialize_summary(PROFILES.stamp({"twins": twins}))
    write_atomically(folder / PROFILES_FILE, text, mode=0o600)


def read_profiles(folder: Path) -> Profiles:
    """Read each twin's data profile, or return {} if profiles.json is missing or corrupt."""
    try:
        stored = PROFILES.read_json(folder / PROFILES_FILE)["twins"]
        return {name: DataProfile.from_dict(values) for name, values in stored.items()}
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return {}


def tabulate_profiles(profiles: Profiles, *, with_histograms: bool = True) -> Table:
    """Tabulate the data profiles with one row per twin, omitting empty columns."""
    found = [*profiles.values()]
    groups = " or ".join(sorted({f"{profile.group}s" for profile in found}))
    columns = {
        "twin": [*profiles],
        f">{groups}": [_format_patients(profile.patients, profile) for profile in found],
        **{
            title: [_list_counts(profile, key) for profile in found]
            for key, title in _COLUMNS.items()
        },
    }
    if with_histograms:
        for unit, (low, high) in RANGES.items():
            title = f"{low} to {high} HU" if unit == "HU" else "black to white"
            columns[title] = [
                _draw_histogram(profile) if profile.unit == unit else "" for profile in found
            ]
    columns = {title: cells for title, cells in columns.items() if any(cells)}
    rows = [[cell or None for cell in row] for row in zip(*columns.values(), strict=True)]
    caption = ""
    if limits := sorted({profile.suppressed_below for profile in found} - {0}):
        caption = (
            "~: as that site last shared it, with noise of a few patients, and without groups"
            f" of fewer than {' or '.join(map(str, limits))}."
        )
    return Table([*columns], rows, caption)


def tabulate_profiles_for_terminal(
    profiles: Profiles, *, with_histograms: bool = True
) -> list[Table]:
    """Tabulate data profiles for a terminal, with kernels and thicknesses in a second table."""
    whole = tabulate_profiles(profiles, with_histograms=with_histograms)
    later = (_COLUMNS["kernels"], _COLUMNS["thicknesses"])
    second = [k for k, title in enumerate(whole.titles) if title in later]
    first = [k for k in range(len(whole.titles)) if k not in second]
    return [
        Table(
            [whole.headings[k] for k in part], [[row[k] for k in part] for row in whole.rows], note
        )
        for part, note in ((first, whole.caption), ([0, *second], ""))
        if len(part) > 1
    ]


def _format_patients(count: int, profile: DataProfile) -> str:
    return f"~{count:,}" if profile.suppressed_below else f"{count:,}"


def _list_counts(profile: DataProfile, key: str) -> str:
    counts: Mapping[str, int] = getattr(profile, key)
    names = sorted(sorted(counts, key=lambda name: -counts[name])[:MAX_LISTED_NAMES])
    parts = [f"{name}: {_format_patients(counts[name], profile)}" for name in names]
    if len(counts) > len(names):
        parts.append(f"{len(counts) - len(names)} more")
    return ", ".join(parts)


def _draw_histogram(profile: DataProfile) -> str:
    """Draw an intensity histogram as text, with one bar for every two bins.

    Heights are square roots, so that the peak for air does not flatten the other bars.
    """
    shares = profile.histogram or ()
    heights = [math.sqrt(sum(shares[k : k + 2])) for k in range(0, len(shares), 2)]
    return "".join(_BARS[round((len(_BARS) - 1) * h / (max(heights) or 1))] for h in heights)

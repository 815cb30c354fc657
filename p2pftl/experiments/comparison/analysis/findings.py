"""Merge the findings of a comparison's runs into one list."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import replace

from p2pftl.core.findings import Finding, Level

RunFindings = Sequence[Finding]


def merge_findings(
    runs_by_variant: Mapping[str, Sequence[RunFindings]], ignored: Set[str] = frozenset()
) -> Iterator[Finding]:
    """Yield each finding once, with the variants and runs that have it unless all do.

    Args:
        ignored: codes of the findings to leave out
    """
    places: defaultdict[Finding, list[str]] = defaultdict(list)
    for variant, runs in runs_by_variant.items():
        kept = [[finding for finding in run if finding.code not in ignored] for run in runs]
        for finding, place in _locate_findings(variant, kept):
            places[finding].append(place)
    for finding, names in places.items():
        if names == list(runs_by_variant):
            yield finding
        else:
            yield replace(finding, text=f"{finding.text} ({'; '.join(names)})")


def _locate_findings(variant: str, runs: Sequence[RunFindings]) -> Iterator[tuple[Finding, str]]:
    """Yield a variant's findings. Of those that vary, one stands for its code and level."""
    common = [finding for finding in runs[0] if all(finding in run for run in runs)]
    yield from ((finding, variant) for finding in common)
    varying: defaultdict[tuple[str, Level], dict[int, Finding]] = defaultdict(dict)
    for number, run in enumerate(runs):
        for finding in run:
            if finding not in common:
                varying[finding.code, finding.level].setdefault(number, finding)
    for by_run in varying.values():
        example, *others = dict.fromkeys(by_run.values())
        place = f"in {len(by_run)} of {len(runs)} runs of {variant}"
        yield example, f"this or similar {place}" if others else place

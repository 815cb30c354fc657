"""Merge the findings of a comparison's runs into one list."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.findings import Finding, Level
from p2pftl.core.utils.terminal_text import format_count

RunFindings = Sequence[Finding]

# Each of these codes covers unrelated facts, so one text cannot stand for the others.
_GENERAL_CODES = (
    codes.PRIVACY_SCOPE,
    codes.DATA_NOTE,
    codes.MODEL_NOTE,
    codes.NETWORK_NOTE,
    codes.SETTING_NOTE,
)
_NUMBER = re.compile(r"\d+(\.\d+)?")


def merge_findings(
    runs_by_variant: Mapping[str, Sequence[RunFindings]], ignored: Set[str] = frozenset()
) -> Iterator[Finding]:
    """Yield each fact once, with the variants and runs that have it unless all do.

    Of the findings with one code and level that vary between runs, the first stands for all.

    Args:
        ignored: codes of the findings to leave out
    """
    every_run = [run for runs in runs_by_variant.values() for run in runs]
    groups: defaultdict[tuple[str, Level, str], list[Finding]] = defaultdict(list)
    for finding in dict.fromkeys(finding for run in every_run for finding in run):
        if finding.code in ignored:
            continue
        if all(finding in run for run in every_run):
            yield finding
            continue
        subject = _NUMBER.sub("", finding.text) if finding.code in _GENERAL_CODES else ""
        groups[finding.code, finding.level, subject].append(finding)
    for first, *similar in groups.values():
        place = _describe_runs(runs_by_variant, first)
        others = Counter(
            variant
            for variant, runs in runs_by_variant.items()
            for run in runs
            if first not in run and any(finding in run for finding in similar)
        )
        if others:  # their twins and numbers differ, so the text must not be said of them
            runs = format_count(others.total(), "other run")
            place += f"; similar in {runs} of {', '.join(others)}"
        yield replace(first, text=f"{first.text} ({place})")


def _describe_runs(runs_by_variant: Mapping[str, Sequence[RunFindings]], finding: Finding) -> str:
    """Name the runs that have a finding, as in "ring; in 1 of 3 runs of star, line"."""
    variants_by_share: defaultdict[str, list[str]] = defaultdict(list)
    for variant, runs in runs_by_variant.items():
        count = sum(finding in run for run in runs)
        if count:
            share = "" if count == len(runs) else f"in {count} of {len(runs)} runs of "
            variants_by_share[share].append(variant)
    return "; ".join(share + ", ".join(names) for share, names in sorted(variants_by_share.items()))


def join_findings_by_code(findings: Iterable[Finding]) -> list[Finding]:
    """Join the texts of the findings that have the same code and level."""
    texts: defaultdict[tuple[str, Level], list[str]] = defaultdict(list)
    for finding in findings:
        texts[finding.code, finding.level].append(finding.text)
    return [Finding(code, level, ". Also: ".join(own)) for (code, level), own in texts.items()]

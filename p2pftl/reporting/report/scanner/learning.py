"""Summarise how a scanner's condition affected training, for the scanner's page."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pftl.core.events import UpdateWithheld
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.history import MergeWeight
from p2pftl.reporting.results.run_state import CLOUD
from p2pftl.reporting.results.scanners.device_history import QuarantineWindow
from p2pftl.reporting.results.scanners.fleet import ScannerState
from p2pftl.reporting.results.table import Table
from p2pftl.scanner.simulator.faults import FAULT_KINDS

MAX_PICTURE_BYTES = 300_000  # total size of the preview images on one page
MAX_REASONS = 4


@dataclass(frozen=True)
class LearningSummary:
    """Summary of how a scanner's condition affected its twin's training in a run.

    Attributes:
        images: number of training images at the end
        withheld: the rounds in which the twin withheld its update, and why. Empty if there were
            none.
        unrecalled: neighbours that merged the twin's updates while the scanner was in doubt
        pictures: (caption, file) of the twin's sample slices
    """

    state: ScannerState
    images: int | None
    withheld: str
    unrecalled: Table
    pictures: Sequence[tuple[str, Path]]


def build_learning_summary(run: RunRecord, name: str) -> LearningSummary:
    """Collect the training section of the scanner page for the twin `name`."""
    device = run.history.devices[name]
    shard = run.history.shards.get(name)
    state = run.state.fleet.find_scanner(name) or ScannerState()
    merges = run.history.merge_weights.get(name, ())
    rows = []
    for window in device.quarantines.values():
        first_day = device.seconds_to_days(window.since)
        last_day = device.seconds_to_days(window.detected_at)
        days = f"{first_day:.0f} to {last_day:.0f}"
        for neighbour, rounds in find_merges_in_quarantine(window, merges).items():
            rows.append((days, neighbour, format_rounds(rounds), window.reason))
    return LearningSummary(
        state,
        shard.train if shard and state.training_images is None else state.training_images,
        _describe_rounds(run, device.withheld_updates),
        Table(("days", "neighbour", "its rounds", "found later"), rows),
        _list_previews(run, name),
    )


def find_merges_in_quarantine(
    window: QuarantineWindow, merge_weights: Sequence[MergeWeight]
) -> dict[str, list[int]]:
    """Find the merges that used a twin's updates while its scanner may have been faulty.

    The window starts at the last passing phantom, before the fault was detected. Updates that were
    already on their way when it was detected are included.

    Args:
        merge_weights: weights that others gave to this twin's updates

    Returns:
        Neighbour -> its rounds, in order.
    """
    until = float("inf") if window.until is None else window.until
    rounds: dict[str, set[int]] = {}
    for merge in merge_weights:
        if window.since <= merge.t < until and merge.weight > 0 and merge.neighbour != CLOUD:
            rounds.setdefault(merge.neighbour, set()).add(merge.round)
    return {name: sorted(rounds[name]) for name in sorted(rounds)}


def format_rounds(numbers: Sequence[int]) -> str:
    """Format round numbers as text, such as "round 4" or "rounds 4 to 6 and 9"."""
    rounds = sorted(set(numbers))
    ranges: list[list[int]] = []  # [first, last]
    for number in rounds:
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    parts = []
    for first, last in ranges:
        if first == last:
            parts.append(str(first))
        elif last == first + 1:
            parts.append(f"{first}, {last}")
        else:
            parts.append(f"{first} to {last}")
    text = join_names(parts)
    return f"round {text}" if len(rounds) == 1 else f"rounds {text}"


def _describe_rounds(run: RunRecord, events: Sequence[UpdateWithheld]) -> str:
    """Describe when and why updates were withheld, as in "rounds 4 to 6 (noise too high)"."""
    if not events:
        return ""
    reasons = list(dict.fromkeys(event.reason for event in events))
    if len(reasons) > MAX_REASONS:
        reasons[MAX_REASONS:] = ["and others"]
    rounds = format_rounds([run.state.round_number(event.round) for event in events])
    return f"{rounds} ({'; '.join(reasons)})"


def _list_previews(run: RunRecord, name: str) -> list[tuple[str, Path]]:
    """Return the caption and file of each preview image to show for a twin."""
    previews = run.folder / "previews"
    files = [("at the start, one slice of each class", previews / f"{name}.png")]
    pattern = re.compile(rf"{re.escape(name)}-({'|'.join(sorted(FAULT_KINDS))})(-\d+)?\.png")
    for file in sorted(previews.glob(f"{name}-*.png")):
        match = pattern.fullmatch(file.name)
        # Skip the preview of another twin whose name happens to match the pattern.
        if match and file.stem not in run.state.rows:
            incident = f"{match[1].replace('_', ' ')}{match[2] or ''}"
            files.append((f"{incident}: before and after, and what changed", file))
    results = "what its model makes of test images"
    files.append((f"at the end: {results}", previews / f"{name}-found.png"))
    pictures = []
    bytes_left = MAX_PICTURE_BYTES
    for caption, file in files:
        if file.is_file() and (size := file.stat().st_size) <= bytes_left:
            pictures.append((caption, file))
            bytes_left -= size
    return pictures

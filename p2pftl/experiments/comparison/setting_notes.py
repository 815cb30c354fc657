"""Say what a comparison has chosen for its variants, and which stated settings they replace."""

from collections import Counter
from collections.abc import Iterator, Sequence

from p2pftl import __version__
from p2pftl.experiments.comparison.grid_points import format_grid_point
from p2pftl.experiments.comparison.run_matrix import NAMED_POLICIES, RunSpec, Variant
from p2pftl.experiments.comparison.tuning import TrialResult
from p2pftl.scenario.load import describe_head_presets
from p2pftl.scenario.methods import METHODS, describe_method, list_swapped_policies


def list_setting_notes(rows: Sequence[Variant], trials: Sequence[TrialResult]) -> list[str]:
    """Return each note once, after the names of the variants to which it applies."""
    names_by_note: dict[str, list[str]] = {}
    for row in rows:
        for note in _list_notes(row, [item for item in trials if item.trial.name == row.name]):
            names_by_note.setdefault(note, []).append(row.name)
    notes = []
    for note, names in names_by_note.items():
        subject = "every variant" if len(names) == len(rows) > 2 else ", ".join(names)
        notes.append(f"{subject}: {note}")
    return notes


def list_release_notes(specs: Sequence[RunSpec]) -> list[str]:
    """Return a note for each other release of p2pftl that has computed rounds of some runs."""
    counts = Counter(
        release
        for summary in filter(None, (spec.summary for spec in specs))
        for release in {span["release"] for span in summary["releases"]} - {__version__}
    )
    return [
        f"{count} of {len(specs)} runs have rounds that p2pftl {release} has computed"
        for release, count in sorted(counts.items())
    ]


def _list_notes(row: Variant, trials: Sequence[TrialResult]) -> Iterator[str]:
    scenario = row.scenario
    has_swapped_policy = list_swapped_policies(scenario).keys() & NAMED_POLICIES
    # A row with the name of a method would otherwise be taken for the published method.
    if row.name in METHODS and not row.bound:
        is_other_method = scenario.method not in (None, row.name)
        if has_swapped_policy or is_other_method:
            yield f"runs the method {describe_method(scenario)}"
    yield from row.notes
    if scenario.head_presets:
        yield describe_head_presets(scenario.head_presets)
    for item in trials:
        if item.chosen:
            yield (
                f"has {format_grid_point(item.trial.point.items())}, the best of {len(trials)}"
                f" trials by validation {item.trial.metric.title}"
            )

"""Ask before a reading of a data folder loses data, and list the options of each reading.

Each reading is imported before it is listed, and is described by its result. So the listed options
give what their line promises.
"""

import os
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.core.utils.terminal_text import format_count, join_names
from p2pftl.data.grouping import group_by
from p2pftl.data.volumes.accounts import VoxelOutcome
from p2pftl.data.volumes.undrawn import SKIPPED
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.layouts.names import make_pattern_of_file
from p2pftl.importing.losses import (
    Losses,
    count_affected_cases,
    find_losses_in_notes,
    is_large_share,
)
from p2pftl.importing.options import ALL_DRAWN, JOINED, ImportOptions
from p2pftl.importing.readings import list_mask_readings, list_readings
from p2pftl.importing.recognition import import_folder

MAX_ATTEMPTS = 24
_CHOOSE = "state what you mean (docs/how-to/folders.md), or accept this by --accept"

type _Reading = tuple[ImportOptions, ImportedData]


def import_or_ask(folder: Path, options: ImportOptions) -> ImportedData:
    """Import a folder as `import_folder` does, unless that loses what the user has not accepted.

    Raises:
        DataError: E335 with the options of each reading as `answers`; those of `import_folder`
    """
    try:
        data = import_folder(folder, options)
    except DataError as error:
        if error.code == codes.AMBIGUOUS_LAYOUT:
            others = _try_readings(folder, list_readings(folder, options, error))
            error.answers = _format_answers(folder, options, _select_best_shifts(others))
        raise
    if losses := _select_unaccepted(data.losses, options):
        others = _try_readings(folder, list_readings(folder, options))
        raise _make_question(folder, data, options, losses, others)
    return data


def check_notes(data: ImportedData, options: ImportOptions, notes: Sequence[str]) -> None:
    """Ask about the losses and the undrawn slices that a data source has found in the files.

    Raises:
        DataError: E335 with the options of each reading as `answers`
    """
    if losses := _select_unaccepted(find_losses_in_notes(notes, options), options):
        candidates = list_mask_readings(data.path, options) if JOINED in losses else ()
        others = _try_readings(data.path, candidates)
        raise _make_question(
            data.path, replace(data, losses={**data.losses, **losses}), options, losses, others
        )
    if options.undrawn:
        return
    filled, total, values = count_affected_cases(notes, VoxelOutcome.FILLED)
    if filled:
        value = values.partition(" ")[0]
        problem = (
            f"in {filled} of {total} volumes, the value {value} fills whole slices of the mask"
        )
        raise _make_undrawn_question(data, options, problem, value)
    sparse, total, _ = count_affected_cases(notes, VoxelOutcome.FEW_SLICES)
    if is_large_share(sparse, total):
        problem = f"in {sparse} of {total} volumes, the masks skip slices"
        raise _make_undrawn_question(data, options, problem, SKIPPED)


def format_options(options: ImportOptions) -> str:
    """Return the options as they are typed in a shell."""
    words = []
    for name, value in vars(options).items():
        if value and name != "source":
            text = ",".join(value) if isinstance(value, tuple) else str(value)
            option = "label_column" if name == "label_columns" else name
            words += [f"--{option.replace('_', '-')}", text]
    return shlex.join(words)


def _select_unaccepted(losses: Losses, options: ImportOptions) -> Losses:
    return {kind: text for kind, text in losses.items() if kind not in options.accept}


def _make_question(
    folder: Path,
    data: ImportedData,
    options: ImportOptions,
    losses: Losses,
    others: Iterable[_Reading],
) -> DataError:
    problem = f"this reading of the folder {join_names(losses.values())}: is that right?"
    fix = f"{_CHOOSE} {','.join(dict.fromkeys([*options.accept, *losses]))}"
    error = DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(data.path), fix=fix)
    error.answers = _format_answers(folder, options, [(options, data), *others])
    return error


def _make_undrawn_question(
    data: ImportedData, options: ImportOptions, problem: str, answer: str
) -> DataError:
    fix = f"if so, add --undrawn {answer}; if not, --undrawn {ALL_DRAWN}"
    question = f"{problem}: has nobody drawn those slices?"
    error = DataError(codes.AMBIGUOUS_LAYOUT, question, where=str(data.path), fix=fix)
    meanings = {answer: "neither in training nor in a score", ALL_DRAWN: "as they are"}
    error.answers = [
        f"{format_options(replace(options, undrawn=value))}  # those slices count {meaning}"
        for value, meaning in meanings.items()
    ]
    return error


def _try_readings(folder: Path, candidates: Iterable[ImportOptions]) -> Iterator[_Reading]:
    """Yield the candidates that give labelled cases, and take no mask for an input."""
    for options in islice(candidates, MAX_ATTEMPTS):
        with suppress(DataError, UsageError):
            data = import_folder(folder, options)
            is_doubtful = any(note.code == codes.AMBIGUOUS_LAYOUT for note in data.notes)
            is_one_class = data.label_column == "label" and _count_classes(data) < 2
            if not (data.is_unlabelled or is_doubtful or is_one_class):
                yield options, data


def _select_best_shifts(readings: Iterable[_Reading]) -> Iterator[_Reading]:
    """Keep of the fields that one shift can apply to the one that pairs the most files."""

    def describe(reading: _Reading) -> object:
        options, _ = reading
        if not options.shifts:
            return options
        templates = re.sub(r"[+-]\d+(?=[,}])", "", f"{options.files} {options.masks}")
        return templates, *options.shifts

    for own in group_by(readings, describe).values():
        yield max(
            own, key=lambda reading: _count_labelled_rows(reading[1]) - len(reading[1].left_out)
        )


def _count_labelled_rows(data: ImportedData) -> int:
    column = data.label_column
    return sum(bool(row[column]) for row in data.rows) if column else len(data.rows)


def _format_answers(folder: Path, given: ImportOptions, readings: Iterable[_Reading]) -> list[str]:
    """Return a line for each different result, with the options that need to accept the least."""
    answers: dict[object, str] = {}
    for options, data in sorted(readings, key=lambda reading: len(reading[1].losses)):
        cases = sorted(
            (row[data.id_column], row.get(data.label_column, ""), row.get("split", ""))
            for row in data.rows
        )
        boxes = sorted((file, repr(image.boxes)) for file, image in data.boxes.items())
        result = (data.use, repr(data.keys.get("targets")), *cases, *boxes)
        stated = replace(options, accept=tuple(dict.fromkeys([*options.accept, *data.losses])))
        if stated.labels and stated.labels != given.labels:  # its name could be a patient's
            pattern = make_pattern_of_file(
                stated.labels, Path(os.path.abspath(folder.expanduser()))
            )
            is_near = pattern.is_relative_to(Path.cwd())
            stated = replace(stated, labels=pattern.relative_to(Path.cwd()) if is_near else pattern)
        promise = "; ".join([_describe_cases(data, options), *data.losses.values()])
        answers.setdefault(result, f"{format_options(stated)}  # {promise}")
    return [*answers.values()]


def _describe_cases(data: ImportedData, options: ImportOptions) -> str:
    column = data.label_column
    count = _count_labelled_rows(data)
    cases = format_count(count or len(data.rows), "row") if data.rows else "cases"
    labels = "with boxes" if data.use.endswith("boxes") else "with labels"
    if column and not data.is_unlabelled:
        labels = "with masks" if column == "mask" else f"of {_count_classes(data)} classes"
    numbers = ""
    for shift in options.shifts:
        numbers = f", by numbers that differ by {abs(shift)}" if shift else ", by equal numbers"
    return (
        f"{cases} {data.layout}"
        if data.is_unlabelled
        else f"{cases} {labels} {data.layout}{numbers}"
    )


def _count_classes(data: ImportedData) -> int:
    return len({row["label"] for row in data.rows} - {""})

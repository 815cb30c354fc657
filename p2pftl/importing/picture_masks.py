"""Describe pictures with masks, and find the structures in a sample of the masks."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Sample
from p2pftl.data.findings import WarningCollector
from p2pftl.data.sources.table_patients import unify_sample_patients
from p2pftl.data.volumes.cases import Case, check_has_mask
from p2pftl.data.volumes.picture_cases import list_picture_cases
from p2pftl.data.volumes.picture_masks import parse_label, read_picture_mask
from p2pftl.data.volumes.pictures import read_picture
from p2pftl.importing.imported_data import RecognisedData, add_faults_of_listing, sample_evenly
from p2pftl.importing.name_patterns import MIN_UNNUMBERED_GROUPS
from p2pftl.importing.pictures import describe_origins

SAMPLED_MASKS = 300  # most slices show only some of the structures
SAMPLED_PICTURES = 32
_BLACK = "#000000"


def describe_picture_masks(path: Path, table: Path | None = None) -> RecognisedData:
    """Return a `volumes` source for the pictures in a folder, a table or an .npz file.

    Raises:
        DataError: E3xx if no picture has a readable mask
    """
    notes = WarningCollector()
    listing = list_picture_cases(str(path), str(table) if table else None, notes)
    cases = listing.cases
    for case in cases:
        with notes.skip_on_error("cases", file=case.image):
            check_has_mask(case)
    keys: dict[str, object] = {"manifest": table} if table else {}
    keys["pictures"] = True
    count = len(listing.labels)
    if not listing.labels:
        structures = _name_structures_by_paths(cases) or _name_structures_by_labels(cases)
        keys["structures"] = structures
        count = len(structures)
    origins = [
        Sample(str(case.image), 0, 0, case.patient, split=case.split, site=case.site)
        for case in cases
    ]
    if listing.names_patients:
        origins = unify_sample_patients(origins)
    found = f"{format_count(len(cases), 'image')} with masks of {format_count(count, 'structure')}"
    data = RecognisedData(
        "volumes",
        found + describe_origins(origins, listing.names_patients),
        path,
        len({one.patient for one in origins}),
        keys | _choose_window(cases),
        origins=origins,
        has_patients=listing.names_patients,
        images=[case.image for case in cases if not case.row],
    )
    return add_faults_of_listing(data, notes)


def _name_structures_by_paths(cases: Sequence[Case]) -> dict[str, str]:
    """Return a pattern for each structure if they have separate mask files, and else {}."""
    counts = Counter(name for case in cases for name in {*case.mask_names})
    # A name that only one case has could be a patient's name.
    names = sorted(name for name, count in counts.items() if count > 1)
    # So could many names of which no picture has two, as in masks/Smith/7.png.
    are_patients = len(names) >= MIN_UNNUMBERED_GROUPS and counts.total() == len(cases)
    if len(names) < 2 or are_patients:
        return {}
    unnamed = _name_structures_by_labels(cases, only_unnamed=True) if "" in names else {}
    return unnamed | {name: re.escape(name) for name in names if name}


def _name_structures_by_labels(
    cases: Sequence[Case], *, only_unnamed: bool = False
) -> dict[str, str]:
    """Return a pattern for each value or colour in a sample of the masks."""
    files = [
        (file, case)
        for case in sample_evenly(cases, SAMPLED_MASKS)
        for file, name in zip(case.masks, case.mask_names, strict=True)
        if not (name and only_unnamed)
    ]
    areas, palettes = zip(*_measure_labels(files, set()), strict=True)
    entries = {entry for palette in palettes for entry in palette.items()}
    has_own_palettes = len(dict(entries)) < len(entries)
    if has_own_palettes or any(name.startswith("#") for own in areas for name in own):
        areas, _ = zip(*_measure_labels(files, {_BLACK}), strict=True)
    total: Counter[str] = sum(areas, Counter())
    background = "0" if "0" in total else total.most_common(1)[0][0]
    labels = sorted(total.keys() - {background}, key=parse_label)
    if labels == ["1", "255"] and not any(own["1"] and own["255"] for own in areas):
        return {"label 255": "255|1"}  # binary masks from two programs
    return {f"label {label}": label for label in labels}


def _measure_labels(
    files: Sequence[tuple[Path, Case]], known: set[str]
) -> Iterator[tuple[Counter[str], dict[int, int]]]:
    """Yield the pixels of each label and the palette of each readable mask.

    Raises:
        DataError: the faults of the masks, if none is readable
    """
    notes = WarningCollector("refuse")
    for file, case in files:
        with notes.skip_on_error("cases"):
            mask = read_picture_mask(file, case.row, case.where, sorted(known))
            if mask.is_smeared:  # so that 127 in one file and 128 in the next are one label
                known = known.union(mask.names.values())
            values, counts = np.unique(mask.labels, return_counts=True)
            names = [mask.names.get(value, "0") for value in values.tolist()]
            yield Counter(dict(zip(names, counts.tolist(), strict=True))), mask.palette
    if len(notes.faults) == len(files):
        notes.raise_collected_errors()


def _choose_window(cases: Sequence[Case]) -> dict[str, object]:
    """Return the setting `window` for pictures of more than 8 bits, and else {}."""
    limits = []
    for case in sample_evenly(cases, SAMPLED_PICTURES):
        with suppress(DataError):
            grey, _ = read_picture(case.image, case.row, case.where)
            limits += [int(grey.min()), int(grey.max())]
    if all(0 <= limit <= 255 for limit in limits):
        return {}
    return {"window": [(min(limits) + max(limits)) // 2, max(limits) - min(limits)]}

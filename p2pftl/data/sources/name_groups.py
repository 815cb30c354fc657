"""Keep images together whose paths name the same patient (`data.group_pattern`).

A path alone decides its group, so the groups also suit differential privacy. `name_patterns`
proposes a pattern.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field, replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import DataSource, Group, SiteSource
from p2pftl.data.findings import DataWarning
from p2pftl.data.sources.listing import NO_PATIENTS_NAMED, Listing
from p2pftl.data.tables import TABLE_SUFFIXES

KEY = "data.group_pattern"
COPIES = "image"
"""The name of a captured part that identifies only an original image, and not its patient."""
MIN_MATCHED_SHARE = 0.9


@dataclass(frozen=True)
class NameGroupedSource(SiteSource):
    """A data source whose file or folder names can stand in for unknown patients.

    Attributes:
        group_pattern: regular expression that is searched for in each image's path, relative to
            `path`. Images that agree in all captured parts, except for capitals, stay together in
            every split. A part named `image` says that the groups are only copies of one image.
            `p2pftl new` writes this key.
    """

    group_pattern: str | None = field(default=None, kw_only=True)


@dataclass(frozen=True)
class GroupPattern:
    """A regular expression that captures the group in a path relative to `root`."""

    expression: re.Pattern[str]
    root: Path

    @property
    def unit(self) -> Group:
        """The meaning of a group: "image" if patients may still be divided, else "group"."""
        return "image" if COPIES in self.expression.groupindex else "group"

    def find_key(self, file: str | Path) -> str:
        """Return the key of a file's group, or "" if its path does not match."""
        return match_group(self.expression, os.path.relpath(file, self.root))


def match_group(expression: re.Pattern[str], path: str) -> str:
    """Return the key of a relative path's group, or "" if nothing is captured."""
    match = expression.search(path)
    parts = [*filter(None, match.groups())] if match else []
    return "/".join(parts).casefold()


def read_group_pattern(source: DataSource) -> GroupPattern | None:
    """Return the pattern of a data source, or None if it has none.

    Raises:
        DataError: E306 if it is not a regular expression that captures something
    """
    if not isinstance(source, NameGroupedSource) or source.group_pattern is None:
        return None
    fix = r"put the patient's part in brackets, as in '([^/_]+)_\d+\.png'"
    try:
        expression = re.compile(source.group_pattern)
    except re.error as error:
        problem = f"the pattern is not a regular expression ({error.msg})"
        raise DataError(codes.PATIENT_IDENTITY, problem, where=KEY, fix=fix) from None
    if not expression.groups:
        raise DataError(codes.PATIENT_IDENTITY, "the pattern captures nothing", where=KEY, fix=fix)
    root = Path(source.data_path or "").expanduser()
    return GroupPattern(expression, root.parent if root.suffix.lower() in TABLE_SUFFIXES else root)


def group_by_names(listing: Listing, pattern: GroupPattern) -> None:
    """Replace the patient keys of a whole data set by its groups, in place.

    Raises:
        DataError: E306 if the data have patients or blocks already, or if no path matches
    """
    if listing.names_patients or listing.has_blocks:
        problem = "the images are grouped already, by their patients or by data.block"
        fix = "remove group_pattern or block"
        raise DataError(codes.PATIENT_IDENTITY, problem, where=KEY, fix=fix)
    keys = [pattern.find_key(item.file) for item in listing.items]
    if not any(keys):
        problem = f"the pattern matches none of the {len(keys):,} paths"
        fix = "paths are relative to data.path; `p2pftl new` proposes a pattern"
        raise DataError(codes.PATIENT_IDENTITY, problem, where=KEY, fix=fix)
    for item, key in zip(listing.items, keys, strict=True):
        item.patient = _name_group(key) if key else item.patient
    notes = listing.notes
    unmatched = keys.count("")
    problem = f"do not match {KEY}, and are split one by one"
    notes.add_counted_warning(codes.PATIENT_IDENTITY, problem, unmatched, len(keys), listing.unit)
    is_covered = len(keys) - unmatched >= MIN_MATCHED_SHARE * len(keys)
    listing.group = pattern.unit if is_covered else "image"
    if listing.group == "group":
        notes.findings[:] = [
            w for w in notes.findings if not w.problem.startswith(NO_PATIENTS_NAMED)
        ]


def discard_leaking_split(listing: Listing) -> None:
    """Forget the given split if most of its test or validation images have a group in training.

    Such a split was made by image. Dropping those images would leave a small, unusual remainder.
    """
    trained = {item.patient for item in listing.items if item.row.split in ("train", "")}
    for part in ("test", "val"):
        leaks = [item.patient in trained for item in listing.items if item.row.split == part]
        if 2 * sum(leaks) > len(leaks):
            problem = (
                "have their group in train too, so the given split is replaced by one by group"
            )
            unit = f"{part} {listing.unit}"
            warning = DataWarning(codes.PATIENT_IDENTITY, problem, sum(leaks), len(leaks), unit)
            listing.notes.findings.append(warning)
            for item in listing.items:
                item.row = replace(item.row, split="")
            return


def _name_group(key: str) -> str:
    """Return a patient key that no ungrouped image can have."""
    return f"group\0{key}"

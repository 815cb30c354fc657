"""List the usable CT slices in a PACS export.

Each step returns the slices that go on, and notes why the others do not.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path

from p2pftl import codes
from p2pftl.data.archives import explain_other_file, list_unfolded_files
from p2pftl.data.cache.decode_cache import DecodeCache, ListedFile
from p2pftl.data.dicom.decoders import HeaderDecoder, SignatureDecoder, SliceDecoder
from p2pftl.data.dicom.kernels import KernelGroup, find_added_kernel
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.files import name_file_by_rank
from p2pftl.data.findings import Fault, Reason, explain_omission, make_not_a_slice_error
from p2pftl.data.manifest import Manifest, ManifestRow
from p2pftl.errors import DataError

SUFFIXES = frozenset({".dcm", ".dicom", ".ima"})
_NOT_DICOM = Reason(codes.NOT_DICOM, "left out: not DICOM")
_NOT_IN_TABLE = Reason(codes.INVALID_LABEL, "left out: no line of the table names them")
_BURNT_IN = Reason(codes.BURNED_IN_TEXT, "are derived and may have text burnt in: look at them")
_UNSPECIFIED = Reason(
    codes.NOT_HOUNSFIELD, "are taken for HU, as assume_hu says; their header names no unit"
)


@dataclass(frozen=True, slots=True)
class ListedSlice:
    """A CT slice of a patient.

    Attributes:
        row: the line of the table for it
        fingerprint: what it shares with its copies only; empty before its pixels are checked
        reasons: what was changed in it, or is in doubt
    """

    file: ListedFile
    header: SliceHeader
    row: ManifestRow | None
    fingerprint: bytes = b""
    reasons: tuple[Reason, ...] = ()


@dataclass
class FolderReader:
    """Read a DICOM folder step by step, recording why files and slices are skipped.

    Attributes:
        broken: "refuse" raises the error of a bad file, "skip" counts it
        assume_hu: whether values of an unspecified unit are taken for HU
        kernels: name -> group of the kernels that the user has added
        cache: where headers and pixels are kept; by default nowhere
        file_omissions, slice_omissions: a reason for each file and each slice that was left out
    """

    broken: str = "refuse"
    assume_hu: bool = False
    kernels: Mapping[str, KernelGroup] = field(default_factory=dict)
    cache: DecodeCache = field(default_factory=DecodeCache)
    file_omissions: list[Reason] = field(default_factory=list)
    slice_omissions: list[Reason] = field(default_factory=list)

    @property
    def omissions(self) -> list[Reason]:
        """A reason for each file and each slice that was left out."""
        return [*self.file_omissions, *self.slice_omissions]

    def list_dicom_files(self, root: str, manifest: Manifest | None) -> list[ListedFile]:
        """Return the files below `root` that claim to be DICOM, and that the table names.

        Raises:
            DataError: E301, E307, E308
        """
        paths = [Path(os.path.normpath(path)) for path in list_unfolded_files(root)]
        rows = {row.file: row for row in manifest.rows if not row.id} if manifest else {}
        others = self.find_other_formats([path for path in paths if path not in rows])

        @cache
        def find_row(folder: Path) -> ManifestRow | None:
            return next((rows[p] for p in (folder, *folder.parents) if p in rows), None)

        claims: dict[Path, ManifestRow | None] = {}
        for path in paths:
            row = (rows.get(path) or find_row(path.parent)) if rows else None
            if path in others:
                self.file_omissions += explain_other_file(path, _NOT_DICOM)
            elif rows and row is None:
                self.file_omissions.append(_NOT_IN_TABLE)
            else:
                claims[path] = row
        files = [
            ListedFile(path, _name_file(root, path, row, number, len(claims)), row)
            for number, (path, row) in enumerate(claims.items(), 1)
        ]
        if rows:  # a line that has matched nothing is read as a file, which tells what is wrong
            folders = {path.parent for path in claims}
            matched = {*claims, *folders, *(place for path in folders for place in path.parents)}
            for path, row in rows.items():
                if path not in matched and not os.path.isdir(path):
                    files.append(ListedFile(path, row.where, row))
                elif path not in matched and self.broken == "refuse":
                    raise _make_no_file_error(row.where, "remove the line, or set broken: skip")
        if not files:
            fix = "files end in .dcm, or hold DICM at byte 128; unpack archives other than zip"
            raise _make_no_file_error(root, fix)
        return files

    def find_other_formats(self, paths: Sequence[Path]) -> set[Path]:
        """Return the files of which neither suffix nor first bytes say that they are DICOM.

        A file that cannot be read is not among them: `read_headers` tells what is wrong.
        """
        unclear = [ListedFile(path, "") for path in paths if path.suffix.lower() not in SUFFIXES]
        claims = self.cache.index(SignatureDecoder(), unclear)
        return {file.path for file, claim in zip(unclear, claims, strict=True) if claim is False}

    def read_headers(self, files: Sequence[ListedFile]) -> list[ListedSlice]:
        """Return the CT slices of patients in the files.

        Raises:
            DataError: E3xx
        """
        slices: list[ListedSlice] = []
        for file, headers in zip(files, self._index_headers(files), strict=True):
            try:
                if isinstance(headers, DataError):
                    raise headers
                self._check_patient_hu(headers, file.where)
            except DataError as error:
                self.file_omissions.append(explain_omission(error, self.broken))
                continue
            named = map(self._name_kernel, headers)
            slices += [ListedSlice(file, h, file.row, reasons=_explain_header(h)) for h in named]
        return slices

    def match_ids(self, slices: Sequence[ListedSlice], manifest: Manifest) -> list[ListedSlice]:
        """Return the slices whose id is in a table of ids, each with its line.

        Raises:
            DataError: E334 for a line whose id no slice has
        """
        rows = {row.id: row for row in manifest.rows}
        ids = [getattr(entry.header, manifest.id_field) for entry in slices]
        present = set(ids)
        for row in manifest.rows:
            if row.id not in present and self.broken == "refuse":
                fix = "has a spreadsheet dropped zeros? Else remove the line, or set broken: skip"
                raise DataError(
                    codes.INVALID_MANIFEST, "no CT slice has this id", where=row.where, fix=fix
                )
        self.slice_omissions += [_NOT_IN_TABLE for key in ids if key not in rows]
        return [
            replace(s, row=rows[key]) for s, key in zip(slices, ids, strict=True) if key in rows
        ]

    def choose_series(
        self, slices: Sequence[ListedSlice], choice: SeriesChoice
    ) -> list[ListedSlice]:
        """Return the slices of the series that `choice` wants."""
        groups = group_by_series(slices)
        verdicts = choice.judge_series([[entry.header for entry in group] for group in groups])
        chosen: list[ListedSlice] = []
        for group, verdict in zip(groups, verdicts, strict=True):
            if verdict:
                self.slice_omissions += [verdict] * len(group)
            else:
                guess = choice.explain_guess(group[0].header)
                chosen += [replace(entry, reasons=(*entry.reasons, *guess)) for entry in group]
        return chosen

    def check_pixels(self, slices: Sequence[ListedSlice], size: int) -> list[ListedSlice]:
        """Return the slices whose pixels can be read and are not blank, with their fingerprints.

        Args:
            size: side in pixels at which the cache keeps the images

        Raises:
            DataError: E3xx
        """
        files = {entry.file.path: entry.file for entry in slices}
        results = self.cache.index(SliceDecoder(size), [*files.values()])
        by_path, sound = dict(zip(files, results, strict=True)), []
        for entry in slices:
            frames = by_path[entry.file.path]
            facts = frames if isinstance(frames, DataError) else frames[entry.header.frame]
            if isinstance(facts, Fault):
                facts = facts.to_error(entry.file.where)
            if isinstance(facts, DataError):
                self.slice_omissions.append(explain_omission(facts, self.broken))
            else:
                reasons = (*entry.reasons, *facts.reasons)
                sound.append(replace(entry, fingerprint=facts.fingerprint, reasons=reasons))
        return sound

    def _index_headers(self, files: Sequence[ListedFile]) -> list[list[SliceHeader] | DataError]:
        return self.cache.index(HeaderDecoder(), files)

    def _name_kernel(self, header: SliceHeader) -> SliceHeader:
        added = find_added_kernel(header.kernel_text, self.kernels)
        return replace(header, kernel=added[0], kernel_group=added[1]) if added else header

    def _check_patient_hu(self, headers: Sequence[SliceHeader], where: str) -> None:
        if any(header.phantom for header in headers):
            raise make_not_a_slice_error("images of phantoms", where)
        if not self.assume_hu and any(header.unit_unspecified for header in headers):
            raise DataError(
                codes.NOT_HOUNSFIELD,
                "RescaleType (0028,1054) is not HU, but unspecified",
                where=where,
                fix="if you know that the values are HU, set assume_hu: true; else broken: skip",
            )


def group_by_series(slices: Sequence[ListedSlice]) -> list[list[ListedSlice]]:
    """Return the slices of each series; anonymizers give one UID to series of several studies."""
    groups: dict[tuple[str, ...], list[ListedSlice]] = defaultdict(list)
    for entry in slices:
        groups[entry.header.patient, entry.header.study, entry.header.series].append(entry)
    return list(groups.values())


def _make_no_file_error(where: str, fix: str) -> DataError:
    return DataError(codes.DATA_NOT_FOUND, "no DICOM file in this folder", where=where, fix=fix)


def _explain_header(header: SliceHeader) -> tuple[Reason, ...]:
    doubts = [_UNSPECIFIED] * header.unit_unspecified + [_BURNT_IN] * header.burned_in_unclear
    return (*header.oddities, *doubts)


def _name_file(root: str, path: Path, row: ManifestRow | None, number: int, of: int) -> str:
    return row.where if row and row.file == path else name_file_by_rank(root, number, of)

"""List the usable CT slices in a PACS export.

Each step returns the slices that pass, and records why the others were skipped.
"""

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from operator import attrgetter
from pathlib import Path
from typing import ClassVar, Literal

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import explain_unsupported_file
from p2pftl.data.cache.decode_cache import DecodeCache, ListedFile
from p2pftl.data.cells import (
    normalize_id,
)
from p2pftl.data.cohort import Sample, SiteSource
from p2pftl.data.dicom.decoders import HeaderDecoder, SignatureDecoder, SliceDecoder, SliceMetadata
from p2pftl.data.dicom.kernels import KernelGroup, find_user_defined_kernel
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.files import describe_file_by_position
from p2pftl.data.findings import (
    CachedDataError,
    SkipReason,
    WarningCollector,
    make_not_a_slice_error,
    raise_if_error,
)
from p2pftl.data.grouping import collect_values, group_by
from p2pftl.data.issuers import simplify_issuer
from p2pftl.data.kernel_table import BuiltInKernel
from p2pftl.data.manifest import NOT_IN_TABLE, Manifest, ManifestRow, list_table_paths
from p2pftl.data.stored_scan import StoredScan

SUFFIXES = frozenset({".dcm", ".dicom", ".ima"})
_NOT_DICOM = SkipReason(codes.NOT_DICOM, "left out: not DICOM")
COPY = SkipReason(codes.DUPLICATE_IMAGE, "left out: copies of other slices")
_SHARED_ACCESSION = SkipReason(
    codes.INVALID_MANIFEST, "left out: several patients have their accession number"
)
_BURNT_IN = SkipReason(codes.BURNED_IN_TEXT, "are derived and may have text burnt in: inspect them")
_UNSPECIFIED = SkipReason(
    codes.NOT_HOUNSFIELD, "are treated as HU because assume_hu is set; their header names no unit"
)


@dataclass(slots=True)
class ListedSlice:
    """A CT slice found in a folder, with its header, manifest row and warnings so far."""

    file: ListedFile
    header: SliceHeader
    row: ManifestRow | None
    reasons: tuple[SkipReason, ...]
    fingerprint: bytes = b""
    signature: bytes = field(default=b"", repr=False)


@dataclass
class FolderReader:
    """A step-by-step reader of a DICOM folder that records why files and slices are skipped.

    The reasons are collected in `notes`. If `broken` is "refuse", call
    `notes.raise_collected_errors` after the last step. See `DicomSource` for the settings. By
    default nothing is cached.
    """

    broken: str = "refuse"
    assume_hu: bool = False
    kernels: Mapping[str, KernelGroup] = field(default_factory=dict)
    cache: DecodeCache = field(default_factory=DecodeCache)
    choice: SeriesChoice = field(default_factory=SeriesChoice)

    def __post_init__(self) -> None:
        self.notes = WarningCollector(self.broken, self.cache.save_fault_list)

    def list_dicom_files(self, root: str, manifest: Manifest | None) -> list[ListedFile]:
        """List the DICOM files under `root`, restricted to the manifest's paths if it has any.

        Raises:
            DataError: E301, E307, E308
        """
        paths = [*filter(self.cache.is_visible, list_table_paths(root))]
        rows = {row.file: row for row in manifest.rows if not row.id} if manifest else {}
        others = self.find_non_dicom_files([path for path in paths if path not in rows])

        @cache
        def find_manifest_row(folder: Path) -> ManifestRow | None:
            return next((rows[p] for p in (folder, *folder.parents) if p in rows), None)

        # Match each file to its manifest row, or to the row of its nearest parent folder.
        claims: dict[Path, ManifestRow | None] = {}
        for path in paths:
            row = (rows.get(path) or find_manifest_row(path.parent)) if rows else None
            if manifest and path not in rows and manifest.is_left_out(path):
                continue
            if path in others:
                self.notes.reasons["files"] += explain_unsupported_file(path, _NOT_DICOM)
            elif rows and row is None:
                self.notes.reasons["files"].append(NOT_IN_TABLE)
            else:
                claims[path] = row
        files = [
            ListedFile(path, _name_file(root, path, row, number, len(claims)), row)
            for number, (path, row) in enumerate(claims.items(), 1)
        ]
        # A row that matched nothing is listed as a file, so that reading it reports the cause.
        if rows:
            folders = {path.parent for path in claims}
            matched = {*claims, *folders, *(place for path in folders for place in path.parents)}
            for path, row in rows.items():
                if path not in matched and not os.path.isdir(path):
                    files.append(ListedFile(path, row.where, row))
                elif path not in matched and self.broken == "refuse":
                    error = _make_no_file_error(row.where, "remove the line, or set broken: skip")
                    self.notes.record_fault("lines", error, file=path)
        if not files:
            self.notes.raise_collected_errors()
            fix = "files must end in .dcm or have DICM at byte 128; unpack archives other than zip"
            raise _make_no_file_error(root, fix)
        self.notes.totals["files"] = len(files) + len(self.notes.reasons["files"])
        return files

    def find_non_dicom_files(self, paths: Sequence[Path]) -> set[Path]:
        """Return the files that are not DICOM according to both their suffix and first bytes.

        Unreadable files are not included, because `read_headers` reports their errors.
        """
        unclear = [ListedFile(path, "") for path in paths if path.suffix.lower() not in SUFFIXES]
        claims = self.cache.decode_and_index(SignatureDecoder(), unclear)
        return {file.path for file, claim in zip(unclear, claims, strict=True) if claim is False}

    def read_headers(self, files: Sequence[ListedFile]) -> list[ListedSlice]:
        """Read the DICOM headers, and return the CT slices that show patients."""
        slices: list[ListedSlice] = []
        for file, headers in zip(files, self._index_headers(files), strict=True):
            with self.notes.skip_on_error("files", file=file.path):
                self._check_patient_hu(raise_if_error(headers), file.where)
                named = map(self._name_kernel, raise_if_error(headers))
                slices += [ListedSlice(file, h, file.row, _explain_header(h)) for h in named]
        self.notes.totals["slices"] += len(slices)
        return slices

    def match_slices_to_manifest(
        self, slices: Sequence[ListedSlice], manifest: Manifest
    ) -> list[ListedSlice]:
        """Match slices to manifest rows by DICOM id, and return the slices that have a row."""
        present = {getattr(entry.header, manifest.id_field) for entry in slices}
        if manifest.id_field in ("patient", "accession"):
            manifest = self._restore_id_spellings(manifest, present)
        rows: dict[str, dict[str, ManifestRow]] = defaultdict(dict)  # by id and issuer
        for row in manifest.rows:
            rows[row.id][row.issuer] = row
        slices = self._check_shared_ids(slices, manifest)
        ids = [getattr(entry.header, manifest.id_field) for entry in slices]
        for row in manifest.rows:
            if row.id not in present and self.broken == "refuse":
                problem = "no CT slice has the id given in this line of the table"
                fix = "check for dropped leading zeros, remove the line, or set broken: skip"
                error = DataError(codes.INVALID_MANIFEST, problem, where=row.where, fix=fix)
                self.notes.record_fault("lines", error)
        for entry, key in zip(slices, ids, strict=True):
            entry.row = find_row_by_issuer(rows[key], entry.header.issuer)
            if len(rows[key]) > 1 and not entry.header.issuer:
                problem = "the slice names no issuer, but its id has a line for each of several"
                self._object_to_ids(problem, entry.file.where)
        self.notes.reasons["slices"] += [NOT_IN_TABLE for entry in slices if not entry.row]
        return [entry for entry in slices if entry.row]

    def choose_series(self, slices: Sequence[ListedSlice]) -> list[ListedSlice]:
        """Return the slices of the series that pass the series filter `choice`."""
        groups = group_by_series(slices)
        verdicts = self.choice.find_exclusion_reasons(
            [[entry.header for entry in own] for own in groups]
        )
        chosen: list[ListedSlice] = []
        for group, verdict in zip(groups, verdicts, strict=True):
            if verdict:
                self.notes.reasons["slices"] += [verdict] * len(group)
                continue
            guess = tuple(self.choice.explain_guessed_phase(group[0].header))
            for entry in group:
                entry.reasons += guess
            chosen += group
        return chosen

    def check_pixels(self, slices: Sequence[ListedSlice], size: int) -> list[ListedSlice]:
        """Decode and cache the slices at `size` pixels, and return those with valid pixels."""
        files = {entry.file.path: entry.file for entry in slices}
        results = self.cache.decode_and_index(SliceDecoder(size), [*files.values()])
        by_path = dict(zip(files, results, strict=True))
        return [
            entry for entry in slices if self.record_decoded_slice(entry, by_path[entry.file.path])
        ]

    def record_decoded_slice(
        self, entry: ListedSlice, frames: Sequence[SliceMetadata | CachedDataError] | DataError
    ) -> SliceMetadata | None:
        """Record the result of decoding a slice's pixels, and return the slice's metadata.

        Return None if the slice is skipped as damaged or blank.
        """
        facts = frames if isinstance(frames, DataError) else frames[entry.header.frame]
        if isinstance(facts, SliceMetadata):
            entry.fingerprint = facts.fingerprint
            entry.signature = facts.signature
            entry.reasons += facts.reasons
            return facts
        error = facts.to_error(entry.file.where) if isinstance(facts, CachedDataError) else facts
        self.notes.record_fault("slices", error, file=entry.file.path)
        return None

    def _restore_id_spellings(self, manifest: Manifest, present: Set[str]) -> Manifest:
        """Match a table's id 7 to the DICOM id 007, if each side spells that id in only one way."""
        in_headers = collect_values((normalize_id(key), key) for key in present)
        in_table = collect_values((normalize_id(row.id), row.id) for row in manifest.rows)
        for row in manifest.rows:
            if row.id not in present and in_headers[normalize_id(row.id)]:
                problem = "the id matches a DICOM header only as a number, as 7 matches 007"
                self._object_to_ids(problem, row.where)
        # A table with leading zeros has lost none, so its id 7 is not the patient 007.
        kept_zeros = any(row.id.startswith("0") and row.id != "0" for row in manifest.rows)
        spellings = {
            min(own): min(in_headers[number])
            for number, own in in_table.items()
            if len(own) == len(in_headers[number]) == 1 and own != in_headers[number]
        }
        if kept_zeros or not spellings:
            return manifest
        problem = "match an id in the DICOM headers only as numbers, as 7 matches 007"
        self.notes.add_counted_warning(
            codes.INVALID_MANIFEST, problem, len(spellings), len(in_table), "ids of the table"
        )
        rows = (replace(row, id=spellings.get(row.id, row.id)) for row in manifest.rows)
        return replace(manifest, rows=tuple(rows))

    def _check_shared_ids(
        self, slices: Sequence[ListedSlice], manifest: Manifest
    ) -> Sequence[ListedSlice]:
        """Object to each id that matches several patients. Drop those of an accession number."""
        patients = collect_values(
            (getattr(entry.header, manifest.id_field), entry.header.patient) for entry in slices
        )
        shared = {row.id: row.where for row in manifest.rows if len(patients[row.id]) > 1}
        if manifest.id_field != "accession":
            for where in shared.values():
                self._object_to_ids("several patients have the id in this line", where)
            return slices
        problem = "several patients have this accession number, so it does not identify one study"
        fix = "use StudyInstanceUID, or remove the line"
        for where in shared.values():
            error = DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
            self.notes.record_conflict(error, count=0)  # the slices are counted instead
        kept = [entry for entry in slices if entry.header.accession not in shared]
        self.notes.reasons["slices"] += [_SHARED_ACCESSION] * (len(slices) - len(kept))
        return kept

    def _object_to_ids(self, problem: str, where: str) -> None:
        problem += ", and differential privacy must not guess whom a line labels"
        fix = "write each id as in the headers, or name the studies by their folders"
        error = DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
        self.notes.objections.append(error)

    def _index_headers(self, files: Sequence[ListedFile]) -> list[list[SliceHeader] | DataError]:
        return self.cache.decode_and_index(HeaderDecoder(), files)

    def _name_kernel(self, header: SliceHeader) -> SliceHeader:
        added = find_user_defined_kernel(header.kernel_text, self.kernels)
        return replace(header, kernel=added[0], kernel_group=added[1]) if added else header

    def _check_patient_hu(self, headers: Sequence[SliceHeader], where: str) -> None:
        if any(header.phantom for header in headers):
            raise make_not_a_slice_error("images of phantoms", where)
        if not self.assume_hu and any(header.unit_unspecified for header in headers):
            raise DataError(
                codes.NOT_HOUNSFIELD,
                "RescaleType (0028,1054) is not HU, but unspecified",
                where=where,
                fix="set assume_hu: true if you know that the values are HU, or set broken: skip",
            )


@dataclass(frozen=True, kw_only=True)
class DicomSource(SiteSource):
    """Base of the data sources that read DICOM files.

    Attributes:
        series: filter that selects which series of a study are used. null uses all series.
        kernels: maps a kernel name in the DICOM headers to soft, standard, lung or bone. Use it for
            kernels that are unknown or wrongly grouped.
        broken: how to handle bad files, bad table lines and conflicting copies. `refuse` lists
            them all and stops with an error. `skip` leaves them out and counts them.
            Valid files of another kind, such as scouts, are always left out and counted.
        assume_hu: whether to treat pixel values as HU if the header declares their unit as
            unspecified
        original_kernel: reconstruction kernel of the images whose header or column `kernel` names
            no known one. It is needed only to rescan them with another kernel.
    """

    series: SeriesChoice | None = None
    kernels: dict[str, BuiltInKernel] = field(default_factory=dict)
    broken: Literal["refuse", "skip"] = "refuse"
    assume_hu: bool = False
    original_kernel: str | None = None
    has_ct_window: ClassVar[bool] = True

    @property
    def declared_scan(self) -> StoredScan:
        return StoredScan.declare(self.original_kernel)

    def list_stored_scans(self, samples: Sequence[Sample]) -> list[StoredScan]:
        return [header.scan for header in self._read_headers(samples)]

    def get_kernel_groups(self) -> Mapping[str, BuiltInKernel]:
        return self.kernels

    def describe_preprocessing(self) -> dict[str, object]:
        facts: dict[str, object] = {"assume_hu": True} if self.assume_hu else {}
        if self.series:
            facts |= {"series": asdict(self.series), "kernels": self.kernels}
        return facts

    def _read_headers(self, samples: Sequence[Sample]) -> list[SliceHeader]:
        files = {
            s.file: ListedFile(Path(s.file), f"{self.data_path}: slice {k} of {len(samples)}")
            for k, s in enumerate(samples, 1)
        }
        decoded = self.open_cache().load(HeaderDecoder(), [*files.values()])
        frames = {file: entry.facts for file, entry in zip(files, decoded, strict=True)}
        return [frames[sample.file][sample.index] for sample in samples]

    def _make_reader[Reader: FolderReader](self, kind: type[Reader]) -> Reader:
        choice = self.series or SeriesChoice()
        return kind(self.broken, self.assume_hu, self.kernels, self.open_cache(), choice)


def group_by_series(slices: Sequence[ListedSlice]) -> list[list[ListedSlice]]:
    """Group slices by patient, study and series.

    The series UID alone is not enough, because anonymisers can reuse it in several studies.
    """
    groups = group_by(slices, attrgetter("header.patient", "header.study", "header.series"))
    return list(groups.values())


def _make_no_file_error(where: str, fix: str) -> DataError:
    return DataError(codes.DATA_NOT_FOUND, "no DICOM file in this folder", where=where, fix=fix)


def _explain_header(header: SliceHeader) -> tuple[SkipReason, ...]:
    reasons = list(header.oddities)
    if header.unit_unspecified:
        reasons.append(_UNSPECIFIED)
    if header.burned_in_unclear:
        reasons.append(_BURNT_IN)
    return tuple(reasons)


def _name_file(root: str, path: Path, row: ManifestRow | None, number: int, of: int) -> str:
    return row.where if row and row.file == path else describe_file_by_position(root, number, of)


def find_row_by_issuer(lines: dict[str, ManifestRow], issuer: str) -> ManifestRow | None:
    """Select the manifest row that matches a slice's IssuerOfPatientID, or return None.

    `lines` holds the rows of one id, keyed by issuer.
    """
    issuer = simplify_issuer(issuer)
    if len(lines) == 1 and not issuer:
        return next(iter(lines.values()))
    return lines.get(issuer) or lines.get("")

"""Mirror the hospital's label table into the site's database, under pseudonyms."""

import json
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.manifest import Manifest, ManifestRow, find_id_column, parse_manifest
from p2pftl.data.tables import Table, read_table
from p2pftl.hospital.pacs.patient_details import find_identity_columns, pseudonymize_details
from p2pftl.hospital.pacs.patient_keys import remove_issuer_suffix
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore
from p2pftl.importing.synonyms import accept_file_synonym, accept_synonyms, ignore_origins

SETTLE_S = 0.5  # how long the file must be unchanged before reading; it may still be being written
_FOREIGN = """
SELECT labels.key, cells FROM labels JOIN experiments ON experiments.key = experiment
WHERE label_file = ? AND labels.key NOT IN (SELECT key FROM own_labels)"""


class LabelWatcher:
    """Reloads the hospital's label table whenever the file changes."""

    def __init__(self, path: Path, source: DicomSource, say: NoticeCallback) -> None:
        self._path = path
        self._source = source
        self._say = say
        self._read: tuple[int, ...] | None = None  # not (), so a missing table is reported once
        self._seen: tuple[int, ...] = ()
        self._since = 0.0

    @property
    def has_tried(self) -> bool:
        """Whether the table was read at least once, or found to be unusable."""
        return self._read is not None

    def poll(self, store: StudyStore, now: float) -> None:
        """Import the label table if it has changed and is no longer being written.

        `now` is in seconds. A missing or invalid table leaves the stored labels unchanged.
        """
        try:
            status = self._path.stat()
            stamp: tuple[int, ...] = status.st_ino, status.st_size, status.st_ctime_ns
        except OSError:
            stamp = ()
        if stamp != self._seen:
            self._seen = stamp
            self._since = now
        if stamp == self._read or abs(now - self._since) < SETTLE_S:
            return
        try:
            table = read_label_table(self._path, self._source)
            manifest = _parse_label_table(table, self._source)
            labels = self._parse(manifest, store)
        except DataError as problem:
            fix = f" ({problem.fix})" if problem.fix and stamp else ""
            line = f"{problem.where}: {problem.problem}{fix}; the labels stay as they were"
            self._say(line, "warn")
            # A site that has never had a table may get all its labels from `site pull`.
            is_expected = bool(stamp or store.query("SELECT 1 FROM own_labels LIMIT 1"))
            store.flag_problem("labels", is_present=is_expected)
        else:
            store.flag_problem("labels", is_present=False)
            labels = self._drop_labels_of_other_experiments(store, labels)
            _replace_labels(store, labels, _list_details(table, manifest, store))
        self._read = stamp

    def _drop_labels_of_other_experiments(
        self, store: StudyStore, labels: dict[str, str]
    ) -> dict[str, str]:
        """Remove the unchanged lines that another experiment has read from the same file.

        A line such as "patient 7, normal" answers that experiment's question, not this one's.
        """
        file = self._path.name  # without the folder, which changes when the site moves
        store.query("UPDATE experiments SET label_file = ? WHERE key = this_experiment()", file)
        foreign = {key for key, cells in store.query(_FOREIGN, file) if labels.get(key) == cells}
        if foreign:
            lines = format_count(len(foreign), "line")
            fix = "give pacs.labels a new file name, or run p2pftl site reuse"
            self._say(f"{self._path}: {lines} of another experiment left out; {fix}", "warn")
        return {key: cells for key, cells in labels.items() if key not in foreign}

    def _parse(self, manifest: Manifest, store: StudyStore) -> dict[str, str]:
        """Map the pseudonym of each labelled row to its label values as JSON."""
        cells = [(row, normalise_label_values(row, self._source)) for row in manifest.rows]
        if unknown := [row for row, own in cells if own is None]:
            classes = ", ".join(self._source.get_declared_classes())
            lines = format_count(len(unknown), "such line")
            self._say(
                f"{unknown[0].where}: the class is none of {classes}; {lines} left out", "warn"
            )
        return {
            _pseudonymize_row(row, manifest, store): json.dumps(own)
            for row, own in cells
            if own and any(own.values())
        }


def read_label_table(path: Path, source: DicomSource) -> Table:
    """Read a table of studies, whose columns may have other names than the standard ones.

    Raises:
        DataError: as `read_table`; E334 for a line break that could hide a line, E335 if several
            columns could be meant
    """
    table = read_table(str(path))
    if table.line_break:
        raise table.line_break
    standards = ["split"] if source.targets or source.has_masks else ["split", "label"]
    return ignore_origins(accept_synonyms(accept_file_synonym(table), standards))


def _pseudonymize_row(row: ManifestRow, manifest: Manifest, store: StudyStore) -> str:
    if manifest.id_field == "patient":
        return store.pseudonymize_patient(row.id, row.issuer)
    if manifest.id_field == "accession":
        return store.pseudonymize_accession(row.id)
    return store.pseudonymize_uid(row.id)


def _list_details(table: Table, manifest: Manifest, store: StudyStore) -> set[tuple[str, str, str]]:
    """Return (label key, DICOM keyword, pseudonym) for each further cell that names a patient."""
    keywords = find_identity_columns(table)
    keywords.pop(find_id_column(table)[0], None)
    lines = {f"{table.name}:{number}": cells for number, cells in table.lines}
    details = set()
    for row in manifest.rows:
        key = _pseudonymize_row(row, manifest, store)
        for column, keyword in keywords.items():
            pseudonyms = pseudonymize_details(store, {keyword: lines[row.where][column]})
            details |= {(key, *detail) for detail in pseudonyms.items()}
    return details


def normalise_label_values(row: ManifestRow, source: DicomSource) -> dict[str, str] | None:
    """Return a row's label values in the federation's spelling, or None for an unknown class."""
    if source.targets:
        texts = ("" if value is None else repr(value) for value in row.targets)
        return dict(zip(source.targets, texts, strict=True))
    classes = source.get_declared_classes()
    alike = (own for own in classes if simplify_spelling(own) == simplify_spelling(row.label))
    name = row.label if row.label in classes else next(alike, None)
    return None if name is None else {"label": name}


def _parse_label_table(table: Table, source: DicomSource) -> Manifest:
    """Parse a label table keyed by series, study or patient. The table may be empty.

    Raises:
        DataError: as `read_manifest`; E334 for a column `split`, or if it names files or images
    """
    where = f"{table.name}:1"
    if table.has_values("split"):
        problem = "the label table must not have a `split` column"
        fix = "delete the column; the site splits its patients using its secret key"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
    id_field = find_id_column(table)[1]
    if id_field in ("", "instance"):
        problem = "the label table does not name studies, series or patients"
        fix = (
            "use AccessionNumber, StudyInstanceUID, SeriesInstanceUID or PatientID,"
            " without file or SOPInstanceUID"
        )
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
    if "label" in table.columns and not source.targets:  # empty or NA means not labelled yet
        table = replace(table, lines=tuple(line for line in table.lines if line[1]["label"]))
    if not table.lines:
        return Manifest(())
    return parse_manifest(table, None, source.targets, allow_ids=True)


def _replace_labels(
    store: StudyStore, labels: dict[str, str], details: set[tuple[str, str, str]]
) -> None:
    """Write only the labels that changed, so that twins do not reload unchanged data."""
    with store.transaction():
        barred = store.query("SELECT patient FROM withdrawn UNION SELECT key FROM erased")
        keys = {key for (key,) in barred}
        ids = {
            *map(remove_issuer_suffix, keys)
        }  # a line without an issuer may be a withdrawn patient's
        labels = {
            k: v for k, v in labels.items() if not (k in ids or {k, remove_issuer_suffix(k)} & keys)
        }
        old = {row["key"]: row["cells"] for row in store.query("SELECT * FROM own_labels")}
        for key in old.keys() - labels.keys():
            store.query("DELETE FROM labels WHERE key = ? AND experiment = this_experiment()", key)
        for key, cells in labels.items() - old.items():
            store.query("REPLACE INTO labels VALUES (?, ?, this_experiment())", key, cells)
        _replace_details(store, {detail for detail in details if detail[0] in labels})


def _replace_details(store: StudyStore, details: set[tuple[str, str, str]]) -> None:
    own = "label_details WHERE experiment = this_experiment()"
    old = set(map(tuple, store.query(f"SELECT key, keyword, pseudonym FROM {own}")))
    for detail in old - details:
        store.query(f"DELETE FROM {own} AND (key, keyword, pseudonym) = (?, ?, ?)", *detail)
    for detail in details - old:
        store.query("INSERT INTO label_details VALUES (?, ?, ?, this_experiment())", *detail)

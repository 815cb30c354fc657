"""Select the received series that a twin may learn from, and list them as a data source."""

import csv
import hashlib
import io
import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.cache_folder import SITE_CACHE
from p2pftl.data.cohort import Catalogue, DataSource, SampleIdentity, Shard, SiteSource
from p2pftl.data.manifest import NOT_IN_TABLE
from p2pftl.data.patients import hash_given_ids, make_sample_identity
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital.holdout import list_site_samples
from p2pftl.hospital.pacs.patient_keys import remove_issuer_suffix
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.simulation.checkpoint_store import translate_disk_errors

# A series in use stays usable while late slices arrive. Otherwise, each late slice would look like
# a withdrawal.
_USABLE = """twin = ? AND (
    state = 'complete' OR (part != '' AND state NOT IN ('unselected', 'monitoring'))
)"""
_BY_TABLE = f"""
SELECT * FROM labelled WHERE {_USABLE} AND label IS NOT NULL ORDER BY arrived DESC
"""
_BY_OWN_LINES = f"""
SELECT key, study, patient, images, acquired, own_label AS label, owner
FROM labelled WHERE {_USABLE} AND own_label IS NOT NULL ORDER BY arrived DESC
"""
_BY_MASK = f"""
SELECT key, study, patient, images, acquired, '' AS label, key AS owner
FROM cohort WHERE {_USABLE} AND key IN (SELECT series FROM own_masks) ORDER BY arrived DESC
"""
_AMBIGUOUS = f"""
SELECT 1 FROM labelled WHERE {_USABLE} AND label IS NOT own_label AND owner NOT IN (
    SELECT key FROM label_details WHERE keyword = 'PatientID' AND experiment = this_experiment()
)"""
_OBSTACLES = """
SELECT study, acquired, CASE
    WHEN key IN contradicted THEN 'a line that names another patient'
    WHEN own_label IS NULL AND key NOT IN (SELECT series FROM own_masks) THEN ''
    WHEN state = 'expired' THEN 'expired images'
    WHEN state = 'open' THEN 'images that still arrive'
    WHEN state = 'monitoring' THEN 'slices at one position'
    WHEN state != 'complete' THEN 'missing slices'
    ELSE 'no PatientID'
END FROM labelled WHERE twin = ? AND state != 'unselected' ORDER BY arrived DESC"""
_MASKS = "SELECT series, key FROM own_masks LEFT JOIN mask_times USING (key) ORDER BY made, arrived"


@dataclass(frozen=True)
class LabelledSeries:
    """A labelled series that is available for training.

    Attributes:
        label: the label values as JSON, or the space-separated keys of the series' masks
        owner: key of the series, study, order or patient that the label belongs to
    """

    key: str
    study: str
    patient: str
    images: int
    label: str
    owner: str = ""

    @property
    def digest(self) -> bytes:
        """An 8-byte hash of the series' key and label."""
        return hashlib.sha256(f"{self.key} {self.label}".encode()).digest()[:8]


def check_source(source: DataSource) -> None:
    """Raise E640 unless received studies can stand in for the files of this data source."""
    is_plain = isinstance(source, Dicom) and source.label in (None, "manifest") and not source.block
    if source.is_grey or not (is_plain or isinstance(source, LabelledVolumes | Volumes)):
        problem = "the federation's data source does not support studies received from a PACS"
        fix = "use the source dicom (without label and block), labelled_volumes or volumes of CT"
        if source.has_boxes:
            fix = "with dicom_boxes, also give the twin path and boxes to learn from"
        raise UsageError(codes.INVALID_SITE, problem, where="scanner", fix=fix)
    if isinstance(source, SiteSource) and source.columns.covariates:
        problem = "the federation's model needs covariates, and a study arrives without them"
        fix = "give this twin a folder and a table (path, manifest) instead of a scanner"
        raise UsageError(codes.INVALID_SITE, problem, where="scanner", fix=fix)


def make_source_for_stored_studies(source: DataSource, store: StudyStore, twin: str) -> DataSource:
    """Return a copy of the federation's data source that reads a twin's stored studies."""
    # The intake has chosen the series, by descriptions that the de-identified files lack.
    values: dict[str, object] = {"series": None, "broken": "skip"}
    values |= {"cache_folder": str(store.site / SITE_CACHE)}
    values |= {"path": str(store.studies / twin), "manifest": str(store.studies / f"{twin}.csv")}
    if isinstance(source, Dicom):
        values["boxes"] = None
    elif isinstance(source, Volumes):
        values |= {"path": str(store.folder), "sites": ()}
    return replace(source, **values)  # type: ignore[type-var]


def select_series(
    store: StudyStore,
    twin: str,
    *,
    by_mask: bool,
    needs_patient_ids: bool = False,
    is_private: bool = False,
) -> list[LabelledSeries]:
    """Return a twin's complete, labelled, non-quarantined series, newest first.

    A series-level label takes precedence over a study-level or patient-level label. With
    `needs_patient_ids`, studies without a PatientID are left out. With `is_private`, no patient
    loses a label because another has the same accession number, see `check_accessions_are_unique`.
    """
    by_table = _BY_OWN_LINES if is_private else _BY_TABLE
    rows = store.query(_BY_MASK if by_mask else by_table, twin)
    if needs_patient_ids:
        unidentified = {patient for (patient,) in store.query("SELECT patient FROM unidentified")}
        rows = [row for row in rows if row["patient"] not in unidentified]
    masks = _list_masks(store) if by_mask else {}
    scanner = store.get_scanner_status(twin)  # afterwards, so that it is no older than the series
    return [
        LabelledSeries(row["key"], row["study"], row["patient"], row["images"], label, row["owner"])
        for row in rows
        if (label := row["label"] or masks.get(row["key"]))
        and not scanner.was_quarantined(row["acquired"])
    ]


def describe_unusable_studies(
    store: StudyStore, twin: str, usable: Sequence[LabelledSeries]
) -> list[str]:
    """Return notes that count, by cause, a twin's studies that `select_series` has left out.

    A study counts once, with the cause of its newest labelled series. Call both functions in one
    transaction.
    """
    scanner = store.get_scanner_status(twin)
    kept = {one.study for one in usable}
    causes: dict[str, str] = {}
    for study, acquired, cause in store.query(_OBSTACLES, twin):
        if study not in kept and not causes.get(study):
            causes[study] = "a quarantine" if cause and scanner.was_quarantined(acquired) else cause
    counts = Counter(causes.values())
    unlabelled = counts.pop("", 0)
    notes = [f"labelled studies left out for {cause}: {n:,}" for cause, n in sorted(counts.items())]
    if unlabelled:
        notes.append(f"studies left out for no label: {unlabelled:,}")
    return notes


def count_ambiguous_labels(store: StudyStore, twin: str) -> int:
    """Count the series whose line fits several patients, who share its accession number."""
    return len(store.query(_AMBIGUOUS, twin))


def check_accessions_are_unique(store: StudyStore, twin: str) -> None:
    """Raise E334 if a series has its label from an accession number of several patients."""
    if count := count_ambiguous_labels(store, twin):
        problem = f"{count} series are labelled by an accession number that several patients have"
        fix = "add a column PatientID, label by StudyInstanceUID, or remove these lines"
        raise UsageError(codes.INVALID_MANIFEST, problem, where="pacs.labels", fix=fix)


def has_unfinished_pull(store: StudyStore) -> bool:
    """Return whether `site pull` is fetching studies for this experiment, or was interrupted."""
    return bool(store.query("SELECT 1 FROM requests WHERE experiment = this_experiment() LIMIT 1"))


def _list_masks(store: StudyStore) -> dict[str, str]:
    """Map each series to its mask keys, oldest first, keeping each mask's latest version."""
    found: dict[str, dict[str, str]] = defaultdict(dict)
    for series, key in store.query(_MASKS):
        found[series].pop(uid := key.partition("-")[0], None)
        found[series][uid] = key
    return {series: " ".join(keys.values()) for series, keys in found.items()}


def list_series(source: Any, twin: str, series: Sequence[LabelledSeries], seed: int) -> Catalogue:
    """Build the catalogue of samples for the labelled DICOM series that a twin has received.

    Raises:
        P2pftlError: E3xx if none of them can be used, E509 if the disk is full
    """
    # The data source reads a manifest file, so write a temporary one.
    text = io.StringIO()
    rows = [_make_row(one, twin, by_mask=source.has_masks) for one in series]
    if any(one.owner not in ("", one.key) for one in series):  # several series may share a label
        rows = [
            {"study": one.owner or one.key} | row for one, row in zip(series, rows, strict=True)
        ]
    writer = csv.DictWriter(text, [*rows[0]], restval="", extrasaction="ignore")
    writer.writeheader()
    writer.writerows(rows)
    table = Path(source.manifest)
    with translate_disk_errors("the list of the studies"):
        write_atomically(table, text.getvalue(), mode=0o600)
    try:
        catalogue = list_site_samples(source, seed)
    finally:
        table.unlink(missing_ok=True)  # a withdrawal would miss it
    # Drop the warning about files missing from the manifest. Those series are waiting or in
    # quarantine, and are reported as such elsewhere.
    notes = tuple(note for note in catalogue.notes if NOT_IN_TABLE.text not in note)
    return replace(catalogue, notes=notes, identities=_name_by_series(catalogue, series))


def _name_by_series(
    catalogue: Catalogue, series: Sequence[LabelledSeries]
) -> tuple[SampleIdentity, ...]:
    """Add the series key to each sample's patient identifiers.

    A series whose patient is corrected then keeps its split and its privacy charges.
    """
    patients = {one.key: one.patient for one in series}
    identities = []
    for sample, own in zip(catalogue.samples, catalogue.identities, strict=True):
        file = Path(sample.file)
        keys = patients.keys() & file.parts[-2:]
        names = make_sample_identity(keys, ()).patient
        # These are the pseudonyms that a withdrawal or a rejection note records.
        ids = [*keys, *(patients[key] for key in keys)]
        ids += [image.stem for image in (file, *sorted(file.glob("*.dcm")))]
        given = hash_given_ids(ids)
        identities.append(replace(own, patient=(*own.patient, *names), given_ids=given))
    return tuple(identities)


def find_series_with_bad_labels(
    source: Any, series: Sequence[LabelledSeries], code: str
) -> set[LabelledSeries]:
    """Return the series whose labels may have caused the error with this code.

    These have a target that is not 0 or 1 (E333). The data source itself leaves out undeclared
    classes, and series that share a slice under different labels.
    """
    if code == codes.INVALID_LABEL and source.targets:
        values = {one: json.loads(one.label).values() for one in series}
        return {one for one in series if any(float(x or 0) not in (0, 1) for x in values[one])}
    return set()


def record_series_splits(store: StudyStore, twin: str, shard: Shard) -> None:
    """Record in the database which series a twin trains, validates and tests on."""
    parts = {"train": shard.train, "validation": shard.validation, "test": shard.test}
    # A sample names its series' folder, or a file in it.
    keys = {
        name: part
        for part, samples in parts.items()
        for sample in samples
        for name in Path(sample.file).parts[-2:]
    }
    update = "UPDATE selections SET part = ? WHERE series = ? AND experiment = this_experiment()"
    with store.transaction():
        for key, part in store.query("SELECT key, part FROM cohort WHERE twin = ?", twin):
            if keys.get(key, "") != part:
                store.query(update, keys.get(key, ""), key)
                store.query("REPLACE INTO uses VALUES (?, NULL)", key)


def _make_row(series: LabelledSeries, twin: str, *, by_mask: bool) -> dict[str, str]:
    # As for folder sources, the split and the privacy budget depend on the PatientID alone. The
    # issuer may be missing, or one person may have the same id from two issuers.
    patient = remove_issuer_suffix(series.patient)
    if by_mask:
        image = f"studies/{twin}/{series.key}"
        mask = ";".join(f"masks/{key}.dcm" for key in series.label.split())
        return {"image": image, "mask": mask, "patient": patient}
    return {"file": series.key, "patient": patient, **json.loads(series.label)}

"""Delete the images and masks that a PACS recalls with a rejection note.

A rejection note is a Key Object Selection document with one of four titles. It is defined by the
IHE profile Imaging Object Change Management (IOCM).
"""

from collections.abc import Set

from p2pftl.data.dicom.elements import DicomElements
from p2pftl.hospital.pacs.answer_records import invalidate_pacs_results
from p2pftl.hospital.pacs.intake.withdrawal import clear_image_caches, delete_paths, delete_series
from p2pftl.hospital.pacs.store import StudyStore

KEY_OBJECT_CLASS = "1.2.840.10008.5.1.4.1.1.88.59"
_REJECTION_TITLES = (
    "113001",  # Rejected for Quality Reasons
    "113037",  # Rejected for Patient Safety Reasons
    "113038",  # Incorrect Modality Worklist Entry
    "113039",  # Data Retention Policy Expired
)


def is_rejection_note(document: DicomElements) -> bool:
    """Return whether a DICOM document is a rejection note, by which a PACS recalls images.

    `document` is a Key Object Selection document.
    """
    return any(
        title.get_text("CodingSchemeDesignator") == "DCM"
        and title.get_text("CodeValue") in _REJECTION_TITLES
        for title in document.get_sequence_items("ConceptNameCodeSequence")
    )


def list_rejected_uids(note: DicomElements) -> set[str]:
    """List the SOPInstanceUIDs of the DICOM objects that a PACS rejection note recalls.

    Both the note's content and its evidence are read.
    """
    parents = list(note.get_sequence_items("ContentSequence"))
    for study in note.get_sequence_items("CurrentRequestedProcedureEvidenceSequence"):
        parents += study.get_sequence_items("ReferencedSeriesSequence")
    return {
        reference.get_text("ReferencedSOPInstanceUID")
        for parent in parents
        for reference in parent.get_sequence_items("ReferencedSOPSequence")
    } - {""}


def delete_rejected_objects(store: StudyStore, instances: Set[str]) -> None:
    """Delete the images and masks that the PACS has recalled, and block their return.

    Call this inside a transaction. `instances` holds pseudonymous SOPInstanceUIDs.

    The deletion applies to all experiments.
    """
    affected = set()
    masks = 0
    store.block("rejected", instances)
    for key in instances:
        masks += _delete_masks(store, "key GLOB ?", f"{key}-*")
        for (series,) in store.query("DELETE FROM instances WHERE key = ? RETURNING series", key):
            file = f"{series}/{key}.dcm"
            delete_paths([store.originals / file, *store.studies.glob(f"*/{file}")])
            store.query("DELETE FROM matches WHERE series = ? AND instance = ?", series, key)
            affected.add(series)
    for series in affected:
        _update_series(store, series)
    if affected or masks:
        clear_image_caches(store.site)


def _update_series(store: StudyStore, series: str) -> None:
    """Invalidate the predictions for a DICOM series from which images were recalled.

    The series is reopened, or deleted if it has no image left.
    """
    if sent := store.query("SELECT 1 FROM answers WHERE series = ? AND state = 'sent'", series):
        store.count_outcome("rejected_answer", len(sent))
    # The void rows stay, so that a result for replacement images gets another UID.
    invalidate_pacs_results(store, "series = ?", series)
    # The whole study is judged again, because data.series may now pick another series.
    sql = "UPDATE series SET state = 'open' WHERE study = (SELECT study FROM series WHERE key = ?)"
    store.query(sql, series)
    if images := store.query("SELECT count(*) FROM instances WHERE series = ?", series)[0][0]:
        store.query("UPDATE series SET images = ? WHERE key = ?", images, series)
        store.query("UPDATE selections SET part = '' WHERE series = ?", series)
    else:
        _delete_masks(store, "series = ?", series)
        delete_series(store, series)


def _delete_masks(store: StudyStore, condition: str, value: str) -> int:
    """Delete the stored segmentation masks that match an SQL condition, and count them."""
    rows = store.query(f"DELETE FROM masks WHERE {condition} RETURNING key", value)
    for (key,) in rows:
        store.query("DELETE FROM mask_times WHERE key = ?", key)
        delete_paths([store.masks / f"{key}.dcm"])
    return len(rows)

"""Move objects from the inbox into the store, writing de-identified copies and index rows.

A file is removed from the inbox last, and every earlier step can be repeated, so a crash loses
nothing.
"""

import hashlib
import math
from collections.abc import Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from p2pftl.core.utils.atomic_write import make_private_folder, sync_folder, write_atomically
from p2pftl.data.dicom.patient_ids import is_placeholder_id
from p2pftl.data.volumes.mask_choice import read_creation_time
from p2pftl.hospital.pacs import answer_records as records
from p2pftl.hospital.pacs.intake import corrections
from p2pftl.hospital.pacs.intake.completion import FINAL_STATES
from p2pftl.hospital.pacs.intake.deidentify import deidentify, list_mask_regions
from p2pftl.hospital.pacs.intake.inbox import NO_SCANNER, InboxEntry, ObjectPseudonyms
from p2pftl.hospital.pacs.intake.objects import ReceivedObject, inspect_object
from p2pftl.hospital.pacs.intake.outcomes import OutcomeLog
from p2pftl.hospital.pacs.intake.rejection import delete_rejected_objects, list_rejected_uids
from p2pftl.hospital.pacs.intake.rules import IntakeRules, read_intake_rules
from p2pftl.hospital.pacs.intake.structure_names import match_structures
from p2pftl.hospital.pacs.intake.withdrawal import delete_study_of_withdrawn_patient
from p2pftl.hospital.pacs.patient_details import DETAIL_KEYWORDS, pseudonymize_details
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.readers.headers import HeaderValues, SitePhantomRule

MAX_INSTANCE_NUMBER = 2**31  # PS3.5 table 6.2-1


@dataclass(frozen=True)
class PreparedEntry:
    """An inbox entry that has been read and de-identified, ready to be stored.

    Attributes:
        outcome: key of `OUTCOMES` if the object is discarded, else ""
        copy: the de-identified file, None if nothing is kept
        acquired: an image's acquisition time by the scanner's clock, s
        number, position: as in the table `instances`
        experiment: key of the experiment that the object has arrived for
        is_pushed: whether the object was sent to the node without a request of `site pull`
        fits: whether an image meets the conditions of that experiment's `data.series`
        identity: an image's patient identity, from `hash_identity`
        details: hashes of its single attributes, from `pseudonymize_details`
        made: a mask's creation time, from `read_creation_time`
        accession: pseudonym of an image's AccessionNumber, "" if it has none
        lacks_patient_id: whether an image's PatientID is empty or a placeholder
        rejected: pseudonyms of the objects that a rejection note names
    """

    entry: InboxEntry
    outcome: str = ""
    copy: bytes | None = None
    acquired: float = 0.0
    number: int | None = None
    position: float | None = None
    experiment: str = ""
    is_pushed: bool = True
    fits: bool = True
    identity: str = ""
    details: dict[str, str] = field(default_factory=dict)
    made: str = ""
    accession: str = ""
    lacks_patient_id: bool = False
    rejected: frozenset[str] = frozenset()


@dataclass
class StudyWriter:
    """Writes received images and masks into the study store.

    Attributes:
        phantoms: the site's rule for phantoms, which are never kept
        keeps_originals: whether to keep the original files, which PACS results need
    """

    store: StudyStore
    phantoms: SitePhantomRule
    keeps_originals: bool
    log: OutcomeLog
    _moves: dict[InboxEntry, Path] = field(
        default_factory=dict
    )  # where the batch's originals belong

    def read_and_deidentify(self, entry: InboxEntry) -> PreparedEntry:
        """Read and de-identify an inbox entry, without writing anything."""
        if entry.is_cut:
            return PreparedEntry(entry)
        requester = self._find_requesting_experiment(entry)
        experiment = self.store.experiment if requester is None else requester
        rules = read_intake_rules(self.store, experiment)
        assert rules is not None
        try:
            data = entry.path.read_bytes()
            item = self._prepare_object(entry, data, inspect_object(data), rules)
            return replace(item, experiment=experiment, is_pushed=requester is None)
        except FileNotFoundError:  # its patient has been withdrawn
            return PreparedEntry(entry)
        except Exception:  # one odd file must not block the queue; the text may quote its header
            return PreparedEntry(entry, "unreadable")

    def store_entries(self, batch: Sequence[PreparedEntry]) -> None:
        """Store a batch of entries in one transaction, then remove them from the inbox.

        Raises:
            CheckpointError: E509 if the disk is full; the batch can be filed again
            OSError: if a file cannot be taken off the queue
        """
        self._moves.clear()
        with self.store.transaction():
            outcomes = [self._file_entry(item) for item in batch]
        for item, outcome in zip(batch, outcomes, strict=True):
            # a withdrawal empties the queue before the folders, so it cannot miss a file in between
            with suppress(FileNotFoundError):
                if original := self._moves.get(item.entry):
                    item.entry.path.replace(original)
            item.entry.path.unlink(missing_ok=True)
            if outcome:
                self.log.record_outcome(outcome, item.entry.association)

    def _find_requesting_experiment(self, entry: InboxEntry) -> str | None:
        """Return the experiment for which an object is being pulled, or None if it was pushed."""
        sql = "SELECT experiment FROM requests WHERE"
        if entry.twin:
            rows = self.store.query(f"{sql} series = ?", entry.keys.series)
        else:  # a mask is queued under the series of its images, which may be here already
            rows = self.store.query(f"{sql} study = ?", entry.keys.study)
        return rows[0][0] if rows else None

    def _prepare_object(
        self, entry: InboxEntry, data: bytes, found: ReceivedObject, rules: IntakeRules
    ) -> PreparedEntry:
        """De-identify a usable image or mask, or record why the object is discarded."""
        patient = entry.keys.patient
        pseudonymize = self.store.pseudonymize_uid
        if found.kind == "mask":
            return self._prepare_mask(entry, data, found, rules)
        if found.kind == "rejection":
            rejected = frozenset(map(pseudonymize, list_rejected_uids(found.elements)))
            outcome = "rejection" if rejected else "unreadable"
            return PreparedEntry(entry, outcome, rejected=rejected)
        values = HeaderValues(found.elements.split_frames("")[0])
        if found.kind == "report" or values.is_phantom(self.phantoms):
            return PreparedEntry(entry)
        if found.kind != "image":
            return PreparedEntry(entry, "unreadable" if found.kind == "broken" else found.kind)
        if not rules.assume_hu and any(header.unit_unspecified for header in found.slices):
            return PreparedEntry(entry, "unusable")
        first = found.slices[0]
        acquired = values.acquisition_time()
        number = first.instance_number
        details = {keyword: found.elements.get_text(keyword) for keyword in DETAIL_KEYWORDS}
        return PreparedEntry(
            entry,
            copy=deidentify(data, patient, pseudonymize),
            acquired=entry.arrived if acquired is None else acquired,
            number=number if abs(number or 0) <= MAX_INSTANCE_NUMBER else None,
            position=first.position if len(found.slices) == 1 else None,
            fits=rules.matches_image(found.slices),
            identity=corrections.hash_identity(self.store, found.elements),
            details=pseudonymize_details(self.store, details),
            accession=first.accession and self.store.pseudonymize_accession(first.accession),
            lacks_patient_id=is_placeholder_id(found.elements.get_text("PatientID")),
        )

    def _prepare_mask(
        self, entry: InboxEntry, data: bytes, found: ReceivedObject, rules: IntakeRules
    ) -> PreparedEntry:
        """De-identify a mask, or discard it if it has no structure that training can use."""
        if not rules.structures:
            return PreparedEntry(entry, "mask_unmatched")
        drawn = [d for d in list_mask_regions(data) if match_structures(d.name, rules.structures)]
        if not any(rules.automatic_masks or not drawing.is_automatic for drawing in drawn):
            return PreparedEntry(entry, "mask_automatic" if drawn else "mask_unmatched")
        copy = deidentify(data, entry.keys.patient, self.store.pseudonymize_uid, rules.structures)
        return PreparedEntry(entry, copy=copy, made=read_creation_time(found.elements))

    def _file_entry(self, item: PreparedEntry) -> str:
        """Store a received image or mask, and return the outcome to report ("" if none)."""
        entry = item.entry
        keys = item.entry.keys
        if entry.is_cut or (entry.twin and item.outcome == "unreadable"):
            self._mark_cut(entry)
        if entry.is_cut and delete_study_of_withdrawn_patient(self.store, keys):
            return "corrected"
        if item.rejected:
            delete_rejected_objects(self.store, item.rejected)
            for recalled in [one for one in self._moves if one.keys.instance in item.rejected]:
                del self._moves[recalled]
        if item.copy is None:
            return item.outcome
        if self.store.query("SELECT 1 FROM rejected WHERE key = ?", keys.instance):
            return "rejected"
        if self.store.is_withdrawn(keys.patient, keys.series, keys.study):
            return "withdrawn"
        if not entry.twin:
            return self._file_mask(item, item.copy)
        return self._file_image(item, item.copy)

    def _file_image(self, item: PreparedEntry, copy: bytes) -> str:
        """Store a received image, reopen its series, and return any outcome to report."""
        store = self.store
        entry = item.entry
        keys = item.entry.keys
        # Reject an image whose UIDs already belong to another series or study.
        known = store.query("SELECT series FROM instances WHERE key = ?", keys.instance)
        sql = "SELECT key FROM series WHERE key = ? AND study != ?"
        others = {row[0] for row in known} - {keys.series}
        if others := others | {row[0] for row in store.query(sql, keys.series, keys.study)}:
            # Only a known image is evidence that the other series was reassigned.
            self._withhold_conflict(keys, others if known else set())
            return "conflict"
        # Apply identity corrections, and assign pulled images to their twin.
        self._drop_moves(
            stale := corrections.apply_identity_correction(store, entry, item.identity)
        )
        series = next(iter(store.query("SELECT * FROM series WHERE key = ?", keys.series)), None)
        for detail in item.details.items():
            store.query("REPLACE INTO series_details VALUES (?, ?, ?)", keys.series, *detail)
        if item.lacks_patient_id:
            store.query("INSERT OR IGNORE INTO unidentified VALUES (?)", keys.patient)
        if item.accession:
            store.query("REPLACE INTO accessions VALUES (?, ?)", keys.study, item.accession)
        if pull := store.query("SELECT twin FROM pulls WHERE series = ?", keys.series):
            item = self._place_pulled(item, pull[0]["twin"])
            entry = item.entry
        is_repeated = not self._add_to_cohort(item)
        # Ignore a duplicate, unless its original file is needed for a PACS result.
        is_done = is_repeated and series and series["state"] in FINAL_STATES
        if is_done and not (self._needs_answer(keys.series) or self._lacks_original(keys)):
            return "repeated"
        # Write the de-identified copy, and update the series and its transfer.
        twin = series["twin"] if series else entry.twin
        name = f"{keys.instance}.dcm"
        if not known:
            folder = _make_durable_folder(_make_durable_folder(store.studies / twin) / keys.series)
            write_atomically(folder / name, copy, mode=0o600, durable=True)
            facts = keys.instance, keys.series, item.number, item.position
            store.query("INSERT INTO instances VALUES (?, ?, ?, ?)", *facts)
        store.query(
            "INSERT INTO series (key, study, patient, twin, images, acquired, arrived, state)"
            " VALUES (?, ?, ?, ?, ?, ?, ?, 'open') ON CONFLICT DO UPDATE SET"
            " images = images + excluded.images, acquired = min(acquired, excluded.acquired),"
            " arrived = excluded.arrived, state = 'open'",
            *(keys.series, keys.study, keys.patient, twin, not known, item.acquired, entry.arrived),
        )
        store.query("REPLACE INTO transfers VALUES (?, ?, 0)", keys.series, entry.association)
        sql = "DELETE FROM interruptions WHERE series = ? AND found < ?"
        store.query(sql, keys.series, entry.arrived)
        if series and series["state"] == "doubtful":
            records.delete_undelivered_pacs_results(store, keys.series)
        # Keep the original for the PACS result. `store_entries` moves it after the commit.
        is_answered = self.keeps_originals and not pull
        if is_answered and not corrections.was_identity_replaced(store, keys.study, item.identity):
            self._moves[entry] = _make_durable_folder(store.originals / keys.series) / name
        if stale:
            return "corrected"
        return "repeated" if is_repeated else ""

    def _add_to_cohort(self, item: PreparedEntry) -> bool:
        """Add an image to its experiment's cohort, and return whether it is new to that cohort."""
        keys = item.entry.keys
        self.store.query(
            "INSERT INTO selections VALUES (?, 0, ?, '', ?)"
            " ON CONFLICT DO UPDATE SET is_pushed = 1 WHERE excluded.is_pushed AND NOT is_pushed",
            *(keys.series, item.is_pushed, item.experiment),
        )
        sql = "INSERT OR IGNORE INTO matches VALUES (?, ?, ?, ?) RETURNING 1"
        return bool(self.store.query(sql, keys.series, keys.instance, item.fits, item.experiment))

    def _withhold_conflict(self, keys: ObjectPseudonyms, others: Set[str]) -> None:
        """Withhold the PACS results of series whose UIDs reappeared in another study or series."""
        corrections.withhold_pacs_results(self.store, others)
        self._drop_moves(others)
        for key in others:
            for (study,) in self.store.query("SELECT study FROM series WHERE key = ?", key):
                corrections.link_study_to_patient(self.store, keys.patient, study)

    def _drop_moves(self, series: Set[str]) -> None:
        self._moves = {e: to for e, to in self._moves.items() if e.keys.series not in series}

    def _lacks_original(self, keys: ObjectPseudonyms) -> bool:
        """Return whether an identity correction has deleted the series' original files."""
        is_wanted = self.keeps_originals and corrections.has_corrected_identity(
            self.store, keys.study
        )
        return is_wanted and not (self.store.originals / keys.series).is_dir()

    def _place_pulled(self, item: PreparedEntry, twin: str) -> PreparedEntry:
        """Assign an image pulled from the archive to a twin.

        Later phantom failures do not quarantine the image.
        """
        entry = item.entry
        if entry.twin == NO_SCANNER:
            entry = replace(entry, twin=twin)
        elif self.store.get_scanner_status(entry.twin).was_quarantined(item.acquired):
            return item
        return replace(item, entry=entry, acquired=-math.inf)

    def _needs_answer(self, series: str) -> bool:
        """Return whether a resent series must be stored again to produce its PACS result."""
        if not self.keeps_originals:
            return False
        if records.delete_undelivered_pacs_results(self.store, series):
            return True
        rows = self.store.query(
            f"SELECT * FROM cohort WHERE key = ? AND {records.UNANSWERED}", series
        )
        return bool(rows) and not records.has_original_dicom_files(self.store, rows[0])

    def _file_mask(self, item: PreparedEntry, copy: bytes) -> str:
        entry = item.entry
        keys = entry.keys
        # Some planning systems keep the UID of an edited structure set. Twins see only the key, so
        # it includes a content hash.
        key = f"{keys.instance}-{hashlib.sha256(copy).hexdigest()[:16]}"
        sql = "SELECT key, max(arrived) FROM masks WHERE key GLOB ? AND experiment = ?"
        is_repeated = self.store.query(sql, f"{keys.instance}-*", item.experiment)[0]["key"] == key
        self.store.query("REPLACE INTO mask_times VALUES (?, ?)", key, item.made)
        if is_repeated:
            return "repeated"
        write_atomically(self.store.masks / f"{key}.dcm", copy, mode=0o600, durable=True)
        row = key, keys.series, keys.patient, entry.arrived, item.experiment
        self.store.query("REPLACE INTO masks VALUES (?, ?, ?, ?, ?)", *row)
        return ""

    def _mark_cut(self, entry: InboxEntry) -> None:
        """Mark a series' transfer as aborted, unless the series had arrived in full earlier."""
        key = entry.keys.series
        if self.store.query(
            "SELECT 1 FROM series JOIN transfers ON series = key"
            " WHERE key = ? AND NOT is_cut AND (state = 'open' OR association = ?)",
            key,
            entry.association,
        ):
            self.store.query("UPDATE transfers SET is_cut = 1 WHERE series = ?", key)
            self.store.query("UPDATE series SET state = 'open' WHERE key = ?", key)


def _make_durable_folder(folder: Path) -> Path:
    if not folder.is_dir():
        make_private_folder(folder)
        sync_folder(folder.parent)
    return folder

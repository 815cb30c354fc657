"""Fetch the studies of a cohort, and report the outcome of each row.

All progress is stored in the site's database, so running an interrupted pull again resumes it.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.dicom.patient_ids import is_placeholder_id
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.hospital.pacs.intake.completion import FINAL_STATES
from p2pftl.hospital.pacs.intake.rules import save_intake_rules
from p2pftl.hospital.pacs.pull.archive import (
    Archive,
    ArchiveBusy,
    FoundSeries,
    Match,
    ReplyIncomplete,
    RequestFailed,
    find_series,
    find_studies,
    is_listing_complete,
)
from p2pftl.hospital.pacs.pull.cohort import CohortTableRow
from p2pftl.hospital.pacs.pull.dimse import DimseArchive
from p2pftl.hospital.pacs.pull.feeder import InboxFeeder
from p2pftl.hospital.pacs.pull.retries import Retries
from p2pftl.hospital.pacs.settings import PacsSettings
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore

MASK_MODALITIES = ("SEG", "RTSTRUCT")

# Why a cohort row yields no or incomplete training data -> text for the operator.
PROBLEMS = {
    "invalid": "not asked for: the id is empty, or has a wildcard or another odd character",
    "not_found": "not found",
    "ambiguous": "ambiguous: several patients have this id",
    "other_patient": "not fetched: the patient or order in this line differs from the archive's",
    "withdrawn": "the patient is withdrawn",
    "query": "the query failed",
    "busy": "the archive was busy or offline; pull again later",
    "unlisted": "the archive lists only some of the series; raise its limit on query results",
    "transfer": "the transfer failed, or images were refused",
    "gaps": "slices are missing",
    "unselected": "no CT series that data.series takes",
    "unusable": "no usable CT image has arrived; the site's page counts what was set aside",
}


@dataclass
class StudyPuller:
    """Fetches a cohort's studies from the archive into the site's store.

    Attributes:
        source, store: those of the experiment that gets the studies, which need not be running
        twin: twin for the series that match no twin's scanner, or "" to drop them
        rate: maximum number of studies to fetch per minute
        fetched: number of studies for which at least one series was requested
    """

    settings: PacsSettings
    source: DicomSource
    store: StudyStore
    feeder: InboxFeeder
    twin: str
    rate: float
    say: NoticeCallback
    fetched: int = 0
    _next_start: float = 0.0
    _said: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        self._retries = Retries(self._warn)

    def pull(
        self, cohort: Sequence[CohortTableRow], show_progress: Callable[[int], None]
    ) -> dict[CohortTableRow, str]:
        """Fetch the missing studies, and map each failed cohort row to a key of `PROBLEMS`.

        Args:
            show_progress: called with the number of lines that are done

        Raises:
            P2pftlError: E646 if the archive or the node fails altogether, E509 for a full disk
        """
        save_intake_rules(self.store, self.source)
        results = {}
        with closing(self._open_archive()) as archive:
            self._settle()
            try:
                for done, line in enumerate(cohort):
                    show_progress(done)
                    results[line] = self._pull_line(archive, line)
            finally:
                self._give_up_unfinished()
        self._settle()
        show_progress(len(cohort))
        problems = {line: own or self._judge(studies) for line, (own, studies) in results.items()}
        return {line: problem for line, problem in problems.items() if problem}

    def _open_archive(self) -> Archive:
        assert self.settings.archive is not None
        if not self.settings.archive.uses_dicomweb:
            return DimseArchive(self.settings)
        from p2pftl.hospital.pacs.pull.web import WebArchive  # needs optional dependencies

        return WebArchive(self.settings.archive, self.feeder.enqueue_files)

    def _settle(self) -> None:
        """Finish processing the fetched objects, so that the database is up to date."""
        self._give_up_unfinished()
        self.feeder.wait_until_stored()
        self.store.query("DELETE FROM requests")

    def _give_up_unfinished(self) -> None:
        self.store.query("UPDATE pulls SET progress = 'failed' WHERE progress = 'fetching'")

    def _pull_line(self, archive: Archive, line: CohortTableRow) -> tuple[str, list[str]]:
        """Fetch the studies named in a table row; return an error code or "", and their keys."""
        if not line.is_exact_identifier:
            return "invalid", []
        try:
            found = self._retries.send(partial(find_studies, archive, line))
            studies = [study for study in found if line.agrees_with(study)]
            if found and not studies:
                return "other_patient", []
            # Images are fetched by UID, so every patient listed under that UID must be checked.
            uids = {study["StudyInstanceUID"] for study in studies}
            studies = [study for study in found if study["StudyInstanceUID"] in uids]
            if problem := self._check_studies(studies):
                return problem, []
            listed = [
                self._retries.send(partial(find_series, archive, study["StudyInstanceUID"]))
                for study in studies
            ]
        except RequestFailed as failure:
            return "busy" if isinstance(failure, ArchiveBusy) else "query", []
        problem = "" if all(map(is_listing_complete, studies, listed, strict=True)) else "unlisted"
        wanted = [self._choose_series(series) for series in listed]
        if not any(wanted):
            return problem or "unselected", []
        failures = [
            self._pull_study(archive, study, series, line.cells)
            for study, series in zip(studies, wanted, strict=True)
            if series
        ]
        keys = [self.store.pseudonymize_uid(study["StudyInstanceUID"]) for study in studies]
        return next(filter(None, failures), problem), keys

    def _check_studies(self, studies: Sequence[Match]) -> str:
        patients = {
            study["StudyInstanceUID"]
            if is_placeholder_id(study["PatientID"])
            else (study["PatientID"], study["IssuerOfPatientID"])
            for study in studies
        }
        if len(patients) != 1:
            return "ambiguous" if patients else "not_found"
        return "withdrawn" if any(map(self._is_withdrawn, studies)) else ""

    def _is_withdrawn(self, study: Match) -> bool:
        patient = self.store.pseudonymize_patient(study["PatientID"], study["IssuerOfPatientID"])
        key = self.store.pseudonymize_uid(study["StudyInstanceUID"])
        return self.store.is_withdrawn(patient, "", key)

    def _choose_series(self, found: Sequence[FoundSeries]) -> list[FoundSeries]:
        """Return a study's series that look usable from the archive's metadata alone."""
        choice = self.source.series or SeriesChoice()
        images = [
            series
            for series in found
            if series.modality in ("CT", "")
            and not choice.excludes_by_description(series.description, series.body_part)
        ]
        # A key object may be a rejection note for images that the archive still delivers.
        modalities = ("KO", *MASK_MODALITIES) if self.source.has_masks else ("KO",)
        others = [series for series in found if series.modality in modalities]
        return images + others if images else []

    def _pull_study(
        self, archive: Archive, study: Match, wanted: Sequence[FoundSeries], cells: str | None
    ) -> str:
        """Fetch a study's missing series, and return the first problem, or "" if there is none."""
        missing = [series for series in wanted if not self._is_already_fetched(series)]
        if missing:
            time.sleep(max(self._next_start - time.monotonic(), 0.0))
            self._next_start = time.monotonic() + 60 / self.rate
        with self.store.transaction():
            if self._is_withdrawn(study):  # withdrawn since the query
                return "withdrawn"
            self._record_study(study, cells)
            for series in missing:
                self._announce(series)
        self.fetched += bool(missing)
        problems = [self._fetch(archive, series) for series in missing]
        return next(filter(None, problems), "")

    def _is_already_fetched(self, series: FoundSeries) -> bool:
        store = self.store
        key, study = map(store.pseudonymize_uid, (series.uid, series.study))
        pull = store.query("SELECT progress, twin FROM pulls WHERE series = ?", key)
        if pull and pull[0]["progress"] != "fetched":
            return False
        # A series that has expired lacks these rows, even if another experiment got it again.
        matched = "SELECT 1 FROM matches WHERE series = key AND experiment = this_experiment()"
        sql = f"SELECT state, images FROM cohort WHERE key = ? AND EXISTS ({matched})"
        if filed := store.query(sql, key):
            state, images = filed[0]
            return state in FINAL_STATES and bool(pull or images >= series.objects)
        if store.query("SELECT 1 FROM series WHERE key = ?", key):
            return False  # it came for another experiment, and data.series needs the originals
        sql = "SELECT 1 FROM own_masks JOIN series ON series = series.key WHERE study = ?"
        if series.modality in MASK_MODALITIES and not store.query(sql, study):
            return False  # an earlier pull may have fetched it for other structures
        # Scouts and masks leave no row in `series`, but neither do lost or unrouted series.
        has_others = store.query("SELECT 1 FROM cohort WHERE study = ?", study)
        return bool(pull and has_others and pull[0]["twin"] == self.twin)

    def _record_study(self, study: Match, cells: str | None) -> None:
        store = self.store
        key = store.pseudonymize_uid(study["StudyInstanceUID"])
        if study["AccessionNumber"]:  # old images may lack it
            accession = store.pseudonymize_accession(study["AccessionNumber"])
            store.query("INSERT OR IGNORE INTO accessions VALUES (?, ?)", key, accession)
        if cells:
            store.query("REPLACE INTO cohort_labels VALUES (?, ?, this_experiment())", key, cells)
        elif cells is not None:
            sql = "DELETE FROM cohort_labels WHERE study = ? AND experiment = this_experiment()"
            store.query(sql, key)

    def _announce(self, series: FoundSeries) -> None:
        """Mark a series as being pulled, unless the node has already received it directly.

        A series that was sent directly must still get its PACS result.
        """
        key = self.store.pseudonymize_uid(series.uid)
        study = self.store.pseudonymize_uid(series.study)
        self.store.query("REPLACE INTO requests VALUES (?, ?, 0, this_experiment())", key, study)
        self.store.query(
            "REPLACE INTO pulls SELECT :key, :study, :twin, 'fetching'"
            " WHERE :key IN (SELECT series FROM pulls) OR :key NOT IN (SELECT key FROM series)",
            key=key,
            study=study,
            twin=self.twin,
        )

    def _fetch(self, archive: Archive, series: FoundSeries) -> str:
        problem = ""
        try:
            self._retries.send(partial(self._retrieve, archive, series))
        except RequestFailed as failure:
            problem = "busy" if isinstance(failure, ArchiveBusy) else "transfer"
        is_whole = not problem
        store = self.store
        key = self.store.pseudonymize_uid(series.uid)
        with store.transaction():
            progress = "fetched" if is_whole else "failed"
            store.query("UPDATE pulls SET progress = ? WHERE series = ?", progress, key)
            store.query("UPDATE requests SET is_fetched = ? WHERE series = ?", is_whole, key)
            store.query(
                "UPDATE series SET state = 'open' WHERE key = ? AND state = 'incomplete'", key
            )
        return problem

    def _retrieve(self, archive: Archive, series: FoundSeries) -> None:
        self.feeder.wait_for_inbox_space()
        objects = archive.retrieve(series)
        if objects is not None and objects < series.objects:
            raise ReplyIncomplete("the archive sent fewer objects than it lists for the series")

    def _judge(self, studies: Sequence[str]) -> str:
        """Return a code for why the fetched studies are unusable, or "" if they are usable."""
        sql = "SELECT state FROM cohort WHERE study = ?"
        states = {row[0] for study in studies for row in self.store.query(sql, study)}
        if states & {"incomplete", "doubtful"}:
            return "gaps"
        if states & {"complete", "open"}:
            return ""
        return "unselected" if states else "unusable"

    def _warn(self, failure: RequestFailed) -> None:
        if (line := f"a request to the archive has failed: {failure}") not in self._said:
            self._said.add(line)
            self.say(line, "warn")

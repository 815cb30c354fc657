"""Define a protocol-independent interface for querying and fetching from a DICOM archive.

Each reply is whole, partial (`ReplyIncomplete`), a temporary refusal (`ArchiveBusy`) or a permanent
one (`RequestFailed` for one request, E646 for all).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

from p2pftl.hospital.pacs.pull.cohort import UID, CohortTableRow

MAX_MATCHES = 1000  # more means that the archive has ignored the key
PATIENCE_S = 900.0  # for a retrieval to show progress; old studies may come from tape

Level = Literal["STUDY", "SERIES"]
Match = Mapping[str, str]
"""DICOM keyword -> value, "" if the archive does not return it."""

_STUDY_FIELDS = (
    "StudyInstanceUID",
    "AccessionNumber",
    "PatientID",
    "IssuerOfPatientID",
    "NumberOfStudyRelatedSeries",
)
_SERIES_FIELDS = (
    "StudyInstanceUID",
    "SeriesInstanceUID",
    "Modality",
    "SeriesDescription",
    "BodyPartExamined",
    "NumberOfSeriesRelatedInstances",
)


class RequestFailed(Exception):
    """A single archive request failed, but others may succeed.

    The message holds no patient data. Unless a subclass says otherwise, a repeat would fail too.
    """


class ReplyIncomplete(RequestFailed):
    """The archive has sent only a part of what it holds, or has broken off."""


class ArchiveBusy(RequestFailed):
    """The archive cannot answer now, but may later.

    Attributes:
        seconds: how long the archive asks to wait, 0 if it does not say
    """

    def __init__(self, problem: str, seconds: float = 0.0) -> None:
        super().__init__(problem)
        self.seconds = seconds


@dataclass(frozen=True, repr=False)
class FoundSeries:
    """A series in the archive.

    Attributes:
        study, uid: the real UIDs
        objects: number of DICOM objects in the series, 0 if unknown
    """

    study: str
    uid: str
    modality: str
    description: str
    body_part: str
    objects: int


class Archive(Protocol):
    """The interface for querying a DICOM archive and retrieving series from it.

    Raises:
        RequestFailed: if this request fails
        UsageError: E646 if no request can work
    """

    def query(self, level: Level, keyword: str, value: str, fields: Sequence[str]) -> list[Match]:
        """Return `fields` of each record whose `keyword` matches `value`.

        The list may be truncated once it exceeds `MAX_MATCHES`.
        """

    def retrieve(self, series: FoundSeries) -> int | None:
        """Fetch a series into the inbox, and return its object count (None if unknown)."""

    def close(self) -> None:
        """End the connection, if there is one."""


def find_studies(archive: Archive, line: CohortTableRow) -> list[Match]:
    """Return the studies whose identifier exactly equals that of a cohort row.

    The archive's own matching may be looser.
    """
    fields = sorted({*_STUDY_FIELDS, *(keyword for keyword, _ in line.identity)})
    found = _query(archive, "STUDY", line.keyword, line.value, fields)
    return [study for study in found if study[line.keyword] == line.value]


def find_series(archive: Archive, study: str) -> list[FoundSeries]:
    """Return the series of a study."""
    return [
        FoundSeries(
            study,
            match["SeriesInstanceUID"],
            match["Modality"],
            match["SeriesDescription"],
            match["BodyPartExamined"],
            int(count) if (count := match["NumberOfSeriesRelatedInstances"]).isdecimal() else 0,
        )
        for match in _query(archive, "SERIES", "StudyInstanceUID", study, _SERIES_FIELDS)
        if match["StudyInstanceUID"] in (study, "")
    ]


def is_listing_complete(study: Match, series: Sequence[FoundSeries]) -> bool:
    """Return False if a study has more series than were listed, as under a silent result limit."""
    count = study["NumberOfStudyRelatedSeries"]
    return not count.isdecimal() or int(count) <= len(series)


def _query(
    archive: Archive, level: Level, keyword: str, value: str, fields: Sequence[str]
) -> list[Match]:
    """Query the archive, validate the matches and remove duplicates.

    An archive lists a study once for each storage location.
    """
    found = archive.query(level, keyword, value, fields)
    key = f"{level.title()}InstanceUID"
    if len(found) > MAX_MATCHES:
        raise RequestFailed(
            f"the archive returned more than {MAX_MATCHES} matches for one search value"
        )
    if not all(UID.fullmatch(match[key]) for match in found):  # an empty one would fetch all
        raise RequestFailed("the archive returned a match without a valid UID")
    return [*{(match[key], match.get("PatientID")): match for match in found}.values()]

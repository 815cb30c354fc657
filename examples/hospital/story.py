"""The days of the demo: studies, late labels, and one scanner that drifts and returns."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

import yaml

from examples.hospital.network import wait_until
from examples.hospital.pacs import Pacs
from examples.hospital.scanners import SimulatedCt, Study
from examples.hospital.sites import SCENARIO, HospitalSite
from p2pftl.hospital.pacs.overview import TwinOverview
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.synthetic.hardware_condition import HardwareCondition

MIN_DAYS, MAX_DAYS = 9, 365
FIRST_STUDIES, DAILY_STUDIES = 16, 6  # the first day brings enough to learn from
DRIFT_HU = (3.0, 8.0)  # of water on two days; 5 are allowed
NEW_STUDIES = yaml.safe_load(SCENARIO.read_text())["live"]["new_studies"]


@dataclass(frozen=True)
class Calendar:
    """Simulated days, numbered from 1. The last began 12 hours before `end`."""

    days: int
    end: datetime = field(default_factory=lambda: datetime.now(UTC))

    @property
    def drift_day(self) -> int:
        """First day of the drift. Its phantom is the last to pass, and begins the quarantine."""
        return self.days // 2

    @property
    def service_day(self) -> int:
        """Day that begins with the service."""
        return self.drift_day + len(DRIFT_HU)

    @property
    def return_day(self) -> int:
        """Day whose phantom ends the quarantine."""
        return self.service_day + QaPolicy().repeats - 1

    def get_time(self, day: int, hours: float = 0.0) -> datetime:
        """Return the time some hours after the phantom of a day."""
        return self.end + timedelta(days=day - self.days, hours=hours - 12)

    def get_condition(self, day: int) -> HardwareCondition:
        """Return the faults of the drifting scanner."""
        is_off = self.drift_day <= day < self.service_day
        return HardwareCondition(offset=DRIFT_HU[day - self.drift_day] if is_off else 0.0)

    def get_lifecycles(self, day: int, drifts: bool) -> tuple[str, ...]:
        """Return the states that a scanner may have after the phantom of a day."""
        if drifts and self.service_day - 1 <= day < self.return_day:
            return ("quarantined",) if day < self.service_day else ("verifying",)
        return "baseline", "active", "warn"


@dataclass
class Hospital:
    """A scanner, its PACS and its site.

    Attributes:
        labels: StudyInstanceUID -> label of each patient study that was sent
        series: SeriesInstanceUIDs that the scanner has sent
    """

    scanner: SimulatedCt
    pacs: Pacs
    site: HospitalSite
    drifts: bool = False
    labels: dict[str, str] = field(default_factory=dict)
    series: set[str] = field(default_factory=set)

    def scan_day(self, calendar: Calendar, day: int) -> None:
        """Scan the phantom and the patients of a day, and send them to the PACS."""
        if self.drifts:
            self.scanner.condition = calendar.get_condition(day)
        studies: list[Study] = [self.scanner.scan_phantom(day, calendar.get_time(day))]
        for number in range(FIRST_STUDIES if day == 1 else DAILY_STUDIES):
            when = calendar.get_time(day, 1 + number / 2)
            studies.append(study := self.scanner.scan_patient(len(self.labels), when))
            self.labels[study.uid] = study.label
            self.series |= {data.SeriesInstanceUID for data in study.objects}
        with self.pacs.hold():
            self.scanner.send(studies, self.pacs.address)

    def read_twin(self) -> TwinOverview:
        """Return the present state of its twin."""
        return self.site.read_overview().twins[self.site.twin]

    def count_answers(self) -> list[int]:
        """Return for each patient study how many series of the PACS the scanner did not send."""
        return [len(self.pacs.list_series(study).keys() - self.series) for study in self.labels]


@dataclass(frozen=True)
class Story:
    """Play the days at hospitals whose nodes run.

    Its methods raise TimeoutError if a step does not happen, and ChildProcessError if a node ends.
    """

    hospitals: Sequence[Hospital]
    calendar: Calendar

    def play_day(self, day: int) -> None:
        """Scan and send, then deliver the labels of the day before, and let the twins learn."""
        calendar, earlier = self.calendar, [dict(one.labels) for one in self.hospitals]
        if day == calendar.service_day:
            for hospital in (one for one in self.hospitals if one.drifts):
                hospital.site.report_service(calendar.get_time(day, -1))
            self._wait("the service", lambda _, twin: twin.scanner.lifecycle != "quarantined")
        for hospital in self.hospitals:
            hospital.scan_day(calendar, day)
        self._wait("the studies", lambda one, twin: _count_complete(twin) >= len(one.labels))
        self._wait(
            "the verdict on the phantom",
            lambda one, twin: twin.scanner.lifecycle in calendar.get_lifecycles(day, one.drifts),
        )
        if day > 1:
            for hospital, labels in zip(self.hospitals, earlier, strict=True):
                hospital.site.write_labels(labels)
            self._wait("the labels", lambda _, twin: twin.studies.waiting <= DAILY_STUDIES)
            self._wait(
                "the twin to take its new studies",
                lambda _, twin: twin.scanner.is_out_of_service or twin.studies.unused < NEW_STUDIES,
            )

    def finish(self) -> None:
        """Wait until every study has an answer in its PACS."""
        self._wait("a model that answers", lambda _, twin: twin.serving)
        self._wait(
            "the answers to be sent",
            lambda one, _: one.site.read_overview().answers.states["sent"] >= len(one.labels),
        )
        self._wait("an answer in each study", lambda one, _: all(one.count_answers()))

    def list_faults(self) -> Iterator[str]:
        """Yield what should have happened by the end, but has not."""
        doubtful = DAILY_STUDIES * (self.calendar.return_day - self.calendar.drift_day)
        for hospital in self.hospitals:
            overview, name = hospital.site.read_overview(), hospital.site.twin
            studies, expected = overview.studies, doubtful * hospital.drifts
            if studies.kept_out != expected:
                yield f"{name} has kept out {studies.kept_out} studies, not {expected}"
            if not studies.learnt:
                yield f"{name} has learnt from no study"
            if bool(overview.answers.in_quarantine) != hospital.drifts:
                yield f"{name} has flagged {overview.answers.in_quarantine} answers for quarantine"
            if set(hospital.count_answers()) != {1}:
                yield f"not every study of {name} has exactly one answer"

    def _wait(self, what: str, holds: Callable[[Hospital, TwinOverview], object]) -> None:
        for hospital in self.hospitals:

            def has_happened(one: Hospital = hospital) -> object:
                for other in self.hospitals:
                    other.site.check_node()
                return holds(one, one.read_twin())

            wait_until(has_happened, f"{what} at {hospital.site.home}")


def _count_complete(twin: TwinOverview) -> int:
    studies = twin.studies
    return studies.received - studies.arriving - studies.incomplete - studies.unselected

"""Couple a twin's learning to the state of its scanner.

    events = device_link.advance(t)
    task.train_locally(vector, round, device_link.current_data(), memory)
    status = device_link.device_status          # what the twin's messages tell its peers
    withheld = bool(device_link.withholding_reason)

Device days and arriving studies are simulated in the order of their times, a device day first.
Peers receive `device_status` and nothing else. Events, with the whole log of the device, stay in
the run.
"""

import json
import math
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.events import (
    DeviceChanged,
    DeviceLogged,
    Event,
    StudiesArrived,
    StudiesWithdrawn,
)
from p2pftl.learning.interfaces import CurrentData
from p2pftl.scanner.state.device_state import QuarantineWindow
from p2pftl.twin.checkpoint import LinkState
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.quarantine import ScannerStatus, SharedStudies, describe_scanner

if TYPE_CHECKING:  # these modules import torch
    from p2pftl.scanner.simulator.device import SimulatedScanner
    from p2pftl.scanner.synthetic.study_stream import AvailableStudies, StudyArchive

HEALTH_FIELDS = ("calibration", "noise", "uniformity", "tube", "data_freshness")


class SimulatedScannerLink:
    """Simulates the scanner and the arriving studies of one twin.

    Args:
        device: the simulated scanner, None without one
        archive: the twin's studies, None for a fixed data set
        quarantine: whether to leave out studies acquired in quarantine, and withhold updates
    """

    def __init__(
        self,
        name: str,
        device: SimulatedScanner | None = None,
        archive: StudyArchive | None = None,
        *,
        quarantine: bool = True,
    ) -> None:
        self.name = name
        self.device = device
        self.archive = archive
        self.quarantine = quarantine
        self.t = -math.inf
        self.logged_entries = 0  # entries of the device's log that are reported already
        self.last_status: tuple[str, float, str] | None = None  # see `LinkState`
        # Reported quarantine windows in virtual seconds, by their start in the device's log:
        self.quarantine_windows: dict[float, QuarantineWindow] = {}
        self._shared = SharedStudies[float]()  # by their times of acquisition
        self._current_data = CurrentData()

    # ------------------------------------------------------------------ interface for the twin

    def advance(self, t: float) -> list[Event]:
        """Simulate all device days and arriving studies up to virtual time `t`.

        Returns:
            The events to report, all with time `t`.
        """
        events = self._simulate_until(t)
        events += self._report_status(t)
        self._update_shared_studies()
        log = self.device.log.entries if self.device else []
        entries = tuple(
            _convert_lists_to_tuples(json.loads(entry.to_json_line()))
            for entry in log[self.logged_entries :]
        )
        self.logged_entries = len(log)
        return [DeviceLogged(t=t, twin=self.name, entries=entries), *events] if entries else events

    @property
    def scanner(self) -> ScannerStatus:
        """The present status of the scanner."""
        return describe_scanner(self.device.log.state) if self.device else ScannerStatus()

    @property
    def device_status(self) -> DeviceStatus:
        """The scanner status that the twin shares with its peers."""
        return self.scanner.device_status

    @property
    def withholding_reason(self) -> str:
        """The reason to withhold this round's update, or "" if the update may be sent."""
        return self.scanner.withholding_reason if self.quarantine else ""

    def current_data(self) -> CurrentData:
        """Return the studies to train on; the same object as before if nothing changed."""
        studies = self._select_studies() if self.archive else None
        version = studies.version if studies else 0
        cohorts = studies.cohorts if studies else {}
        known = self._current_data
        data = CurrentData(version, cohorts, retracts=self._shared.retracts)
        if data != known or (studies and not known.cohorts):
            acquired = self.archive.count_acquired_images() if self.archive else 0
            self._current_data = replace(data, acquired_images=acquired)
        return self._current_data

    def save_state(self) -> LinkState:
        """Return the simulation's progress for a checkpoint."""
        return LinkState(
            t=self.t,
            last_status=self.last_status,
            log_hash=self.device.log.head_hash if self.device else "",
            arrived=self.archive.arrival_count if self.archive else 0,
            shared=tuple(sorted(self._shared.keys)),
            retracts=self._shared.retracts,
        )

    def restore_state(self, saved_state: LinkState) -> None:
        """Repeat the simulation up to the time of a saved state, and load that state.

        Raises:
            CheckpointError: E502 if the repeated simulation gives another result
        """
        self._simulate_until(saved_state.t)
        head = self.device.log.head_hash if self.device else ""
        arrived = self.archive.arrival_count if self.archive else 0
        had_started = saved_state.t > -math.inf
        if had_started and (head, arrived) != (saved_state.log_hash, saved_state.arrived):
            raise CheckpointError(
                codes.DAMAGED_STATE,
                f"the simulated device of {self.name} does not match its saved state",
                fix="run the scenario again",
            )
        self.logged_entries = len(self.device.log) if self.device and had_started else 0
        self.last_status = saved_state.last_status
        self._shared = SharedStudies(frozenset(saved_state.shared), saved_state.retracts)

    # ------------------------------------------------------------------ days and arriving studies

    @property
    def _next_day_start(self) -> float:
        """The start of the next simulated day in virtual seconds, or infinity without a scanner."""
        if self.device is None:
            return math.inf
        return (self.device.day - self.device.config.history) * self.device.config.day_s

    @property
    def _next_arrival(self) -> float:
        return self.archive.next_arrival if self.archive else math.inf

    def _simulate_until(self, t: float) -> list[Event]:
        self.t = max(self.t, t)
        events: list[Event] = []
        new_images = 0
        while min(self._next_day_start, self._next_arrival) <= t:
            if self._next_day_start <= self._next_arrival:
                events += self._simulate_day(t)
            else:
                new_images += self._acquire_study(self._next_arrival)
        if self.device and t >= 0:
            self.device.advance(t)
        if new_images:
            held = self._select_studies().training_images
            events.append(StudiesArrived(t=t, twin=self.name, images=new_images, held=held))
        return events

    def _simulate_day(self, t: float) -> list[Event]:
        """Simulate one device day; days before the start of the run give no events."""
        assert self.device is not None
        start = self._next_day_start
        self.device.advance(start)
        return [*self._report_quarantine(t), *self._report_status(t)] if start >= 0 else []

    def _acquire_study(self, at: float) -> int:
        """Acquire the study due at `at` and return its number of images.

        The study is lost if the scanner is out of service.
        """
        assert self.archive is not None
        if self.device is None:
            return self.archive.acquire_study().images
        device = self.device
        device.advance(at)
        return self.archive.acquire_study(
            device.truth.scanner,
            device.condition,
            scanner_works=device.scans_patients,
        ).images

    def _report_quarantine(self, t: float) -> Iterator[Event]:
        """Yield an event when a scanner's quarantine starts or ends, counting excluded images.

        Windows that closed before the start of the run are not reported.
        """
        assert self.device is not None
        if not self.quarantine:
            return
        for window in self.device.log.state.quarantine:
            since = window["since"]
            until = window["until"]
            reported = self.quarantine_windows.get(since)
            if reported is None:
                if until is not None and until <= 0:
                    continue
                left_out = self._count_left_out()
                reported = {"since": since, "until": None, "reason": window["reason"]}
                self.quarantine_windows[since] = reported
                images = max(0, self._count_left_out() - left_out)
                yield StudiesWithdrawn(t=t, twin=self.name, images=images, **reported)
            if until is not None and reported["until"] is None:
                reported = {**reported, "until": until}
                self.quarantine_windows[since] = reported
                yield StudiesWithdrawn(t=t, twin=self.name, images=0, **reported)

    def _report_status(self, t: float) -> Iterator[Event]:
        """Report lifecycle, quality and QA status if one of them changed since the last report."""
        if self.device is None:
            return
        state = self.device.log.state
        lifecycle = state.lifecycle
        quality = self.scanner.quality
        qa_status = state.get("qa.status", "stale")
        status = (lifecycle, quality, qa_status)
        if status != self.last_status:
            self.last_status = status
            health = {name: state.get(f"health.{name}") for name in HEALTH_FIELDS}
            yield DeviceChanged(
                t=t,
                twin=self.name,
                lifecycle=lifecycle,
                quality=quality,
                status=qa_status,
                reason=self._reason(),
                health=health,
            )

    def _reason(self) -> str:
        assert self.device is not None
        state = self.device.log.state
        reason = str(state.get("lifecycle.reason", "installed"))
        if self.scanner.quality > 0:
            reason = str(state.get("qa.reason", "")) or reason
        return reason

    # ------------------------------------------------------------------ studies

    def _select_studies(self) -> AvailableStudies:
        assert self.archive is not None
        return self.archive.select_studies(self._in_quarantine)

    def _count_left_out(self) -> int:
        return self._select_studies().quarantined_images if self.archive else 0

    def _in_quarantine(self, at: float) -> bool:
        windows = tuple((one["since"], one["until"]) for one in self.quarantine_windows.values())
        return bool(windows) and ScannerStatus(quarantines=windows).was_quarantined(at)

    def _update_shared_studies(self) -> None:
        if self.archive is None or self.device is None:
            return
        selected = self.archive.selected_times
        # A study that a newer one has replaced is still valid.
        usable = {at for at in self._shared.keys | selected if not self._in_quarantine(at)}
        is_withheld = bool(self.withholding_reason)
        self._shared.update(usable, is_withheld=is_withheld)
        if not is_withheld:
            self._shared.keys &= selected


def _convert_lists_to_tuples(value: object) -> Any:
    """Recursively convert lists to tuples, to match the form of deserialised events."""
    if isinstance(value, dict):
        return {key: _convert_lists_to_tuples(item) for key, item in value.items()}
    if isinstance(value, list):
        return tuple(_convert_lists_to_tuples(item) for item in value)
    return value

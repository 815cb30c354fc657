"""Decide how the state of a scanner, simulated or real, limits what its twin uses and shares.

1. Studies that were acquired in a quarantine are left out (`ScannerStatus.was_quarantined`).
2. The twin withholds its updates while the scanner is not trusted (`withholding_reason`).
3. Meanwhile its earlier statistics stay valid, unless they hold a study that it may no longer use.
   The twin then retracts them (`SharedStudies`), except from a noisy or masked sum.
"""

from collections.abc import Set
from dataclasses import dataclass

from p2pftl.scanner.qa.health import build_shared_status
from p2pftl.scanner.state.device_state import DeviceState
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.transport.messages import MAX_FINGERPRINT_VALUE

OUT_OF_SERVICE = ("quarantined", "maintenance", "verifying", "offline", "retired")


@dataclass(frozen=True)
class ScannerStatus:
    """The scanner state that affects training and the warnings on PACS results.

    Attributes:
        lifecycle: see `scanner.qa.lifecycle`; "unknown" before its first object
        quality: weight of the twin's updates, 0 to 1
        qa: verdict on its last phantom: pass, warn, fail or stale; "" before the first
        reason: why it is in this lifecycle state
        fingerprint: see `DeviceStatus`
        quarantines: start and end (None while it lasts) by the scanner's clock, s
    """

    lifecycle: str = "unknown"
    quality: float = 1.0
    qa: str = ""
    reason: str = ""
    fingerprint: tuple[float, ...] = ()
    kernel_group: str = "unknown"
    quarantines: tuple[tuple[float, float | None], ...] = ()

    @property
    def is_out_of_service(self) -> bool:
        """Whether the scanner is quarantined, under repair or verification, offline or retired."""
        return self.lifecycle in OUT_OF_SERVICE

    @property
    def withholding_reason(self) -> str:
        """The reason to withhold the twin's updates, or "" if they may be sent."""
        is_trusted = self.quality > 0 and not self.is_out_of_service
        return "" if is_trusted else f"{self.lifecycle}: {self.reason}"

    @property
    def device_status(self) -> DeviceStatus:
        """The part of the status that the twin shares with its peers."""
        # Peers treat a message header as forged if these numbers are not floats.
        fingerprint = tuple(map(float, self.fingerprint))
        return DeviceStatus(fingerprint, float(self.quality), self.lifecycle, self.kernel_group)

    def was_quarantined(self, acquired: float) -> bool:
        """Return whether the scanner was in quarantine at the given acquisition time."""
        return any(
            since <= acquired and (until is None or acquired < until)
            for since, until in self.quarantines
        )


def describe_scanner(state: DeviceState) -> ScannerStatus:
    """Summarise a scanner's status. A scanner with no phantom scan yet is trusted."""
    shared = build_shared_status(state)
    verdict = state.get("qa.status", "")
    quality = shared["q"]
    if state.lifecycle == "commissioning":
        quality = 0.5 if verdict else 1.0  # only a warning leaves it in this state
    # Peers treat out-of-range values as an attack, and headers or pixels could produce them.
    fingerprint = tuple(map(float, shared["fingerprint"] or ()))
    is_sendable = all(abs(number) <= MAX_FINGERPRINT_VALUE for number in fingerprint)
    return ScannerStatus(
        lifecycle=state.lifecycle,
        quality=float(quality),
        qa=verdict,
        reason=state.get("lifecycle.reason", ""),
        fingerprint=fingerprint if is_sendable else (),
        kernel_group=shared["kernel_group"],
        quarantines=tuple((window["since"], window["until"]) for window in state.quarantine),
    )


@dataclass
class SharedStudies[Key]:
    """The studies of a twin that its peers may have learnt from.

    Attributes:
        keys: a value that identifies each study
        retracts: see `CurrentData`. It stays set until the twin sends updates again.
    """

    keys: frozenset[Key] = frozenset()
    retracts: bool = False

    def has_lost_any(self, usable: Set[Key]) -> bool:
        """Return whether a shared study is no longer among the usable ones."""
        return not self.keys <= usable

    def update(self, usable: Set[Key], *, is_withheld: bool) -> None:
        """Count the usable studies as shared, or decide whether a withholding twin retracts."""
        self.retracts = is_withheld and (self.retracts or self.has_lost_any(usable))
        if not is_withheld:
            self.keys |= usable

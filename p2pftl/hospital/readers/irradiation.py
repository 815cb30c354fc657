"""Irradiation events (exposures), from dose reports or estimated from image headers.

An image header does not say how long the beam was on. The estimate is a lower bound, since slices
that were not sent and the run-up of a helix are unknown.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from p2pftl.hospital.readers.headers import AcquisitionParameters

MAX_BEAM_ON_S = 300.0  # a longer estimate is discarded as implausible
MAX_BEAM_ON_GAP_S = 0.5  # series closer in time than this come from the same exposure

ScanMode = Literal["spiral", "sequenced", "constant angle", "stationary", "free"]


@dataclass(frozen=True)
class TubeLoad:
    """Load of one X-ray source during an exposure: kV, mA, seconds per rotation."""

    kvp: float | None
    ma: float | None
    rotation_s: float | None = None


@dataclass(frozen=True)
class IrradiationEvent:
    """One irradiation event (X-ray exposure). Unknown values are None.

    Attributes:
        key: keyed hash that identifies the event
        study: keyed hash of the study UID
        t: start time, POSIX seconds
        source: rdsr (from a dose report) or header (estimated)
        loads: one for each X-ray source
        ctdi: CTDIvol, mGy
        dlp: dose length product, mGy cm
        ssde: size specific dose estimate, mGy
        ctdi_phantom: phantom that CTDIvol refers to, head or body
        protocol: name of the protocol without patient data, "" if unknown
        region: scanned body region, "" if unknown
    """

    key: str
    study: str
    t: float | None
    source: Literal["rdsr", "header"]
    seconds: float | None
    loads: tuple[TubeLoad, ...]
    mode: ScanMode | None = None
    length_mm: float | None = None
    collimation_mm: float | None = None
    pitch: float | None = None
    ctdi: float | None = None
    dlp: float | None = None
    ssde: float | None = None
    ctdi_phantom: str | None = None
    protocol: str = ""
    region: str = ""

    @property
    def content_key(self) -> str:
        """A sort key that excludes hashed UIDs, so the order is independent of the secret."""
        return repr(replace(self, key="", study=""))

    @property
    def first_tube_load(self) -> tuple[float, float, float] | None:
        """The (kV, mA, seconds) of the first X-ray source, or None if a value is missing.

        The first source runs in every scan mode.
        """
        first = self.loads[0] if self.loads else TubeLoad(None, None)
        if first.kvp is None or first.ma is None or self.seconds is None:
            return None
        return first.kvp, first.ma, self.seconds


@dataclass(frozen=True)
class SeriesSummary:
    """A summary of the image headers of one series. Unknown values are None.

    Attributes:
        series: keyed hash of the series UID
        study: keyed hash of the study UID
        events: keyed hashes of its irradiation event UIDs
        original: whether all images are original, not reformatted
        speed: table speed, mm/s
        t0: time of the first image, POSIX seconds
        t1: time of the last image, POSIX seconds
        z0: lowest slice position, mm
        z1: highest slice position, mm
        sums: key of `AVERAGED_PARAMETERS` -> sum over the images that have it
        counts: key of `AVERAGED_PARAMETERS` -> number of images that have it
        ctdi_phantom: phantom that CTDIvol refers to, head or body
        protocol: name of the protocol without patient data, "" if unknown
        region: scanned body region, "" if unknown
        phantom: whether the series shows a phantom
    """

    series: str
    study: str
    events: list[str]
    original: bool
    helical: bool | None
    kvp: float | None
    kernel: str
    slice_mm: float | None
    rotation_s: float | None
    speed: float | None
    collimation_mm: float | None
    pitch: float | None
    images: int
    t0: float | None
    t1: float | None
    z0: float | None
    z1: float | None
    sums: dict[str, float]
    counts: dict[str, int]
    ctdi_phantom: str | None
    protocol: str
    region: str
    phantom: bool

    @classmethod
    def from_image(cls, image: AcquisitionParameters) -> SeriesSummary:
        """Create a series summary from a single image."""
        sums = {
            name: value
            for name, path in AVERAGED_PARAMETERS.items()
            if (value := image.get(path)) is not None
        }
        return cls(
            image.series,
            image.study,
            [image.event] if image.event else [],
            image.original,
            image.helical,
            image.get("config.kvp"),
            image.get("config.kernel") or "",
            image.get("config.slice_mm"),
            image.get("config.rotation_s"),
            image.get("config.table_speed"),
            image.get("config.collimation_mm"),
            image.get("config.pitch"),
            1,
            image.t,
            image.t,
            image.z,
            image.z,
            sums,
            dict.fromkeys(sums, 1),
            image.get("config.ctdi_phantom"),
            image.protocol,
            image.region,
            image.phantom,
        )

    def add_image(self, image: AcquisitionParameters) -> SeriesSummary:
        """Return a new summary that also includes `image`."""
        new = SeriesSummary.from_image(image)
        names = {*self.sums, *new.sums}
        # If the images disagree, take the maximum, so that the order of arrival does not matter.
        common = {
            name: max(known)
            for name in _COMMON_FIELDS
            if (known := {getattr(self, name), getattr(new, name)} - {None})
        }
        return replace(
            self,
            **common,
            images=self.images + 1,
            original=self.original and new.original,
            events=sorted({*self.events, *new.events}),
            t0=_find_minimum(self.t0, new.t0),
            t1=_find_maximum(self.t1, new.t1),
            z0=_find_minimum(self.z0, new.z0),
            z1=_find_maximum(self.z1, new.z1),
            sums={name: self.sums.get(name, 0.0) + new.sums.get(name, 0.0) for name in names},
            counts={name: self.counts.get(name, 0) + new.counts.get(name, 0) for name in names},
        )

    def mean_parameter(self, name: str) -> float | None:
        """Return the mean of a parameter over the images that have it, None if no image has it."""
        # rounded, so that the order of arrival does not matter
        return round(self.sums[name] / self.counts[name], 6) if self.counts.get(name) else None

    def averages(self) -> dict[str, float | None]:
        """Return the mean of each of `AVERAGED_PARAMETERS`, keyed by its state path."""
        return {path: self.mean_parameter(name) for name, path in AVERAGED_PARAMETERS.items()}

    @property
    def content_key(self) -> str:
        """A sort key that excludes hashed UIDs, so the order is independent of the secret."""
        common = [getattr(self, name) for name in _COMMON_FIELDS]
        return repr([common, self.images, self.t1, self.z0, self.z1, self.averages()])

    @property
    def length_mm(self) -> float | None:
        """Scan length from the first edge to the last, mm."""
        if self.z0 is None or self.z1 is None or self.slice_mm is None:
            return None
        return self.z1 - self.z0 + self.slice_mm

    @property
    def exposure_seconds(self) -> float | None:
        """Estimated duration of the exposure, s.

        It is the length divided by the table speed for a spiral scan, and the number of rotations
        times their duration for an axial scan. Without these values it is the time between the
        slices.
        """
        length = self.length_mm
        seconds = None
        if length is not None and self.helical is not False and self.speed:
            seconds = length / self.speed
        elif (
            length is not None and self.helical is False and self.collimation_mm and self.rotation_s
        ):
            seconds = math.ceil(length / self.collimation_mm - 1e-6) * self.rotation_s
        elif self.images > 1 and self.t0 is not None and self.t1 is not None and self.t1 > self.t0:
            seconds = (self.t1 - self.t0) * self.images / (self.images - 1)
        return seconds if seconds is not None and seconds <= MAX_BEAM_ON_S else None


_COMMON_FIELDS = (
    *("kernel", "slice_mm", "kvp", "helical", "rotation_s", "speed", "collimation_mm", "pitch"),
    *("ctdi_phantom", "protocol", "region", "phantom"),
)
# parameters that vary between the images of a series -> path in the device state
AVERAGED_PARAMETERS = {
    "ma": "config.ma",
    "mas": "config.mas",
    "mas_effective": "config.mas_effective",
    "ctdi": "config.ctdi_mGy",
}


def estimate_irradiations(series_summaries: Iterable[SeriesSummary]) -> list[IrradiationEvent]:
    """Estimate the exposures of one scanner from its series, in order of time.

    Several reconstructions of one scan give one exposure; reformatted series are ignored.
    """
    groups: list[list[SeriesSummary]] = []
    original = [summary for summary in series_summaries if summary.original]
    original.sort(key=lambda s: (s.t0 is None, s.t0 or 0.0, s.z0 or 0.0, s.content_key))
    for summary in original:
        for group in groups:
            if any(is_same_irradiation(summary, member) for member in group):
                group.append(summary)
                break
        else:
            groups.append([summary])
    return [_merge_series(group) for group in groups]


def is_same_irradiation(a: SeriesSummary, b: SeriesSummary) -> bool:
    """Return whether two series of one scanner come from the same exposure.

    The irradiation event UIDs decide if both series have them. Otherwise the acquisition times must
    overlap. Without times, the series must belong to one study and cover the same range.
    """
    if a.events and b.events:
        return not set(a.events).isdisjoint(b.events)
    if a.t0 is not None and b.t0 is not None and a.t1 is not None and b.t1 is not None:
        return a.t0 <= b.t1 + MAX_BEAM_ON_GAP_S and b.t0 <= a.t1 + MAX_BEAM_ON_GAP_S
    if a.study != b.study or a.z0 is None or b.z0 is None or a.z1 is None or b.z1 is None:
        return False
    tolerance = max(a.slice_mm or 1.0, b.slice_mm or 1.0)
    return abs(a.z0 - b.z0) <= tolerance and abs(a.z1 - b.z1) <= tolerance


def _merge_series(group: Sequence[SeriesSummary]) -> IrradiationEvent:
    longest = max(group, key=lambda s: (s.length_mm or 0.0, s.exposure_seconds or 0.0, s.images))
    ctdi = longest.mean_parameter("ctdi")
    length = longest.length_mm
    mode: ScanMode | None = None
    if longest.helical is not None:
        mode = "spiral" if longest.helical else "sequenced"
    return IrradiationEvent(
        key=longest.series,
        study=longest.study,
        t=_find_minimum(*(s.t0 for s in group)),
        source="header",
        seconds=next(
            (s.exposure_seconds for s in (longest, *group) if s.exposure_seconds is not None), None
        ),
        loads=(TubeLoad(longest.kvp, longest.mean_parameter("ma"), longest.rotation_s),),
        mode=mode,
        length_mm=length,
        collimation_mm=longest.collimation_mm,
        pitch=longest.pitch,
        ctdi=ctdi,
        dlp=ctdi * length / 10 if ctdi is not None and length is not None else None,
        ctdi_phantom=longest.ctdi_phantom,
        protocol=longest.protocol,
        region=longest.region,
    )


def _find_minimum(*values: float | None) -> float | None:
    return min((value for value in values if value is not None), default=None)


def _find_maximum(*values: float | None) -> float | None:
    return max((value for value in values if value is not None), default=None)

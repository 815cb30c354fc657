"""Site-specific QA limits: for all scanners, for one scanner, or for one protocol."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from p2pftl.scanner.qa.verdicts import QaPolicy

WATER = "water"
HuRanges = Mapping[str, tuple[float, float]]


@dataclass(frozen=True)
class QaProtocol:
    """The settings that make phantom scans comparable. Unknown settings are None.

    Attributes:
        kernel: reconstruction kernel, the vendor's name
        kernel_group: soft, standard, lung, bone or unknown
        phantom: `WATER`, or the name of a module such as "CatPhan CTP404"
        diameter_cm: size of a water phantom, on which its noise depends; None for a module
    """

    kvp: float | None
    kernel: str | None
    kernel_group: str | None
    slice_mm: float | None
    phantom: str = WATER
    diameter_cm: int | None = None

    @property
    def label(self) -> str:
        """Name of the protocol's chart, such as "80 kV, STANDARD, 5 mm, water 22 cm"."""
        parts = (
            "unknown kV" if self.kvp is None else f"{self.kvp:.0f} kV",
            self.kernel or "unknown kernel",
            "unknown slice" if self.slice_mm is None else f"{round(self.slice_mm, 2):g} mm",
            f"{self.phantom} {self.diameter_cm} cm" if self.diameter_cm else self.phantom,
        )
        return ", ".join(parts)


@dataclass(frozen=True)
class LimitRule:
    """QA limits that override the defaults for matching scanners and protocols.

    A selector that is None matches every scanner or protocol.

    Attributes:
        scanner: name of a twin, a model or a vendor
        kvp: tube voltage, kV
        kernel: name or group of a kernel
        slice_mm: slice thickness, mm
        limits: field of `QaLimits` -> value
        charts: field of `ChartPolicy` -> value
        inserts: material -> lowest and highest value, HU
    """

    scanner: str | None = None
    kvp: float | None = None
    kernel: str | None = None
    slice_mm: float | None = None
    limits: Mapping[str, Any] = field(default_factory=dict)
    charts: Mapping[str, Any] = field(default_factory=dict)
    inserts: HuRanges = field(default_factory=dict)

    def matches(self, names: Collection[str | None], protocol: QaProtocol | None) -> bool:
        """Return whether this rule applies to the given scanner and scan protocol."""
        protocol = protocol or QaProtocol(None, None, None, None)
        return (
            _is_among(self.scanner, names)
            and _is_among(self.kernel, (protocol.kernel, protocol.kernel_group))
            and _is_near(self.kvp, protocol.kvp, 0.5)
            and _is_near(self.slice_mm, protocol.slice_mm, 0.01)
        )


@dataclass(frozen=True)
class SitePolicy(QaPolicy):
    """QA policy with site-specific limits.

    Attributes:
        rules: overrides of the defaults. If several matching rules set a value, the last one wins.
    """

    rules: tuple[LimitRule, ...] = ()


def find_rules(
    policy: QaPolicy, names: Collection[str | None], protocol: QaProtocol | None = None
) -> list[LimitRule]:
    """Return the site's QA rules that apply to a scanner and scan protocol.

    `names` are the scanner's twin, model and vendor names.
    """
    rules = policy.rules if isinstance(policy, SitePolicy) else ()
    return [rule for rule in rules if rule.matches(names, protocol)]


def apply_rules(policy: QaPolicy, rules: Collection[LimitRule]) -> QaPolicy:
    """Return a copy of a QA policy with its settings overridden by the given rules."""
    limits = policy.limits
    charts = policy.charts
    for rule in rules:
        limits = replace(limits, **rule.limits)
        charts = replace(charts, **rule.charts)
    return QaPolicy(limits, charts, policy.repeats)


def _is_among(wanted: str | None, names: Collection[str | None]) -> bool:
    return wanted is None or wanted.casefold() in {name.casefold() for name in names if name}


def _is_near(wanted: float | None, value: float | None, tolerance: float) -> bool:
    return wanted is None or (value is not None and abs(value - wanted) <= tolerance)

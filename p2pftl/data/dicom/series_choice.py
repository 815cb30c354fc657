"""Select among the DICOM series of a study (key `series` of a data source)."""

import math
import operator
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.kernels import is_same_kernel
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.findings import SkipReason
from p2pftl.data.slice_geometry import find_plane

Phase = Literal["native", "contrast", "arterial", "venous", "delayed"]
Series = Sequence[SliceHeader]

_CONDITION = re.compile(r"\s*(<=|>=|<|>|=|)\s*(\d+(?:\.\d+)?)\s*(?:mm)?\s*")
_COMPARISONS: dict[str, Callable[[float, float], bool]] = {
    "<=": operator.le,
    ">=": operator.ge,
    "<": operator.lt,
    ">": operator.gt,
    "=": lambda a, b: abs(a - b) < 0.01,
}
# Words in SeriesDescription, in English, German and French. Classic CT images do not record the
# contrast phase in a DICOM element. The first phase that matches is used, so "late arterial" is
# arterial.
_PHASE_WORDS: dict[Phase, str] = {
    "native": r"nativ\w*|plain|unenhanced|(non|pre|without|w ?o|no) ?(iv )?(contrast|con|enhanced)"
    r"|(ohne|o) (km|kontrast\w*)|sans (iv|injection|contraste)",
    "arterial": r"art|arteri[ae]l\w*",
    "venous": r"ven|veno\w*|veineu\w*|portal\w*|pv|pvp",
    "delayed": r"delay\w*|late|equilibrium|excret\w*|spae?t(e|phase)?|tardi(f|ve)",
    "contrast": r"contraste?|enhanced|km|kontrastmittel|avec (iv|injection)|cta|ctpa|angio\w*",
}


@dataclass(frozen=True)
class SeriesChoice:
    """Filter for DICOM series. A series must meet all conditions that are given.

    Attributes:
        kernel: group (soft, standard, lung, bone) or name (B40f) of the reconstruction kernel, or a
            list of groups and names
        thickness: slice thickness in mm: a number, or conditions such as "<=3" or ">=1, <3"
        phase: contrast phase: native, contrast (any phase with contrast agent), arterial, venous or
            delayed. The phase is guessed from SeriesDescription.
        plane: image plane: axial, coronal or sagittal
        description: regular expression to search for in SeriesDescription, ignoring case
        body_part: value of BodyPartExamined, such as CHEST, or a list of values, ignoring case.
            Include "" in the list to also accept series without a body part.
        pick: which matching series of each study to use: `all`, the `thinnest` or the `best`.
            `best` prefers axial series, then original over derived series. It then takes the
            thinnest slices among the series that cover at least 90 % of the longest series.
    """

    kernel: str | tuple[str, ...] | None = None
    thickness: float | str | None = None
    phase: Phase | None = None
    plane: Literal["axial", "coronal", "sagittal"] | None = None
    description: str | None = None
    body_part: str | tuple[str, ...] | None = None
    pick: Literal["all", "thinnest", "best"] = "all"

    def __post_init__(self) -> None:
        if not all(map(_CONDITION.fullmatch, self._thickness_conditions())):
            problem = "series.thickness is neither a number nor a condition"
            raise DataError(codes.SERIES_SELECTION, problem, fix='write 1.25, "<=3" or ">=1, <3"')
        try:
            re.compile(self.description or "")
        except re.error:
            problem = "series.description is not a valid regular expression"
            raise DataError(
                codes.SERIES_SELECTION, problem, fix=r"put \ before ( ) [ ] + * ?"
            ) from None

    def find_exclusion_reasons(self, candidates: Sequence[Series]) -> list[SkipReason | None]:
        """Return the reason for excluding each series, or None for a series that is used."""
        candidates = [_put_typical_first(series) for series in candidates]
        verdicts = [self._check_conditions(series[0]) for series in candidates]
        # Unless `pick` is "all", keep only one of the matching series of each study.
        studies: dict[tuple[str, str], list[int]] = defaultdict(list)
        for number, (first, *_) in enumerate(candidates):
            if self.pick != "all" and verdicts[number] is None:
                studies[first.patient, first.study].append(number)
        for numbers in studies.values():
            winner = self._pick_one([candidates[number] for number in numbers])
            for number in numbers[:winner] + numbers[winner + 1 :]:
                verdicts[number] = SkipReason(
                    codes.SERIES_SELECTION, f"left out: not the {self.pick} series of their study"
                )
        return verdicts

    def excludes_by_description(self, description: str, body_part: str) -> bool:
        """Return whether the description or body part alone excludes a series.

        Pass "" for an unknown value.
        """
        phase = _read_phase(description)
        return bool(
            (description and not self._takes_description(description))
            or (body_part and not self._takes_body_part(body_part))
            or (phase and not self._takes_phase(phase))
        )

    def explain_guessed_phase(self, header: SliceHeader) -> list[SkipReason]:
        """Return a warning that the contrast phase was guessed, if the filter uses the phase."""
        if self.phase is None:
            return []
        has_words = _read_phase(header.description)
        basis = "words in their description" if has_words else "ContrastBolusAgent alone"
        guess = f"are treated as phase {self.phase}, guessed from {basis}"
        return [SkipReason(codes.SERIES_SELECTION, guess)]

    def _check_conditions(self, header: SliceHeader) -> SkipReason | None:
        """Return the first filter condition that a slice fails, or None if it meets all."""
        kernels = (self.kernel,) if isinstance(self.kernel, str) else self.kernel or ()
        names = (header.kernel, header.kernel_group, header.kernel_text)
        phase = _read_phase(header.description) or ("contrast" if header.contrast else "native")
        plane = find_plane(header.orientation)
        if kernels and not any(is_same_kernel(own, name) for own in kernels for name in names):
            found = f"kernel {header.kernel} ({header.kernel_group})"
            if header.kernel_group == "unknown":
                found = "kernel missing or not known; declare it in data.kernels"
        elif not all(_meets(header.thickness, text) for text in self._thickness_conditions()):
            found = f"thickness {header.thickness:g} mm" if header.thickness else "no thickness"
        elif not self._takes_phase(phase):
            found = f"phase {phase} (a guess)"
        elif self.plane not in (None, plane):
            found = f"plane {plane or 'unknown'}"
        elif not self._takes_description(header.description):
            found = "another description"
        elif not self._takes_body_part(header.body_part):
            found = "another body part" if header.body_part else "no body part"
        else:
            return None
        return SkipReason(codes.SERIES_SELECTION, f"left out by data.series: {found}")

    def _takes_phase(self, phase: Phase) -> bool:
        return self.phase in (None, phase, None if phase == "native" else "contrast")

    def _takes_description(self, description: str) -> bool:
        return bool(re.search(self.description or "", description, re.IGNORECASE))

    def _takes_body_part(self, body_part: str) -> bool:
        parts = (self.body_part,) if isinstance(self.body_part, str) else self.body_part
        return not parts or body_part.casefold() in map(str.casefold, parts)

    def _thickness_conditions(self) -> list[str]:
        return [] if self.thickness is None else str(self.thickness).split(",")

    def _pick_one(self, candidates: Sequence[Series]) -> int:
        """Return the index of the preferred series of a study, independent of file order."""
        # False sorts first, so axial and original series have the lowest rank.
        kinds = [(find_plane(s[0].orientation) != "axial", s[0].derived) for s in candidates]
        lengths = [_measure_length(series) for series in candidates]
        longest = max(mm for mm, kind in zip(lengths, kinds, strict=True) if kind == min(kinds))

        def rank_series(number: int) -> tuple[object, ...]:
            first = candidates[number][0]
            quality = kinds[number], lengths[number] < 0.9 * longest
            thickness = first.thickness or math.inf
            tie_breakers = -len(candidates[number]), first.series
            if self.pick == "best":
                return quality, thickness, *tie_breakers
            return thickness, quality, *tie_breakers

        return min(range(len(candidates)), key=rank_series)


def _put_typical_first(series: Series) -> Series:
    """Reorder a series so that a typical slice comes first and can represent the series.

    A reformatted series can begin with an atypical overview image.
    """
    kinds = [(find_plane(h.orientation), h.kernel, h.thickness or 0, h.derived) for h in series]
    counts = Counter(kinds)
    order = sorted(range(len(series)), key=lambda k: (-counts[kinds[k]], kinds[k]))
    return [series[k] for k in order]


def _meets(thickness: float | None, condition: str) -> bool:
    match = _CONDITION.fullmatch(condition)
    assert match
    compare = _COMPARISONS[match[1] or "="]
    return thickness is not None and compare(round(thickness, 3), float(match[2]))


def _read_phase(description: str) -> Phase | None:
    plain = re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFKD", description))
    text = re.sub(r"[\W_]+", " ", plain.lower())
    # "With and without contrast" describes the whole exam, not this series.
    text = re.sub(r"\b(w|with) (and )?(w ?o|without) \w+", "", text)
    phases = (phase for phase, words in _PHASE_WORDS.items() if re.search(rf"\b({words})\b", text))
    return next(phases, None)


def _measure_length(series: Series) -> float:
    """Return the length in mm that a series covers."""
    positions = [header.position or 0.0 for header in series]
    return max(positions) - min(positions) + (series[0].thickness or 0.0)

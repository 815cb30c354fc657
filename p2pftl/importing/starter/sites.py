"""Give a starter scenario one twin for each site or scanner of the data."""

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Sample
from p2pftl.data.split import ByScanner, BySite, group_by_patient
from p2pftl.importing.imported_data import ImportedData
from p2pftl.topology.graph import CLOUD

MIN_SITE_CASES = 4  # two to train on, one to validate on, and one to test on
PATIENTS_PER_TWIN = 8
MIN_TWINS = 2
MAX_TWINS = 4
_NAME_LENGTH = 56  # leaves room for a number


@dataclass(frozen=True)
class SiteTwins:
    """The assignment of sites or scanners to twins in a starter scenario.

    Attributes:
        kind: "site" or "scanner", or "" if patients are assigned at random
        twins: the sites or scanners of each twin and left-out site, by its name
        note: a remark for the user, which never names a site or scanner
        left_out: the names in `twins` that have test patients but no training patients
    """

    kind: str = ""
    twins: Mapping[str, Sequence[str]] = field(default_factory=dict)
    note: str = ""
    left_out: tuple[str, ...] = ()

    @property
    def training_twins(self) -> list[str]:
        """The names of the twins in the topology."""
        return [name for name in self.twins if name not in self.left_out]

    def describe_split(self) -> object:
        """Return the value of `data.split`."""
        if all([name] == own for name, own in self.twins.items()):
            return self.kind or "iid"
        twins = {name: own if own[1:] else own[0] for name, own in self.twins.items()}
        return {"use": self.kind, "twins": twins}


def list_origins(data: ImportedData) -> list[Sample]:
    """Return the patient, site, scanner and split of each row."""
    rows = data.rows
    # Averaging fewer, larger twins learns boxes faster. The source of masks reads only the site.
    has_sites = len({row.get("site") for row in rows}) > 1
    by_scanner = data.use != "volumes" and not (data.boxes and has_sites)
    return [
        Sample(
            "",
            0,
            0,
            row.get("patient") or row.get("split_group") or row[data.id_column],
            row.get("scanner", "") if by_scanner else "",
            row.get("split", ""),
            site=row.get("site", ""),
        )
        for row in rows
    ]


def count_random_twins(patients: int) -> int:
    """Return the number of twins for patients who have no sites."""
    return max(MIN_TWINS, min(patients // PATIENTS_PER_TWIN, MAX_TWINS))


def choose_twins(samples: Sequence[Sample]) -> SiteTwins:
    """Choose one twin per scanner, or one per site if scanner twins would mix sites."""
    choices = [_make_twins(samples, kind) for kind in ("scanner", "site")]
    scanners, sites = choices
    owner = {scanner: twin for twin, own in scanners.twins.items() for scanner in own}
    mixes_sites = len({(owner.get(s.scanner), s.site) for s in samples}) > len(scanners.twins)
    if sites.twins and mixes_sites:
        return sites
    return next((choice for choice in choices if choice.twins or choice.note), SiteTwins())


def _make_twins(samples: Sequence[Sample], kind: str) -> SiteTwins:
    """Create a twin for each site or scanner that has enough training patients."""
    names = sorted({getattr(sample, kind) for sample in samples})
    at_random = "so patients are assigned to the twins at random"
    if not any(names):
        return SiteTwins()
    if not all(names):
        return SiteTwins(note=f"some lines of the table name no {kind}, {at_random}")
    split = BySite() if kind == "site" else ByScanner("scanner")
    patients = split.group_by_scanner(group_by_patient(samples)).values()
    sizes = Counter(name for name, own in patients if own[0].split in ("", "train"))
    twins: dict[str, list[str]] = {}
    for name in names:
        if sizes[name] >= MIN_SITE_CASES:
            twins[_name_twin(name, kind, twins)] = [name]
    enough = f"{MIN_SITE_CASES} patients to train on"
    if len(twins) < 2:
        return SiteTwins(note=f"fewer than two {kind}s have {enough}, {at_random}")
    notes = []
    test_only = sorted({name for name, own in patients if own[0].split == "test"} - sizes.keys())
    if small := [name for name in names if sizes[name] < MIN_SITE_CASES and name not in test_only]:
        count = format_count(len(small), kind)
        notes.append(f"{count} with fewer than {enough} must share a twin: see data.split")
        # Small sites form one twin if together they are large enough, or else join the smallest
        # twin. That twin is renamed, so that its results are not taken for those of one site.
        if sum(sizes[name] for name in small) >= MIN_SITE_CASES:
            twins[_name_twin("others", kind, twins)] = small
        else:
            smallest = min(twins, key=lambda twin: sizes[twins[twin][0]])
            shared = [*twins.pop(smallest), *small]
            twins[_name_twin(f"{smallest}-and-others", kind, twins)] = shared
    left_out = []
    for name in test_only:
        left_out.append(_name_twin(name, kind, twins))
        twins[left_out[-1]] = [name]
    if left_out:
        count = format_count(len(left_out), kind)
        notes.append(
            f"{count} without training images will be scored apart: see data.left_out_sites"
        )
    return SiteTwins(kind, twins, "; ".join(notes), tuple(left_out))


def _name_twin(text: str, kind: str, taken: Collection[str]) -> str:
    """Turn a site or scanner name into a valid twin name that is not yet taken."""
    letters = "".join(
        c for c in unicodedata.normalize("NFKD", text) if not unicodedata.combining(c)
    )
    stem = re.sub(r"[^A-Za-z0-9._-]+", "-", letters)[:_NAME_LENGTH].strip("._-") or kind
    used = {CLOUD, *map(str.casefold, taken)}
    names = (stem, *(f"{stem}-{number}" for number in range(2, len(used) + 2)))
    return next(name for name in names if name.casefold() not in used)

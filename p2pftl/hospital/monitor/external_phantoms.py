"""Measure phantom DICOM images supplied by a user and check them against the QA limits.

Phantoms are judged for each scanner and protocol, study by study in order of time. A study with
several images counts once, with the median of each value. A second study on the same day confirms
or clears an alarm. Messages name files by number, because a file name may contain a patient's name.
"""

import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.dicom_file import open_dicom_file
from p2pftl.data.files import list_files
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.hospital.monitor.phantom_reading import (
    group_phantom_slices,
    measure_phantom_slice,
)
from p2pftl.hospital.monitor.phantom_slices import MeasuredSlice
from p2pftl.hospital.monitor.phantoms import PhantomCheck, judge_studies, list_complete_studies
from p2pftl.hospital.qa.limits import WATER, LimitRule, QaProtocol, find_rules
from p2pftl.hospital.readers import headers
from p2pftl.hospital.readers.headers import NO_SITE_RULE, AcquisitionParameters, SitePhantomRule
from p2pftl.hospital.readers.hounsfield_image import measure_frames
from p2pftl.scanner.header_text import HashSalt, describe_model
from p2pftl.scanner.qa.verdicts import QaPolicy

Pixels = npt.NDArray[np.float32]
MeasureSlice = Callable[[Pixels, float, AcquisitionParameters], MeasuredSlice]


@dataclass(frozen=True)
class _Slice:
    """The measurements of one phantom slice, with the 1-based number of its file."""

    file_number: int
    acquisition: AcquisitionParameters
    values: MeasuredSlice


@dataclass(frozen=True)
class PhantomCheckReport:
    """Results for all phantom images.

    Attributes:
        checks: scanner and protocol as text -> results of its studies
        refused: error code -> the files that could not be used
        left_out: reason -> number of phantom images that were not judged
        rules: the site's limit rules that applied to at least one scan
    """

    checks: Mapping[str, Sequence[PhantomCheck]]
    refused: Mapping[str, Sequence[Path]] = field(repr=False)  # paths can name patients
    left_out: Mapping[str, int]
    rules: Sequence[LimitRule]


@dataclass(frozen=True)
class WaterScan:
    """The slices of one scan of a water phantom, each with its header."""

    protocol: QaProtocol
    slices: Sequence[MeasuredSlice]
    headers: Sequence[AcquisitionParameters]

    def compute_median(self, name: str) -> float:
        """Return the median of a field of `PhantomReading` over the slices."""
        return float(np.median([image["values"][name] for image in self.slices]))


def read_latest_water_scan(
    places: Sequence[Path],
    site: SitePhantomRule = NO_SITE_RULE,
    salt: HashSalt | None = None,
    measure: MeasureSlice = measure_phantom_slice,
) -> WaterScan:
    """Measure the phantom images in files and folders, and return the latest water phantom scan.

    Args:
        salt: key with which the scanner's identity is hashed, a random one by default
        measure: a function that returns at least the values of `measure_phantom_slice`

    Raises:
        DataError: E338 unless the water phantom scans are of exactly one scanner and protocol;
            others as `check_phantom_files`
    """
    images, _ = _measure_files(places, site, salt, measure)
    scans = []
    titles = set()
    scanners = _describe_scanners(images, [image.acquisition.device.key for image in images])
    studies: dict[tuple[str, str], list[MeasuredSlice]] = {}
    for image in images:
        header = image.acquisition
        values = {**image.values, "header": header}
        studies.setdefault((scanners[header.device.key], header.study), []).append(values)
    for (title, _), study in studies.items():
        for protocol, slices in group_phantom_slices(study)[0]:
            if protocol.phantom == WATER:
                scans.append(WaterScan(protocol, slices, [one["header"] for one in slices]))
                titles.add(f"{title}: {replace(protocol, diameter_cm=None).label}")
    if not scans:
        problem = "none of the images shows the uniform section of a water phantom"
        fix = "give a slice that contains only water"
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix=fix)
    if len(titles) > 1:
        problem = f"the images are of several scanners or protocols ({'; '.join(sorted(titles))})"
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix="give the files of one series")
    return max(scans, key=lambda scan: scan.slices[0]["t"] or 0.0)


def check_phantom_files(
    places: Sequence[Path],
    policy: QaPolicy | None = None,
    scanner: str = "",
    site: SitePhantomRule = NO_SITE_RULE,
) -> PhantomCheckReport:
    """Measure the phantom images in files and folders, and check them against the QA limits.

    Args:
        scanner: scanner name used to look up rules in `policy`, in addition to model and vendor

    Raises:
        DataError: E301 if no file shows a phantom, E338 if no phantom can be evaluated, E307 or
            E308 if a folder cannot be read. With a single file, the error of that file is raised.
    """
    now = 0.0  # the time of arrival has no meaning for files that are checked once
    with TemporaryDirectory() as folder, DicomIngest(Path(folder), site) as ingest:
        # `ingest_file` would skip unmarked phantoms, and put undated ones on the control charts.
        images, refused = _measure_files(places, site, ingest.store.salt)
        twins = [ingest.register_scanner(image.acquisition, now) for image in images]
        for twin, image in zip(twins, images, strict=True):
            ingest.store.save_reading(twin, image.acquisition.study, now, image.values)
        ingest.commit()
        studies = list_complete_studies(ingest, now)
    policy = policy or QaPolicy()
    checks: dict[str, list[PhantomCheck]] = {}
    left_out = Counter[str]()
    rules = []
    for twin, title in _describe_scanners(images, twins).items():
        log = ingest.logs[twin]
        names = (scanner, log.state.get("attributes.model"), log.state.get("attributes.vendor"))
        results, skipped = judge_studies(log, studies[twin], policy, names)
        left_out.update(reason for _, reason in skipped.elements())
        for check in results:
            rules += find_rules(policy, names, check.protocol)
            checks.setdefault(f"{title}: {check.chart}", []).append(check)
    if not checks:
        reasons_text = "; ".join(sorted(left_out))
        fix = "give a water phantom, CatPhan CTP404 or CTP486, or ACR module 1 or 3"
        problem = f"none of the phantom images can be evaluated: {reasons_text}"
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix=fix)
    return PhantomCheckReport(checks, refused, left_out, rules)


def _describe_scanners(slices: Sequence[_Slice], keys: Sequence[str]) -> dict[str, str]:
    """Return a title for each scanner, given the key of each image's scanner.

    The titles are model names, with a file number added if two scanners share a name.
    """
    firsts: dict[str, tuple[str, int]] = {}
    for key, image in zip(keys, slices, strict=True):
        device = image.acquisition.device
        firsts.setdefault(key, (describe_model(device.vendor, device.model), image.file_number))
    counts = Counter(title for title, _ in firsts.values())
    return {
        key: f"{title} (from file {number})" if counts[title] > 1 else title
        for key, (title, number) in firsts.items()
    }


def _measure_files(
    places: Sequence[Path],
    site: SitePhantomRule,
    salt: HashSalt | None = None,
    measure: MeasureSlice = measure_phantom_slice,
) -> tuple[list[_Slice], Mapping[str, Sequence[Path]]]:
    """Measure each distinct image. Return the slices and the rejected files by error code."""
    for place in places:
        if not place.exists():
            problem = "no such file or folder"
            raise DataError(codes.DATA_NOT_FOUND, problem, where=place.name, fix="check the path")
    files: list[Path] = []
    for place in places:
        if place.is_dir():
            files.extend(list_files(place))
        else:
            files.append(place)
    if not files:
        problem = "the given folders contain no files"
        fix = "give DICOM files of a water phantom, or their folder"
        raise DataError(codes.DATA_NOT_FOUND, problem, fix=fix)
    salt = salt or HashSalt(secrets.token_bytes(32))
    images: list[_Slice] = []
    refused: dict[str, list[Path]] = {}
    instances: set[str] = set()
    for number, file in enumerate(files, 1):
        where = f"file {number}"
        try:
            with open_dicom_file(file, where) as stream:
                frames = headers.read_frames(stream, where, salt, site)
                slices = measure_frames(
                    stream, where, frames, partial(_measure_phantom, measure, number)
                )
        except DataError as error:
            if len(files) == 1:
                raise
            refused.setdefault(error.code, []).append(file)
            continue
        if slices[0].acquisition.instance not in instances:  # else a copy under another name
            instances.add(slices[0].acquisition.instance)
            images += slices
    if not images:
        found_codes = ", ".join(f"{code} {len(paths)}" for code, paths in sorted(refused.items()))
        problem = f"no water phantom in {len(files)} files ({found_codes})"
        raise DataError(codes.DATA_NOT_FOUND, problem, fix="give the series of a phantom scan")
    return images, refused


def _measure_phantom(
    measure: MeasureSlice,
    number: int,
    hu: Pixels,
    pixel_mm: float,
    acquisition: AcquisitionParameters,
) -> _Slice:
    return _Slice(number, acquisition, measure(hu, pixel_mm, acquisition))

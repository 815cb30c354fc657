"""Apply the scanners of a simulated scenario to its stored images.

Each patient is rescanned by the scanner of the twin that holds them, also in the common test set
and in the baselines. A live site builds its federation without this module.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from itertools import compress

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.data.acquisition_settings import TwinScanner
from p2pftl.data.cohort import DataSource, Sample, Shard
from p2pftl.data.sources.domains import Domains
from p2pftl.data.stored_scan import StoredScan
from p2pftl.scanner.simulator.faults import affects_images
from p2pftl.scanner.synthetic.rescan import Rescan, attach_rescan, get_rescan
from p2pftl.scanner.synthetic.sources.phantom_cache import SyntheticSource
from p2pftl.scenario.schema import Scenario
from p2pftl.topology.incidents import DeviceFault, Incident

RESCANNED_KEYS = ("kernel", "dose", "hu_offset")
FIXED_KEYS = {"kvp": "tube voltage", "slice_mm": "slice thickness"}
DESCRIBING_KEYS = ("vendor", "mas", "pitch", "modulation", "reference_mm", "phantom_mm")
SCAN_KEYS = (*RESCANNED_KEYS, *FIXED_KEYS, *DESCRIBING_KEYS)


def rescan_shards(
    scenario: Scenario, shards: Mapping[str, Shard], tested_site: str
) -> tuple[dict[str, Shard], list[str]]:
    """Return shards whose samples are read as their twins' scanners show them, and notes on this.

    Args:
        tested_site: the site without a shard whose patients are the common test set, or ""

    Raises:
        ScenarioError: E118 or E336 if a twin's images cannot be given its settings
    """
    owned = {name: (*one.train, *one.validation, *one.own_test) for name, one in shards.items()}
    if isinstance(scenario.data.source, Domains):
        owned = {name: (*one.train, *one.validation, *one.test) for name, one in shards.items()}
    if tested_site:
        owned[tested_site] = next(iter(shards.values())).test
    rescanned: dict[Sample, Sample] = {}
    twins_by_note = defaultdict(list)
    for name, scanner in scenario.twins.items():
        if samples := owned.get(name):
            with _locate_errors(f"twins.{name}"):
                changed, notes = _rescan_twin(scenario, scanner, samples)
            rescanned |= {sample: sample for sample in changed}  # equality ignores the rescan
            for note in notes:
                twins_by_note[note].append(name)
    notes = [f"{join_names(names)}: {note}" for note, names in twins_by_note.items()]
    if rescanned:
        tests = {sample for shard in shards.values() for sample in shard.test}
        notes.append(f"{len(tests & rescanned.keys())} of {len(tests)} test images are rescanned")
        shards = _replace_samples(shards, rescanned)
    return dict(shards), [f"{codes.SCAN_SETTINGS} {note}" for note in notes]


def check_incident_rescans(
    scenario: Scenario, incidents: Sequence[Incident], shards: Mapping[str, Shard]
) -> list[str]:
    """Check that the simulated scanners can rescan their twins' images, and return notes on this.

    Raises:
        ScenarioError: E118 or E336, see `Rescan.check`
    """
    source = scenario.data.source
    has_arrivals = source.can_rescan and scenario.arrivals is not None
    if scenario.device is None or not (has_arrivals or scenario.incidents_rescan_archive):
        return []

    def check(twin: str, where: str, kernel: str | None = None) -> None:
        samples = (*shards[twin].train, *shards[twin].validation)
        change = Rescan(kernel, dose=0.5, kernels=scenario.kernels)  # every tube loses output
        with _locate_errors(where):
            _select_changed(
                attach_rescan(source, samples, change), source.list_stored_scans(samples)
            )

    notes = []
    for index, incident in enumerate(incidents):
        for fault in (one for one in incident.effects() if isinstance(one, DeviceFault)):
            if fault.twin in shards and affects_images(fault.kind, fault.params):
                check(
                    fault.twin, f"incidents[{index}]", str(fault.params.get("kernel", "")) or None
                )
                images = "new studies" if has_arrivals else "training and validation images"
                notes.append(f"{fault.twin}: its {images} are rescanned to show the {fault.kind}")
    if has_arrivals:
        for twin in shards:
            check(twin, "arrivals")
        notes.append("new studies are stored images, rescanned in the scanner's present condition")
    return [f"{codes.SCAN_SETTINGS} {note}" for note in dict.fromkeys(notes)]


def list_given_keys(scanner: TwinScanner, keys: Sequence[str] = SCAN_KEYS) -> list[str]:
    """Return those of `keys` that a twin's scanner sets to another value than the default."""
    return [key for key in keys if getattr(scanner, key) != getattr(TwinScanner, key)]


def _rescan_twin(
    scenario: Scenario, scanner: TwinScanner, samples: Sequence[Sample]
) -> tuple[list[Sample], list[str]]:
    """Return the samples that a twin's scanner changes, with their rescans, and notes."""
    source = _find_source(scenario, samples[0])
    if isinstance(source, SyntheticSource) or not list_given_keys(scanner):
        return [], []
    if not scanner.rescan:
        return [], _note_unused_keys(scanner, SCAN_KEYS, "rescan is false")
    if not source.can_rescan:
        reason = "only DICOM, NIfTI and picture files with data.hu_window can be rescanned"
        return [], _note_unused_keys(scanner, SCAN_KEYS, reason)
    scans = source.list_stored_scans(samples)
    _check_fixed_keys(scanner, scans)
    unused = (*FIXED_KEYS, *DESCRIBING_KEYS)
    declared = StoredScan()
    notes = []
    completed = (scan.fill_from(source.declared_scan or declared) for scan in scans)
    lacks_noise_level = [scan.is_coarse and not scan.mas for scan in completed]
    if scanner.dose < 1 and any(lacks_noise_level):
        usual = scanner.resolve(scenario.kernels)
        declared = StoredScan(kvp=usual.kvp, mas=usual.mas / usual.pitch, slice_mm=usual.slice_mm)
        unused = tuple(key for key in unused if key not in ("mas", "pitch", *FIXED_KEYS))
        notes.append(
            "the pixels are too coarse to measure their noise, so the twin's settings stand in for"
            f" those that the files lack: mas {usual.mas:g}, kvp {usual.kvp:g}"
        )
    notes += _note_unused_keys(scanner, unused, f"only {join_names(RESCANNED_KEYS)} rescan them")
    change = Rescan(
        scanner.kernel,
        scanner.dose,
        scanner.hu_offset,
        kernels=scenario.kernels,
        seed=scenario.data_seed,
    )
    # Only the images that need them get the twin's settings, so that no patient affects another.
    lacking = [*compress(samples, lacks_noise_level)]
    stand_in = replace(change, declared=declared)
    filled = dict(zip(lacking, attach_rescan(source, lacking, stand_in), strict=True))
    attached = [filled.get(one, one) for one in attach_rescan(source, samples, change)]
    changed = _select_changed(attached, scans)
    if settings := change.describe():
        note = f"{len(changed)} of {len(samples)} images are rescanned with {settings}"
        if len(changed) < len(samples):
            note += "; it has no effect on those that already have such a kernel"
        notes.insert(0, note)
    return changed, notes


def _find_source(scenario: Scenario, sample: Sample) -> DataSource:
    source = scenario.data.source
    return source.find_sample_source(sample)[0] if isinstance(source, Domains) else source


def _select_changed(samples: Sequence[Sample], scans: Sequence[StoredScan]) -> list[Sample]:
    """Check each sample's rescan, and return the samples that it changes."""
    check = cache(Rescan.check)
    return [one for one, scan in zip(samples, scans, strict=True) if check(get_rescan(one), scan)]


def _check_fixed_keys(scanner: TwinScanner, scans: Sequence[StoredScan]) -> None:
    for key in list_given_keys(scanner, [*FIXED_KEYS]):
        wanted = getattr(scanner, key)
        for found in filter(None, (getattr(scan, key) for scan in scans)):
            if not math.isclose(found, wanted, rel_tol=0.01):
                problem = (
                    f"stored images cannot be given another {FIXED_KEYS[key]}: {key} is"
                    f" {wanted:g}, but some were acquired with {found:g}"
                )
                fix = f"leave {key} out, or add rescan: false if you only describe the scanner"
                raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)


def _note_unused_keys(scanner: TwinScanner, keys: Sequence[str], reason: str) -> list[str]:
    given = list_given_keys(scanner, keys)
    verb = "has" if len(given) == 1 else "have"
    note = f"{', '.join(given)} {verb} no effect on the stored images, because {reason}"
    return [note] if given else []


def _replace_samples(shards: Mapping[str, Shard], new: Mapping[Sample, Sample]) -> dict[str, Shard]:
    @cache  # the twins keep sharing one common test set
    def convert(samples: tuple[Sample, ...]) -> tuple[Sample, ...]:
        return tuple(new.get(sample, sample) for sample in samples)

    return {
        name: replace(
            shard,
            train=convert(shard.train),
            validation=convert(shard.validation),
            test=convert(shard.test),
            own_test=convert(shard.own_test),
        )
        for name, shard in shards.items()
    }


@contextmanager
def _locate_errors(where: str) -> Iterator[None]:
    try:
        yield
    except ScenarioError as error:
        raise ScenarioError(error.code, error.problem, where=where, fix=error.fix) from None

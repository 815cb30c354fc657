"""Match patients to their ledger entries, and group files that have no patient IDs."""

import hmac
import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.bags import group_rows
from p2pftl.data.cohort import Catalogue, SampleIdentity
from p2pftl.data.findings import DataWarning
from p2pftl.data.patients import merge_linked_patient_keys, pseudonymize_keys
from p2pftl.hospital.ledger.ledger_file import Transaction
from p2pftl.hospital.membership.site import SITE_FILE, Site
from p2pftl.scenario.schema import Scenario


def assign_patient_numbers(
    ledger: Transaction,
    key: bytes,
    patients: Sequence[Hashable],
    identities: Sequence[SampleIdentity],
) -> list[int]:
    """Return the ledger's patient number for each sample, registering new IDs and images.

    Patients who share an ID or an image are merged, as in `split_site`. The merged patient inherits
    the charges of all of them.

    Args:
        key: secret of the site
        patients: the patient key of each sample, which need only be consistent within this call
    """
    # A mark is a keyed hash of a patient ID or an image.
    known: dict[bytes, int] = dict(ledger.query("SELECT mark, patient FROM marks"))
    owners = []
    marks = []
    for patient, identity in zip(patients, identities, strict=True):
        own = list_marks(key, identity)
        owners += [str(patient)] * len(own)
        marks += own
    # Group patients who share a mark, or whose marks belong to the same ledger patient.
    roots = merge_linked_patient_keys(owners, [known.get(mark, mark) for mark in marks])
    linked: dict[str, set[bytes]] = defaultdict(set)
    for root, mark in zip(roots, marks, strict=True):
        linked[root].add(mark)
    # Give each group its lowest existing number, or a new one, and merge its other entries.
    numbers = {}
    highest = max(known.values(), default=0)
    for root, group in linked.items():
        earlier = sorted({known[mark] for mark in group if mark in known})
        if earlier:
            number = earlier[0]
        else:
            highest += 1
            number = highest
        numbers[root] = number
        if len(earlier) > 1:
            for table in ("marks", "charges", "members"):
                sql = f"UPDATE OR REPLACE {table} SET patient = ? WHERE patient = ?"
                ledger.write(sql, [(number, other) for other in earlier[1:]])
    new = {m: numbers[root] for root, m in zip(roots, marks, strict=True) if m not in known}
    ledger.write("INSERT INTO marks VALUES (?, ?)", new.items())
    root_of = dict(zip(owners, roots, strict=True))
    return [numbers[root_of[str(patient)]] for patient in patients]


def register_batch(
    ledger: Transaction,
    key: bytes,
    patients: Sequence[Hashable],
    identities: Sequence[SampleIdentity],
    released: Collection[Hashable],
) -> set[int]:
    """Register the `released` patients of a cohort, and return the ledger numbers to charge.

    Each patient is looked up alone and no entries are merged, so no patient links two others. Of
    a held-back patient, only a new ID is registered: a renamed patient gets no new budget.
    """
    known: dict[bytes, int] = dict(ledger.query("SELECT mark, patient FROM marks"))
    counts: dict[int, int] = dict(ledger.query("SELECT patient, count(*) FROM charges GROUP BY 1"))
    unused = itertools.count(max(known.values(), default=0) + 1)
    charged = set()
    for rows in group_rows(patients):
        own = [identities[row] for row in rows]
        marks = {mark for one in own for mark in list_marks(key, one)}
        numbers = {known[mark] for mark in marks if mark in known}
        if patients[rows[0]] in released:
            numbers = numbers or {next(unused)}
            charged |= numbers
        else:
            marks = {mark for one in own for mark in list_marks(key, replace(one, images=()))}
        if numbers:
            number = max(sorted(numbers), key=lambda number: counts.get(number, 0))
            ledger.write("INSERT OR IGNORE INTO marks VALUES (?, ?)", [(m, number) for m in marks])
    return charged


def check_one_key_per_name(
    patients: Sequence[Hashable], identities: Sequence[SampleIdentity]
) -> None:
    """Raise E306 if samples that the ledger charges as one patient are clipped separately."""
    keys: dict[bytes, Hashable] = {}
    for patient, identity in zip(patients, identities, strict=True):
        if any(keys.setdefault(name, patient) != patient for name in identity.patient):
            problem = "one patient ID would be released as several patients, so nothing is released"
            fix = "name the patients in a column patient"
            raise DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)


def find_ledger_numbers(
    ledger: Transaction, key: bytes, identities: Sequence[SampleIdentity]
) -> list[set[int]]:
    """Return the ledger's patients that each sample matches by ID or image, changing nothing."""
    known: dict[bytes, int] = dict(ledger.query("SELECT mark, patient FROM marks"))
    return [{known[mark] for mark in list_marks(key, one) if mark in known} for one in identities]


def find_privacy_charges(
    ledger: Transaction,
    key: bytes,
    patients: Sequence[Hashable],
    identities: Sequence[SampleIdentity],
) -> dict[Hashable, set[str]]:
    """Map each patient, matched by ID or image, to the releases that used their budget.

    Unlike `assign_patient_numbers`, this lookup merges no patients. The result for one patient thus
    does not depend on the other `patients`.
    """
    releases: dict[int, set[str]] = defaultdict(set)
    for number, release in ledger.query("SELECT patient, release FROM charges"):
        releases[number].add(release)
    charges: dict[Hashable, set[str]] = {patient: set() for patient in patients}
    for patient, numbers in zip(
        patients, find_ledger_numbers(ledger, key, identities), strict=True
    ):
        for number in numbers:
            charges[patient] |= releases[number]
    return charges


def list_marks(key: bytes, identity: SampleIdentity) -> list[bytes]:
    """Return the keyed hashes of a sample's patient names and images."""
    names = [compute_keyed_hash(key, b"patient", name) for name in identity.patient]
    images = [compute_keyed_hash(key, b"image", image) for image in identity.images]
    return names + images


def compute_keyed_hash(key: bytes, purpose: bytes, content: bytes) -> bytes:
    """Return a keyed hash (HMAC) that cannot be linked to a patient without the site's key."""
    return hmac.digest(key, b"ledger " + purpose + b" " + content, "sha256")[:16]


def protects_patients(scenario: Scenario, catalogue: Catalogue) -> bool:
    """Return whether differential privacy covers whole patients, rather than images or nothing."""
    return bool(scenario.privacy and scenario.privacy.unit == catalogue.group == "patient")


def needs_patient_ids(site: Site, twin: str, scenario: Scenario) -> bool:
    """Return whether a twin must leave out DICOM studies without a PatientID.

    Several such studies may be of one person, whom a limit on patients would then not protect.
    """
    if site.config.twins[twin].one_study_per_patient:
        return False
    if scenario.privacy and scenario.privacy.unit == "patient":
        return True
    shares_statistics = scenario.knowledge and scenario.knowledge.min_patients is not None
    return bool(shares_statistics) and site.config.limits.min_patients > 1


def drop_unidentified_studies(catalogue: Catalogue, twin: str) -> Catalogue:
    """Remove the samples of DICOM studies without a PatientID, and count them in a note.

    Raises:
        UsageError: E644 if no sample is left
    """
    is_kept = [not identity.lacks_patient_id for identity in catalogue.identities]
    if all(is_kept):
        return catalogue
    fix = f"name the patients in a table, or declare twins.{twin}.one_study_per_patient: true"
    if not any(is_kept):
        problem = "no study has a PatientID, so the limits on patients cannot be enforced"
        raise UsageError(codes.SITE_LIMIT, problem, where=SITE_FILE, fix=fix)
    count = format_count(is_kept.count(False), "image")
    note = DataWarning(codes.PATIENT_IDENTITY, f"{count} without a PatientID left out; {fix}")
    return replace(catalogue.select_samples(is_kept), notes=(*catalogue.notes, str(note)))


def group_files_into_patients(catalogue: Catalogue, files_per_patient: int) -> Catalogue:
    """Treat every `files_per_patient` consecutive images in a folder as one patient.

    Blocks that share an image count as one patient.
    """
    ranks: Counter[tuple[Path, str]] = Counter()
    blocks = []
    for sample in catalogue.samples:
        place = Path(sample.file).parent, sample.split
        blocks.append(f"{place} {ranks[place] // files_per_patient}")
        ranks[place] += 1
    blocks = merge_linked_patient_keys(blocks, [own.images for own in catalogue.identities])
    keys = pseudonymize_keys(blocks)
    samples = [replace(s, patient=key) for s, key in zip(catalogue.samples, keys, strict=True)]
    notes = [note for note in catalogue.notes if not note.startswith(codes.PATIENT_IDENTITY)]
    return replace(catalogue, samples=tuple(samples), notes=tuple(notes), group="patient")


def scope_file_names_to_twin(catalogue: Catalogue, twin: str) -> Catalogue:
    """Append the twin's name to the file paths that serve as patient IDs.

    Two scanners may each have a covid/0001.png; copies are still recognised by their pixels.
    """
    identities = [
        replace(own, patient=tuple(name + twin.encode() for name in own.patient))
        for own in catalogue.identities
    ]
    return replace(catalogue, identities=tuple(identities))

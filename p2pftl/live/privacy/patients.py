"""Recognise patients in the ledger, and group the files of data that name no patients."""

from __future__ import annotations

import hmac
from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.data.cohort import Catalogue, Identity
from p2pftl.data.patients import merge_keys, pseudonymize_keys
from p2pftl.live.privacy.ledger_file import Transaction


def recognise_patients(
    ledger: Transaction, key: bytes, patients: Sequence[Hashable], identities: Sequence[Identity]
) -> list[int]:
    """Return the ledger's number of each sample's patient, and enter their new names and images.

    Patients who share a name or an image are one, as in `split_site`, and inherit all charges.

    Args:
        key: secret of the site
        patients: key of each sample's patient among these samples
    """
    known: dict[bytes, int] = dict(ledger.query("SELECT mark, patient FROM marks"))
    owners = []
    marks = []
    for patient, identity in zip(patients, identities, strict=True):
        own = _list_marks(key, identity)
        owners += [str(patient)] * len(own)
        marks += own
    roots = merge_keys(owners, [known.get(mark, mark) for mark in marks])
    linked: dict[str, set[bytes]] = defaultdict(set)
    for root, mark in zip(roots, marks, strict=True):
        linked[root].add(mark)
    numbers = {}
    highest = max(known.values(), default=0)
    for root, group in linked.items():
        earlier = sorted({known[mark] for mark in group if mark in known})
        highest += not earlier
        numbers[root] = number = earlier[0] if earlier else highest
        for table in ("marks", "charges", "members") if earlier[1:] else ():
            sql = f"UPDATE OR REPLACE {table} SET patient = ? WHERE patient = ?"
            ledger.write(sql, [(number, other) for other in earlier[1:]])
    new = {m: numbers[root] for root, m in zip(roots, marks, strict=True) if m not in known}
    ledger.write("INSERT INTO marks VALUES (?, ?)", new.items())
    root_of = dict(zip(owners, roots, strict=True))
    return [numbers[root_of[str(patient)]] for patient in patients]


def find_charges(
    ledger: Transaction, key: bytes, patients: Sequence[Hashable], identities: Sequence[Identity]
) -> dict[Hashable, set[str]]:
    """Return the names of the releases that each patient's own ids and images were charged for.

    Unlike `recognise_patients`, this lookup merges no patients. The result for one patient thus
    does not depend on the other `patients`.
    """
    known: dict[bytes, int] = dict(ledger.query("SELECT mark, patient FROM marks"))
    releases: dict[int, set[str]] = defaultdict(set)
    for number, release in ledger.query("SELECT patient, release FROM charges"):
        releases[number].add(release)
    charges: dict[Hashable, set[str]] = {patient: set() for patient in patients}
    for patient, identity in zip(patients, identities, strict=True):
        for mark in _list_marks(key, identity):
            if mark in known:
                charges[patient] |= releases[known[mark]]
    return charges


def _list_marks(key: bytes, identity: Identity) -> list[bytes]:
    """Return the keyed hashes of a sample's patient names and images."""
    names = [sign(key, b"patient", name) for name in identity.patient]
    images = [sign(key, b"image", image) for image in identity.images]
    return names + images


def sign(key: bytes, purpose: bytes, content: bytes) -> bytes:
    """Return a keyed hash that nobody without the site's key can compare with a name or image."""
    return hmac.digest(key, b"ledger " + purpose + b" " + content, "sha256")[:16]


def group_files(catalogue: Catalogue, files_per_patient: int) -> Catalogue:
    """Return a catalogue of single images with so many neighbours in a folder as one patient."""
    ranks: Counter[tuple[Path, str]] = Counter()
    blocks = []
    for sample in catalogue.samples:
        place = Path(sample.file).parent, sample.split
        blocks.append(f"{place} {ranks[place] // files_per_patient}")
        ranks[place] += 1
    keys = pseudonymize_keys(merge_keys(blocks, [own.images for own in catalogue.identities]))
    samples = [replace(s, patient=key) for s, key in zip(catalogue.samples, keys, strict=True)]
    notes = [note for note in catalogue.notes if not note.startswith(codes.PATIENT_IDENTITY)]
    return replace(catalogue, samples=tuple(samples), notes=tuple(notes), group="patient")


def confine_file_names(catalogue: Catalogue, twin: str) -> Catalogue:
    """Let the paths that stand in for patients' names count within one twin only.

    Two scanners may each have a covid/0001.png; copies are still recognised by their pixels.
    """
    identities = [
        replace(own, patient=tuple(name + twin.encode() for name in own.patient))
        for own in catalogue.identities
    ]
    return replace(catalogue, identities=tuple(identities))

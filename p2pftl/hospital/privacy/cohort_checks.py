"""Compare the patients of a private cohort, before it is sealed.

These checks can only refuse. They do not run on a sealed cohort, where a refusal would let one
patient stop the release of all others.
"""

import math
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.cache_folder import SITE_CACHE
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cache.decode_cache import DecodeCache
from p2pftl.data.cohort import Catalogue, SampleIdentity
from p2pftl.data.faults import Fault, format_fault_list, summarize_faults
from p2pftl.hospital.holdout import find_recorded_parts
from p2pftl.hospital.ledger.ledger_file import has_ledger, open_transaction, read_decisions
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.privacy import aliases
from p2pftl.hospital.privacy.composition import read_patient_costs
from p2pftl.hospital.privacy.patients import find_ledger_numbers, protects_patients
from p2pftl.hospital.privacy.public_images import check_public_images_at_member
from p2pftl.hospital.site_split import split_patients
from p2pftl.scenario.schema import Scenario

_ONE_ID = "give that person one ID, or keep only one of the IDs in the cohort"


def check_private_cohort(site: Site, scenario: Scenario, catalogue: Catalogue) -> None:
    """Refuse a twin's cohort if epsilon or the test scores would not hold for it.

    Raises:
        DataError: the catalogue's objection, or E306
    """
    if catalogue.objection:
        raise catalogue.objection
    check_public_images_at_member(site, scenario, catalogue)
    if not catalogue.samples:
        return
    wants_patients = scenario.privacy and scenario.privacy.unit == "patient"
    if wants_patients and catalogue.group != "patient" and not scenario.uses_dp_sgd:
        problem = "the federation protects each patient, but the data name no patients"
        fix = (
            "fill the column patient of the twin's table, or state the patients by `p2pftl import"
            " site/site.yaml` with --patient-column or --files"
        )
        raise DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)
    if catalogue.group == "patient" and has_ledger(site):
        _check_one_key_per_ledger_patient(site, catalogue)
    if scenario.uses_dp_sgd and protects_patients(scenario, catalogue):  # it has no seal
        with open_transaction(site) as ledger:
            rows = aliases.find_withdrawn_copies(site, ledger, *join_patients({"": catalogue}))
        files = [catalogue.samples[row].file for row in rows]
        _refuse_files(site, files, aliases.make_withdrawn_copy_error())
    if scenario.releases_test_scores:
        _check_test_images_are_new(site, scenario, catalogue)


def check_twins_agree_on_patients(catalogues: Mapping[str, Catalogue]) -> None:
    """Raise E305 if a patient of one twin has the images of several patients of another.

    The first twin's release would keep all of them out of the second's.
    """
    owners: dict[bytes, set[tuple[str, str]]] = defaultdict(set)
    for twin, catalogue in catalogues.items():
        if catalogue.group == "patient":
            for sample, identity in catalogue.map_identities().items():
                for mark in (*identity.patient, *identity.images):
                    owners[mark].add((twin, sample.patient))
    linked: dict[tuple[str, str], set[tuple[str, str]]] = defaultdict(set)
    for group in owners.values():
        for owner in group:
            linked[owner] |= group
    for (twin, _), group in linked.items():
        if len({name for name, _ in group}) < len(group):
            problem = "a patient has images that another twin lists under several patient IDs"
            raise DataError(codes.DUPLICATE_IMAGE, problem, where=twin, fix=_ONE_ID)


def check_no_aliases(site: Site, catalogues: Mapping[str, Catalogue]) -> None:
    """Raise E306 if an ID has an image that is withdrawn, released or listed under another ID."""
    patients, identities = join_patients(catalogues)
    with open_transaction(site) as ledger:
        withdrawn = aliases.find_withdrawn_copies(site, ledger, patients, identities)
        shared = aliases.find_shared_images(site, ledger, patients, identities)
    files = [sample.file for one in catalogues.values() for sample in one.samples]
    _refuse_files(site, [files[row] for row in withdrawn], aliases.make_withdrawn_copy_error())
    problem = "an image has another patient ID in an earlier release or at another twin"
    fix = "if both are one person, run p2pftl site seal --same-patients; else remove the image"
    error = DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)
    _refuse_files(site, [files[row] for row in shared], error)


def confirm_aliases(site: Site, catalogues: Mapping[str, Catalogue]) -> int:
    """Record that the IDs which `check_no_aliases` refuses are second names, and count them."""
    with open_transaction(site) as ledger:
        count = aliases.link_aliases(site, ledger, *join_patients(catalogues))
        ledger.commit()
    return count


def join_patients(catalogues: Mapping[str, Catalogue]) -> tuple[list[str], list[SampleIdentity]]:
    """Return the patient key and the identity of every sample of several twins."""
    keys = [f"{twin} {one.patient}" for twin, own in catalogues.items() for one in own.samples]
    return keys, [identity for own in catalogues.values() for identity in own.identities]


def _refuse_files(site: Site, files: list[str], error: DataError) -> None:
    """Raise `error` if there are any files, and list them for the operator."""
    if not files:
        return
    faults = [Fault(error, Path(file)) for file in files]
    summary = summarize_faults(faults)
    cache = DecodeCache(str(site.folder), str(site.folder / SITE_CACHE))
    if listed := cache.save_fault_list(format_fault_list(faults)):
        summary.fix += f". The files are listed in {listed}"
    raise summary


def _check_one_key_per_ledger_patient(site: Site, catalogue: Catalogue) -> None:
    """Refuse IDs that would be clipped separately, but share one privacy budget."""
    with open_transaction(site) as ledger:
        matches = find_ledger_numbers(ledger, site.secret, catalogue.identities)
        costs = read_patient_costs(ledger)
    keys = defaultdict(set)
    for sample, numbers in zip(catalogue.samples, matches, strict=True):
        for number in numbers:
            # A patient who was shared without noise has no budget left to protect.
            if all(math.isfinite(cost.epsilon) for cost in costs.get(number, ())):
                keys[number].add(sample.patient)
    if shared := {key for own in keys.values() if len(own) > 1 for key in own}:
        problem = f"{len(shared)} patient IDs have images that were released under a common ID"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=_ONE_ID)


def _check_test_images_are_new(site: Site, scenario: Scenario, catalogue: Catalogue) -> None:
    record = read_decisions(site, "split")
    secret = site.secret
    identities = catalogue.map_identities()
    leaked = {
        sample.patient
        for sample in split_patients(site, scenario, catalogue, keep=False).test
        if find_recorded_parts(identities[sample].images, secret, record) - {"test"}
    }
    if leaked:
        problem = (
            f"images of {format_count(len(leaked), 'test patient')} were used for training or"
            " validation under another ID, which would inflate the released scores"
        )
        fix = "restore the earlier IDs, or set limits.share_scores: false"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)

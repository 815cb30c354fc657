"""Keep an experiment from reading the folders and tables that were meant for another one.

`site.yaml` names one location for each twin. The file consents/EXPERIMENT.data lists the locations
that an experiment has run on, or was given by `p2pftl site reuse`. The file holds only their
hashes, because a folder can be named after a patient or a ward.
"""

import hashlib
import json
import os
from collections.abc import Set
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.hospital.ledger.site_files import CONSENTS_FOLDER
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.federation_file import Terms
from p2pftl.hospital.membership.site import SITE_FILE, Site
from p2pftl.simulation.checkpoint_store import translate_disk_errors


def list_data_locations(site: Site) -> dict[str, str]:
    """Map each of a site's twins to the table or folder from which it reads its labels.

    Twins that read no files are left out.
    """
    return {
        name: os.path.realpath(location)
        for name, twin in site.config.twins.items()
        if (location := twin.manifest or twin.annotations or twin.boxes or twin.path)
    }


def check_data_locations(site: Site, terms: Terms) -> None:
    """Check that no twin would accidentally read the data of another experiment.

    Raises:
        UsageError: E640 if a twin would do so without `p2pftl site reuse`
    """
    granted = _read_hashes(site, terms)
    owners: dict[str, Terms] = {}  # the latest experiment that used each location, by its hash
    for consent in list_consents(site):
        owners |= dict.fromkeys(_read_hashes(site, consent.terms) - granted, consent.terms)
    for twin, location in list_data_locations(site).items():
        owner = owners.get(_hash_location(location))
        if owner and not _is_repetition(terms, owner):
            problem = f"{twin} would read {location}, the data of the experiment {owner.name}"
            fix = (
                f"give twins.{twin} the data for {terms.name}, or keep them with p2pftl site reuse"
                f" {owner.folder_name} --experiment {terms.folder_name}"
            )
            where = str(site.folder / SITE_FILE)
            raise UsageError(codes.INVALID_SITE, problem, where=where, fix=fix)


def record_data_locations(site: Site, terms: Terms) -> None:
    """Record which data folders and tables an experiment uses at this site.

    These are the locations in `site.yaml`.
    """
    _write_hashes(site, terms, _read_hashes(site, terms) | _hash_current_locations(site))


def reuse_data_locations(site: Site, earlier: Terms, terms: Terms) -> dict[str, str]:
    """Allow an experiment to read the data folders and tables of an earlier experiment.

    Returns:
        Those of the locations that are in use, by twin.
    """
    old = _read_hashes(site, earlier)
    current = list_data_locations(site)
    reused = {twin: path for twin, path in current.items() if _hash_location(path) in old}
    hashes = {_hash_location(path) for path in reused.values()}
    _write_hashes(site, terms, _read_hashes(site, terms) | hashes)
    return reused


def _is_repetition(terms: Terms, earlier: Terms) -> bool:
    """Return whether an experiment only restarts an earlier one, as after an upgrade.

    The operator then starts a new federation file of the same experiment.
    """
    is_alike = terms.name == earlier.name and terms.outline.data == earlier.outline.data
    return is_alike and terms.sequel is None


def _hash_location(location: str) -> str:
    return hashlib.sha256(os.fsencode(location)).hexdigest()


def _hash_current_locations(site: Site) -> set[str]:
    return {_hash_location(location) for location in list_data_locations(site).values()}


def _read_hashes(site: Site, terms: Terms) -> set[str]:
    file = _locate_record(site, terms)
    if not file.exists():
        return set()
    try:
        return set(json.loads(file.read_bytes()))
    except OSError, ValueError, TypeError:
        problem = "the record of an experiment's data cannot be read"
        fix = "restore it from a backup, or remove it"
        raise UsageError(codes.INVALID_SITE, problem, where=str(file), fix=fix) from None


def _write_hashes(site: Site, terms: Terms, hashes: Set[str]) -> None:
    with translate_disk_errors("the record of the experiment's data"):
        write_atomically(_locate_record(site, terms), json.dumps(sorted(hashes)), durable=True)


def _locate_record(site: Site, terms: Terms) -> Path:
    return site.folder / CONSENTS_FOLDER / f"{terms.experiment_key}.data"

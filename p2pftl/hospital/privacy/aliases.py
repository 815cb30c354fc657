"""Find patient IDs that have an image of another ID, and so may be a second name of that person.

Such an *alias* must neither get a new budget nor escape a withdrawal. But if a private release
simply left it out, one patient with copies of other people's images would remove all of them.
So the operator decides: a cohort with an alias cannot be sealed, and an alias that arises later
suspends the seal. In a cohort without aliases, matching by image adds nothing to matching by ID.
"""

from collections import defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import SampleIdentity
from p2pftl.hospital.ledger.exclusions import mask_excluded_samples, withdraw_names
from p2pftl.hospital.ledger.ledger_file import Transaction
from p2pftl.hospital.ledger.site_files import SiteFiles
from p2pftl.hospital.privacy.patients import assign_patient_numbers, list_marks


def find_withdrawn_copies(
    site: SiteFiles,
    ledger: Transaction,
    patients: Sequence[Hashable],
    identities: Sequence[SampleIdentity],
) -> list[int]:
    """Return the rows of the samples that were withdrawn only under another ID."""
    by_id = mask_excluded_samples(site, ledger, patients, identities, by_image=False)
    by_any = mask_excluded_samples(site, ledger, patients, identities)
    return [row for row, is_withdrawn in enumerate(by_any) if is_withdrawn and not by_id[row]]


def find_shared_images(
    site: SiteFiles,
    ledger: Transaction,
    patients: Sequence[Hashable],
    identities: Sequence[SampleIdentity],
) -> list[int]:
    """Return the rows of the samples whose image another person has, here or in the ledger.

    Withdrawn patients are skipped. IDs that the ledger has linked are one person.
    """
    secret = site.secret
    known: dict[bytes, int] = dict(ledger.query("SELECT mark, patient FROM marks"))
    is_excluded = mask_excluded_samples(site, ledger, patients, identities, by_image=False)
    names: dict[Hashable, set[int | bytes]] = defaultdict(set)
    rows_by_image = defaultdict(list)
    for row, identity in enumerate(identities):
        if is_excluded[row]:
            continue
        for mark in list_marks(secret, replace(identity, images=())):
            names[patients[row]].add(known.get(mark, mark))
        for mark in list_marks(secret, replace(identity, patient=())):
            rows_by_image[mark].append(row)
    shared = set()
    for mark, rows in rows_by_image.items():
        if mark in known:
            shared |= {row for row in rows if known[mark] not in names[patients[row]]}
        elif not set.intersection(*(names[patients[row]] for row in rows)):
            shared |= set(rows)
    return sorted(shared)


def link_aliases(
    site: SiteFiles,
    ledger: Transaction,
    patients: Sequence[Hashable],
    identities: Sequence[SampleIdentity],
) -> int:
    """Give each alias the withdrawal or the budget of its other ID, and count the aliases.

    The transaction is not committed.
    """
    withdrawn = find_withdrawn_copies(site, ledger, patients, identities)
    withdraw_names(site, ledger, [identities[row] for row in withdrawn])
    shared = find_shared_images(site, ledger, patients, identities)
    keys = [patients[row] for row in shared]
    assign_patient_numbers(ledger, site.secret, keys, [identities[row] for row in shared])
    return len({patients[row] for row in (*withdrawn, *shared)})


def make_withdrawn_copy_error() -> DataError:
    """Return the E306 error for an image that was withdrawn under another ID."""
    problem = "an image was withdrawn under another patient ID"
    fix = "if both are one person, run p2pftl site withdraw for this ID too; else remove the image"
    return DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)

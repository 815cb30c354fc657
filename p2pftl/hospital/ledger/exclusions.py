"""Keep withdrawn patients and recalled images out of a site's data, as its ledger demands.

Received studies are the node's own copies, and are deleted. The files of a folder belong to the
user, so their samples are only left out. Models that later labels have stopped stay stopped too.
"""

import hmac
import json
from collections.abc import Hashable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import Any

from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Catalogue, SampleIdentity, Shard
from p2pftl.data.patients import hash_given_ids, hash_table_ids
from p2pftl.hospital.ledger.ledger_file import (
    Transaction,
    open_transaction,
    read_decisions,
    record_decisions,
)
from p2pftl.hospital.ledger.site_files import SiteFiles
from p2pftl.hospital.pacs.answer_records import invalidate_unsent_pacs_results
from p2pftl.hospital.pacs.intake.rejection import delete_rejected_objects
from p2pftl.hospital.pacs.intake.withdrawal import erase_again, withdraw_patient
from p2pftl.hospital.pacs.store import BLOCKLISTS, Blocklist, StudyStore


def record_withdrawn_samples(
    site: SiteFiles, patient_id: str, identities: Iterable[SampleIdentity]
) -> None:
    """Exclude an ID from all folders, and also these images under any other ID."""
    contents = [*hash_table_ids([patient_id]), *(b"".join(own.images) for own in identities)]
    record_decisions(site, "withdrawn mark", {_mark(site, content): "" for content in contents})


def withdraw_names(
    site: SiteFiles, ledger: Transaction, identities: Iterable[SampleIdentity]
) -> None:
    """Exclude the patients of these samples, without committing the transaction."""
    marks = {_mark(site, b"name " + name): "" for own in identities for name in own.patient}
    ledger.write_decisions("withdrawn mark", marks)


def count_exclusions(ledger: Transaction) -> int:
    """Return a number that grows with every withdrawal and rejection note."""
    sql = "SELECT count(*) FROM decisions WHERE kind IN ('withdrawn mark', ?, ?, ?)"
    return int(ledger.query(sql, *BLOCKLISTS)[0][0])


def mask_excluded_samples(
    site: SiteFiles,
    ledger: Transaction,
    patients: Sequence[Hashable],
    identities: Sequence[SampleIdentity],
    *,
    by_image: bool = True,
) -> list[bool]:
    """Return for each sample whether it is withdrawn or recalled, given its patient key.

    With `by_image`, a withdrawn image also counts under another ID. A private release must not use
    that, because one patient would remove the images of others. See `privacy.aliases`.
    """
    pseudonyms = {
        *hash_given_ids(key for kind in BLOCKLISTS for key in ledger.read_decisions(kind))
    }
    marks = ledger.read_decisions("withdrawn mark")
    if not (pseudonyms or marks):
        return [False] * len(identities)
    samples = list(zip(patients, identities, strict=True))
    named = {
        patient
        for patient, own in samples
        if any(_mark(site, one) in marks for one in own.given_ids)
        or any(_mark(site, b"name " + name) in marks for name in own.patient)
    }
    return [
        patient in named
        or not pseudonyms.isdisjoint(own.given_ids)
        or (by_image and _mark(site, b"".join(own.images)) in marks)
        for patient, own in samples
    ]


def drop_excluded_samples(
    site: SiteFiles, catalogue: Catalogue, shard: Shard, *, by_image: bool = True
) -> tuple[Catalogue, Shard]:
    """Remove the withdrawn and recalled samples from a twin's data, and count them in a note."""
    patients = [sample.patient for sample in catalogue.samples]
    with open_transaction(site) as ledger:
        mask = partial(mask_excluded_samples, site, ledger, patients, catalogue.identities)
        is_excluded = mask(by_image=by_image)
        if not by_image and (copies := sum(mask()) - sum(is_excluded)):
            count = format_count(copies, "withdrawn image")
            note = f"other patient IDs have {count}; withdraw these IDs too, or remove the images"
            catalogue = replace(catalogue, notes=(*catalogue.notes, note))
    if not any(is_excluded):
        return catalogue, shard
    note = f"{format_count(sum(is_excluded), 'image')} of withdrawn patients left out"
    catalogue = catalogue.select_samples([not flag for flag in is_excluded])
    is_kept = set(catalogue.samples).__contains__
    train = tuple(filter(is_kept, shard.train))
    return replace(catalogue, notes=(*catalogue.notes, note)), replace(
        shard,
        train=train,
        validation=tuple(filter(is_kept, shard.validation)),
        test=tuple(filter(is_kept, shard.test)),
        withdrawn=shard.withdrawn + len(shard.train) - len(train),
    )


def open_cleaned_store(site: SiteFiles, experiment: str) -> StudyStore:
    """Open the received studies, after deleting what a restore or a crash has left of exclusions.

    Raises:
        P2pftlError: any error of `StudyStore` or `open_decisions`
    """
    store = StudyStore(site.folder, site.secret, experiment, partial(record_decisions, site))
    with ExitStack() as on_error:
        on_error.callback(store.close)
        missed = {}
        for blocklist in BLOCKLISTS:
            applied = {key for (key,) in store.query(f"SELECT * FROM {blocklist}")}
            decided = read_decisions(site, blocklist).keys()
            # The index knows more if the ledger was replaced by a diverged copy.
            record_decisions(site, blocklist, dict.fromkeys(applied - decided, ""))
            missed[blocklist] = decided - applied
        _delete_again(store, missed)
        if _list_missed_stops(site, store):
            _stop_again(site, store)
        on_error.pop_all()
    return store


def _delete_again(store: StudyStore, missed: dict[Blocklist, set[str]]) -> None:
    """Apply the exclusions that the index has missed, and those whose images are back."""
    unfinished = store.query("SELECT patient FROM series WHERE patient IN withdrawn")
    for patient in missed["withdrawn"] | {patient for (patient,) in unfinished}:
        withdraw_patient(store, patient)
    folders = [store.originals, *store.studies.iterdir()]
    erased = [key for (key,) in store.query("SELECT key FROM erased")]
    returned = {key for key in erased for folder in folders if (folder / key).exists()}
    if keys := missed["erased"] | returned:
        erase_again(store, keys)
    if missed["rejected"]:
        with store.transaction():
            delete_rejected_objects(store, missed["rejected"])


def _list_missed_stops(site: SiteFiles, store: StudyStore) -> list[dict[str, Any]]:
    known = {" ".join(row) for row in store.query("SELECT experiment, twin, hash FROM stops")}
    decided = read_decisions(site, "stop")
    missed = [json.loads(row) for key, row in decided.items() if row and key not in known]
    return sorted(missed, key=itemgetter("stopped"))


def _stop_again(site: SiteFiles, store: StudyStore) -> None:
    """Apply the stops that the index has missed. No older model takes over without a pin."""
    with store.transaction():  # look again under the lock, because the node may be changing a stop
        for stop in _list_missed_stops(site, store):
            store.query("INSERT INTO stops VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", *stop.values())
            store.query(
                "DELETE FROM serving WHERE experiment = ? AND twin = ? AND (hash = ? OR ?)",
                *itemgetter("experiment", "twin", "hash", "was_serving")(stop),
            )
            own = "model = ? AND series IN (SELECT key FROM series WHERE twin = ?)"
            invalidate_unsent_pacs_results(store, own, stop["hash"], stop["twin"])


def _mark(site: SiteFiles, content: bytes) -> str:
    return hmac.digest(site.secret, b"withdrawn " + content, "sha256")[:16].hex()

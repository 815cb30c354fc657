"""Split a twin's patients into training, validation and test sets, and save the assignment."""

from __future__ import annotations

import fcntl
import json
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.data.cohort import Catalogue, Shard
from p2pftl.hospital.holdout import split_site, split_site_independently
from p2pftl.hospital.membership.site import Site
from p2pftl.scenario.schema import Scenario
from p2pftl.simulation.checkpoint_store import translate_disk_errors

# All twins and federations share one record, because a model may later provide the initial weights
# of another federation.
SPLIT_FILE = "split.json"


def split_patients(site: Site, scenario: Scenario, catalogue: Catalogue, *, keep: bool) -> Shard:
    """Split a twin's samples by patient, respecting the site's earlier assignments.

    With `keep`, the assignments of new patients are saved too. See `split_site`.

    Raises:
        P2pftlError: E502 if the saved split is damaged, E509 if the disk is full, or any error of
            `split_site`
    """
    data = scenario.data
    file = site.folder / SPLIT_FILE
    # Take a lock: the twins of a site run in separate processes and may share patients.
    with translate_disk_errors("the split"), site.secret_file.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        earlier = read_split_record(site)
        arguments = (catalogue, site.secret, data.test, data.validation, earlier)
        if scenario.privacy:
            shard, record = split_site_independently(
                *arguments,
                releases_test=scenario.releases_test_scores and site.config.limits.share_scores,
            )
        else:
            shard, record = split_site(*arguments, is_stratified=True)
        if keep and record != earlier:
            write_atomically(file, json.dumps(record), mode=0o600, durable=True)
    return replace(shard, own_test=())


def read_split_record(site: Site) -> dict[str, str]:
    """Read the site's saved split, see `holdout`, or raise E502 if it is damaged."""
    file = site.folder / SPLIT_FILE
    try:
        return dict(json.loads(file.read_text(encoding="ascii"))) if file.exists() else {}
    except (OSError, ValueError):
        problem = "the saved assignment of patients to training and test sets cannot be read"
        raise CheckpointError(
            codes.DAMAGED_STATE, problem, where=str(file), fix="restore it from a backup"
        ) from None

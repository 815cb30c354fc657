"""Read the privacy accounts of version 0.2.0, one JSON file for each data folder."""

from __future__ import annotations

import hashlib
import json
import math
import os
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.live.membership.site import Site, SiteTwin
from p2pftl.live.pacs.store import PACS_FOLDER
from p2pftl.live.privacy.ledger_file import LEDGER_FOLDER

OLD_DELTA = 1e-5  # the accounts have none; this was the default of the limit


def read_old_accounts(site: Site, twin: str) -> dict[str, float]:
    """Return the epsilon that a twin's data may have lost, by "FINGERPRINT TWIN".

    An account whose folder no twin reads any more counts for all twins: the data may have moved.

    Raises:
        CheckpointError: E511 if an account is damaged
    """
    names = {name: _name_account(settings) for name, settings in site.config.twins.items()}
    spent: dict[str, float] = {}
    for file in sorted((site.folder / LEDGER_FOLDER).glob("*.json")):
        if file.stem == names[twin] or file.stem not in names.values():
            spent |= {entry: value for entry, value in _read_account(file).items() if value}
    return spent


def _name_account(twin: SiteTwin) -> str:
    folder = os.path.realpath(twin.path or os.path.dirname(twin.manifest or ""))
    return hashlib.sha256(
        os.fsencode(PACS_FOLDER if twin.learns_from_scanner else folder)
    ).hexdigest()[:16]


def _read_account(file: Path) -> dict[str, float]:
    try:
        saved = json.loads(file.read_bytes())
        return {key: math.inf if value is None else float(value) for key, value in saved.items()}
    except (OSError, ValueError, TypeError, AttributeError):
        problem = "the privacy spent cannot be read"
        fix = "restore the file"
        raise CheckpointError(
            codes.DAMAGED_PRIVACY_BUDGET, problem, where=str(file), fix=fix
        ) from None

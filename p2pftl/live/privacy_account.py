"""Keep the privacy that the patients of a data folder have lost, across federations."""

from __future__ import annotations

import hashlib
import json
import math
import os

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.live.membership.records import format_fingerprint
from p2pftl.live.membership.site import SITE_FILE, Site
from p2pftl.live.pacs.store import PACS_FOLDER
from p2pftl.simulation.checkpoint_store import translate_disk_errors


class PrivacyAccount:
    """Epsilon of one twin's data folder in each federation; they add up (basic composition).

    Raises:
        CheckpointError: E511 if the account is damaged
    """

    def __init__(self, site: Site, twin: str, fingerprint: bytes) -> None:
        self._site, self._twin = site, twin
        self._entry = f"{format_fingerprint(fingerprint)} {twin}"
        settings = site.config.twins[twin]
        folder = os.path.realpath(settings.path or os.path.dirname(settings.manifest or ""))
        if settings.scanner:
            folder = PACS_FOLDER  # one account for all received studies, wherever the site lies
        self._file = (
            site.folder / "privacy" / f"{hashlib.sha256(os.fsencode(folder)).hexdigest()[:16]}.json"
        )

    def check(self, epsilon: float) -> None:
        """Raise E644 if this federation may not spend `epsilon`, inf for training without noise."""
        limit, spent = self._site.config.limits.max_epsilon, self._read()
        others = sum(value for entry, value in spent.items() if entry != self._entry)
        if limit is None or others + epsilon <= limit:
            return
        earlier = "were shared without noise" if math.isinf(others) else f"spent epsilon {others:g}"
        problem = (
            f"models of the data of {self._twin} {earlier} in other federations; with {epsilon:g}"
            f" more they would exceed limits.max_epsilon, {limit:g}"
        )
        where, fix = str(self._site.folder / SITE_FILE), "ask the organiser for a lower epsilon"
        raise UsageError(codes.SITE_LIMIT, problem, where=where, fix=fix)

    def record(self, epsilon: float) -> None:
        """Set this federation's epsilon: the whole budget until the twin is done."""
        spent = self._read() | {self._entry: epsilon}
        content = {entry: None if math.isinf(value) else value for entry, value in spent.items()}
        with translate_disk_errors("the privacy spent"):
            make_private_folder(self._file.parent)
            write_atomically(self._file, json.dumps(content, indent=2), durable=True)

    def _read(self) -> dict[str, float]:
        try:
            saved = json.loads(self._file.read_bytes()) if self._file.exists() else {}
            return {
                entry: math.inf if value is None else float(value) for entry, value in saved.items()
            }
        except (OSError, ValueError, TypeError, AttributeError):
            problem, fix = "the privacy spent cannot be read", "restore the file"
            raise CheckpointError(
                codes.DAMAGED_PRIVACY_BUDGET, problem, where=str(self._file), fix=fix
            ) from None

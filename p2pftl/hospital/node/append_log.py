"""Append to a log file without losing or corrupting entries when the disk is full."""

import json
import os
from datetime import UTC, datetime
from pathlib import Path

from p2pftl.core.utils.atomic_write import make_private_folder

SENT_FOLDER = "sent"
SENT_STATUSES = Path(SENT_FOLDER, "statuses.jsonl")


class AppendLog:
    """An append-only file whose entries are buffered in memory until `flush` succeeds."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._backlog = bytearray()

    def append(self, entry: bytes) -> None:
        """Queue an entry."""
        self._backlog += entry

    def append_json(self, **fields: object) -> None:
        """Queue a line of JSON, with the time of day in UTC."""
        utc = datetime.now(UTC).isoformat(timespec="milliseconds")
        self.append(json.dumps({"utc": utc, **fields}).encode() + b"\n")

    def flush(self) -> None:
        """Write the queued entries.

        Raises:
            OSError: if writing fails. The unwritten bytes stay queued.
        """
        if not self._backlog:
            return
        make_private_folder(self.path.parent)
        file = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            while self._backlog:
                del self._backlog[: os.write(file, self._backlog)]
        finally:
            os.close(file)

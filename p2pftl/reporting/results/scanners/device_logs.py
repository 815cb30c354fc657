"""Write the log of each twin's scanner to `twins/NAME.device.jsonl` during a run.

`p2pftl twin` reads them. The lines are the same as those of `device.log.DeviceLog`, so that
`p2pftl twin verify` can check their chain of hashes.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, describe_os_error
from p2pftl.core.events import DeviceLogged, Event
from p2pftl.core.utils.atomic_write import make_private_folder
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX

TWINS_FOLDER = "twins"


class DeviceLogWriter:
    """Event sink that appends new log entries to the file of their twin in `folder`.

    A restarted twin sends some entries again; these are skipped.

    Raises:
        CheckpointError: E502 if entries are missing in between, E509 if the file cannot be written
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.entries_written: dict[str, int] = {}

    def __call__(self, event: Event) -> None:
        if not isinstance(event, DeviceLogged):
            return
        written = self.entries_written.get(event.twin, 0)
        new_entries = [entry for entry in event.entries if entry["n"] >= written]
        expected = list(range(written, written + len(new_entries)))
        if [entry["n"] for entry in new_entries] != expected:
            raise CheckpointError(
                codes.DAMAGED_STATE,
                f"entry {written} of the device log is missing",
                where=f"{event.twin}{DEVICE_LOG_SUFFIX}",
            )
        self._append(event.twin, b"".join(map(encode_log_entry, new_entries)))
        self.entries_written[event.twin] = written + len(new_entries)

    def close(self) -> None:
        """Flush all files to disk, at the end of a run.

        Raises:
            CheckpointError: E509 if a file cannot be written
        """
        for twin in sorted(self.entries_written):
            try:
                with self._path(twin).open("ab") as file:
                    os.fsync(file.fileno())
            except OSError as error:
                raise self._make_write_error(twin, error) from error

    def _append(self, twin: str, lines: bytes) -> None:
        if not lines:
            return
        try:
            make_private_folder(self.folder)
            with self._path(twin).open("ab") as file:
                file.write(lines)
        except OSError as error:
            raise self._make_write_error(twin, error) from error

    def _path(self, twin: str) -> Path:
        return self.folder / f"{twin}{DEVICE_LOG_SUFFIX}"

    def _make_write_error(self, twin: str, error: OSError) -> CheckpointError:
        return CheckpointError(
            codes.DISK_FULL,
            f"the device log cannot be written ({describe_os_error(error)})",
            where=f"{twin}{DEVICE_LOG_SUFFIX}",
            fix="free some space",
        )


def encode_log_entry(entry: Mapping[str, object]) -> bytes:
    """Encode an entry as a line of the log file, in the canonical JSON of `device.log`."""
    text = json.dumps(
        entry, sort_keys=True, separators=(",", ":"), allow_nan=False, ensure_ascii=True
    )
    return text.encode() + b"\n"

"""Append-only, hash-chained device log with one line of JSON per entry.

    log = DeviceLog.create("ct-03", 0.0)
    log.append_event("observed", t, "header", {"values": {"config.kvp": 120.0}})
    log.state.get("config.kvp")

Each entry contains the SHA-256 hash of the previous entry, and reading verifies every line byte for
byte. This reveals changed, missing or reordered entries. A truncated or completely rewritten log
can be detected only by comparing its last hash with a copy kept elsewhere (`expected`).
"""

import hashlib
import json
import math
import os
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.formats.sites import DEVICE_LOG
from p2pftl.core.formats.stored_format import find_number
from p2pftl.scanner.state.device_state import DeviceEvent, DeviceState, apply_device_event

GENESIS_HASH = "0" * 64
MAX_LINE_BYTES = 1_000_000


@dataclass(frozen=True, slots=True)
class DeviceLogEntry:
    """One entry of a device log.

    Attributes:
        n: number of the entry, from 0
        previous: `hash` of the entry before, `GENESIS_HASH` for the first
        hash: SHA-256 of this entry, hexadecimal
    """

    n: int
    fact: DeviceEvent
    previous: str
    hash: str

    def to_json_line(self) -> bytes:
        """Return the entry as a line of the file, without the newline."""
        body = _build_entry_body(self.n, self.fact, self.previous)
        return _encode_canonical_json({**body, "hash": self.hash})


class DeviceLog:
    """The append-only event log of one scanner, and the state computed from it."""

    def __init__(self) -> None:
        self.entries: list[DeviceLogEntry] = []
        self.state = DeviceState()
        self.head_hash = GENESIS_HASH

    @classmethod
    def create(
        cls, name: str, t: float, *, source: str = "sim", wear: Mapping[str, object] | None = None
    ) -> DeviceLog:
        """Begin the log of device `name` at time `t`.

        Args:
            wear: fields of `TubeConstants` that differ from the defaults
        """
        data: dict[str, object] = {"name": name, "format": DEVICE_LOG.number}
        if wear:
            data["wear"] = dict(wear)
        log = cls()
        log.append_event("created", t, source, data)
        return log

    def __len__(self) -> int:
        return len(self.entries)

    def append_event(
        self, kind: str, t: float, source: str, data: Mapping[str, object]
    ) -> DeviceLogEntry:
        """Append an event and return its entry. The arguments are the fields of `DeviceEvent`.

        Raises:
            CheckpointError: E505 for an unknown kind or path, and for data that is not finite JSON
        """
        fact = DeviceEvent(sys.intern(kind), float(t), sys.intern(source), data)
        try:
            body = _encode_canonical_json(_build_entry_body(len(self), fact, self.head_hash))
        except (TypeError, ValueError) as error:
            raise CheckpointError(
                codes.INCOMPATIBLE_VERSION,
                f"a device log entry of kind {kind} must be JSON with finite numbers",
            ) from error
        # parsed again, so that the state is the same as after reading the log from a file
        fact = replace(fact, data=_intern_strings(json.loads(body)["data"]))
        self.state = apply_device_event(self.state, fact)
        entry = DeviceLogEntry(len(self), fact, self.head_hash, _hash_entry_body(body))
        self.head_hash = entry.hash
        self.entries.append(entry)
        return entry

    def copy(self) -> DeviceLog:
        """Return an independent copy of the log."""
        copy = DeviceLog()
        copy.entries = list(self.entries)
        copy.state = self.state
        copy.head_hash = self.head_hash
        return copy

    def to_json_lines(self, since: int = 0) -> bytes:
        """Serialise the entries from index `since` onwards as JSON Lines."""
        return b"".join(entry.to_json_line() + b"\n" for entry in self.entries[since:])

    @classmethod
    def read(cls, data: bytes, *, where: str = "", expected: str = "") -> DeviceLog:
        """Read and verify a log.

        Args:
            expected: hash that the last entry must have, "" if unknown

        Raises:
            CheckpointError: E502 with the number of the first invalid entry, E505 for an unknown
                format
        """
        log = cls()
        if log.append_serialized_entries(data, where=where) < len(data):
            raise _make_log_error(len(log), where, "the line is cut short in the device log")
        if not log.entries:
            raise _make_log_error(0, where, "the log is empty")
        if expected and log.head_hash != expected:
            raise _make_log_error(
                len(log) - 1, where, "the device log's last hash is not the expected hash"
            )
        return log

    def append_serialized_entries(self, data: bytes, *, where: str = "") -> int:
        """Verify and append serialised log entries, and return the number of bytes consumed.

        An incomplete last line is not consumed.

        Raises:
            CheckpointError: E502, E505 as `read`
        """
        *lines, rest = data.split(b"\n")
        for line in lines:
            self._append_line(len(self), line, where)
        return len(data) - len(rest)

    def _append_line(self, number: int, line: bytes, where: str) -> None:
        if len(line) > MAX_LINE_BYTES:
            raise _make_log_error(number, where, "the line is too long for a device log")
        try:
            body = json.loads(line)
            entry_hash = body.pop("hash")
            valid = (
                _encode_canonical_json({**body, "hash": entry_hash}) == line
                and _hash_entry_body(_encode_canonical_json(body)) == entry_hash
                and body["n"] == number
                and body["previous"] == self.head_hash
            )
            kind, source, data = _intern_strings([body["kind"], body["source"], body["data"]])
            fact = DeviceEvent(kind, float(body["t"]), source, data)
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise _make_log_error(
                number, where, "the line cannot be read as a log entry"
            ) from error
        if not valid:
            raise _make_log_error(number, where, "the entry was changed or moved after logging")
        is_first = number == 0
        is_created = fact.kind == "created"
        if is_first and is_created:
            DEVICE_LOG.check(find_number(fact.data), where)
        if is_first != is_created:
            raise CheckpointError(
                codes.INCOMPATIBLE_VERSION,
                f"entry {number} of the device log has an unsupported format",
                where=where,
                fix="upgrade p2pftl",
            )
        self.state = apply_device_event(self.state, fact)
        self.entries.append(DeviceLogEntry(number, fact, self.head_hash, entry_hash))
        self.head_hash = entry_hash


def load_device_log(path: Path, *, expected: str = "") -> DeviceLog:
    """Read and verify the log in file `path`.

    Args:
        expected: hash that the last entry must have, "" if unknown

    Raises:
        CheckpointError: E501 if there is no such file; E502, E505 as `DeviceLog.read`
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        raise CheckpointError(
            codes.RUN_NOT_FOUND,
            "the device log is missing or cannot be read",
            where=path.name,
            fix="give the folder of a run or a device",
        ) from error
    return DeviceLog.read(data, where=path.name, expected=expected)


def append_log_entries(path: Path, log: DeviceLog, since: int) -> int:
    """Append the entries from index `since` onwards to file `path`, and sync it to disk.

    Returns the new number of entries in the file.

    Raises:
        CheckpointError: E509 if the file cannot be written
    """
    if since >= len(log):
        return since
    try:
        with path.open("ab") as file:
            file.write(log.to_json_lines(since))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise CheckpointError(
            codes.DISK_FULL,
            "the device log cannot be written",
            where=path.name,
            fix="free some space",
        ) from error
    return len(log)


def extract_device_events(entries: Iterable[DeviceLogEntry]) -> list[DeviceEvent]:
    """Return the event stored in each log entry."""
    return [entry.fact for entry in entries]


def _build_entry_body(number: int, fact: DeviceEvent, previous: str) -> dict[str, object]:
    return {
        "n": number,
        "t": fact.t,
        "kind": fact.kind,
        "source": fact.source,
        "data": fact.data,
        "previous": previous,
    }


def _intern_strings(value: object) -> Any:
    """Intern the strings in a JSON value, since repeated keys take half of a log's memory."""
    if isinstance(value, dict):
        return {sys.intern(key): _intern_strings(part) for key, part in value.items()}
    if isinstance(value, list):
        return [*map(_intern_strings, value)]
    return sys.intern(value) if isinstance(value, str) else value


def _encode_canonical_json(body: Mapping[str, Any]) -> bytes:
    """Encode with sorted keys and without spaces, so that equal entries have equal bytes."""
    if not math.isfinite(body["t"]):
        raise ValueError("the time of the log entry is not finite")
    return json.dumps(
        body, sort_keys=True, separators=(",", ":"), allow_nan=False, ensure_ascii=True
    ).encode()


def _hash_entry_body(body: bytes) -> str:
    """Return the SHA-256 of an encoded entry, which includes the previous entry's hash."""
    return hashlib.sha256(body).hexdigest()


def _make_log_error(number: int, where: str, problem: str) -> CheckpointError:
    return CheckpointError(
        codes.DAMAGED_STATE,
        f"entry {number} of the device log is invalid: {problem}",
        where=where,
        fix="restore the file from a backup; the entries before this one are valid",
    )

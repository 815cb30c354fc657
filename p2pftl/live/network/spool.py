"""Keep encrypted messages on disk until they are delivered, within a quota per pair of twins."""

from __future__ import annotations

import errno
import re
import shutil
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from p2pftl.core.utils.atomic_write import make_private_folder
from p2pftl.scenario.schema import NAME_PATTERN

KEPT_ROUNDS = 2
QUOTA_MESSAGES = 4  # of the largest size, for each pair
MAX_FILES_PER_PAIR = 64
RESERVED_BYTES = 1 << 24  # left free, so that messages of others never crowd out a twin's state
REMEMBERED_MESSAGES = 4096
_NAME = NAME_PATTERN.pattern
_MESSAGE_ID = re.compile(rf"({_NAME})~({_NAME})~(0|[1-9][0-9]{{0,18}})~(0|[1-9][0-9]{{0,9}})")


class QuotaExceeded(Exception):
    """The receiver has not collected enough of its messages of this round yet."""


@dataclass(frozen=True, order=True)
class MessageId:
    """Everything that a relay knows of a message besides its size; also its file name.

    Attributes:
        number: see `Send`
        round: round that the sender was in
        relay: the site from which it was collected, "" if its sender has brought it. A relay can
            invent all other fields, so its messages have files and a quota of their own
    """

    receiver: str
    sender: str
    number: int
    round: int
    relay: str = ""

    @classmethod
    def parse(cls, text: str) -> MessageId | None:
        """Return the identifier that another site gave; None if it is malformed."""
        match = _MESSAGE_ID.fullmatch(text)
        return cls(match[1], match[2], int(match[3]), int(match[4])) if match else None

    @property
    def pair(self) -> tuple[str, str]:
        return self.receiver, self.sender

    @property
    def route(self) -> tuple[str, str, str]:
        return self.receiver, self.sender, self.relay

    def __str__(self) -> str:
        return f"{self.receiver}~{self.sender}~{self.number}~{self.round}"


class Spool:
    """A folder of messages. It is its own index, so that a restart loses none.

    Args:
        message_bytes: size of the largest message
    """

    def __init__(self, folder: Path, message_bytes: int) -> None:
        self.folder = folder
        self.message_bytes = message_bytes
        self._parts = folder / "parts"
        # so that a sender whose last reply was lost does not send everything again
        self._completed: deque[tuple[str, MessageId]] = deque(maxlen=REMEMBERED_MESSAGES)
        make_private_folder(folder)
        make_private_folder(self._parts)
        for unfinished in folder.glob(".*.part"):  # of a process that was killed
            unfinished.unlink()

    def get_path(self, message: MessageId) -> Path:
        """Return the file of a complete message."""
        return self.folder / (f"{message}@{message.relay}" if message.relay else str(message))

    def list_messages(self) -> dict[MessageId, int]:
        """Return the size of each complete message; those of one pair in the order of sending."""
        sizes = {}
        for file in self.folder.iterdir():
            name, _, relay = file.name.partition("@")
            with suppress(FileNotFoundError):
                if message := MessageId.parse(name):
                    sizes[replace(message, relay=relay)] = file.stat().st_size
        return dict(sorted(sizes.items()))

    def remove(self, message: MessageId) -> None:
        """Remove a message if it is there."""
        self.get_path(message).unlink(missing_ok=True)

    def remove_where(self, is_unwanted: Callable[[MessageId], bool]) -> None:
        """Remove all complete messages for which `is_unwanted` holds."""
        for message in filter(is_unwanted, self.list_messages()):
            self.remove(message)

    def drop_outdated(self, newest: MessageId) -> None:
        """Remove the messages of the same route that are too old to be merged."""
        last = newest.round - KEPT_ROUNDS
        self.remove_where(lambda other: other.route == newest.route and other.round <= last)

    def has_completed(self, source: str, message: MessageId) -> bool:
        """Return whether the site `source` has delivered this message lately."""
        return (source, message) in self._completed

    def open_part(self, source: str, message: MessageId, size: int) -> Path:
        """Return the file that collects a message from the site `source`, and make room for it.

        Raises:
            QuotaExceeded: if only messages that are no older could make room
            OSError: if the disk is full
        """
        prefix = f"{source}~{message.receiver}~{message.sender}~"
        part = self._parts / f"{prefix}{message.number}~{size}"
        if part.exists():
            return part
        for abandoned in self._parts.glob(f"{prefix}*"):  # a pair's messages come one by one
            abandoned.unlink()
        self.make_room(message, size)
        if shutil.disk_usage(self.folder).free < size + RESERVED_BYTES:
            raise OSError(errno.ENOSPC, "no room for a message")
        part.touch(0o600)
        return part

    def make_room(self, message: MessageId, size: int) -> None:
        """Remove older messages of a route until a new one fits, or raise QuotaExceeded."""
        self.drop_outdated(message)
        held = {m: n for m, n in self.list_messages().items() if m.route == message.route}
        quota = QUOTA_MESSAGES * self.message_bytes
        while len(held) >= MAX_FILES_PER_PAIR or sum(held.values()) + size > quota:
            oldest = min(held, key=lambda other: (other.round, other.number))
            if oldest.round >= message.round:
                raise QuotaExceeded
            self.remove(oldest)
            del held[oldest]

    def complete(self, source: str, message: MessageId, file: Path) -> None:
        """Turn `file`, which holds a whole message and is on the same disk, into that message."""
        file.replace(self.get_path(message))
        self._completed.append((source, message))

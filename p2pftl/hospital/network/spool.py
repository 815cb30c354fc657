"""Keep encrypted messages on disk until they are delivered, within a quota per pair of twins."""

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

OUTBOX_FOLDER = "outbox"
KEPT_ROUNDS = 2
QUOTA_MESSAGES = 4  # disk quota per sender and receiver, in messages of the maximum size
MAX_FILES_PER_PAIR = 64
RESERVED_BYTES = 1 << 24  # kept free, so that incoming messages leave room for checkpoints
REMEMBERED_MESSAGES = 4096
_NAME = NAME_PATTERN.pattern
_MESSAGE_ID = re.compile(rf"({_NAME})~({_NAME})~(0|[1-9][0-9]{{0,18}})~(0|[1-9][0-9]{{0,9}})")


class QuotaExceeded(Exception):
    """A sender's inbox quota is full, and no message is old enough to be evicted."""


@dataclass(frozen=True, order=True)
class MessageId:
    """Identifies a stored message and gives its file name.

    A relay learns only these fields and the message size.

    Attributes:
        number: the sender's message number, see `Send`
        round: round that the sender was in
        relay: the site from which the message was fetched, or "" if its sender uploaded it. A relay
            can forge all other fields, so its messages get separate files and a separate quota.
    """

    receiver: str
    sender: str
    number: int
    round: int
    relay: str = ""

    @classmethod
    def parse(cls, text: str) -> MessageId | None:
        """Parse a message ID received from another site, or return None if it is malformed."""
        match = _MESSAGE_ID.fullmatch(text)
        return cls(match[1], match[2], int(match[3]), int(match[4])) if match else None

    @property
    def sender_and_receiver(self) -> tuple[str, str]:
        return self.receiver, self.sender

    @property
    def route(self) -> tuple[str, str, str]:
        return self.receiver, self.sender, self.relay

    def __str__(self) -> str:
        return f"{self.receiver}~{self.sender}~{self.number}~{self.round}"


class MessageSpool:
    """A message queue on disk. The file names are the only index, so it survives restarts.

    Args:
        message_bytes: maximum size of a message
    """

    def __init__(self, folder: Path, message_bytes: int) -> None:
        self.folder = folder
        self.message_bytes = message_bytes
        self._parts = folder / "parts"
        # Remember completed uploads, so that a lost acknowledgement does not cause a second upload.
        self._completed: deque[tuple[str, MessageId]] = deque(maxlen=REMEMBERED_MESSAGES)
        make_private_folder(folder)
        make_private_folder(self._parts)
        for unfinished in folder.glob(".*.part"):  # left behind by a killed process
            unfinished.unlink()

    def get_path(self, message: MessageId) -> Path:
        """Return the file path of a completely stored message."""
        return self.folder / (f"{message}@{message.relay}" if message.relay else str(message))

    def list_messages(self) -> dict[MessageId, int]:
        """Return the size of each complete message, sorted by receiver, sender and number."""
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

    def drop_outdated_messages(self, newest: MessageId) -> None:
        """Delete the messages of old rounds that took the same route as a new message."""
        last = newest.round - KEPT_ROUNDS
        self.remove_where(lambda other: other.route == newest.route and other.round <= last)

    def was_delivered(self, source: str, message: MessageId) -> bool:
        """Return whether the site `source` has delivered this message lately."""
        return (source, message) in self._completed

    def prepare_partial_file(self, source: str, message: MessageId, size: int) -> Path:
        """Return the partial file for an incoming message, making room for it if it is new.

        Raises:
            QuotaExceeded: if evicting messages of earlier rounds does not free enough of the quota
            OSError: if the disk is full
        """
        prefix = f"{source}~{message.receiver}~{message.sender}~"
        part = self._parts / f"{prefix}{message.number}~{size}"
        if part.exists():
            return part
        for abandoned in self._parts.glob(f"{prefix}*"):  # a pair's messages come one by one
            abandoned.unlink()
        self.evict_to_fit_quota(message, size)
        if shutil.disk_usage(self.folder).free < size + RESERVED_BYTES:
            raise OSError(errno.ENOSPC, "not enough disk space for an incoming message")
        part.touch(0o600)
        return part

    def evict_to_fit_quota(self, message: MessageId, size: int) -> None:
        """Evict older messages until a new message fits its quota, or raise QuotaExceeded."""
        self.drop_outdated_messages(message)
        held = {m: n for m, n in self.list_messages().items() if m.route == message.route}
        quota = QUOTA_MESSAGES * self.message_bytes
        while len(held) >= MAX_FILES_PER_PAIR or sum(held.values()) + size > quota:
            oldest = min(held, key=lambda other: (other.round, other.number))
            if oldest.round >= message.round:
                raise QuotaExceeded
            self.remove(oldest)
            del held[oldest]

    def add_completed_file(self, source: str, message: MessageId, file: Path) -> None:
        """Move a fully received message file into the spool. It must be on the same disk."""
        file.replace(self.get_path(message))
        self._completed.append((source, message))


def delete_unsent_messages(run: Path, sender: str = "*") -> None:
    """Delete one twin's or all messages in a run folder's outbox. The node may be running."""
    for file in run.glob(f"{OUTBOX_FOLDER}/*~{sender}~*~*"):
        if MessageId.parse(file.name):
            file.unlink(missing_ok=True)

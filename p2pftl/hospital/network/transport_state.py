"""The state that the server and the client of one site share."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from p2pftl.hospital.membership.cards import Members
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.records import FORMAT_VERSION
from p2pftl.hospital.network.spool import MessageId, MessageSpool
from p2pftl.hospital.network.status import StatusBoard

STALL_SECONDS = 30.0  # timeout without progress; a transfer has no limit on its total time
POLL_SECONDS = 25.0
MAX_PIECE_BYTES = 8 << 20
FEDERATION_HEADER = "P2pftl-Federation"


class AsyncNotifier:
    """A reusable asyncio notification that wakes all waiting tasks."""

    def __init__(self) -> None:
        self.event = asyncio.Event()

    def notify(self) -> None:
        """Wake all tasks that are currently waiting."""
        self.event.set()
        self.event = asyncio.Event()

    async def wait(self, seconds: float, since: asyncio.Event | None = None) -> None:
        """Wait for a notification, for at most `seconds`.

        If `since` is an earlier value of `event`, a notification sent since then also ends the
        wait.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await (since or self.event).wait()


@dataclass
class TransportState:
    """Identity, members, statuses and messages of one site.

    Attributes:
        identity: file with the TLS key and certificate
        inbox: messages for this site's twins, and for the sites that it relays for
        deliver: called with each complete message for a twin of this site
        proposals: store of experiment proposals, or None in a rehearsal
        arrivals: notified when a message is complete in `inbox`
        news: notified when statuses have come in
        decline_notices: a `Swap` in JSON for each experiment that this site declined, by header
    """

    site: str
    identity: Path
    members: Members
    board: StatusBoard
    inbox: MessageSpool
    deliver: Callable[[MessageId], None]
    proposals: ProposalStore | None = None
    arrivals: AsyncNotifier = field(default_factory=AsyncNotifier)
    news: AsyncNotifier = field(default_factory=AsyncNotifier)
    decline_notices: dict[str, str] = field(default_factory=dict)

    @property
    def federation_header(self) -> str:
        """The p2pftl version and federation fingerprint, as sent in every request's header."""
        return describe_federation(self.members.fingerprint)

    def runs_at_this_site(self, participant: str) -> bool:
        """Return whether the given twin or cloud runs at this site."""
        card = self.members.find_hosting_site(participant)
        return card is not None and card.site == self.site

    def move_to_inbox(self, source: str, message: MessageId, file: Path) -> None:
        """Move a fully received message into the inbox and notify its receiver."""
        self.inbox.add_completed_file(source, message, file)
        if self.runs_at_this_site(message.receiver):
            self.deliver(message)
        self.arrivals.notify()


def describe_federation(fingerprint: bytes) -> str:
    """Join the format version and the federation fingerprint to an HTTP header value."""
    return f"{FORMAT_VERSION} {fingerprint.hex()}"

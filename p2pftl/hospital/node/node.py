"""Assemble a node: the server, the client, and a driver for each twin of the site."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.events import Event
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.hospital.membership.cards import Members, SiteCard
from p2pftl.hospital.membership.decisions import DecisionStore
from p2pftl.hospital.membership.federation_file import ScenarioSummary
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.network.decline_notices import send_decline_notices_forever
from p2pftl.hospital.network.peer_client import PeerClient
from p2pftl.hospital.network.peer_server import PeerServer
from p2pftl.hospital.network.spool import OUTBOX_FOLDER, MessageId, MessageSpool
from p2pftl.hospital.network.status import StatusBoard, Swap, TwinStatus
from p2pftl.hospital.network.transport_state import TransportState
from p2pftl.hospital.node.driver import (
    DriverContext,
    HostedParticipant,
    ParticipantDriver,
    RunClock,
)
from p2pftl.hospital.node.presence import PresenceTracker

INBOX_FOLDER = "inbox"
STATUSES_FILE = "statuses.json"
TICK_SECONDS = 0.5
LAST_SWAP_SECONDS = 3.0


@dataclass
class Node:
    """Runs one site's server, client and twins in a federation.

    Attributes:
        folder: folder for the node's messages, checkpoints and logs
        hosted: the site's twins and cloud by name. Empty between two experiments.
        proposals: see `TransportState`
    """

    site: Site
    outline: ScenarioSummary
    members: Members
    folder: Path
    hosted: Mapping[str, HostedParticipant]
    clock: RunClock
    record: Callable[[Event], None]
    proposals: ProposalStore | None = None
    drivers: dict[str, ParticipantDriver] = field(default_factory=dict, init=False)
    started: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    def __post_init__(self) -> None:
        name = self.site.config.name
        size = self.outline.max_message_bytes
        key = self.site.keys.signing
        absent_after = self.outline.absence_timeout
        self.board = StatusBoard(name, key, self.members, absent_after, self._describe_twins)
        self.presence = PresenceTracker(self.board, self.outline)
        inbox = MessageSpool(self.folder / INBOX_FOLDER, size)
        self._outbox = MessageSpool(self.folder / OUTBOX_FOLDER, size)
        identity = self.site.identity_file
        self.transport_state = TransportState(
            name, identity, self.members, self.board, inbox, self._deliver, self.proposals
        )
        self._peer_server = PeerServer(self.transport_state)
        self._known_cards: dict[str, SiteCard] = {}

    @property
    def is_done(self) -> bool:
        """Whether all twins of this site have finished their rounds."""
        twins = self.site.config.twins
        return all(name in self.drivers and self.drivers[name].state == "done" for name in twins)

    async def run[T](self, watch: Callable[[Node], Awaitable[T]]) -> T:
        """Run the server, client and twins until `watch` returns, and return its result.

        Raises:
            P2pftlError: if the port cannot be used, a twin fails, the site was removed, or another
                node has its keys
        """
        self._load_statuses()
        try:
            async with asyncio.TaskGroup() as tasks:
                self.client = PeerClient(
                    self.transport_state, self._outbox, self.site.config.proxy, tasks
                )
                parts = DriverContext(
                    self.folder, self.transport_state, self.client, self.presence, self.clock,
                    self.started, self.record,
                )  # fmt: skip
                self.drivers = {
                    n: ParticipantDriver(n, one, parts) for n, one in self.hosted.items()
                }
                if address := self.site.config.bind_address:
                    await self._peer_server.start(*address)
                loops = [self._supervise(), *(driver.run() for driver in self.drivers.values())]
                loops.append(send_decline_notices_forever(self.site, self.transport_state))
                running = [tasks.create_task(loop) for loop in loops]
                result = await watch(self)
                # Publish the final status before shutting down.
                self._follow_decline()
                with suppress(TimeoutError):
                    await asyncio.wait_for(
                        self.client.exchange_statuses_with_all(), LAST_SWAP_SECONDS
                    )
                for task in running:
                    task.cancel()
                self.client.stop()
        except BaseExceptionGroup as group:
            raise find_first_error(group) from None
        finally:
            await self._peer_server.stop()
        return result

    def save_statuses(self) -> None:
        """Save all sites' latest statuses, since a site that has left cannot resend its status."""
        swap = self.board.build_status_exchange(self.members.listed.version)
        write_atomically(self.folder / STATUSES_FILE, swap.model_dump_json())

    def _load_statuses(self) -> None:
        with suppress(OSError, ValueError):  # the other sites have them too
            saved = Swap.model_validate_json((self.folder / STATUSES_FILE).read_bytes())
            # Give saved statuses the maximum age, so that they do not make a site look present.
            old = {s: one.model_copy(update={"age": 1e9}) for s, one in saved.statuses.items()}
            self.board.merge_status_exchange(saved.model_copy(update={"statuses": old}))

    async def _supervise(self) -> None:
        """Apply membership changes, start the first round, and stop if the node is a duplicate."""
        while True:
            if self.board.is_copy:
                problem = f"another node runs with the same keys as {self.site.config.name}"
                fix = "run only one copy of a site; if you made none, run p2pftl site renew"
                raise UsageError(codes.SITE_RUNS_TWICE, f"{problem}, so this node stops", fix=fix)
            if self.members.cards != self._known_cards:
                self._apply_members()
            self._follow_decline()
            if not self.started.is_set() and not self.presence.list_awaited_participants():
                self.clock.start()
                self.started.set()
            await self.transport_state.news.wait(TICK_SECONDS)

    def _follow_decline(self) -> None:
        decisions = DecisionStore(self.site.folder, self.site.experiment)
        if decisions.is_declined and self.board.site not in self.board.declines:
            self.board.announce_decline()
            self.client.urgent.notify()

    def _apply_members(self) -> None:
        members = self.members
        name = self.site.config.name
        if name not in members.cards:
            problem = f"{name} was removed from the federation, or its site card was replaced"
            raise UsageError(codes.NOT_A_MEMBER, problem, fix="ask the organiser")
        self._known_cards = members.cards
        self.board.drop_revoked_statuses()
        self._peer_server.trust_members()
        self.client.connect_members()
        self.transport_state.inbox.remove_where(
            lambda m: not all(map(members.find_hosting_site, m.sender_and_receiver))
        )
        for driver in self.drivers.values():
            driver.wake.notify()

    def _describe_twins(self) -> dict[str, TwinStatus]:
        if self.hosted or not self.board.earlier:
            return {name: driver.get_status() for name, driver in self.drivers.items()}
        # Between experiments, a late member must still learn which twins finished. Unfinished twins
        # are shown as "starting", so that it does not wait for their updates.
        return {
            name: twin if twin.state == "done" else twin.model_copy(update={"state": "starting"})
            for name, twin in self.board.earlier.twins.items()
        }

    def _deliver(self, message: MessageId) -> None:
        if not self.hosted:
            return
        self.drivers[message.receiver].enqueue_message(message)
        if not self.started.is_set():  # somebody has begun, so this site's statuses are stale
            self.client.urgent.notify()


def find_first_error(error: BaseException) -> BaseException:
    """Return the first exception in nested exception groups."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error

"""Signed site statuses, which spread by gossip so that every site sees the whole network.

There is no central server, and some sites cannot connect to each other. Yet each site must know
which twins are running. In a *swap*, two sites therefore exchange the newest status that they have
of every member, and each keeps the higher versions.

For example, A and C can reach only B. A sends its status to B. Three seconds later C swaps with B
and receives A's status with an age of 3 s. C considers A present until that age exceeds
`absent_after`.

Invariants:

- Each status is signed by its site, so a forwarding site cannot alter it.
- Only ages are exchanged, so the sites' clocks need not agree.
- Ages are not signed. The time at which a site was last heard therefore never moves backwards, and
  never past the first arrival of its newest status.
- A restarted node continues above the highest version of its status that it learns of.

This is push-pull anti-entropy, from Demers et al., "Epidemic Algorithms for Replicated Database
Maintenance" (1987), https://doi.org/10.1145/41840.41841.
"""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Annotated, Literal

from pydantic import Field

from p2pftl.data.sources.profiles import DataProfile
from p2pftl.hospital.membership.cards import Members
from p2pftl.hospital.membership.records import Amount, Count, Name, Signed, StrictModel

MAX_STATUS_BYTES = 1 << 18
MAX_SWAP_BYTES = 1 << 24
SWAP_PAUSE_FACTOR = 20  # pause between swaps with a site, as a multiple of the last swap's CPU time
MAX_PROCESSES = 16
_Process = Annotated[bytes, Field(max_length=16)]
_Processes = Annotated[tuple[_Process, ...], Field(max_length=MAX_PROCESSES)]
_Images = Annotated[int, Field(ge=0, le=10**9)]
TwinState = Literal[
    "starting", "ready", "training", "waiting", "alone", "idle", "disk full", "done"
]


class Scores(StrictModel):
    """One evaluation of a twin on its own test patients.

    Attributes:
        confusion: rows are true classes, columns predicted ones; empty for other tasks
    """

    round: Count
    images: _Images
    metrics: dict[Annotated[str, Field(pattern=r"^[\w.-]{1,64}$")], float | None]
    confusion: tuple[tuple[_Images, ...], ...] = ()


class StatisticsSharingStatus(StrictModel):
    """A twin's readiness to release a batch of class statistics.

    Attributes:
        cohort: a `SealState`, or "empty" if the twin had nothing to offer at the last roll call.
            With "lost", it never will, because a restore has lost one of its releases.
        masked_round: the last round in which the twin masked a value, counted from 1
        open_sum: the members of the sum for which the twin has masked a value and lacks the total
        sums: number of totals that the twin has
        awaits_scores: whether the twin has the total of the statistics, but not yet that of the
            test scores. `sums` is 0 meanwhile.
    """

    cohort: Literal["unsealed", "outdated", "ready", "empty", "lost"]
    masked_round: Count = 0
    open_sum: tuple[Name, ...] = ()
    sums: Count = 0
    awaits_scores: bool = False


class TwinStatus(StrictModel):
    """State of a twin or the cloud, as all members see it.

    Attributes:
        round: number of completed rounds
        goal: round count at which the twin will next pause, in a federation that runs in cycles
        scanner: lifecycle state of the twin's scanner, or "" if it has no scanner
        train: number of training samples, or 0 if the number is private
        busy_seconds: mean time per round for training and evaluation
        partners: the participants whose updates were merged most recently
        heard: number of rounds in which it accepted a message, by sender
        refused: number of refused messages, by error code
        steps: steps of DP-SGD spent
        model: hash of its final parameters
        scores: its last evaluations, if the site shares them
        profile: summary of the twin's data, if the site shares it
        release: None unless the federation releases class statistics in batches
    """

    state: TwinState = "starting"
    round: Count = 0
    goal: Count = 0
    scanner: Annotated[str, Field(pattern="^[a-z]{0,16}$")] = ""
    incarnation: Count = 0
    train: _Images = 0
    busy_seconds: Amount = 0.0
    bytes_sent: Count = 0
    partners: tuple[Name, ...] = ()
    heard: dict[Name, Count] = Field(default_factory=dict)
    refused: dict[Annotated[str, Field(pattern="^E[0-9]{3}$")], Count] = Field(default_factory=dict)
    steps: Count = 0
    epsilon: Amount = 0.0
    model: Annotated[str, Field(pattern="^[0-9a-f]{0,16}$")] = ""
    scores: Annotated[tuple[Scores, ...], Field(max_length=16)] = ()
    profile: DataProfile | None = None
    release: StatisticsSharingStatus | None = None


class SiteStatus(StrictModel):
    """The state of a site and its twins. It has no timestamps, so clocks need not agree.

    Attributes:
        version: the node's start count, and the number of statuses issued since that start
        process: random ID chosen when the node starts
        leaving: whether the node needs nothing more from the others
        predecessors: other processes of this site whose statuses the node has seen
        copies: processes of this site that have seen this process and so ran concurrently. They
            must stop.
    """

    version: tuple[Count, Count]
    process: _Process
    leaving: bool
    predecessors: _Processes = ()
    copies: _Processes = ()
    twins: dict[Name, TwinStatus]


class RelayedStatus(StrictModel):
    """A signed `SiteStatus` with its age in seconds, as reported by the forwarding site."""

    status: Signed
    age: Amount


class DeclineNotice(StrictModel):
    """A site's final statement that it takes no further part in the federation."""

    site: Name


class Swap(StrictModel):
    """The message in which two sites exchange the statuses they know (`POST /status`).

    Attributes:
        members_version: version of the sender's member list
        members: the sender's member list, included if the receiver's list may be older
        declines: the signed `DeclineNotice` of each site that has declined
    """

    statuses: dict[Name, RelayedStatus]
    members_version: Count
    members: Signed | None = None
    declines: dict[Name, Signed] = Field(default_factory=dict)


@dataclass(frozen=True)
class _Entry:
    """A stored site status, with the times of the site's last activity and of first receipt."""

    signed: Signed
    status: SiteStatus
    heard_at: float
    received_at: float


class StatusBoard:
    """The newest status of every member.

    Args:
        key: private key that signs this site's status
        absent_after: seconds without a new status after which a site is absent
        describe: returns the state of this site's twins

    Attributes:
        leaving: see `SiteStatus`
        earlier: newest status that an earlier process of this site signed, None if none is known
        is_copy: whether another node runs with this site's keys, and this one must stop
        swapped_at: monotonic time of the last swap with any site
        declines: see `Swap`
    """

    def __init__(
        self,
        site: str,
        key: bytes,
        members: Members,
        absent_after: float,
        describe: Callable[[], dict[str, TwinStatus]],
    ) -> None:
        self.site = site
        self.members = members
        self.absent_after = absent_after
        self._key = key
        self._describe = describe
        self._process = os.urandom(8)
        self._start = 1
        self._counter = 0
        self._entries: dict[str, _Entry] = {}
        self._predecessors: tuple[bytes, ...] = ()
        self._copies: tuple[bytes, ...] = ()
        self.leaving = self.is_copy = False
        self.earlier: SiteStatus | None = None
        self.declines: dict[str, Signed] = {}
        self.swapped_at = time.monotonic()

    def get_status(self, site: str) -> SiteStatus | None:
        """Return the newest status of a member, None if there is none."""
        if site == self.site:
            return SiteStatus(
                version=(self._start, self._counter),
                process=self._process,
                leaving=self.leaving,
                predecessors=self._predecessors,
                copies=self._copies,
                twins=self._describe(),
            )
        entry = self._entries.get(site) if site in self.members.cards else None
        return entry.status if entry else None

    def get_twin_status(self, name: str) -> TwinStatus | None:
        """Return the newest status of a twin or the cloud, None if there is none."""
        card = self.members.find_hosting_site(name)
        status = self.get_status(card.site) if card else None
        return status.twins.get(name) if status else None

    def list_profiles(self) -> dict[str, DataProfile]:
        """Return the data profiles that members have shared, by twin."""
        twins = {
            name: self.get_twin_status(name) for name in sorted(self.members.confirmed_participants)
        }
        return {name: twin.profile for name, twin in twins.items() if twin and twin.profile}

    def get_status_age(self, site: str) -> float | None:
        """Return the seconds since a site made its newest status, None if there is none."""
        if site == self.site:
            return 0.0
        entry = self._entries.get(site)
        return time.monotonic() - entry.heard_at if entry else None

    def has_duplicate_node(self, site: str) -> bool:
        """Return whether a site's node has detected a second node running with the same keys."""
        status = self.get_status(site)
        return bool(status and status.copies)

    def is_online(self, site: str) -> bool:
        """Return whether a site's newest status is recent enough for it to count as online."""
        age = self.get_status_age(site)
        return age is not None and age <= self.absent_after

    def build_status_exchange(self, known_members_version: int) -> Swap:
        """Build a status exchange message from all known statuses and a fresh local status.

        The member list is included if it is newer than `known_members_version`.
        """
        self._counter += 1
        own = self.get_status(self.site)
        members = self.members
        now = time.monotonic()
        assert own is not None
        statuses = {
            site: RelayedStatus(status=entry.signed, age=min(now - entry.heard_at, 1e9))
            for site, entry in self._entries.items()
            if site in members.cards
        }
        signed = Signed.sign(own, self._key, members.fingerprint)
        statuses[self.site] = RelayedStatus(status=signed, age=0.0)
        version = members.listed.version
        listed = members.signed if known_members_version < version else None
        return Swap(
            statuses=statuses, members_version=version, members=listed, declines=self.declines
        )

    def merge_status_exchange(self, swap: Swap) -> None:
        """Adopt newer statuses and a newer member list from a peer, ignoring invalid entries."""
        self.swapped_at = time.monotonic()
        if swap.members:
            self.members.adopt_if_newer(swap.members)
        self.adopt_declines(swap)
        for site, relayed in swap.statuses.items():
            status = self._open(site, relayed.status)
            if status is None:
                continue
            if site == self.site:
                self._look_for_copy(status)
                self._continue_above(status)
                continue
            now = time.monotonic()
            entry = _Entry(relayed.status, status, now - relayed.age, now)
            known = self._entries.get(site, entry)
            newest = entry if status.version > known.status.version else known
            # The age is not signed. Clamp it, so that a false age cannot make a site look absent
            # and a replayed status cannot make it look present.
            heard_at = min(max(known.heard_at, entry.heard_at), newest.received_at)
            self._entries[site] = replace(newest, heard_at=heard_at)

    def adopt_declines(self, swap: Swap) -> None:
        """Adopt the correctly signed decline notices of a status exchange."""
        for site, notice in swap.declines.items():
            if site not in self.declines and self._is_valid_decline(site, notice):
                self.declines[site] = notice

    def drop_revoked_statuses(self) -> None:
        """Forget the statuses of removed sites, and those signed with a key that was replaced."""
        self._entries = {s: e for s, e in self._entries.items() if self._open(s, e.signed)}
        self.declines = {
            site: notice
            for site, notice in self.declines.items()
            if self._is_valid_decline(site, notice)
        }

    def announce_decline(self) -> None:
        """Add this site's own `DeclineNotice` to all later status exchanges."""
        notice = DeclineNotice(site=self.site)
        self.declines[self.site] = Signed.sign(notice, self._key, self.members.fingerprint)

    def _is_valid_decline(self, site: str, signed: Signed) -> bool:
        card = self.members.cards.get(site)
        if card is None or signed.content != DeclineNotice(site=site).model_dump_json():
            return False
        try:
            signed.verify_and_parse(DeclineNotice, card.key, self.members.fingerprint)
        except ValueError:
            return False
        return True

    def _open(self, site: str, signed: Signed) -> SiteStatus | None:
        card = self.members.cards.get(site)
        if card is None or len(signed.content) > MAX_STATUS_BYTES:
            return None
        try:
            status = signed.verify_and_parse(SiteStatus, card.key, self.members.fingerprint)
        except ValueError:
            return None
        return status if status.twins.keys() <= card.seats.keys() else None

    def _look_for_copy(self, status: SiteStatus) -> None:
        """Detect a second node running with this site's keys, and decide which node must stop.

        Only a status that mentions this process is evidence, so replaying old statuses cannot stop
        a node.
        """
        own = self._process
        other = status.process
        if other == own:  # a machine can be cloned with its memory
            self.is_copy |= status.version > (self._start, self._counter)
        elif own in status.copies:  # if each reports the other, the lower process ID stops
            self.is_copy |= other not in self._copies or own < other
        elif own in status.predecessors:
            self._copies = _append_process(self._copies, other)
        else:
            self._predecessors = _append_process(self._predecessors, other)

    def _continue_above(self, status: SiteStatus) -> None:
        """Remember a status from this site's earlier run, and continue with a higher version.

        After a restore from a backup, only the other sites know the latest version.
        """
        if status.process == self._process or self.is_copy:
            return
        self._start = max(self._start, status.version[0] + 1)
        if self.earlier is None or status.version > self.earlier.version:
            self.earlier = status


def _append_process(known: tuple[bytes, ...], process: bytes) -> tuple[bytes, ...]:
    return known if process in known else (*known, process)[-MAX_PROCESSES:]

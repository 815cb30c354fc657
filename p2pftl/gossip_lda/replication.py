"""Spread signed records to all twins by anti-entropy. The records' meaning is not known here.

An *inventory* lists the *stamp* (version and hash) of each record that a twin holds. Neighbours
synchronise their stores (`record_store.py`) with three kinds of messages:

    inventory  ->  the stamps of my records    in every round, and after receiving new records
    request    <-  the records that I lack
    record     ->  these records, the small ones in bundles

An inventory that follows the arrival of records lists only the newest ones. The inventories of a
round are complete, and so make up for any that were lost.

Example, for three twins in a line A - B - C with the records a, b and c:

1. Each twin sends its inventory. B requests a and c, while A and C request b.
2. B now holds all three records and sends a new inventory. A requests c, and C requests a.
3. After these six transfers, every twin holds a, b and c.

Invariants:

- Without faults, each version of a record reaches each twin once.
- A twin that forwards a record cannot alter it.
- A twin that restarts after a crash requests all records again.

Reference: Demers et al. 1987, https://doi.org/10.1145/41840.41841
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.gossip_lda.record_store import Key, RecordStore, SignedRecord, Stamp
from p2pftl.twin.interfaces import Bytes
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.twin import Twin

KINDS = ("inventory", "request", "record")
MAX_BUNDLE_BYTES = 1 << 20
REPEATED_STAMPS = 32  # older stamps in a partial inventory, in case the previous one was lost


@dataclass(frozen=True, slots=True)
class RecordRequest:
    """A pending request for one version of a record."""

    stamp: Stamp
    sent_at: float


@dataclass(frozen=True, slots=True)
class RecordTransmission:
    """The last time that a record was sent to a peer, which then had the given incarnation."""

    incarnation: int
    stamp: Stamp
    sent_at: float


@dataclass
class ReplicationState:
    """The state of the conversations with the neighbours.

    Attributes:
        asked: pending requests, by record and peer
        overdue: records for which a request has timed out. They are requested from every peer that
            offers them.
        served: the last transmission, by peer and record
        answered: incarnation and round of each peer's last inventory to which this twin replied
            after finishing its own rounds
        news: the number of records that were stored since the last inventory was sent
    """

    asked: dict[Key, dict[str, RecordRequest]] = field(default_factory=dict)
    overdue: set[Key] = field(default_factory=set)
    served: dict[tuple[str, Key], RecordTransmission] = field(default_factory=dict)
    answered: dict[str, tuple[int, int]] = field(default_factory=dict)
    news: int = 0


REPLICATION_TYPES = (ReplicationState, RecordRequest, RecordTransmission, SignedRecord, Stamp)


class Replica:
    """One twin's store of records, which it synchronises with its neighbours.

    Args:
        sizes: see `RecordStore`
        round_trip: returns the maximum round-trip time of a small message to a twin, in seconds
    """

    def __init__(
        self, twin: Twin, sizes: Sequence[Container[int]], round_trip: Callable[[str], float]
    ) -> None:
        self.twin = twin
        self.store = RecordStore(twin.keys, twin.settings.everyone, sizes, twin.task.layout.digest)
        self.state = ReplicationState()
        self._round_trip = round_trip
        # Passed from `check` to `receive`, so that each message is parsed only once.
        self._verified: list[SignedRecord] = []
        self._listed: dict[Key, Stamp] = {}
        # A receiver accepts no message that is much larger than a dense record.
        dense_bytes = 4 * twin.settings.count_sent_values(0, twin.task.layout)
        self._bundle_bytes = min(MAX_BUNDLE_BYTES, dense_bytes)

    @property
    def last_origins(self) -> set[str]:
        """The twins that signed the records in the last record message."""
        return {record.key[0] for record in self._verified}

    def publish(self, now: float, part: int, values: Vector | Bytes) -> None:
        """Sign and store a new version of one of the twin's own records, if it has changed."""
        # The version includes the time, so a site restored from a backup does not reuse a version.
        version = self.twin.incarnation << 40 | min(round(1000 * now), 2**39)
        self.state.news += self.store.sign_and_store(part, values, version)

    def announce(self, now: float, *, only_newest: bool = False) -> None:
        """Tell this twin's partners which records it holds, and in which versions."""
        current = self.twin.current_round
        number = current.number if current else max(0, self.twin.completed - 1)
        keys = [*self.store.records]
        if only_newest:
            keys = keys[-(self.state.news + REPEATED_STAMPS) :]
        inventory = self.store.pack_inventory(keys)
        self.state.news = 0
        for receiver in self.twin.peers.find_partners(number)[0]:
            self.twin.send_message(now, receiver, "inventory", inventory)

    def check(self, update: ReceivedUpdate) -> None:
        """Raise a MessageError if a message of one of the `KINDS` is malformed or forged."""
        if update.header.kind == "record":
            self._verified = self.store.parse_bundle(update.payload.raw)
        else:
            self._listed = self.store.read_inventory(update.payload.raw)

    def receive(self, now: float, update: ReceivedUpdate) -> None:
        """Handle the message that has just passed `check`."""
        header = update.header
        state = self.state
        if header.kind == "inventory":
            self._request_missing(now, header.sender, self._listed)
            turn = header.incarnation, header.round
            if self.twin.retired and state.answered.get(header.sender) != turn:
                # A finished twin starts no more rounds, so it sends its inventory as a reply.
                state.answered[header.sender] = turn
                self.twin.send_message(now, header.sender, "inventory", self.store.pack_inventory())
        elif header.kind == "request":
            records = self._select_records_to_serve(now, header.sender, header.incarnation)
            for bundle in self._bundle_records(records):
                self.twin.send_message(now, header.sender, "record", bundle)
        else:
            state.news += sum(self.store.add(record) for record in self._verified)
            self._drop_fulfilled_requests()
            if state.news and not state.asked:
                self.announce(now, only_newest=True)

    def expire_requests(self, now: float) -> None:
        """Give up the requests that have timed out, so that other peers can be asked."""
        for key, requests in self.state.asked.items():
            for peer, request in list(requests.items()):
                if now >= request.sent_at + self._get_request_timeout(peer):
                    del requests[peer]
                    self.state.overdue.add(key)
        self._drop_fulfilled_requests()

    def drop_former_members(self) -> None:
        """Forget the records of twins that have left the federation, and the requests for them."""
        self.store.drop_former_members()
        self._drop_fulfilled_requests()

    def _request_missing(self, now: float, peer: str, offered: Mapping[Key, Stamp]) -> None:
        """Ask a peer for the records that it offers and this twin lacks."""
        self.expire_requests(now)
        wanted = [
            key
            for key, stamp in offered.items()
            if self.store.is_new_or_conflicting(key, stamp) and self._should_ask(peer, key, stamp)
        ]
        for key in wanted:
            self.state.asked.setdefault(key, {})[peer] = RecordRequest(offered[key], now)
        if wanted:
            self.twin.send_message(now, peer, "request", self.store.pack_inventory(wanted))

    def _should_ask(self, peer: str, key: Key, stamp: Stamp) -> bool:
        """Return whether to request a record, given the requests that are already pending."""
        return all(
            (name != peer and key in self.state.overdue) or stamp.is_news_after(request.stamp)
            for name, request in self.state.asked.get(key, {}).items()
        )

    def _select_records_to_serve(
        self, now: float, peer: str, incarnation: int
    ) -> list[SignedRecord]:
        """Return the requested records, except those that were sent to the same peer recently.

        The rate is limited because a small request triggers a large reply.
        """
        pause = self._get_request_timeout(peer) / 2
        selected = []
        for record in filter(None, map(self.store.records.get, self._listed)):
            last = self.state.served.get((peer, record.key))
            if (
                last is None
                or (last.incarnation, last.stamp) != (incarnation, record.stamp)
                or now - last.sent_at >= pause
            ):
                transmission = RecordTransmission(incarnation, record.stamp, now)
                self.state.served[peer, record.key] = transmission
                selected.append(record)
        return selected

    def _bundle_records(self, records: Iterable[SignedRecord]) -> Iterator[Bytes]:
        """Yield the payloads for `records`. A large record or a conflict's proof goes alone."""
        bundles: list[list[Bytes]] = []
        free = 0
        for record in records:
            if record.key[1] == self.store.conflict:
                yield record.packed
                continue
            if record.packed.nbytes > free:
                bundles.append([])
                free = self._bundle_bytes
            bundles[-1].append(record.packed)
            free -= record.packed.nbytes
        for bundle in bundles:
            yield np.concatenate(bundle) if len(bundle) > 1 else bundle[0]

    def _drop_fulfilled_requests(self) -> None:
        for key, requests in list(self.state.asked.items()):
            for peer, request in list(requests.items()):
                if not self.store.is_new_or_conflicting(key, request.stamp):
                    del requests[peer]
            if not requests:
                del self.state.asked[key]

    def _get_request_timeout(self, peer: str) -> float:
        """Return the timeout of a request to `peer`, in seconds."""
        deadline = self.twin.settings.pace.closing_time(0.0, all_received=False)
        return max(deadline / 2, 2 * self._round_trip(peer) + self.twin.settings.queueing_time)

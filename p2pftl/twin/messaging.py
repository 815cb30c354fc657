"""Decide whom a twin sends to, whom it waits for, and how it weights received updates.

Gossip conserves the mean of all models only if both ends of an edge give each other the same
weight. Messages can be lost or late, and there is no coordinator. Each end must therefore work out
by itself whether the edge counts in this round, and both must reach the same decision.

Terms:

- A twin's *partners* are the neighbours that it exchanges with in a round. Its *degree* is the
  number of partners that it sends to.
- *Lockstep* means synchronous rounds: twins wait for their partners until a deadline, `closes`.
- A *receipt* tells a sender when its message arrived, or that it was lost.
- An undirected edge is *active* if both of its messages arrived by their receivers' deadlines. Each
  end can check this from its receipt and from the deadline in the other end's header.
- A *withheld* update is a header without values, sent so that partners need not wait.
- A twin's *incarnation* starts at 1 and increases with each restart.

Example, for three twins in a line A - B - C with Metropolis weights of 1/3 on both edges:

                                                   A    B     C    sum
    before the merge                               0    3     9    12
    all messages arrive                            1    4     7    12
    C's message to B is lost, `catch_up: false`    1    2     9    12
    C's message to B is lost, `catch_up: true`     1    1.5   9    11.5

When its message is lost, C ignores B's update even though that update arrived. With
`pace.catch_up`, the default, B also reweights as if A were its only partner. This gives up exact
conservation, so that a twin with missing partners does not keep most of its own model.

Invariants, in lockstep:

- Partner selection is a deterministic function of the seed, round and name, so each twin can
  compute which neighbours will send to it.
- Both ends agree on whether an edge is active, provided that the receipts are correct.
- Updates of later rounds stay in the mailbox.
- At most one update per sender is merged. Push-sum is the exception: it also takes the updates of
  earlier rounds, or mass would be lost.

References:

- Decentralised SGD: Lian et al. 2017, https://arxiv.org/abs/1705.09056
- Metropolis weights: Xiao, Boyd and Lall 2005, https://doi.org/10.1109/IPSN.2005.1440896
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Ranges, Vector, scatter_ranges
from p2pftl.learning.interfaces import CurrentData, Teacher
from p2pftl.topology.graph import Topology
from p2pftl.twin.absence import Role, RoundState
from p2pftl.twin.interfaces import SharedModel, WeightedUpdate
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import ReceivedUpdate, keep_latest_updates
from p2pftl.twin.transport.messages import MessageHeader


@dataclass(frozen=True)
class StartedTraining:
    """The inputs of a local training that is in progress.

    Attributes:
        teachers: received updates to distil from, empty without distillation
        shared_ranges: elements of the model that the teachers' updates contain
    """

    round: int
    data: CurrentData
    teachers: tuple[WeightedUpdate, ...]
    shared_ranges: Ranges


def make_message_number(incarnation: int, seq: int) -> int:
    """Return a message number that is unique for its sender, also after a restart."""
    return incarnation << 40 | seq


def find_round_partners(
    topology: Topology, settings: ProtocolSettings, name: str, round: int
) -> tuple[tuple[str, ...], tuple[str, ...], bool]:
    """Return the twins that a twin exchanges updates with in one round.

    In lockstep, an edge that either end chose carries messages both ways. Each end can compute the
    choice of the other, because the draws depend only on seed, round and name. Without lockstep a
    chosen peer does not reply in the same round, so edges are undirected only if the twin sends to
    all its neighbours.

    Returns:
        The peers that `name` sends to, the peers it waits for, and whether the edges are directed.
    """

    def choose_receivers(twin: str) -> tuple[str, ...]:
        return settings.partners.choose(
            twin, topology.neighbours(twin, round), settings.everyone, round, settings.seed
        )

    if not settings.has_exchange(round):
        return (), (), False
    receivers = choose_receivers(name)
    directed = settings.partners.directed or topology.directed
    senders: tuple[str, ...] = ()
    if settings.pace.lockstep or settings.is_closing_round(round):
        senders = tuple(
            peer for peer in topology.in_neighbours(name, round) if name in choose_receivers(peer)
        )
    if not settings.pace.lockstep:
        skips_neighbours = len(receivers) < len(topology.neighbours(name, round))
        return receivers, senders, directed or skips_neighbours
    if directed:
        return receivers, senders, True
    partners = tuple(sorted({*receivers, *senders}))
    return partners, partners, False


def check_arrived_in_time(
    update: ReceivedUpdate,
    current: RoundState | None,
    settings: ProtocolSettings,
    completed: int,
    *,
    retired: bool,
) -> None:
    """Check that an update arrived in time.

    Args:
        update: a peer's update or the cloud's reply
        current: current round of the receiver, None between two rounds
        completed: number of rounds that the receiver has completed
        retired: whether the receiver has ended its last round

    Raises:
        MessageError: E409 if it is too late
    """
    header = update.header
    if header.is_call:
        return
    if header.kind == "answer":
        if (
            current is None
            or current.upload_number != header.reply_to
            or update.arrived_at > current.cloud_deadline
        ):
            raise MessageError(codes.LATE_MESSAGE, "the cloud's reply came too late")
        return
    if retired or header.round >= settings.rounds:
        raise MessageError(
            codes.LATE_MESSAGE,
            "the message arrived too late: this twin has no round left in which to use it",
        )
    if (
        settings.pace.lockstep
        and not settings.aggregator.requires_every_update
        and header.round < completed
    ):
        raise MessageError(codes.LATE_MESSAGE, "the message's round is already over")


def find_peers_not_to_wait_for(waiting: Iterable[ReceivedUpdate], number: int) -> set[str]:
    """Return the peers that need not be waited for in round `number`.

    These are the peers whose message of this round arrived, and those that are in a later round and
    did not merge our message. A peer in a later round that did merge our message is still waited
    for: its message was overtaken on the way, and the peer counts the edge as active.
    """
    headers = [update.header for update in waiting]
    return {
        header.sender
        for header in headers
        if header.round == number or header.last_merged < number < header.round
    }


def find_peers_past_round(waiting: Iterable[ReceivedUpdate], number: int, t: float) -> set[str]:
    """Return the peers that are known to wait for round `number` no longer at time `t`."""
    return {
        header.sender
        for header in (update.header for update in waiting)
        if header.round > number or (header.round == number and header.closes < t)
    }


def find_closing_deadline(
    waiting: Iterable[ReceivedUpdate], current: RoundState, settings: ProtocolSettings
) -> float:
    """Return until when a closing round waits. Each update of an unfinished partner extends it."""
    arrivals = [
        update.arrived_at
        for update in keep_latest_updates(waiting)
        if update.header.sender in current.expected_senders and update.header.round < current.number
    ]
    silence = settings.pace.max_silence + settings.round_seconds
    deadline = max([current.sent_at, *arrivals]) + silence
    # A partner that keeps repeating its rounds must not hold the twin for ever.
    return min(deadline, current.sent_at + settings.rounds * silence, settings.duration or math.inf)


def is_ready_to_merge(
    update: ReceivedUpdate, current: RoundState, settings: ProtocolSettings
) -> bool:
    """Return whether a received update is due in this round, rather than in a later one.

    In lockstep, updates of later rounds keep waiting, and otherwise those of the closing round. If
    the aggregator needs every update, all updates keep waiting while the twin withholds its own.
    """
    if not settings.has_exchange(current.number):
        return False
    if settings.is_closing_round(update.header.round) and current.number < update.header.round:
        return False
    if settings.aggregator.requires_every_update and current.role is Role.SITS_OUT:
        return False
    return not settings.pace.lockstep or update.header.round <= current.number


def weight_updates(
    updates: list[ReceivedUpdate],
    current: RoundState,
    settings: ProtocolSettings,
    t: float,
    align: Callable[[ReceivedUpdate], Vector],
    get_weight: Callable[[MessageHeader, int, int], float],
) -> tuple[list[WeightedUpdate], set[str]]:
    """Compute the weight of each received update.

    Both ends of an edge use the device status that the messages of the round carry, so they compute
    the same weight.

    Args:
        current: current round of the receiver
        t: time of merging, virtual s
        align: returns the values of an update for the receiver's shared elements
        get_weight: see `Peers.get_weight`

    Returns:
        The updates to merge, and the senders whose update is not merged because it is withheld or
        has weight 0.
    """
    # Keep each sender's latest update and, in lockstep, only the active edges.
    uses_all = settings.aggregator.requires_every_update
    if not uses_all:
        updates = keep_latest_updates(updates)
        if settings.pace.lockstep and not current.is_late:
            updates = [update for update in updates if is_edge_active(update, current)]
    # Reweight if partners are missing, or the twin would keep most of its own model.
    some_missing = settings.pace.catch_up and len(updates) < current.degree
    sits_out = current.role is Role.SITS_OUT
    unused = {update.header.sender for update in updates if update.header.withheld or sits_out}
    updates = [update for update in updates if not (update.header.withheld or sits_out)]
    weighted = []
    for update in updates:
        header = update.header
        discount = 1.0 if uses_all else settings.pace.discount(current.number - header.round)
        if discount == 0.0:
            continue
        if current.directed or current.is_late or some_missing:
            # Symmetry is given up here, so derive the weight from the number of updates received.
            own_degree = peer_degree = len(updates)
        else:
            # In a time-varying topology, updates from former neighbours may be waiting too.
            own_degree = max(current.degree, len(updates))
            peer_degree = max(header.degree, 1)
        weight = get_weight(header, own_degree, peer_degree)
        if weight == 0.0 and not uses_all:
            unused.add(header.sender)
            continue
        weighted.append(
            WeightedUpdate(
                header.sender,
                header.round,
                SharedModel(align(update), mass=header.mass),
                discount * weight,
                header.samples,
                t - header.sent_at,
            )
        )
    return weighted, unused


def collect_teachers(
    updates: Iterable[WeightedUpdate], ranges: Ranges, vector: Vector
) -> list[Teacher]:
    """Return each sender's newest model as a teacher for knowledge distillation.

    Args:
        updates: updates received since the last local training
        ranges: elements of the model that the updates contain
        vector: parameters of the receiver, which fill all other elements
    """
    latest = {
        update.sender: update
        for update in sorted(updates, key=lambda update: (update.sender, update.round))
    }
    return [
        Teacher(
            sender,
            scatter_ranges(vector, ranges, update.model.vector),
            update.weight,
            update.samples,
        )
        for sender, update in sorted(latest.items())
    ]


def drop_leads_of_lone_twins(
    waiting: Sequence[ReceivedUpdate], senders: Iterable[str], number: int
) -> Sequence[ReceivedUpdate]:
    """Leave out the updates after round `number` of twins that are alone, unless all senders are.

    Such a twin then waits for the others. See `p2pftl.twin.absence`.
    """
    alone = {update.header.sender for update in waiting if update.header.is_alone}
    if alone.issuperset(senders):
        return waiting
    return [one for one in waiting if one.header.round <= number or not one.header.is_alone]


def find_next_round(
    waiting: Iterable[ReceivedUpdate],
    completed: int,
    limit: int,
    t: float,
    *,
    has_fixed_partners: bool,
) -> int:
    """Return the round that a twin in lockstep starts at time `t`, which is at most `limit`.

    An update of a later round shows that a fixed partner has gone on without the twin. Among
    changing partners, it may come from a fast twin that is still waiting. The twin then skips only
    once the deadline of a sender has passed.
    """
    headers = [update.header for update in waiting if completed <= update.header.round <= limit]
    if has_fixed_partners or any(header.closes < t for header in headers):
        return max((header.round for header in headers), default=completed)
    return completed


def find_missed_round(
    waiting: Iterable[ReceivedUpdate], current: RoundState, limit: int, *, is_slow: bool = False
) -> int | None:
    """Return the round that a late twin should skip to, or None if it need not skip.

    This happens when the twin was offline or slow, so that its messages arrived after its partners
    had closed the round. The result is the partners' latest known round, up to `limit`.

    Args:
        is_slow: whether the twin has trained for longer than the deadline
    """
    waiting = [update for update in waiting if current.number <= update.header.round <= limit]
    # Over one-way links, only the senders' deadlines can show that the twin is late.
    if is_slow and current.directed and any(one.header.closes < current.sent_at for one in waiting):
        return max(update.header.round for update in waiting)
    active = [update.header for update in waiting if is_edge_active(update, current)]
    if any(update.header.closes < current.sent_at for update in waiting):
        # A partner that sends no model may be just as late, and must not hold the twin back.
        active = [header for header in active if not header.withheld]
    if active or not current.expected_senders:
        return None
    return max(
        (
            header.round
            for header in (update.header for update in waiting)
            if header.round > current.number
            or header.closes < current.arrival_times.get(header.sender, math.inf)
        ),
        default=None,
    )


def is_edge_active(update: ReceivedUpdate, current: RoundState) -> bool:
    """Return whether two neighbours both received each other's update before their deadlines.

    Both ends come to the same result, so the mixing matrix W stays symmetric.
    """
    header = update.header
    if (
        header.round != current.number
        or update.arrived_at > current.closes
        or header.sender not in current.expected_senders
    ):
        return False
    return current.directed or current.arrival_times[header.sender] <= header.closes

"""Compute how far in virtual time each participant can safely advance.

In a conservative parallel discrete-event simulation (see `scheduler`), a participant may process an
event only if no earlier message can still reach it. This module computes that bound.

Terms, all in virtual seconds:

- *Planned send*: the earliest time at which a participant can send if it receives nothing new. This
  is the `earliest_send` that it reports.
- *Reaction time*: the minimum delay from receiving a message to sending one. It is infinite if
  messages cannot make the participant send earlier.
- *Earliest send*: the planned send, or an earlier send triggered by a new message.
- *Safe time*: the earliest time at which a message that has not been sent yet can arrive.

The last two depend on each other, through the minimum latency of each link:

    earliest_send[p] = min(planned_send[p], safe_time[p] + reaction_time[p])
    safe_time[p] = min(earliest_send[s] + latency[s, p] for each possible sender s)

For example, take three twins in a line, A - B - C, with latency 1 and reaction time 5:

    twin   planned send   safe time   earliest send
    A      10             17          10
    B      30             11          16
    C      40             17          22

A's message can reach B at 11, so B may send at 16 although it planned 30. C can therefore process
only events before 17. If A's planned send rises to 50, the safe times become 31, 37 and 31.

These equations are a shortest-path problem whose inputs change at every step. `SafeTimeTracker`
avoids solving it from scratch:

- For individual links, `LookaheadGraph` keeps the shortest-path forest and recomputes only the part
  that depends on a change, following Ramalingam and Reps.
- In a *crowd*, every twin can send to every other with the same latency. A few minima, kept in
  heaps, then determine all safe times. The same holds for messages to and from the cloud.

Invariants:

- A safe time is a lower bound. Underestimating it costs parallelism, but overestimating it would
  let a message arrive in its receiver's past.
- `Reachability` covers every link that can exist at any time in the run, at its lowest latency.
- Messages that have already been sent are not covered. The scheduler tracks those.

References:

- Fujimoto, "Parallel discrete event simulation", 1990. https://doi.org/10.1145/84537.84545
- Ramalingam and Reps, "On the computational complexity of dynamic graph problems", 1996.
  https://doi.org/10.1016/0304-3975(95)00079-8
"""

import heapq
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from p2pftl.topology.graph import CLOUD
from p2pftl.topology.simulated_network import SimulatedNetwork

HEAP_SLACK = 64  # outdated heap entries that are tolerated even with few participants


class IndexedHeap:
    """Indexed min-heap of named values that can be updated.

    Setting a value or reading the minimum takes O(log n) time.
    """

    def __init__(self) -> None:
        self._values: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []

    def set(self, name: str, value: float) -> None:
        """Set the value of `name`; inf removes it."""
        if self._values.get(name) == value:
            return
        self._values[name] = value
        if value < math.inf:
            heapq.heappush(self._heap, (value, name))
        if len(self._heap) > 4 * len(self._values) + HEAP_SLACK:
            self._heap = [(value, name) for name, value in self._values.items() if value < math.inf]
            heapq.heapify(self._heap)

    def peek(self) -> tuple[float, str]:
        """Return the lowest value and its name; (inf, "") if there is none."""
        while self._heap and self._values[self._heap[0][1]] != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0] if self._heap else (math.inf, "")

    def min_excluding(self, name: str) -> float:
        """Return the lowest value of all names except `name`."""
        removed = []
        while self.peek()[1] == name:
            removed.append(heapq.heappop(self._heap))
        value = self.peek()[0]
        if removed:  # further entries are duplicates
            heapq.heappush(self._heap, removed[0])
        return value


class LookaheadGraph:
    """Maintains, for each node of a link graph, the earliest time a new message can arrive.

    Nodes are participants, identified by index. Each of these safe times records the sender that
    determines it. The dependencies form a forest, so when an earliest send time increases, only the
    subtree below it is recomputed.

    Args:
        links: for each participant its receivers, as (position, lowest latency in virtual seconds)

    Attributes:
        senders: for each participant its senders, in the same format as `links`
        earliest_sends: earliest virtual time at which each can send; inf until
            `recompute_time_bounds`
        safe_times: safe time of each; inf until `recompute_time_bounds`
    """

    def __init__(self, links: Sequence[Sequence[tuple[int, float]]]) -> None:
        count = len(links)
        self.links = links
        self.senders: list[list[tuple[int, float]]] = [[] for _ in links]
        for sender, receivers in enumerate(links):
            for receiver, latency in receivers:
                self.senders[receiver].append((sender, latency))
        self.earliest_sends = [math.inf] * count
        self.safe_times = [math.inf] * count
        self._planned_sends = [math.inf] * count
        self._reaction_times = [math.inf] * count
        self._parents = [-1] * count
        self._children: list[set[int]] = [set() for _ in links]
        self._updated: dict[int, None] = {}

    def update_send_times(self, node: int, earliest_send: float, reaction_time: float) -> None:
        """Record how soon a participant could send a message. Recompute the bounds afterwards.

        Args:
            earliest_send: earliest virtual time at which it sends if it receives nothing new
            reaction_time: shortest virtual time between receiving a message and sending one
        """
        if (earliest_send, reaction_time) != (
            self._planned_sends[node],
            self._reaction_times[node],
        ):
            self._planned_sends[node] = earliest_send
            self._reaction_times[node] = reaction_time
            self._updated[node] = None

    def recompute_time_bounds(self) -> list[int]:
        """Recompute how far participants may advance, and return those whose limit changed."""
        previous: dict[int, float] = {}
        risen: dict[int, None] = {}
        heap: list[tuple[float, int]] = []
        # Separate the updates: a decrease can be propagated directly, but an increase cannot.
        for node in self._updated:
            earliest_send = self._compute_earliest_send(node)
            if earliest_send > self.earliest_sends[node]:
                risen[node] = None
            elif earliest_send < self.earliest_sends[node]:
                self.earliest_sends[node] = earliest_send
                heap.append((earliest_send, node))
        self._updated = {}
        # Invalidate the safe times that depended on an increase, and rebuild them from the
        # unaffected senders.
        self._detach_subtrees(risen, previous)
        for node in previous:
            self._attach(node, risen)
        # A rebuilt safe time may also be lower, if another sender's earliest send decreased.
        for node in (*risen, *previous):
            earliest_send = self._compute_earliest_send(node)
            if node in risen or earliest_send < self.earliest_sends[node]:
                self.earliest_sends[node] = earliest_send
                heap.append((earliest_send, node))
        self._propagate(heap, previous)
        return [node for node, safe_time in previous.items() if self.safe_times[node] != safe_time]

    def _compute_earliest_send(self, node: int) -> float:
        return min(self._planned_sends[node], self.safe_times[node] + self._reaction_times[node])

    def _detach_subtrees(self, risen: dict[int, None], previous: dict[int, float]) -> None:
        """Invalidate the arrival-time bounds that depend on a send time that has increased.

        Args:
            risen: participants whose earliest send has risen; those that depend on them are added
            previous: receives the safe times that are no longer valid
        """
        stack = list(risen)
        while stack:
            node = stack.pop()
            for receiver in self._children[node]:
                previous[receiver] = self.safe_times[receiver]
                if (
                    receiver not in risen
                    and self.earliest_sends[receiver] < self._planned_sends[receiver]
                ):
                    risen[receiver] = None
                    stack.append(receiver)
            self._children[node] = set()

    def _attach(self, node: int, risen: Mapping[int, None]) -> None:
        """Recompute the earliest time at which a message could reach a participant.

        Senders in `risen` are ignored, because their send times are out of date.
        """
        safe_time = math.inf
        parent = -1
        for sender, latency in self.senders[node]:
            if sender not in risen and self.earliest_sends[sender] + latency < safe_time:
                safe_time = self.earliest_sends[sender] + latency
                parent = sender
        self.safe_times[node] = safe_time
        self._parents[node] = parent
        if parent >= 0:
            self._children[parent].add(node)

    def _propagate(self, heap: list[tuple[float, int]], previous: dict[int, float]) -> None:
        """Propagate new send times to the receivers' arrival bounds, by Dijkstra's algorithm.

        Args:
            heap: new earliest sends, as (virtual time, position)
            previous: receives the old values of safe times that change
        """
        heapq.heapify(heap)
        while heap:
            earliest_send, node = heapq.heappop(heap)
            if earliest_send != self.earliest_sends[node] or earliest_send == math.inf:
                continue
            for receiver, latency in self.links[node]:
                arrival = earliest_send + latency
                if arrival >= self.safe_times[receiver]:
                    continue
                previous.setdefault(receiver, self.safe_times[receiver])
                if self._parents[receiver] >= 0:
                    self._children[self._parents[receiver]].discard(receiver)
                self.safe_times[receiver] = arrival
                self._parents[receiver] = node
                self._children[node].add(receiver)
                if arrival + self._reaction_times[receiver] < self.earliest_sends[receiver]:
                    self.earliest_sends[receiver] = arrival + self._reaction_times[receiver]
                    heapq.heappush(heap, (self.earliest_sends[receiver], receiver))


@dataclass(frozen=True)
class Reachability:
    """The possible links between participants, with minimum latencies in virtual seconds.

    Attributes:
        links: each twin's receivers and latencies, empty if `crowd_latency` is set
        crowd_latency: the common latency if every twin can reach every other, else None
        cloud_latency: latency to and from the cloud; None if there is no cloud
    """

    twins: tuple[str, ...]
    links: Mapping[str, Sequence[tuple[str, float]]]
    crowd_latency: float | None = None
    cloud_latency: float | None = None

    def senders(self, receiver: str) -> Iterable[str]:
        """Return the participants that can send to `receiver`."""
        if receiver == CLOUD or self.crowd_latency is not None:
            twins = tuple(name for name in self.twins if name != receiver)
        else:
            twins = tuple(name for name, _ in self.links[receiver])  # links go both ways
        if receiver == CLOUD or self.cloud_latency is None:
            return twins
        return (*twins, CLOUD)


def compute_reachability(simulated_network: SimulatedNetwork, names: Sequence[str]) -> Reachability:
    """Return all links that can exist between the participants at any time in the run."""
    topology = simulated_network.topology
    twins = tuple(name for name in names if name != CLOUD)
    cloud_latency = (
        simulated_network.min_latency(twins[0], CLOUD) if CLOUD in names and twins else None
    )
    if not topology.links and len(twins) > 1:  # all links are alike
        pairs = len(twins) * (len(twins) - 1) // 2
        if not topology.period or topology.union_graph().number_of_edges() == pairs:
            crowd_latency = simulated_network.min_latency(twins[0], twins[1])
            return Reachability(twins, {}, crowd_latency, cloud_latency)
    graph = topology.union_graph()
    links = {
        name: [
            (peer, simulated_network.min_latency(name, peer))
            for peer in sorted(graph.neighbors(name))
        ]
        for name in twins
    }
    return Reachability(twins, links, None, cloud_latency)


class SafeTimeTracker:
    """Tracks how far each participant can advance without missing an incoming message.

    Call `update_send_times` when a participant has changed, and `register_waiting` when a
    participant is blocked by its safe time. `pop_unblocked` applies the updates and returns the
    participants that are unblocked.
    """

    def __init__(self, reachability: Reachability) -> None:
        self._reachability = reachability
        self._positions = {name: position for position, name in enumerate(reachability.twins)}
        self._graph = LookaheadGraph(
            [
                [
                    (self._positions[peer], latency)
                    for peer, latency in reachability.links.get(name, ())
                ]
                for name in reachability.twins
            ]
        )
        self._earliest_sends = IndexedHeap()
        self._reaction_times = IndexedHeap()
        self._cloud = (math.inf, math.inf)  # earliest send and reaction time
        self._watched: dict[str, float] = {}
        self._parked = IndexedHeap()  # watched participants that are blocked by `_common_bound`

    def update_send_times(self, name: str, earliest_send: float, reaction_time: float) -> None:
        """Record a participant's earliest send time and reaction time.

        Args:
            earliest_send: earliest virtual time at which it sends if it receives nothing new
            reaction_time: shortest virtual time between receiving a message and sending one; inf if
                it never sends earlier because of a message
        """
        if name == CLOUD:
            self._cloud = (earliest_send, reaction_time)
            return
        self._graph.update_send_times(self._positions[name], earliest_send, reaction_time)
        if (
            self._reachability.crowd_latency is not None
            or self._reachability.cloud_latency is not None
        ):
            self._earliest_sends.set(name, earliest_send)
            self._reaction_times.set(name, reaction_time)

    def safe_time(self, name: str) -> float:
        """Return the earliest virtual time at which a new message could reach a participant.

        The value is as of the last call to `pop_unblocked`.
        """
        if name == CLOUD:
            return self._safe_time_of_cloud()
        crowd_latency = self._reachability.crowd_latency
        if crowd_latency is None:
            from_twins = self._graph.safe_times[self._positions[name]]
        else:
            from_twins = self._safe_time_in_crowd(name, crowd_latency)
        return min(from_twins, self._earliest_from_cloud())

    def register_waiting(self, name: str, t: float) -> None:
        """Register a participant as waiting to process an event at virtual time `t`.

        It waits until no new message can reach it at or before `t`.
        """
        self._watched[name] = t
        if self._common_bound() <= t:
            self._parked.set(name, t)

    def pop_unblocked(self) -> list[str]:
        """Recompute the time bounds, and return the waiting participants that can now advance.

        They are no longer watched.
        """
        candidates = [
            self._reachability.twins[position] for position in self._graph.recompute_time_bounds()
        ]
        # The common bound does not apply to the earliest sender or to the cloud.
        candidates += [self._earliest_sends.peek()[1], CLOUD]
        bound = self._common_bound()
        while self._parked.peek()[0] < bound:
            name = self._parked.peek()[1]
            candidates.append(name)
            self._parked.set(name, math.inf)
        return [name for name in candidates if name in self._watched and self._has_passed(name)]

    def _has_passed(self, name: str) -> bool:
        t = self._watched[name]
        if self.safe_time(name) > t:
            del self._watched[name]
            return True
        if self._common_bound() <= t:
            self._parked.set(name, t)
        return False

    # ------------------------------------------------------------------ bounds common to many

    def _common_bound(self) -> float:
        """Return a common upper bound on the virtual time to which the twins may advance.

        In a fully connected network, the bound does not apply to the twin that can send first.
        """
        from_cloud = self._earliest_from_cloud()
        if self._reachability.crowd_latency is None:
            return from_cloud
        return min(self._earliest_sends.peek()[0] + self._reachability.crowd_latency, from_cloud)

    def _safe_time_in_crowd(self, name: str, latency: float) -> float:
        """Return the earliest arrival of a message at `name` in a fully connected network.

        The twin that can send first bounds all the others. That twin is itself bounded by the
        second-earliest sender, or by a reply to its own message.
        """
        first, leader = self._earliest_sends.peek()
        if name != leader:
            return first + latency
        second = self._earliest_sends.min_excluding(leader)
        reply = first + latency + self._reaction_times.min_excluding(leader)
        return min(second, reply) + latency

    def _earliest_from_cloud(self) -> float:
        """Return the earliest time at which a message from the cloud can reach any twin.

        The cloud sends at its planned time, or in reply to the first message from a twin. A path
        through another twin would take longer.
        """
        latency = self._reachability.cloud_latency
        if latency is None:
            return math.inf
        planned, reaction_time = self._cloud
        reply = self._earliest_sends.peek()[0] + latency + reaction_time
        return min(planned, reply) + latency

    def _safe_time_of_cloud(self) -> float:
        latency = self._reachability.cloud_latency
        if latency is None:
            return math.inf
        reply = self._earliest_from_cloud() + self._reaction_times.peek()[0]
        return min(self._earliest_sends.peek()[0], reply) + latency

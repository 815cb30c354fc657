"""Network simulation: message delays, message loss and downtimes.

The participants of a run can be in different processes, yet they must agree on when each message
arrives. The simulated network therefore has no changing state. The outcome of a transmission is
computed at the time of sending, from the link, the scripted incidents, a random generator keyed by
the message, and the `SendQueue` that the sender keeps. It does not depend on other senders.

Example with the default link (latency 0.05 s, 10 MB/s): at time 0, ct-01 sends 1 MB to both ct-02
and ct-03, and ct-03 has an outage until 5 s. The message reaches ct-02 at 0.1 + 0.05 = 0.15 s. The
attempts to reach ct-03 at 0.1, 1.1 and 3.1 s fail. The attempt at 7.1 s arrives at 7.25 s. If the
outage lasted beyond the link's timeout of 60 s, the message would be lost.

Reference for the exponential backoff: Paxson et al., "Computing TCP's Retransmission Timer", RFC
6298, 2011, https://doi.org/10.17487/RFC6298
"""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import cached_property

from p2pftl.core.events.facts import IncidentInfo
from p2pftl.core.utils.rng import make_generator
from p2pftl.topology.graph import CLOUD, Pair, Topology
from p2pftl.topology.incidents import (
    ComputeSlowdown,
    Crash,
    DeviceFault,
    Effect,
    Incident,
    LinkDown,
    LinkSlowdown,
    NetworkSplit,
    ParticipantDown,
)
from p2pftl.topology.links import MIN_LATENCY, RETRANSMISSION_TIMEOUTS, Link
from p2pftl.topology.uplink import SendQueue, Uplinks, predict_departures

SMALL_MESSAGE_BYTES = 2000
_LOSS_PRIORITY = ("left", "receiver crashed", "receiver down")
"""Reasons for a lost message, by priority. Only the first that applies is reported."""


@dataclass(frozen=True)
class Transmission:
    """Outcome of sending one message.

    Attributes:
        arrives: virtual time of arrival; None if it is lost
        lost: why it is lost, or ""
        duplicate_arrives: virtual time at which the second copy arrives, or None
    """

    arrives: float | None
    lost: str = ""
    copies: int = 1
    duplicate_arrives: float | None = None


@dataclass(frozen=True)
class SimulatedNetwork:
    """A deterministic simulation of the links and incidents of a run.

    It is frozen and picklable, and every method returns the same result for the same arguments.

    Attributes:
        default_link: link between two twins, unless the topology overrides it
        cloud_link: link to the cloud, or None to use `default_link`
        round_incidents: incidents that are placed by round. They act on the messages and the
            training of those rounds, whenever these take place.
    """

    topology: Topology
    default_link: Link
    incidents: tuple[Incident, ...] = ()
    cloud_link: Link | None = None
    seed: int = 0
    round_incidents: tuple[Incident, ...] = ()
    uplinks: Uplinks = field(default_factory=Uplinks)

    def list_absent_rounds(self) -> dict[str, list[tuple[float, float]]]:
        """Return the intervals [start, stop) of rounds that each twin sits out, counted from 0."""
        return {
            name: [(max(0.0, start - 1), stop - 1) for start, stop in windows]
            for name, windows in self._by_round._downtimes.items()
            if name != CLOUD
        }

    def list_absent_seconds(self) -> dict[str, list[tuple[float, float]]]:
        """Return the intervals [start, stop) of virtual seconds in which each twin is offline."""
        return {name: windows for name, windows in self._downtimes.items() if name != CLOUD}

    def get_round_slowdown(self, name: str, round: int) -> float:
        """Return the multiplier for a twin's computing time from incidents placed by round."""
        return self._by_round.get_compute_slowdown(name, round + 1)

    def link(self, src: str, dst: str) -> Link:
        """Return the link from `src` to `dst`, without the effects of incidents."""
        if CLOUD in (src, dst):
            return self.cloud_link or self.default_link
        return self._own_links.get((src, dst), self.default_link)

    def find_uplink(self, name: str) -> float:
        """Return the rate at which a participant can send in all, in bytes per second."""
        own = self.uplinks.cloud if name == CLOUD else self.uplinks.twins.get(name)
        return own or self.uplinks.default or self._fastest_bandwidths[name]

    def predict_departures(
        self, src: str, receivers: Sequence[str], size: float
    ) -> dict[str, float]:
        """Predict the seconds until `size` bytes have left for each receiver, without faults."""
        bandwidths = tuple(self.link(src, dst).bandwidth for dst in receivers)
        departures = predict_departures(self.find_uplink(src), bandwidths, size)
        return dict(zip(receivers, departures, strict=True))

    def predict_arrivals(self, src: str, receivers: Sequence[str], size: float) -> dict[str, float]:
        """Predict the seconds until each receiver has `size` bytes, without faults and jitter."""
        departures = self.predict_departures(src, receivers, size)
        return {dst: left + self.min_latency(src, dst) for dst, left in departures.items()}

    def min_latency(self, src: str, dst: str) -> float:
        """Return the shortest possible delay from `src` to `dst`: seconds, at least MIN_LATENCY."""
        return max(self.link(src, dst).latency, MIN_LATENCY)

    def round_trip_upper_bound(self, a: str, b: str) -> float:
        """Return an upper bound on a small message's round-trip time (s), ignoring faults."""
        links = (self.link(a, b), self.link(b, a))
        delays = (one.latency + one.jitter + SMALL_MESSAGE_BYTES / one.bandwidth for one in links)
        return sum(delays) + 1e-3  # leaves a margin even on a link without delay

    def simulate_transmission(
        self,
        src: str,
        dst: str,
        sent_at: float,
        size: int,
        round: int,
        seq: int,
        patience: float = math.inf,
        queue: SendQueue | None = None,
    ) -> Transmission:
        """Compute when a message arrives, or why it is lost.

        Slowdowns apply if they are active when an attempt begins. An attempt fails if a cut or
        partition is active at any time in transit, by random loss, or if the receiver is down on
        arrival. The sender retransmits with exponential backoff until it times out or goes down
        itself. A message in transit when its receiver crashes is lost. A duplicate arrives up to
        max(latency, jitter) later. For a given seed, the random numbers depend only on (src, dst,
        round, seq).

        Every attempt waits for the uplink. A failed attempt also uses it, unless the receiver is
        unreachable from the start. A message that has not left when its sender goes down is lost.

        Args:
            sent_at: virtual time of sending
            size: size of the message, bytes
            patience: the sender's timeout, seconds. The link's timeout applies if it is shorter.
            queue: the sender's queue, to which the message is added. None for an idle sender.
        """
        link = self.link(src, dst)
        round_factor = 1.0
        if self.round_incidents:
            if failure := self._find_round_failure(src, dst, round):
                return Transmission(None, failure)
            round_factor = self._by_round._slow_factor(src, dst, round + 1)
        queue = queue or SendQueue.create(self.find_uplink(src))
        queue.forget_before(dst, sent_at)
        loss_draw = 1.0
        jitter_draw = 0.0
        duplication_draw = 1.0
        copy_delay_draw = 0.0
        if link.loss or link.jitter or link.duplication:
            generator = make_generator(self.seed, "link", src, dst, round, seq)
            # All four are drawn, so that adding jitter to a link does not change what it loses.
            loss_draw, jitter_draw, duplication_draw, copy_delay_draw = generator.random(4).tolist()
        jitter = jitter_draw * link.jitter
        first_factor = round_factor * self._slow_factor(src, dst, sent_at)
        round_trip = 2 * (self.min_latency(src, dst) * first_factor + jitter)
        down_at = self._find_next_downtime(src, sent_at)
        # Retransmit until an attempt succeeds. `lost` is a failure of the link, and `why` is a
        # failure of the receiver.
        attempt_at = sent_at
        for backoff in _list_backoffs(round_trip, link.timeout):
            if backoff and attempt_at + backoff >= min(sent_at + patience, down_at):
                break
            attempt_at = queue.find_free_slot(dst, attempt_at + backoff).start
            factor = round_factor * self._slow_factor(src, dst, attempt_at)
            slots = queue.find_slots(dst, attempt_at, size, link.bandwidth / factor)
            left_at = slots[-1].stop
            arrives = left_at + (self.min_latency(src, dst) * factor + jitter)
            lost = self._find_link_failure(src, dst, attempt_at, arrives)
            if not lost and loss_draw < link.loss:
                lost = "loss"
            why = self._find_receiver_failure(dst, sent_at, arrives)
            if not (lost or why) or self._is_reachable(src, dst, sent_at, attempt_at):
                queue.reserve(dst, slots, down_at)
                if left_at > down_at:
                    return Transmission(None, "sender down")
                if not backoff and factor == first_factor == 1:
                    queue.drained_at = max(queue.drained_at, left_at)
            if not (lost or why):
                break
            if link.loss:
                loss_draw = generator.random()
        if lost:
            return Transmission(None, lost)
        # A duplicate can still arrive if the receiver was down for the first copy.
        first = None if why else arrives
        if duplication_draw >= link.duplication:
            return Transmission(first, why)
        second = arrives + MIN_LATENCY + copy_delay_draw * max(link.latency, link.jitter)
        if self._find_link_failure(src, dst, attempt_at, second) or self._find_receiver_failure(
            dst, sent_at, second
        ):
            return Transmission(first, why)
        return Transmission(first, "", 2, second) if first is not None else Transmission(second)

    def _find_next_downtime(self, name: str, t: float) -> float:
        starts = (down.start for down in self._effects.down.get(name, ()) if down.start > t)
        return min(starts, default=math.inf)

    def _is_reachable(self, src: str, dst: str, sent_at: float, t: float) -> bool:
        is_blocked = self._find_link_failure(src, dst, t, t)
        return not (is_blocked or self._find_receiver_failure(dst, sent_at, t))

    def next_recovery_time(self, name: str, t: float) -> float | None:
        """Return when participant `name` is back up (inf if never), or None if up at `t`."""
        windows = self._downtimes.get(name)
        if windows is None:
            return None
        position = bisect_right(windows, (t, math.inf)) - 1
        return windows[position][1] if position >= 0 and t < windows[position][1] else None

    def get_compute_slowdown(self, name: str, t: float) -> float:
        """Return the multiplier (at least 1) for a participant's computing time at time `t`."""
        return math.prod(
            slow.factor for slow in self._effects.busy.get(name, ()) if slow.start <= t < slow.stop
        )

    def bound_compute_slowdown(self, name: str) -> float:
        """Return an upper bound on the factor by which incidents slow a twin's training."""
        units = (self._effects, self._by_round._effects)
        return math.prod(_find_peak_factor(effects.busy.get(name, ())) for effects in units)

    def bound_link_slowdown(self, *, to_cloud: bool) -> float:
        """Return the same bound for all links to the cloud, or for all links between twins."""
        units = (self._effects.slow, self._by_round._effects.slow)
        links = (ends for slow in units for ends in slow if (CLOUD in ends) == to_cloud)
        return max(
            (math.prod(_find_peak_factor(slow.get(ends, ())) for slow in units) for ends in links),
            default=1.0,
        )

    def device_faults(self, name: str) -> tuple[DeviceFault, ...]:
        """Return the faults of the scanner of `name`, in the order of the scenario."""
        return tuple(self._effects.faults.get(name, ()))

    def crashes(self, name: str) -> tuple[Crash, ...]:
        """Return the scripted crashes of `name`, earliest first."""
        crashes = [i for i in self.incidents if isinstance(i, Crash) and i.twin == name]
        return tuple(sorted(crashes, key=lambda crash: crash.at))

    def timeline(self) -> list[IncidentInfo]:
        """Return a description of each incident in time order, for the plan and the report."""
        rows: list[IncidentInfo] = []
        for incident in self.incidents:
            start, stop = incident.time_span()
            rows.append(
                {
                    "kind": incident.kind,
                    "twins": list(incident.participants()),
                    "at": start,
                    "until": None if stop == math.inf else stop,
                    "text": incident.describe(),
                }
            )
        return sorted(rows, key=lambda row: row["at"])

    def describe_round_incidents(self) -> list[IncidentInfo]:
        """Return the `timeline` of the incidents that are placed by round."""
        return self._by_round.timeline()

    def _slow_factor(self, src: str, dst: str, t: float) -> float:
        if not self._effects.slow:
            return 1.0
        return math.prod(
            slow.factor
            for slow in self._effects.slow.get(frozenset((src, dst)), ())
            if slow.start <= t < slow.stop
        )

    def _find_link_failure(self, src: str, dst: str, start: float, stop: float) -> str:
        """Return "cut" or "partition" if the link is blocked during [start, stop], else ""."""
        for cut in self._effects.cut.get(frozenset((src, dst)), ()):
            if cut.start <= stop and start < cut.stop:
                return "cut"
        for split, groups in self._effects.splits:
            active = split.start <= stop and start < split.stop
            if active and groups.get(src, -1) != groups.get(dst, -1):
                return "partition"
        return ""

    def _find_round_failure(self, src: str, dst: str, round: int) -> str:
        """Return why an incident blocks the messages of `round`, or "" if none does."""
        number = round + 1
        if dst == CLOUD and self._by_round.next_recovery_time(CLOUD, number):
            return "receiver down"
        return self._by_round._find_link_failure(src, dst, number, number)

    @cached_property
    def _by_round(self) -> SimulatedNetwork:
        """A network with only `round_incidents`, whose clock is the round, counted from 1."""
        return SimulatedNetwork(self.topology, self.default_link, self.round_incidents)

    def _find_receiver_failure(self, name: str, sent_at: float, arrives: float) -> str:
        """Return why participant `name` is unable to receive a message, or "" if it can."""
        reasons = set()
        for down in self._effects.down.get(name, ()):
            crashed_meanwhile = down.why == "receiver crashed" and sent_at < down.start <= arrives
            if crashed_meanwhile or down.start <= arrives < down.stop:
                reasons.add(down.why)
        return min(
            reasons,
            key=lambda why: (_LOSS_PRIORITY.index(why) if why in _LOSS_PRIORITY else 0, why),
            default="",
        )

    @cached_property
    def _own_links(self) -> dict[Pair, Link]:
        return {pair: own.apply_to(self.default_link) for pair, own in self.topology.links.items()}

    @cached_property
    def _fastest_bandwidths(self) -> dict[str, float]:
        topology = self.topology
        fastest = dict.fromkeys(topology.names, self.default_link.bandwidth)
        list_receivers = topology.neighbours if topology.static else topology.possible_neighbours
        for name in {src for src, _ in topology.links}:
            bandwidths = (self.link(name, dst).bandwidth for dst in list_receivers(name))
            fastest[name] = max(bandwidths, default=fastest[name])
        if self.cloud_link:
            fastest = {name: max(own, self.cloud_link.bandwidth) for name, own in fastest.items()}
        return fastest | {CLOUD: (self.cloud_link or self.default_link).bandwidth}

    @cached_property
    def _effects(self) -> _Effects:
        return _group_effects(
            [effect for incident in self.incidents for effect in incident.effects()]
        )

    @cached_property
    def _downtimes(self) -> dict[str, list[tuple[float, float]]]:
        return {name: _merge_windows(downs) for name, downs in self._effects.down.items()}

    def __getstate__(self) -> dict[str, object]:
        """Exclude the caches from pickling, because the network is sent to every actor."""
        return {item.name: self.__dict__[item.name] for item in fields(self)}


@dataclass(frozen=True)
class _Effects:
    """Incident effects grouped by the affected twin or link, in scenario order."""

    down: Mapping[str, Sequence[ParticipantDown]]
    busy: Mapping[str, Sequence[ComputeSlowdown]]
    faults: Mapping[str, Sequence[DeviceFault]]
    cut: Mapping[frozenset[str], Sequence[LinkDown]]
    slow: Mapping[frozenset[str], Sequence[LinkSlowdown]]
    splits: Sequence[tuple[NetworkSplit, Mapping[str, int]]]


def _find_peak_factor(slowdowns: Sequence[ComputeSlowdown | LinkSlowdown]) -> float:
    """Return the largest product of the slowdowns that are active at the same time."""
    products = (
        math.prod(other.factor for other in slowdowns if other.start <= one.start < other.stop)
        for one in slowdowns
    )
    return max(products, default=1.0)


def _list_backoffs(round_trip: float, timeout: float) -> Iterator[float]:
    """Yield the pause before each attempt, first 0. Queueing does not count towards `timeout`."""
    interval, longest = RETRANSMISSION_TIMEOUTS
    interval = max(interval, round_trip)
    yield 0.0
    while (timeout := timeout - interval) > 0:
        yield interval
        interval = max(interval, min(2 * interval, longest))


def _group_effects(effects: Sequence[Effect]) -> _Effects:
    down: defaultdict[str, list[ParticipantDown]] = defaultdict(list)
    busy: defaultdict[str, list[ComputeSlowdown]] = defaultdict(list)
    faults: defaultdict[str, list[DeviceFault]] = defaultdict(list)
    cut: defaultdict[frozenset[str], list[LinkDown]] = defaultdict(list)
    slow: defaultdict[frozenset[str], list[LinkSlowdown]] = defaultdict(list)
    splits = []
    for effect in effects:
        match effect:
            case ParticipantDown():
                down[effect.twin].append(effect)
            case ComputeSlowdown():
                busy[effect.twin].append(effect)
            case DeviceFault():
                faults[effect.twin].append(effect)
            case LinkDown():
                cut[effect.ends].append(effect)
            case LinkSlowdown():
                slow[effect.ends].append(effect)
            case NetworkSplit():
                splits.append((effect, _number_groups(effect)))
    return _Effects(dict(down), dict(busy), dict(faults), dict(cut), dict(slow), splits)


def _number_groups(split: NetworkSplit) -> dict[str, int]:
    """Map each named participant to its partition index. The cloud defaults to index 0."""
    numbers = {CLOUD: 0}
    for number, group in enumerate(split.groups):
        numbers |= dict.fromkeys(group, number)
    return numbers


def _merge_windows(downs: Sequence[ParticipantDown]) -> list[tuple[float, float]]:
    """Merge overlapping or adjacent downtimes into sorted, non-empty intervals."""
    joined: list[tuple[float, float]] = []
    for start, stop in sorted((down.start, down.stop) for down in downs if down.start < down.stop):
        if joined and start <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(stop, joined[-1][1]))
        else:
            joined.append((start, stop))
    return joined

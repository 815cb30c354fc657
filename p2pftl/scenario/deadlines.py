"""Derive default deadlines from a plan, and warn of explicit deadlines that twins will miss.

A default deadline must end only the wait for a twin that is really absent. It is therefore twice
the longest wait that can occur without faults, and never shorter than the default of live mode.
For example, if the largest twin trains for 200 s and a message takes 1 s, `pace.deadline` is 402 s.
The time of a message includes its wait for the sender's uplink. A scripted slowdown is no absence,
so the deadlines allow for it too.

While partners and training times stay the same, no twin waits longer than one round of the slowest
twin. Otherwise a fast twin can get several rounds ahead before it meets a slow one.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property

from p2pftl.core.params import ParameterLayout
from p2pftl.learning.interfaces import FORWARD_COST
from p2pftl.policies.pace import DEFAULT_DEADLINE
from p2pftl.scenario.cost import (
    MAX_INSPECTED_ROUNDS,
    choose_route,
    count_payload_bytes,
    measure_message_size,
    predict_cloud_round_trip,
    predict_extraction_time,
    predict_training_time,
)
from p2pftl.scenario.federation import SAMPLED_ROUNDS, Federation
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.links import Link
from p2pftl.topology.uplink import predict_sending_time
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.selection import Selection
from p2pftl.twin.settings import ProtocolSettings

SAFETY_FACTOR = 2
MESSAGES_PER_HOP = 3  # an exchange may offer and request values before it sends them
QUEUED_EXCHANGES = 2  # an exchange may wait behind the previous one, or send values of two kinds
LIST_BYTES_PER_TWIN = 216  # inventories and rosters have up to three entries for each twin
MAX_NAMES = 4


@dataclass(frozen=True)
class DeadlinePlanner:
    """A planner that derives round timeouts from predicted training and network times.

    It predicts how long participants wait for each other without faults, in virtual seconds.
    """

    federation: Federation
    layout: ParameterLayout

    def derive_settings(self) -> ProtocolSettings:
        """Fill in a default for each timeout that the user has not set in the protocol settings."""
        scenario = self.federation.scenario
        settings = self.federation.settings
        if not self._has_simulated_waits:
            return settings
        if scenario.uses_gossip:
            deadline = _add_margin(self._bound_partner_wait(), DEFAULT_DEADLINE)
            settings = replace(settings, pace=settings.pace.with_default_deadline(deadline))
            settings = replace(
                settings, peer_round_time=self._longest_round, queueing_time=self._queueing_time
            )
        if scenario.cloud and settings.cloud:
            needed = _add_margin(self._bound_cloud_wait(), settings.cloud.deadline)
            cloud = replace(
                settings.cloud,
                deadline=scenario.cloud.deadline or needed,
                wait=scenario.cloud.wait or _add_margin(needed, settings.cloud.wait),
            )
            settings = replace(settings, cloud=cloud, cloud_round_time=self._bound_cloud_round())
        if self._can_unsampled_sleep():
            settings = replace(settings, unsampled_sleep=True, panel=None)
        return replace(settings, skips_rounds=self._can_fall_behind())

    def list_warnings(self) -> list[str]:
        """Warn of each configured timeout that a twin is predicted to exceed."""
        limits = self._find_tight_deadlines()
        # A twin with a `Selection` may avoid the slow links, so nothing can be predicted.
        if not limits or isinstance(self.federation.scenario.partners, Selection):
            return []
        late: dict[str, dict[str, float]] = {key: {} for key in limits}
        for key, twin, seconds in self._predict_waits():
            if seconds > limits.get(key, math.inf):
                late[key][twin] = max(seconds, late[key].get(twin, 0.0))
        return [_describe_late_twins(key, limits[key], late[key]) for key in limits if late[key]]

    @property
    def _has_simulated_waits(self) -> bool:
        scenario = self.federation.scenario
        return scenario.exchanges_models and not scenario.runs_at_live_site

    def _can_fall_behind(self) -> bool:
        """Return whether failures or short timeouts could make a twin miss training rounds."""
        return self._has_faults or bool(self._find_tight_deadlines())

    def _can_unsampled_sleep(self) -> bool:
        """Return whether the models stay the same if unsampled twins sleep until a call."""
        federation = self.federation
        scenario = federation.scenario
        if federation.settings.sampling is None or not scenario.pace.lockstep:
            return False
        cloud_link = federation.simulated_network.link(federation.topology.names[0], CLOUD)
        can_miss_call = self._can_fall_behind() or cloud_link.loss
        can_end_early = scenario.stop or scenario.duration
        follows_clock = scenario.device or scenario.arrivals or scenario.live.round_seconds
        # A twin takes only the layers that it shares when it wakes.
        shared = {
            federation.transfer.plan(one, self.layout).shared for one in self._distinct_rounds
        }
        return not (can_miss_call or can_end_early or follows_clock or len(shared) > 1)

    @property
    def _has_faults(self) -> bool:
        scenario = self.federation.scenario
        loses_messages = any(link.loss for link in self._links)
        return bool(scenario.incidents or scenario.attacks or loses_messages)

    @cached_property
    def _links(self) -> set[Link]:
        network = self.federation.simulated_network
        return {network.default_link, *(network.link(*pair) for pair in network.topology.links)}

    # ------------------------------------------------------------------ upper bounds

    def _bound_partner_wait(self) -> float:
        scenario = self.federation.scenario
        topology = self.federation.topology
        has_fixed_partners = topology.static and scenario.partners.is_fixed
        has_fixed_work = len(self._distinct_rounds) == 1 and not scenario.arrivals
        # The cloud replies to one twin after another, so they start the next round apart.
        head_start = max(self._reply_advances.values()) if scenario.cloud else 0.0
        head_start += self._longest_extraction
        if scenario.exchange or (has_fixed_partners and has_fixed_work):
            return head_start + self._longest_round
        # A deadline that can expire must not change when a run is extended by more rounds.
        lead = len(topology.names) if self._has_faults else scenario.rounds
        return head_start + lead * self._longest_round

    def _bound_cloud_wait(self) -> float:
        return self._longest_extraction + self._bound_cloud_round()

    def _bound_cloud_round(self) -> float:
        cloud = self.federation.scenario.cloud
        assert cloud is not None
        slowdown = self.federation.simulated_network.bound_link_slowdown(to_cloud=True)
        return cloud.every * self._longest_round + slowdown * self._cloud_round_trip

    @cached_property
    def _longest_extraction(self) -> float:
        """The longest time that a twin adds to its first training for computing features."""
        network = self.federation.simulated_network
        return max(
            network.bound_compute_slowdown(name) * self._predict_extraction(name)
            for name in self.federation.topology.names
        )

    @cached_property
    def _longest_round(self) -> float:
        """The longest training of any twin, plus the time for its model to reach its partners."""
        federation = self.federation
        topology = federation.topology
        network = federation.simulated_network
        training = max(
            network.bound_compute_slowdown(name)
            * self._predict_training(name, round, len(topology.possible_neighbours(name)))
            for name in topology.names
            for round in self._distinct_rounds
        )
        if not federation.scenario.uses_gossip:
            return training
        delay = max(link.latency + link.jitter for link in self._links)
        slowdown = network.bound_link_slowdown(to_cloud=False)
        if isinstance(federation.scenario.partners, Selection):  # a request precedes the model
            training += slowdown * delay + self._bound_scoring(federation.scenario.partners)
        return training + slowdown * (self._hops * delay + self._queueing_time)

    def _bound_scoring(self, policy: Selection) -> float:
        """Return the longest time in which a twin scores its own and all its peers' models."""
        federation = self.federation
        seconds = policy.uses_patients * FORWARD_COST * federation.settings.seconds_per_sample
        return seconds * max(
            (1 + policy.count_peers(len(federation.topology.possible_neighbours(name))))
            * (federation.settings.max_samples[name] + len(shard.validation))
            / federation.scanners[name].speed
            for name, shard in federation.shards.items()
        )

    @cached_property
    def _hops(self) -> float:
        """The number of messages of any size that follow one another in a round."""
        if not self.federation.scenario.exchange:
            return 1.0
        graph = self.federation.topology.union_graph()
        cost = choose_route(self.federation).predict_cost(graph, 1, self._message_bytes)
        return max(1.0, MESSAGES_PER_HOP * cost.hops + cost.small_hops)

    @cached_property
    def _queueing_time(self) -> float:
        """The longest time that a round's messages between twins take, without latency."""
        federation = self.federation
        size = self._message_bytes
        if not federation.scenario.exchange:
            return self._bound_sending_time(size)
        if federation.scenario.secure_aggregation:  # masked values have 64 bits
            size *= 2
        # Small messages either go to all neighbours in each hop, or accompany the full ones.
        small = self._small_message_bytes
        lists = min(
            self._hops * self._bound_sending_time(small),
            MESSAGES_PER_HOP * self._bound_transfer_time(small),
        )
        return QUEUED_EXCHANGES * self._bound_transfer_time(size) + lists

    def _bound_transfer_time(self, size: int) -> float:
        network = self.federation.simulated_network
        predicted = choose_route(self.federation).predict_transfer_time(network, size)
        # Timing decides the paths, so any twin may have to serve all its neighbours.
        return max(predicted, self._bound_sending_time(size))

    def _bound_sending_time(self, size: int) -> float:
        """Return the longest time that a twin needs to send `size` bytes to all its partners."""
        network = self.federation.simulated_network
        bandwidth = min(link.bandwidth for link in self._links)
        return max(
            predict_sending_time(network.find_uplink(name), bandwidth, len(own), size)
            for receivers in self.federation.typical_receivers
            for name, own in receivers.items()
        )

    # ------------------------------------------------------------------ the first rounds

    def _find_tight_deadlines(self) -> dict[str, float]:
        """Find the configured timeouts that are shorter than the longest possible wait.

        Returns:
            The seconds of each such deadline, by its scenario key.
        """
        if not self._has_simulated_waits:
            return {}
        scenario = self.federation.scenario
        deadlines: list[tuple[str, float | None, float]] = []
        if scenario.uses_gossip and scenario.pace.lockstep:
            pace = scenario.pace.with_default_deadline(math.inf)
            limit = pace.closing_time(0.0, all_received=False)
            deadlines.append(("pace.deadline", limit, self._bound_partner_wait()))
        if scenario.cloud and not scenario.cloud.coordinator.is_asynchronous:
            deadlines.append(("cloud.deadline", scenario.cloud.deadline, self._bound_cloud_wait()))
            deadlines.append(("cloud.wait", scenario.cloud.wait, self._bound_cloud_wait()))
        return {key: seconds for key, seconds, bound in deadlines if seconds and seconds < bound}

    def _predict_waits(self) -> Iterator[tuple[str, str, float]]:
        """Predict how long participants wait for each other's models in the first rounds.

        Each item names a deadline setting such as "pace.deadline", the twin that would miss it, and
        the seconds needed.
        """
        federation = self.federation
        settings = federation.settings
        network = federation.simulated_network
        names = federation.topology.names
        rounds = SAMPLED_ROUNDS + (settings.cloud.every if settings.cloud else 0)
        starts = dict.fromkeys(names, 0.0)
        teachers = dict.fromkeys(names, 0)
        extractions = {name: self._predict_extraction(name) for name in names}
        for round in filter(settings.has_exchange, range(min(rounds, settings.rounds))):
            sent = dict(starts)
            for name in names:
                if settings.takes_part(name, round):
                    sent[name] += self._predict_training(name, round, teachers[name])
                    sent[name] += extractions.pop(name, 0.0)
            ends = dict(sent)
            for sender in names:
                receivers, senders, _ = find_round_partners(
                    federation.topology, settings, sender, round
                )
                teachers[sender] = len(senders)
                transits = network.predict_arrivals(sender, receivers, self._message_bytes)
                for name, transit in transits.items():
                    arrival = sent[sender] + transit + network.link(sender, name).jitter
                    ends[name] = max(ends[name], arrival)
                    yield "pace.deadline", sender, arrival - sent[name]
            if settings.exchange:  # every twin waits for all others
                ends = dict.fromkeys(names, max(ends.values()))
            if settings.cloud and (round + 1) % settings.cloud.every == 0:
                uploads = {name: sent[name] + self._predict_upload(name) for name in names}
                first_upload = min(uploads.values())
                last_reply = max(sent.values()) + self._cloud_round_trip
                for name in names:
                    reply = last_reply - self._reply_advances[name]
                    ends[name] = max(ends[name], reply)
                    yield "cloud.deadline", name, uploads[name] - first_upload
                    yield "cloud.wait", name, reply - sent[name]
            starts = {
                name: max(ends[name], starts[name] + settings.round_seconds) for name in names
            }

    # ------------------------------------------------------------------ single steps

    @cached_property
    def _distinct_rounds(self) -> list[int]:
        """A list of representative rounds, one for each different training workload.

        Workloads differ in the amount of training or in the set of shared tensors.
        """
        transfer = self.federation.transfer
        last = self.federation.last_round
        rounds = (*range(min(last, MAX_INSPECTED_ROUNDS)), last)
        plans = {round: transfer.plan(round, self.layout) for round in rounds}
        distinct = {(plan.phase.epochs, plan.shared): round for round, plan in plans.items()}
        return list(distinct.values())

    @cached_property
    def _message_bytes(self) -> int:
        federation = self.federation
        images = [*federation.settings.max_samples.values()]
        payload = max(
            max(count_payload_bytes(federation, self.layout, round, images))
            for round in self._distinct_rounds
        )
        _, header = measure_message_size(federation, self.layout, "update")
        return header + payload

    @cached_property
    def _small_message_bytes(self) -> int:
        _, header = measure_message_size(self.federation, self.layout, "update")
        return header + LIST_BYTES_PER_TWIN * len(self.federation.topology.names)

    @cached_property
    def _cloud_message_bytes(self) -> int:
        size, _ = measure_message_size(self.federation, self.layout, "upload")
        return max(size, self._message_bytes)

    @cached_property
    def _cloud_round_trip(self) -> float:
        federation = self.federation
        link = federation.simulated_network.link(federation.topology.names[0], CLOUD)
        messages = 4 if federation.scenario.secure_aggregation else 2
        sizes = self._cloud_message_bytes, self._small_message_bytes
        return predict_cloud_round_trip(federation, *sizes) + messages * link.jitter

    @cached_property
    def _reply_advances(self) -> dict[str, float]:
        """How long before the last twin each twin has the cloud's reply."""
        network = self.federation.simulated_network
        times = network.predict_arrivals(CLOUD, network.topology.names, self._cloud_message_bytes)
        last = max(times.values())
        return {name: last - seconds for name, seconds in times.items()}

    def _predict_upload(self, name: str) -> float:
        network = self.federation.simulated_network
        return network.predict_arrivals(name, [CLOUD], self._cloud_message_bytes)[CLOUD]

    def _predict_extraction(self, name: str) -> float:
        images = self.federation.settings.max_samples[name]
        return predict_extraction_time(self.federation, self.layout, name, images)

    def _predict_training(self, name: str, round: int, teachers: int) -> float:
        settings = self.federation.settings
        images = settings.max_samples[name]  # includes the studies that arrive later
        seconds = predict_training_time(self.federation, self.layout, name, round, images)
        return (
            seconds * settings.relative_training_cost(teachers) / settings.relative_training_cost(0)
        )


def _add_margin(seconds: float, minimum: float) -> float:
    return max(minimum, float(math.ceil(SAFETY_FACTOR * seconds)))


def _describe_late_twins(key: str, limit: float, needed: Mapping[str, float]) -> str:
    names = ", ".join(sorted(needed)[:MAX_NAMES])
    if len(needed) > MAX_NAMES:
        names += f" and {len(needed) - MAX_NAMES} more"
    return (
        f"{key} of {limit:g} s is too short for {names}, which will miss rounds: waits of up to"
        f" {math.ceil(10 * max(needed.values())) / 10:g} s are predicted. Remove {key} to wait for"
        " every twin"
    )

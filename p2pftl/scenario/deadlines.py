"""Derive default deadlines from a plan, and warn of explicit deadlines that twins will miss.

A default deadline must end only the wait for a twin that is really absent. It is therefore twice
the longest wait that can occur without faults, and never shorter than the default of live mode.
For example, if the largest twin trains for 200 s and a message takes 1 s, `pace.deadline` is 402 s.

While partners and training times stay the same, no twin waits longer than one round of the slowest
twin. Otherwise a fast twin can get several rounds ahead before it meets a slow one.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from p2pftl.core.params import ParameterLayout
from p2pftl.policies.pace import DEFAULT_DEADLINE
from p2pftl.scenario.cost import (
    MAX_INSPECTED_ROUNDS,
    SAMPLED_ROUNDS,
    count_sent_values,
    measure_message_size,
    predict_training_time,
)
from p2pftl.scenario.federation import Federation
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.links import Link
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.settings import ProtocolSettings

SAFETY_FACTOR = 2
MESSAGES_PER_HOP = 3  # an exchange may offer and request values before it sends them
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
        if scenario.cloud and settings.cloud:
            needed = _add_margin(self._bound_cloud_wait(), settings.cloud.deadline)
            cloud = replace(
                settings.cloud,
                deadline=scenario.cloud.deadline or needed,
                wait=scenario.cloud.wait or _add_margin(needed, settings.cloud.wait),
            )
            settings = replace(settings, cloud=cloud)
        return replace(settings, skips_rounds=self._can_fall_behind())

    def list_warnings(self) -> list[str]:
        """Return warnings about rounds that twins may miss, and about the resulting bias."""
        return [*self._list_missed_deadlines(), *self._list_biases()]

    def _list_biases(self) -> Iterator[str]:
        """Yield a warning for each way in which absent or late twins bias the result."""
        settings = self.federation.settings
        sent = [value for one in settings.algorithms for value in one.sends.values()]
        keeps_running_mean = settings.sampling and any(one.includes_unsampled for one in sent)
        if keeps_running_mean and self._can_fall_behind():
            yield (
                "with cloud.fraction, each missed upload leaves a lasting error in the algorithm's"
                " mean over all twins, so the run departs from the published algorithm"
            )
        ends_absent = any(
            start < settings.rounds <= stop
            for intervals in settings.absent_rounds.values()
            for start, stop in intervals
        )
        if settings.cloud and ends_absent:
            yield (
                "a twin that is absent by round is still scored with the server's last model, which"
                " favours this method over gossip and local training. Use seconds to disconnect it"
            )

    def _list_missed_deadlines(self) -> list[str]:
        """Warn of each configured timeout that a twin is predicted to exceed."""
        limits = self._find_tight_deadlines()
        if not limits:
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
        if scenario.exchange or (has_fixed_partners and has_fixed_work):
            return self._longest_round
        # A deadline that can expire must not change when a run is extended by more rounds.
        lead = len(topology.names) if self._has_faults else scenario.rounds
        return lead * self._longest_round

    def _bound_cloud_wait(self) -> float:
        cloud = self.federation.scenario.cloud
        assert cloud is not None
        return cloud.every * self._longest_round + self._cloud_round_trip

    @cached_property
    def _longest_round(self) -> float:
        """The longest training of any twin, plus the time for its model to reach its partners."""
        federation = self.federation
        topology = federation.topology
        training = max(
            self._predict_training(name, round, len(topology.possible_neighbours(name)))
            for name in topology.names
            for round in self._distinct_rounds
        )
        if not federation.scenario.uses_gossip:
            return training
        hops = 1.0
        if exchange := federation.scenario.exchange:
            cost = exchange.predict_cost(topology.union_graph(), 1, self._message_bytes)
            hops = max(hops, MESSAGES_PER_HOP * cost.hops + cost.small_hops)
        return training + hops * max(map(self._predict_transit, self._links))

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
        if scenario.cloud:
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
        names = federation.topology.names
        rounds = SAMPLED_ROUNDS + (settings.cloud.every if settings.cloud else 0)
        starts = dict.fromkeys(names, 0.0)
        teachers = dict.fromkeys(names, 0)
        for round in filter(settings.has_exchange, range(min(rounds, settings.rounds))):
            sent = dict(starts)
            for name in names:
                if settings.takes_part(name, round):
                    sent[name] += self._predict_training(name, round, teachers[name])
            ends = dict(sent)
            for name in names:
                _, senders, _ = find_round_partners(federation.topology, settings, name, round)
                teachers[name] = len(senders)
                for sender in senders:
                    link = federation.simulated_network.link(sender, name)
                    arrival = sent[sender] + self._predict_transit(link)
                    ends[name] = max(ends[name], arrival)
                    yield "pace.deadline", sender, arrival - sent[name]
            if settings.exchange:  # every twin waits for all others
                ends = dict.fromkeys(names, max(ends.values()))
            if settings.cloud and (round + 1) % settings.cloud.every == 0:
                first_upload = min(sent.values())
                reply = max(sent.values()) + self._cloud_round_trip
                for name in names:
                    ends[name] = max(ends[name], reply)
                    yield "cloud.deadline", name, sent[name] - first_upload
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
        shared = max(
            count_sent_values(federation, self.layout, round) for round in self._distinct_rounds
        )
        _, header = measure_message_size(federation, self.layout, "update")
        size = header + federation.settings.codec.encode(np.zeros(shared, np.float32)).nbytes
        # Masked values have 64 bits.
        return 2 * size if self.federation.scenario.secure_aggregation else size

    @cached_property
    def _cloud_round_trip(self) -> float:
        federation = self.federation
        link = federation.simulated_network.link(federation.topology.names[0], CLOUD)
        messages = 4 if federation.scenario.secure_aggregation else 2
        return messages * self._predict_transit(link)

    def _predict_transit(self, link: Link) -> float:
        return link.latency + link.jitter + self._message_bytes / link.bandwidth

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

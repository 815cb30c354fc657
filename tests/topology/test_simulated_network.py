"""The network simulation is deterministic and respects its minimum delays."""

import math
import pickle

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.topology.device_incidents import DoseChange, HuDrift, TubeFailure
from p2pftl.topology.incidents import (
    Crash,
    CutLink,
    DeviceFault,
    Effect,
    Incident,
    Join,
    Leave,
    Outage,
    ParticipantDown,
    Partition,
    SlowLink,
    SlowScanner,
)
from p2pftl.topology.links import MIN_LATENCY, Link
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.topology.topologies import Clusters, Complete, Ring

calm = settings(deadline=None)
FOUR = Complete(4).build(0)
PLAIN = Link(latency=1.0, bandwidth=100.0, timeout=0)
A, B, C, D = FOUR.names


def simulated_network(
    *incidents: Incident, link: Link = PLAIN, cloud: Link | None = None, seed: int = 7
) -> SimulatedNetwork:
    return SimulatedNetwork(FOUR, link, incidents, cloud, seed)


def send(
    w: SimulatedNetwork, at: float, src: str = A, dst: str = B, size: int = 100, seq: int = 0
) -> float | str:
    """Arrival time, or why there is none."""
    transit = w.simulate_transmission(src, dst, at, size, 0, seq)
    assert (transit.arrives is None) == bool(transit.lost)
    return transit.lost if transit.arrives is None else transit.arrives


seconds = st.floats(0, 1e4)
links = st.builds(
    Link,
    latency=st.floats(0, 10),
    bandwidth=st.floats(1, 1e9),
    jitter=st.floats(0, 5),
    loss=st.floats(0, 0.5),
    duplication=st.floats(0, 0.9),
    timeout=st.just(0.0),
)


@calm
@given(
    links,
    seconds,
    st.integers(0, 10**8),
    st.integers(0, 50),
    st.integers(0, 50),
    st.floats(1, 100),
    seconds,
)
def test_message_delay_stays_within_bounds_and_duplicate_arrives_after_original(
    link: Link, sent: float, size: int, round: int, seq: int, factor: float, at: float
) -> None:
    w = simulated_network(SlowLink((A, B), at, None, factor), link=link)
    transit = w.simulate_transmission(A, B, sent, size, round, seq)
    assert w.min_latency(A, B) >= MIN_LATENCY
    if transit.arrives is None:
        assert transit == w.simulate_transmission(A, B, sent, size, round, seq)
        assert (transit.lost, transit.duplicate_arrives) == ("loss", None)
        return
    assert transit.arrives >= sent + w.min_latency(A, B)
    assert (
        transit.arrives
        <= sent
        + (link.latency + MIN_LATENCY + size / link.bandwidth) * factor * (1 + 1e-9)
        + link.jitter
        + 1e-6
    )
    assert (transit.copies == 2) == (transit.duplicate_arrives is not None)
    assert transit.duplicate_arrives is None or transit.duplicate_arrives > transit.arrives


def test_link_randomness_depends_only_on_seed_and_message_id() -> None:
    jittery = Link(latency=1, jitter=1, duplication=0.3)
    w = simulated_network(link=jittery)
    alone = w.simulate_transmission(A, B, 5.0, 100, 3, 1)
    for seq in range(20):
        w.simulate_transmission(B, A, 5.0, 100, 3, seq)
    assert (
        w.simulate_transmission(A, B, 5.0, 100, 3, 1)
        == alone
        == simulated_network(link=jittery).simulate_transmission(A, B, 5.0, 100, 3, 1)
    )
    others = {w.simulate_transmission(A, B, 5.0, 100, 3, seq).arrives for seq in range(2, 9)} | {
        simulated_network(link=jittery, seed=8).simulate_transmission(A, B, 5.0, 100, 3, 1).arrives
    }
    assert len(others) == 8


@pytest.mark.slow
def test_link_loss_duplication_and_jitter_match_configured_values() -> None:
    w = simulated_network(
        link=Link(latency=1, bandwidth=1e9, jitter=2, loss=0.2, duplication=0.1, timeout=0)
    )
    got = [w.simulate_transmission(A, B, 0.0, 1, 0, seq) for seq in range(4000)]
    came = [transit.arrives for transit in got if transit.arrives is not None]
    assert sum(transit.lost == "loss" for transit in got) / 4000 == pytest.approx(0.2, abs=0.025)
    assert sum(transit.copies == 2 for transit in got) / len(came) == pytest.approx(0.1, abs=0.02)
    assert sum(came) / len(came) == pytest.approx(2.0, abs=0.06)
    assert 1.0 <= min(came) < 1.02
    assert 2.98 < max(came) < 3.0 + 1e-6


def test_transit_time_equals_latency_plus_size_over_bandwidth() -> None:
    assert send(simulated_network(), 10.0, size=50) == 11.5


def test_slow_link_multiplies_delay_in_both_directions_while_active() -> None:
    w = simulated_network(SlowLink((A, B), 10, 20, 3), SlowLink((B, A), 15, 30, 2))
    assert [send(w, t) for t in (9.0, 10.0, 15.0, 20.0, 30.0)] == [11.0, 16.0, 27.0, 24.0, 32.0]
    assert send(w, 12.0, B, A) == 18.0
    assert send(w, 12.0, A, C) == 14.0


def test_cut_link_drops_messages_including_those_in_flight() -> None:
    w = simulated_network(CutLink((A, B), 10, 20))
    assert [send(w, t) for t in (7.9, 8.0, 9.0, 19.9, 20.0)] == [9.9, "cut", "cut", "cut", 22.0]
    assert send(w, 12.0, B, A) == "cut"
    assert send(w, 12.0, A, C) == 14.0


def test_network_partition_blocks_messages_only_between_groups() -> None:
    w = simulated_network(Partition(((A,), (B,)), 10, 20), cloud=PLAIN)
    assert send(w, 12.0, A, B) == "partition"
    assert send(w, 12.0, A, C) == "partition"
    assert send(w, 12.0, C, D) == 14.0
    assert send(w, 12.0, A, "cloud") == 14.0
    assert send(w, 12.0, "cloud", D) == "partition"
    assert send(w, 20.0, A, B) == 22.0
    named = simulated_network(Partition(((A,), (B, "cloud")), 10, None), cloud=PLAIN)
    assert send(named, 12.0, B, "cloud") == 14.0
    assert send(named, 1e6, A, "cloud") == "partition"


def test_messages_arriving_during_receiver_outage_are_dropped() -> None:
    w = simulated_network(Outage(B, 10, 20))
    assert [send(w, t) for t in (7.9, 8.0, 17.9, 18.0)] == [
        9.9,
        "receiver down",
        "receiver down",
        20.0,
    ]
    assert send(w, 12.0, B, A) == 14.0


def test_receiver_crash_drops_messages_in_flight_or_arriving_before_restart() -> None:
    w = simulated_network(Crash(B, 10, revive_after=0.5))
    assert [send(w, t) for t in (7.9, 8.0, 9.5, 10.0)] == [
        9.9,
        "receiver crashed",
        "receiver crashed",
        12.0,
    ]
    slow = simulated_network(Crash(B, 10, revive_after=5.0))
    assert [send(slow, t) for t in (10.0, 12.9, 13.0)] == [
        "receiver crashed",
        "receiver crashed",
        15.0,
    ]


def test_twin_receives_no_messages_before_joining_or_after_leaving() -> None:
    w = simulated_network(Leave(B, 10), Join(C, 10))
    assert (send(w, 8.0), send(w, 1e6)) == ("left", "left")
    assert (send(w, 7.0, A, C), send(w, 8.0, A, C)) == ("receiver down", 10.0)


def test_duplicate_message_can_arrive_when_original_is_lost() -> None:
    twice = Link(latency=1, bandwidth=1e9, duplication=0.999, timeout=0)
    w = simulated_network(Outage(B, 0.5, 1.2), link=twice)
    got = [w.simulate_transmission(A, B, 0.0, 1, 0, seq) for seq in range(50)]
    assert any(transit.arrives is not None and transit.copies == 1 for transit in got)
    assert all(transit.arrives is None or transit.arrives >= 1.2 for transit in got)


def test_undelivered_message_is_retried_with_exponential_backoff() -> None:
    w = simulated_network(Outage(B, 10, 15), link=Link(latency=0.25, bandwidth=1e9))
    # sent at 10, 11, 13 and 17 s
    assert send(w, 10.0, size=0) == 17.25
    assert send(w, 14.0, size=0) == 15.25


def test_message_retry_waits_at_least_one_round_trip() -> None:
    w = simulated_network(CutLink((A, B), 10, 12), link=Link(latency=5, bandwidth=1e9))
    assert send(w, 8.0, size=0) == 8 + 10 + 5


def test_message_retries_stop_on_timeout_or_sender_outage() -> None:
    link = Link(latency=0.25, bandwidth=1e9, timeout=8)
    w = simulated_network(Partition(((A,),), 10, 16.5), Outage(C, 11.5, 12), link=link)
    assert send(w, 10.0, size=0) == 17.25
    assert send(w, 9.0, size=0) == 9.25
    assert send(w, 10.0, C, A, size=0) == "partition"
    assert send(simulated_network(CutLink((A, B), 10, 18), link=link), 10.0) == "cut"


@pytest.mark.slow
def test_retries_turn_message_loss_into_delay() -> None:
    w = simulated_network(link=Link(latency=0.25, bandwidth=1e9, loss=0.2))
    delays = [send(w, 0.0, size=0, seq=seq) for seq in range(4000)]
    shares = [delays.count(0.25 + late) / 4000 for late in (0, 1, 3)]
    assert shares == pytest.approx([0.8, 0.16, 0.032], abs=0.02)


def test_link_settings_use_topology_or_server_override_else_default() -> None:
    clusters = Clusters(2, 2, latency_factor=3).build(0)
    w = SimulatedNetwork(clusters, PLAIN, (), Link(latency=9))
    (a, b) = next(iter(clusters.links))
    assert w.link(a, b).latency == 3
    assert w.link("ct-01", "ct-02") == PLAIN
    assert w.link("ct-01", "cloud").latency == w.link("cloud", "ct-01").latency == 9
    assert SimulatedNetwork(clusters, PLAIN).link("cloud", "ct-01") == PLAIN


def test_twin_downtime_spans_overlapping_outages_and_crashes() -> None:
    w = simulated_network(
        Outage(A, 10, 20),
        Crash(A, 18, 5),
        Outage(A, 23, 30),
        Join(B, 5),
        Leave(B, 50),
        Outage(C, 40),
    )
    assert [w.next_recovery_time(A, t) for t in (9.9, 10.0, 19.0, 25.0, 30.0)] == [
        None,
        30.0,
        30.0,
        30.0,
        None,
    ]
    assert [w.next_recovery_time(B, t) for t in (0.0, 4.9, 5.0, 50.0)] == [5.0, 5.0, None, math.inf]
    assert (w.next_recovery_time(C, 39.9), w.next_recovery_time(C, 41)) == (None, math.inf)
    assert w.next_recovery_time(D, 41) is None


@calm
@given(
    st.lists(st.tuples(st.floats(0, 100), st.floats(0.1, 50)), max_size=6),
    st.lists(st.tuples(st.floats(0, 100), st.floats(0.1, 50)), max_size=4),
    st.floats(0, 200),
)
def test_twin_recovery_time_matches_naive_interval_scan(
    outages: list[tuple[float, float]], crashes: list[tuple[float, float]], t: float
) -> None:
    windows = [(at, at + long) for at, long in outages + crashes]
    w = simulated_network(
        *(Outage(A, at, at + long) for at, long in outages),
        *(Crash(A, at, long) for at, long in crashes),
    )
    end, moved = t, True
    while moved:
        moved = False
        for start, stop in windows:
            if start <= end < stop:
                end, moved = stop, True
    assert w.next_recovery_time(A, t) == (None if end == t else end)


def test_overlapping_scanner_slowdowns_multiply() -> None:
    w = simulated_network(SlowScanner(A, 10, 20, 4), SlowScanner(A, 15, 30, 2))
    assert [w.get_compute_slowdown(A, t) for t in (9, 10, 15, 20, 30)] == [1, 4, 8, 2, 1]
    assert w.get_compute_slowdown(D, 12) == 1


def test_scanner_faults_are_listed_per_twin_in_scenario_order() -> None:
    w = simulated_network(
        HuDrift(B, 100, 300, rate=0.5), TubeFailure(C, 7), DoseChange(B, 5, factor=0.5)
    )
    assert w.device_faults(B) == (
        DeviceFault(B, "hu_drift", 100, 300, {"rate": 0.5}),
        DeviceFault(B, "dose_change", 5, math.inf, {"factor": 0.5, "qa": False}),
    )
    assert w.device_faults(C) == (DeviceFault(C, "tube_failure", 7, math.inf, {"downtime_h": 0.0}),)
    assert w.device_faults(A) == ()


def test_incident_timeline_lists_each_incident_once_in_time_order() -> None:
    cut, split, crash, join, leave = (
        CutLink((B, A), 5, 9),
        Partition(((C, D), (A,)), 3, 8),
        Crash(A, 7, 2),
        Join(A, 1),
        Leave(D, 90),
    )
    w = simulated_network(cut, split, crash, join, leave)
    assert w.crashes(A) == (crash,)
    rows = w.timeline()
    assert [row["at"] for row in rows] == [1, 3, 5, 7, 90]
    assert rows[-1] == {
        "kind": "leave",
        "twins": [D],
        "at": 90,
        "until": None,
        "text": "ct-04 leaves for good at 90 s.",
    }


def test_simulated_network_pickles_without_its_caches() -> None:
    w = simulated_network(Outage(A, 10, 20), SlowLink((A, B), 0, None, 3))
    fresh = len(pickle.dumps(w))
    assert send(w, 1.0) == 7.0
    again: SimulatedNetwork = pickle.loads(pickle.dumps(w))
    assert len(pickle.dumps(w)) == fresh
    assert send(again, 1.0) == 7.0
    assert again.next_recovery_time(A, 11) == 20


def test_simulated_network_applies_custom_incident_subclass() -> None:
    class Holiday(Incident):
        kind = "holiday"

        def describe(self) -> str:
            return "Nobody works."

        def time_span(self) -> tuple[float, float]:
            return 10.0, 20.0

        def participants(self) -> tuple[str, ...]:
            return (A, B)

        def effects(self) -> tuple[Effect, ...]:
            return tuple(ParticipantDown(name, 10.0, 20.0, "holiday") for name in (A, B))

    w = simulated_network(Holiday())
    assert send(w, 10.0) == "holiday"
    assert w.next_recovery_time(B, 12) == 20


def test_simulated_network_tracks_separate_outages_for_1000_twins() -> None:
    ring = Ring(1000).build(0)
    w = SimulatedNetwork(
        ring, PLAIN, tuple(Outage(name, 10 + i, 20 + i) for i, name in enumerate(ring.names))
    )
    assert [w.next_recovery_time(name, 500.0) for name in ring.names] == [
        20.0 + i if 480 < i <= 490 else None for i in range(1000)
    ]

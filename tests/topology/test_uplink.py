"""Messages queue for their link and for the uplink of their sender."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.topology.incidents import Crash, CutLink, Incident, Leave, Outage, SlowLink
from p2pftl.topology.links import Link, LinkOverride
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.topology.topologies import Complete
from p2pftl.topology.uplink import SendQueue, Uplinks
from tests.support.topology.traffic import assert_within_rate

FOUR = Complete(4).build(0)
A, B, C, D = FOUR.names
LINK = Link(latency=0.5, bandwidth=100.0)


class Sender:
    """Twin A with its queue. By default, a message needs its link for one second."""

    def __init__(self, *incidents: Incident, uplink: float = 100, link: Link = LINK) -> None:
        self.network = SimulatedNetwork(FOUR, link, incidents)
        self.queue = SendQueue.create(uplink)

    def send(self, to: str, at: float = 0.0, size: int = 100, seq: int = 0) -> float | str:
        """Return when the message has left, or why it is lost."""
        sent = self.network.simulate_transmission(A, to, at, size, 0, seq, queue=self.queue)
        return sent.lost if sent.arrives is None else sent.arrives - LINK.latency


@pytest.mark.parametrize(
    ("uplink", "expected"),
    [(50, [2, 4, 6]), (100, [1, 2, 3]), (150, [1, 1.5, 2.25]), (200, [1, 1, 2]), (1e9, [1, 1, 1])],
)
def test_uplink_serves_as_many_links_as_it_can(uplink: float, expected: list[float]) -> None:
    assert list(map(Sender(uplink=uplink).send, (B, C, D))) == expected


def test_busy_link_delays_only_its_own_messages() -> None:
    assert list(map(Sender(uplink=200).send, (B, B, B, C))) == [1, 2, 3, 1]


def test_slow_link_leaves_the_rest_of_the_uplink_to_others() -> None:
    sender = Sender(SlowLink((A, B), 0, factor=5))
    sender.send(B)
    assert sender.send(C) == sender.queue.drained_at == 1.25


@pytest.mark.parametrize("incident", [Leave(B, 0), CutLink((A, B), 0), Outage(B, 0, 10)])
def test_unreachable_receiver_does_not_block_the_uplink(incident: Incident) -> None:
    sender = Sender(incident)
    sender.send(B)
    assert sender.send(C) == 1


def test_lost_transmissions_use_the_uplink() -> None:
    sender = Sender(link=replace(LINK, loss=0.999999, timeout=2))
    assert sender.send(B) == "loss"
    assert sender.queue.find_free_slot(C, 0).start == 2


def test_message_is_retransmitted_after_queueing_for_longer_than_the_timeout() -> None:
    sender = Sender(CutLink((A, C), 99, 100.5))
    assert [sender.send(B, size=10_000), sender.send(C)] == [100, 102]


@pytest.mark.parametrize("incident", [Outage(A, 1.25, 1.5), Crash(A, 1.25, 0.25)])
def test_sender_that_goes_down_loses_its_queue(incident: Incident) -> None:
    sender = Sender(incident)
    assert list(map(sender.send, (B, C, D))) == [1, "sender down", "sender down"]
    assert sender.send(C, at=1.5) == 2.5


def test_uplink_is_own_setting_or_default_or_fastest_link() -> None:
    topology = replace(FOUR, links={(A, B): LinkOverride(bandwidth=900)})
    network = SimulatedNetwork(topology, LINK, cloud_link=Link(bandwidth=50))
    assert list(map(network.find_uplink, (A, B, "cloud"))) == [900, 100, 50]
    network = replace(network, uplinks=Uplinks(default=7, cloud=9, twins={B: 8}))
    assert list(map(network.find_uplink, (A, B, "cloud"))) == [7, 8, 9]


@pytest.mark.slow
@settings(deadline=None)
@given(
    st.lists(st.tuples(st.floats(0, 20), st.sampled_from([B, C, D]), st.integers(0, 1000))),
    st.floats(10, 400),
    st.floats(0, 0.5),
)
def test_traffic_with_faults_exceeds_neither_uplink_nor_bandwidth(
    messages: list[tuple[float, str, int]], uplink: float, loss: float
) -> None:
    incidents = Outage(B, 3, 9), CutLink((A, C), 10, 14)
    sender = Sender(*incidents, uplink=uplink, link=replace(LINK, loss=loss))
    carried: dict[str, list[tuple[float, float, int]]] = {B: [], C: [], D: []}
    for seq, (at, to, size) in enumerate(sorted(messages)):
        if not isinstance(left := sender.send(to, at, size, seq), str):
            carried[to].append((at, left, size))
    assert_within_rate([one for link in carried.values() for one in link], uplink)
    for link in carried.values():
        assert_within_rate(link, LINK.bandwidth)

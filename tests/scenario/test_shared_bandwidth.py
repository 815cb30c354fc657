"""Whole runs respect uplinks, and the plan and its deadlines allow for the queues."""

from itertools import product
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.gossip_lda.calibration import STATISTICS
from p2pftl.gossip_lda.record_store import RecordStore, SignedRecord
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.runs import run_locally
from tests.support.textbook import run_scenario, write_textbook_scenario
from tests.support.topology.traffic import assert_within_rate

TWINS = 12
COMMON: dict[str, Any] = {
    "data": {"use": "npz", "path": "data.npz", "size": 16, "split": "iid"},
    "evaluate": {"every": 100},
    "links": {"bandwidth": 10},
}
METHODS: dict[str, dict[str, Any]] = {
    **{name: {"method": name} for name in ("gossip_lda", "fedavg", "gossip", "gossip_exact")},
    **{
        f"secure {name}": {"method": name, "secure_aggregation": {"k": 3}}
        for name in ("fedavg", "gossip_exact", "gossip_lda")
    },
    "hybrid": {"method": "hybrid", "cloud": {"every": 2}},
    "random partners": {"method": "gossip", "partners": {"use": "random", "k": 2}},
}
TOPOLOGIES: dict[str, dict[str, Any]] = {
    **{name: {"use": name, "twins": TWINS} for name in ("star", "complete", "ring")},
    "clusters": {"use": "clusters", "hospitals": 4, "clusters": 3},
}
UPLINKS: dict[str, dict[str, Any]] = {
    "default": {},
    "uneven": {"default": 35, "cloud": 2, "twins": {"ct-02": 1}},
}


# FedAvg ignores the graph, so it gets only one.
CASES = [
    (method, topology, uplink)
    for method, topology, uplink in product(METHODS, TOPOLOGIES, UPLINKS)
    if topology == "star" or "fedavg" not in method
]


@pytest.mark.parametrize(("method", "topology", "uplink"), CASES)
@pytest.mark.slow
@pytest.mark.slow_cases(15)
def test_run_on_slow_links_keeps_to_all_rates_and_nobody_is_late(
    tmp_path: Path, method: str, topology: str, uplink: str
) -> None:
    file = write_textbook_scenario(
        tmp_path, **COMMON, **METHODS[method], topology=TOPOLOGIES[topology], uplink=UPLINKS[uplink]
    )
    plan = compile_plan(load_scenario(file))
    network = plan.simulated_network
    result = run_scenario(file)
    assert result.summary["missed_rounds"] == {}
    assert not result.of(events.CloudMissed)
    assert not result.of(events.SecureSumAborted)
    assert not any(merge.missing for merge in result.of(events.RecordsMerged))
    traffic: dict[str, dict[str, list[tuple[float, float, int]]]] = {}
    for sent in result.of(events.MessageSent):
        assert sent.arrives is not None
        left = sent.arrives - network.link(sent.twin, sent.to).latency
        traffic.setdefault(sent.twin, {}).setdefault(sent.to, []).append((sent.t, left, sent.bytes))
    assert traffic.keys() == set(plan.names)
    for sender, links in traffic.items():
        everything = [message for messages in links.values() for message in messages]
        assert_within_rate(everything, network.find_uplink(sender))
        for receiver, messages in links.items():
            assert_within_rate(messages, network.link(sender, receiver).bandwidth)
    if method in ("fedavg", "gossip"):
        seconds = result.summary["virtual_seconds"]
        assert plan.cost["virtual_seconds"] == pytest.approx(seconds, rel=0.2)


@pytest.mark.slow
def test_queued_records_are_sent_once_despite_a_short_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    received: list[SignedRecord] = []
    parse = RecordStore.parse_bundle

    def parse_and_count(store: RecordStore, payload: Any) -> list[SignedRecord]:
        records = parse(store, payload)
        received.extend(records)
        return records

    monkeypatch.setattr(RecordStore, "parse_bundle", parse_and_count)
    keys = {"method": "gossip_lda", "rounds": 12, "pace": {"use": "synchronous", "deadline": 1000}}
    file = write_textbook_scenario(tmp_path, **COMMON, **keys, topology={"use": "star", "twins": 6})
    result = run_locally(file, "--no-report", out=tmp_path / "run")
    assert any(merge.missing for merge in result.of(events.RecordsMerged))
    assert sum(record.key[1] == STATISTICS for record in received) == 6 * 5


@pytest.mark.slow
def test_queue_of_asynchronous_twin_does_not_grow_from_round_to_round(tmp_path: Path) -> None:
    keys = {"method": "gossip", "pace": "asynchronous", "rounds": 8}
    result = run_scenario(write_textbook_scenario(tmp_path, **COMMON, **keys))
    for sent in result.of(events.MessageSent):
        assert sent.arrives is not None
        assert sent.arrives - sent.t < 2.1 * sent.bytes / 10


def test_uplink_of_unknown_twin_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match="E120"):
        load_scenario(write_textbook_scenario(tmp_path, uplink={"twins": {"ct-09": 5}}))

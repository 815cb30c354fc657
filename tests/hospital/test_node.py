"""Nodes give the simulator's models bit for bit, whatever their clocks and training times."""

import errno
import json
import threading
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes, events
from p2pftl.hospital.node import host
from p2pftl.hospital.node.host import HostDied
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import NoPartners
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.settings import CloudSettings
from p2pftl.twin.transport.messages import DISHONEST_CODES
from tests.support.cases import keep_fast
from tests.support.hospital.nodes import LiveToy, Sites, wait_until
from tests.support.hospital.toy_runs import make_toy
from tests.support.toys import Large, Pull, Toy, simulate
from tests.support.waiting import NEVER

CLOCKS = {"ct-01": 86_400.0, "ct-02": 90_000.0, "ct-03": 0.0}  # 0, +1 h and -24 h
KINDS: dict[str, dict[str, Any]] = {
    "plain": {"task": Large},
    "cloud": {"cloud": CloudSettings(every=2, wait=30.0, deadline=20.0)},
    "secure": {"secure_aggregation": SecureAggregation(), "exchange": SpanningTree()},
    "secure cloud": {
        "secure_aggregation": SecureAggregation(),
        "partners": NoPartners(),
        "cloud": CloudSettings(every=1, wait=50.0, deadline=20.0),
    },
}


@dataclass(frozen=True)
class Slow(Pull):
    """Trains for longer than a deadline of one second."""

    def train_locally(self, *arguments: Any) -> Any:
        time.sleep(1.2)
        return super().train_locally(*arguments)


@dataclass(frozen=True)
class Unequal(Pull):
    def train_locally(self, *arguments: Any) -> Any:
        time.sleep(0.1 * (int(self.name[-1]) - 1))
        return super().train_locally(*arguments)


@dataclass(frozen=True)
class Stuck(Pull):
    """The third twin trains until it is released."""

    release: Any = None

    def train_locally(self, *arguments: Any) -> Any:
        if self.name == "ct-03":
            self.release.wait()
        return super().train_locally(*arguments)


def simulate_models(run: Toy, folder: Path) -> dict[str, str]:
    return {
        event.twin: event.model for event in simulate(run, folder / "simulated").of(events.TwinDone)
    }


@pytest.mark.slow
@pytest.mark.parametrize("kind", keep_fast(KINDS, "plain"))
def test_live_nodes_with_clock_skew_produce_same_models_as_simulation(
    kind: str, tmp_path: Path
) -> None:
    run = make_toy(**KINDS[kind])
    live = LiveToy(run, Sites.create(tmp_path, run.names), CLOCKS)
    assert live.play() == simulate_models(run, tmp_path)
    assert not live.of(events.MessageRefused)
    assert len(live.of(events.SecureSumCompleted)) == 18 * ("secure" in kind)
    assert len(live.of(events.CloudMerged)) == {"cloud": 3, "secure cloud": 6}.get(kind, 0)


@pytest.mark.slow
def test_outbound_only_sites_exchange_models_through_relay(tmp_path: Path) -> None:
    run = make_toy(task=Large)
    sites = Sites.create(tmp_path, run.names, via={"ct-02": "ct-01", "ct-03": "ct-01"})
    live = LiveToy(run, sites)
    assert live.play() == simulate_models(run, tmp_path)
    record = (tmp_path / "ct-02/sent/messages-ct-02.jsonl").read_text().splitlines()
    sent = {(line["receiver"], line["round"]) for line in map(json.loads, record)}
    assert sent == {(name, round) for name in ("ct-01", "ct-03") for round in range(1, 7)}


@pytest.mark.parametrize(
    "options",
    [
        {"task": Slow, "rounds": 2, "pace": Synchronous(deadline=1.0)},
        {"task": Unequal, "rounds": 3, **KINDS["secure"]},
    ],
    ids=["longer than the deadline", "unequal with secure aggregation"],
)
@pytest.mark.slow
def test_slow_or_uneven_training_does_not_change_final_models(
    options: dict[str, Any], tmp_path: Path
) -> None:
    run = make_toy(**options)
    live = LiveToy(run, Sites.create(tmp_path, run.names), CLOCKS)
    assert live.play() == simulate_models(
        make_toy(**options | {"task": Pull, "pace": Synchronous()}), tmp_path
    )
    assert not live.of(events.MessageRefused)


@pytest.mark.slow
def test_asynchronous_training_respects_minimum_round_duration(tmp_path: Path) -> None:
    run = make_toy(rounds=4, pace=Asynchronous(), round_seconds=0.2)
    live = LiveToy(run, Sites.create(tmp_path, run.names))
    live.play()
    starts = [event.t for event in live.of(events.TrainingStarted) if event.twin == "ct-01"]
    assert starts[-1] - starts[0] >= 0.6
    assert {event.twin for event in live.of(events.Merged) if event.weights} == set(run.names)


@pytest.mark.slow
def test_crashed_twin_process_resumes_after_last_completed_round(tmp_path: Path) -> None:
    run = make_toy(rounds=8, round_seconds=0.1, pace=Synchronous(deadline=20.0))
    live = LiveToy(run, Sites.create(tmp_path, run.names))

    async def kill() -> None:
        await wait_until(
            lambda: any(e.round == 2 for e in live.of(events.RoundDone) if e.twin == "ct-02")
        )
        victim: Any = live.nodes["ct-02"].drivers["ct-02"].host

        async def die(*arguments: Any) -> None:
            del victim.call
            raise HostDied

        victim.call = die

    assert len(live.play(kill)) == 3
    (revived,) = live.of(events.Revived)
    assert (revived.twin, revived.incarnation) == ("ct-02", 2)
    assert revived.round >= 3
    assert not {event.code for event in live.of(events.MessageRefused)} & DISHONEST_CODES
    assert "ct-02" in [e for e in live.of(events.Merged) if e.twin == "ct-01"][-1].weights


def test_nodes_stop_waiting_for_removed_member(tmp_path: Path) -> None:
    run, release = make_toy(rounds=2, pace=Synchronous(deadline=NEVER)), threading.Event()
    live = LiveToy(
        replace(run, task=partial(Stuck, release=release)), Sites.create(tmp_path, run.names)
    )

    async def remove() -> None:
        try:
            await wait_until(lambda: len(live.of(events.MessageSent)) == 4)
            for name in ("ct-01", "ct-02"):
                live.nodes[name].members.adopt_if_newer(
                    live.sites.sign(["ct-01", "ct-02"], version=2)
                )
            await wait_until(lambda: len(live.of(events.TwinDone)) == 2 and live.errors)
        finally:
            release.set()

    assert live.play(remove, expendable="ct-03").keys() == {"ct-01", "ct-02"}
    assert live.errors == {"ct-03": codes.NOT_A_MEMBER}


@pytest.mark.slow
def test_twin_sends_no_messages_while_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, full, write = make_toy(rounds=2), [True], host.write_atomically
    live = LiveToy(run, Sites.create(tmp_path, run.names))

    def write_unless_full(path: Path, *arguments: Any, **options: Any) -> None:
        if full and "ct-03" in path.parts:
            raise OSError(errno.ENOSPC, "full")
        write(path, *arguments, **options)

    async def free_space() -> None:
        await wait_until(lambda: live.nodes["ct-01"].board.get_twin_status("ct-03") is not None)
        await wait_until(
            lambda: live.nodes["ct-01"].board.get_twin_status("ct-03").state == "disk full"
        )
        assert not [e for e in live.of(events.MessageReceived) if e.sender == "ct-03"]
        full.clear()

    monkeypatch.setattr(host, "write_atomically", write_unless_full)
    assert len(live.play(free_space)) == 3
    assert [notice.tone for notice in live.of(events.Notice)] == ["bad", "good"]

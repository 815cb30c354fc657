"""Test that a run whose model exchange failed is degraded."""

import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.events import Event, MessageReceived, MessageRefused, MessageSent, RunPlanned
from p2pftl.experiments.runner.exchange_check import ExchangeCheck
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.simulation.local import LocalExecutor
from p2pftl.topology.device_incidents import HuDrift
from p2pftl.topology.incidents import Incident, SlowScanner
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Star
from tests.support.runs import FAULTY_SCENARIO, run_locally, write_scenario
from tests.support.toys import Toy, conduct, make_faulty_run, toy

BROKEN = ("E412", "header key closes has an impossible value")
LATE = ("E409", "the message arrived too late: this twin has no round left in which to use it")
DUPLICATE = ("E407", "duplicate")


def received(twin: str, times: int = 1) -> list[Event]:
    return [MessageReceived(t=1.0, twin=twin, sender="x", round=0, bytes=9, staleness=0.1)] * times


def refused(twin: str, kind: tuple[str, str], times: int = 1, sender: str = "ct-09") -> list[Event]:
    code, reason = kind
    return [
        MessageRefused(t=1.0, twin=twin, sender=sender, round=0, code=code, reason=reason)
    ] * times


def check(
    events: Sequence[Event], *, lockstep: bool = True, incidents: Sequence[Incident] = ()
) -> list[str]:
    fold = ExchangeCheck(lockstep=lockstep, incidents=incidents)
    plan = RunPlanned(t=0.0, name="x", seed=1, rounds=3, classes=(), synthetic=True)
    for event in (plan, *events):
        fold(event)
    return fold.reasons


def test_exchange_failure_reason_lists_twins_message_count_and_error_code() -> None:
    (reason,) = check([*refused("a", BROKEN, 3), *refused("b", BROKEN, 2), *received("c", 5)])
    assert re.match("a, b .* 5 messages .*E412", reason)


@pytest.mark.parametrize(
    "events",
    [
        [],
        received("a", 3),
        [*received("a", 8), *refused("a", BROKEN, 3), *received("a", 1)],
        [*received("a", 8), *refused("a", BROKEN, 3)],
        [*refused("a", DUPLICATE, 3), *refused("a", ("E408", "from before a revival"))],
        [*received("a"), *refused("a", LATE, 20)],
    ],
    ids=["none", "all well", "some", "some at the end", "harmless", "late beside others"],
)
def test_exchange_check_tolerates_occasional_late_duplicate_or_malformed_messages(
    events: list[Event],
) -> None:
    assert check(events) == []


def test_exchange_check_flags_twin_that_stops_receiving_usable_messages() -> None:
    assert "a could use" in check([*received("a", 4), *refused("a", BROKEN, 5)])[0]


def test_exchange_check_flags_late_messages_only_when_receiver_waited_for_them() -> None:
    late = refused("a", LATE, 4)
    assert "pace.deadline" in check(late)[0]
    assert check([*late, *received("b")], lockstep=False) == []
    answers = refused("a", LATE, sender="cloud")
    assert "cloud.wait" in check([*answers, *received("b")], lockstep=False)[0]


def test_exchange_check_tolerates_lateness_caused_by_message_loss() -> None:
    lost = MessageSent(t=0.0, twin="b", to="c", round=0, bytes=9, arrives=None, lost="loss")
    assert check([lost, *refused("a", LATE), *received("b")]) == []
    assert check([lost, *refused("a", LATE), *refused("b", LATE)])


def test_exchange_check_excuses_late_but_not_malformed_messages_from_straggler() -> None:
    slow = SlowScanner(twin="ct-09", at=0.0)
    assert check(refused("a", LATE, 4), incidents=[slow]) == []
    assert check(refused("a", BROKEN, 4), incidents=[slow])
    assert check(refused("a", LATE, 4), incidents=[HuDrift(twin="ct-09", at=0.0, rate=1.0)])


def test_async_exchange_check_tolerates_all_late_messages_only_in_last_round() -> None:
    def sent(round: int) -> list[Event]:
        return [MessageSent(t=0.0, twin="ct-09", to="a", round=round, bytes=9, arrives=1.0)]

    late = refused("a", LATE)
    assert check([*sent(2), *late], lockstep=False) == []
    assert "try faster links" in check([*sent(1), *sent(2), *late, *late], lockstep=False)[0]


@pytest.mark.parametrize("pace", [Synchronous(), Asynchronous()])
@pytest.mark.parametrize(
    "run", [make_faulty_run, partial(toy, Star(twins=6).build(1), link=Link(loss=0.3, timeout=0))]
)
@pytest.mark.slow
def test_exchange_check_does_not_flag_scripted_network_faults(
    tmp_path: Path, run: Callable[..., Toy], pace: Any
) -> None:
    made = run(pace=pace)
    fold = ExchangeCheck(lockstep=pace.lockstep, incidents=made.simulated_network.incidents)
    outcome = conduct(made, LocalExecutor(), tmp_path, watch=fold)
    assert outcome.of(MessageRefused)
    assert fold.reasons == []


@pytest.mark.slow
def test_run_is_degraded_when_every_message_misses_deadline(
    tmp_path: Path, synthetic_cache: Path
) -> None:
    scenario = write_scenario(
        tmp_path, FAULTY_SCENARIO, data={**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)},
        links={"latency": 500},
        rounds=2, cloud=None, incidents=None, local_baseline=None,
    )  # fmt: skip
    ran = run_locally(scenario, out=tmp_path / "out")
    assert ran.code == 3
    assert ran.summary["status"] == "degraded"
    (reason,) = ran.summary["reasons"]
    assert re.match("ct-01, ct-02, ct-03 .* 12 messages .*E409.*pace.deadline", reason)

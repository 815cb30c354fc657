"""Drive twins and cloud as a live node does: with their own clocks, and late or wrong receipts."""

from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.attacks.interfaces import ScriptedAttack
from p2pftl.policies.attacks.model_poisoning import SignFlip
from p2pftl.policies.pace import Asynchronous
from p2pftl.policies.partners import RandomNeighbours
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from tests.support.cases import keep_fast
from tests.support.policies.attacked_runs import add_attacks
from tests.support.toys import Outcome, simulate
from tests.support.twin.driver import DEADLINE, LATENCY, MODES, ROUNDS, Driver, make_run

VACANT = "ct-05"
in_every_mode = pytest.mark.parametrize("mode", MODES)


def list_models(outcome: Outcome) -> dict[str, bytes]:
    return {name: vector.tobytes() for name, vector in outcome.vectors.items()}


def assert_all_finish(outcome: Outcome) -> None:
    ends = sorted((done.twin, done.rounds) for done in outcome.of(events.TwinDone))
    assert ends == [(name, ROUNDS) for name in outcome.vectors]


@cache
def simulate_models(mode: str) -> dict[str, bytes]:
    with TemporaryDirectory() as folder:
        return list_models(simulate(make_run(mode), Path(folder)))


def assert_as_simulated(mode: str, **conditions: Any) -> None:
    outcome = Driver(make_run(mode), **conditions).play()
    assert not outcome.of(events.MessageRefused)
    assert not outcome.of(events.CloudMissed)
    assert_all_finish(outcome)
    assert all(merged.weights for merged in outcome.of(events.Merged))
    assert list_models(outcome) == simulate_models(mode)


@in_every_mode
def test_clock_skew_between_twins_does_not_change_models(mode: str) -> None:
    assert_as_simulated(mode, clocks=(0.0, 3600.0, 86_400.0))


@in_every_mode
@pytest.mark.parametrize("delay", [0.5, DEADLINE + 1], ids=["after messages", "after the deadline"])
def test_late_delivery_receipts_do_not_change_models(mode: str, delay: float) -> None:
    assert_as_simulated(mode, receipt_delay=delay)


def test_asynchronous_cloud_upload_is_accepted_despite_late_delivery_receipts() -> None:
    run = make_run("cloud", pace=Asynchronous())
    outcome = Driver(run, receipt_delay=0.5).play()
    assert [len(merged.twins) for merged in outcome.of(events.CloudMerged)] == [4] * ROUNDS


def test_cloud_reply_is_merged_when_upload_is_wrongly_reported_lost() -> None:
    assert_as_simulated("cloud", receipt_delay=0.5, denied="upload")


@in_every_mode
def test_all_twins_finish_despite_silent_message_loss(mode: str) -> None:
    driver = Driver(make_run(mode, twins=5), loss=0.1)
    outcome = driver.play()
    assert driver.lost >= 3
    assert_all_finish(outcome)
    assert all(np.abs(vector).max() < 5 for vector in outcome.vectors.values())


@in_every_mode
def test_training_longer_than_exchange_deadline_does_not_change_models(mode: str) -> None:
    assert_as_simulated(mode, training_time=20 * DEADLINE)


def test_sign_flip_attack_affects_secure_and_plain_aggregation_equally() -> None:
    attack = ScriptedAttack(SignFlip(3.0), ("ct-01",))
    secure, plain = (
        Driver(add_attacks(make_run("secure", secure_aggregation=one), attack)).play()
        for one in (SecureAggregation(), None)
    )
    honest = Driver(make_run("secure")).play()
    assert [done.members for done in secure.of(events.SecureSumCompleted)] == [4] * 4 * ROUNDS
    for name, vector in secure.vectors.items():
        assert vector == pytest.approx(plain.vectors[name], abs=1e-5)
        assert np.abs(vector - honest.vectors[name]).max() > 0.1


@pytest.mark.parametrize(
    ("mode", "options"),
    [
        *((mode, {}) for mode in MODES),
        ("plain", {"aggregator": PushSum(), "partners": RandomNeighbours(4, directed=True)}),
        ("secure", {"secure_aggregation": SecureAggregation(k=5)}),
    ],
    ids=[*MODES, "directed", "too few for a sum"],
)
def test_unenrolled_twin_is_neither_messaged_nor_waited_for(
    mode: str, options: dict[str, Any]
) -> None:
    driver = Driver(make_run(mode, twins=5, **options), vacant=(VACANT,))
    outcome = driver.play()
    assert_all_finish(outcome)
    assert not outcome.of(events.MessageRefused)
    assert {send.header.receiver for send in driver.sent} == {*driver.run.names} - {VACANT}
    assert max(done.t for done in outcome.of(events.TwinDone)) < ROUNDS * (1 + 6 * LATENCY)
    merges = 0 if "secure_aggregation" in options else 4 * ROUNDS
    assert sum(bool(merged.weights) for merged in outcome.of(events.Merged)) == merges


@pytest.mark.parametrize("mode", keep_fast(MODES, "plain"))
def test_minimum_round_duration_delays_rounds_without_changing_models(
    mode: str, tmp_path: Path
) -> None:
    run = make_run(mode, round_seconds=30.0)
    driven, simulated = Driver(run).play(), simulate(run, tmp_path)
    assert {one.t for one in simulated.of(events.TrainingStarted)} == {0.0, 30.0, 60.0}
    assert {one.t for one in driven.of(events.TrainingFinished)} == {1.0, 31.0, 61.0}
    for outcome in (driven, simulated):
        assert all(done.t < 63 for done in outcome.of(events.TwinDone))  # no pause after the last
        assert list_models(outcome) == simulate_models(mode)

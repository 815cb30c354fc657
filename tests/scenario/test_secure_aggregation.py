"""Secure aggregation in a scenario: refusals, the rank audit, and the counts of a run."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.core.events import MessageSent, RunPlanned, SecureSumAborted, SecureSumCompleted
from p2pftl.experiments.runner.exchange_check import ExchangeCheck
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.scenario.checks import find_conflicts
from p2pftl.scenario.load import load_scenario
from tests.runs import finished, here, write_scenario

SECURE: dict[str, Any] = {
    "name": "secure",
    "seed": 3,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 4},
    "secure_aggregation": {},
    "aggregator": "weighted_mean",
    "data": {"use": "synthetic_ct", "patients": 24, "slices": 1, "size": 128},
    "training": {"batch": 4, "steps": 1},
    "transfer": "head",
    "pace": {"use": "synchronous", "deadline": 3},
}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"aggregator": "push_sum"}, "E128.*push_sum .*use aggregator: weighted_mean"),
        ({"knowledge": "distil"}, "E128 .* knowledge: "),
        ({"codec": "int8"}, "E128.*use codec: dense"),
        ({"cloud": {"use": "fedavg"}}, "E128 .* cloud: "),
        ({"cloud": {"use": "fedavg"}, "partners": "none"}, "E128 .* cloud: "),
        ({"pace": "asynchronous"}, "E128.*use pace: synchronous"),
        (
            {"topology": {"use": "ring", "twins": 12}},
            "E131.*ct-01 has 2.*4 more.*secure_aggregation.k: 2",
        ),
        ({"topology": {"use": "star", "twins": 4}}, "E131.*but ct-02 has 1, ct-03 has 1"),
        ({"topology": {"use": "star", "twins": 131}}, "E131"),
    ],
)
def test_what_would_show_single_models_is_refused(
    change: dict[str, Any], message: str, tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError, match=message):
        load_scenario(write_scenario(tmp_path, SECURE, **change))


def test_an_aggregator_does_not_inherit_being_linear(tmp_path: Path) -> None:
    @dataclass(frozen=True)
    class Clipped(WeightedMean):
        pass

    scenario = load_scenario(write_scenario(tmp_path, SECURE, knowledge="lda", transfer="full"))
    conflicts = find_conflicts(replace(scenario, aggregator=Clipped()), {})
    assert [conflict.path for conflict in conflicts] == ["aggregator"]


def test_a_run_that_aborts_nearly_all_sums_is_degraded() -> None:
    check = ExchangeCheck(lockstep=True, incidents=())
    check(SecureSumCompleted(t=0, round=0, members=3))
    for _ in range(9):
        assert not check.reasons
        check(SecureSumAborted(t=0, round=0, reason="unequal weights", silent=()))
    assert check.reasons[0].startswith("9 of 10 sums aborted (9 unequal weights)")


def test_a_run_counts_its_sums_and_sends_what_the_plan_predicts(tmp_path: Path) -> None:
    leave = [{"kind": "leave", "twin": "ct-04", "at": 0.6}]
    ran = here(write_scenario(tmp_path, SECURE, incidents=leave), out=tmp_path / "run")
    assert ran.code == 0
    assert "secure aggregation: 3 of 7 sums aborted (3 too few neighbours)" in ran.out
    assert "3 of 7 sums aborted" in ran.page
    assert "no twin can work out" in ran.page.partition("<nav")[0]
    assert ran.summary["secure_aggregation"]["aborted_by_twin"] == {
        "ct-01": 1,
        "ct-02": 1,
        "ct-03": 1,
    }
    first_round = [event.bytes for event in ran.of(MessageSent) if event.t < 0.6]
    predicted = ran.of(RunPlanned)[0].facts["predicted"]
    assert predicted["messages"] == 2 * len(first_round)
    assert predicted["bytes"] == pytest.approx(2 * sum(first_round), rel=0.02)


@pytest.mark.slow
def test_ray_gives_the_digest_of_a_local_run(tmp_path: Path) -> None:
    crash = [{"kind": "crash", "twin": "ct-02", "at": 0.7, "revive_after": 0.3}]
    topology = {"use": "complete", "twins": 5}
    file = write_scenario(tmp_path, SECURE, rounds=4, topology=topology, incidents=crash)
    local = here(file, out=tmp_path / "local")
    assert local.summary["secure_aggregation"]["offers_withheld"] == 1
    with TemporaryDirectory() as temporary:
        assert (
            finished(file, out=tmp_path / "ray", temporary=Path(temporary)).digest == local.digest
        )

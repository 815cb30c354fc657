"""A server samples a share of the twins in each round."""

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.policies.partners import NoPartners
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.incidents import Crash
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Ring
from p2pftl.twin.client_sampling import ClientSampling
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.settings import CloudSettings
from tests.support.runs import run_locally
from tests.support.textbook import run_scenario, write_textbook_scenario
from tests.support.toys import Toy, simulate, toy

HALF = {"fraction": 0.5}


def test_client_sampling_is_refused_if_last_sampled_twins_would_never_upload(
    tmp_path: Path,
) -> None:
    with pytest.raises(ScenarioError, match=r"E128.*cloud\.every"):
        load_scenario(write_textbook_scenario(tmp_path, rounds=5, cloud={**HALF, "every": 3}))


def test_client_sampling_selects_every_twin_equally_often() -> None:
    sampling = ClientSampling(tuple("abcde"), count=2, every=1, seed=1)
    counts = Counter(name for round in range(1000) for name in sampling.draw_twins(round))
    assert dict(counts) == pytest.approx(dict.fromkeys("abcde", 400), abs=50)


@pytest.mark.slow
def test_only_sampled_twins_train_and_traffic_and_duration_match_prediction(
    tmp_path: Path,
) -> None:
    result = run_scenario(write_textbook_scenario(tmp_path, cloud=HALF, rounds=5, fine_tune=1))
    trainings = Counter(event.round for event in result.of(events.TrainingFinished))
    assert trainings == {0: 2, 1: 2, 2: 2, 3: 2, 4: 4}
    predicted = result.of(events.RunPlanned)[0].facts["predicted"]
    assert predicted["bytes"] == pytest.approx(result.summary["bytes_sent"], rel=0.02)
    assert predicted["virtual_seconds"] == pytest.approx(
        result.summary["virtual_seconds"], rel=0.02
    )


@pytest.mark.slow
def test_twin_spends_privacy_budget_only_in_rounds_in_which_it_is_sampled(tmp_path: Path) -> None:
    result = run_scenario(write_textbook_scenario(tmp_path, cloud=HALF, privacy={"epsilon": 8}))
    sampled = {(twin, mean.round) for mean in result.of(events.CloudMerged) for twin in mean.twins}
    assert {(spent.twin, spent.round) for spent in result.of(events.PrivacySpent)} == sampled


@pytest.mark.parametrize(
    "keys",
    [
        {"method": "clustered"},
        {"method": "hybrid"},
        {"knowledge": "lda", "transfer": "head"},
        {"secure_aggregation": {"k": 3}},
    ],
)
def test_client_sampling_is_refused_with_methods_that_need_more_twins(
    tmp_path: Path, keys: dict[str, Any]
) -> None:
    with pytest.raises(ScenarioError, match=r"E128.*cloud\.fraction"):
        compile_plan(
            load_scenario(write_textbook_scenario(tmp_path, cloud=HALF, **keys))
        ).to_plan_info()


def make_sampled_toy(every: int = 1, count: int = 2, **settings: Any) -> Toy:
    topology = Ring(twins=12).build(1)
    return toy(
        topology,
        rate=0.3,
        cloud=CloudSettings(every, wait=200.0, deadline=100.0),
        partners=NoPartners(),
        sampling=ClientSampling(topology.names, count, every, seed=1),
        **{"rounds": 8, "unsampled_sleep": True, **settings},
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"count": 1},
        {"every": 2},
        {"rounds": 1},
        {"fine_tune": 2},
        {"secure_aggregation": SecureAggregation(k=2)},
        {"link": Link(latency=1.0, jitter=20.0, duplication=0.3), "rounds": 20},
    ],
    ids=str,
)
def test_sleeping_twins_end_with_the_models_of_twins_that_stay_awake(
    tmp_path: Path, settings: dict[str, Any]
) -> None:
    asleep = simulate(make_sampled_toy(**settings), tmp_path)
    awake = simulate(make_sampled_toy(**settings, unsampled_sleep=False), tmp_path)
    np.testing.assert_equal(asleep.vectors, awake.vectors)
    assert len(asleep.of(events.TwinDone)) == 12
    assert not asleep.of(events.CloudMissed)
    assert simulate(make_sampled_toy(**settings), tmp_path, shuffle=1).digest == asleep.digest


def test_twin_runs_only_its_own_rounds_those_before_them_and_the_last(tmp_path: Path) -> None:
    outcome = simulate(make_sampled_toy(), tmp_path)
    trained = {(one.twin, one.round) for one in outcome.of(events.TrainingFinished)}
    before = {(twin, round - 1) for twin, round in trained if round}
    expected = trained | before | {(twin, 7) for twin in outcome.vectors}
    assert {(one.twin, one.round) for one in outcome.of(events.RoundDone)} == expected
    messages = outcome.of(events.MessageSent)
    assert {(one.to if one.twin == CLOUD else one.twin, one.round) for one in messages} == expected
    assert outcome.of(events.TwinDone)[-1].t < 100  # nobody has waited for a deadline


@pytest.mark.slow
@pytest.mark.parametrize("victim", [CLOUD, "ct-01", "ct-05"])
def test_sleeping_twins_finish_although_a_process_dies(tmp_path: Path, victim: str) -> None:
    end = simulate(make_sampled_toy(), tmp_path).events[-1].t
    for at in np.linspace(0.1, end, 8):
        crash = Crash(victim, float(at), 1e-3)
        outcome = simulate(make_sampled_toy(incidents=[crash]), tmp_path)
        rounds = {one.twin: one.rounds for one in outcome.of(events.TwinDone)}
        assert rounds == dict.fromkeys(outcome.vectors, 8)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("keys", "sleeps"),
    [
        ({}, True),
        ({"cloud": {**HALF, "links": {"loss": 0.1}}}, False),
        ({"cloud": {**HALF, "deadline": 0.01}}, False),
        ({"incidents": [{"kind": "outage", "twin": "cloud", "at": 1, "until": 2}]}, False),
        ({"stop": {"metric": "loss", "patience": 2}}, False),
        ({"duration": 5}, False),
        ({"live": {"round_seconds": 100}}, False),
        ({"pace": "asynchronous"}, False),
    ],
    ids=str,
)
def test_twins_stay_awake_if_sleep_could_change_the_models(
    tmp_path: Path, keys: dict[str, Any], sleeps: bool
) -> None:
    scenario = load_scenario(write_textbook_scenario(tmp_path, **{"cloud": HALF, **keys}))
    assert compile_plan(scenario).to_plan_info()["cloud"]["others_sleep"] == sleeps


@pytest.mark.slow
def test_extended_run_with_sleeping_twins_equals_a_longer_run(tmp_path: Path) -> None:
    keys = {"cloud": {"fraction": 0.25}, "checkpoint": {"seconds": 0}}
    whole = run_scenario(write_textbook_scenario(tmp_path / "whole", rounds=7, **keys))
    short = run_scenario(write_textbook_scenario(tmp_path / "short", rounds=5, **keys)).folder
    extended = run_locally("--resume", short, "--set", "rounds=7", "--no-report", out=short)
    assert "continuing after round" in extended.out
    assert (extended.digest, extended.models) == (whole.digest, whole.models)

"""A server samples a share of the twins in each round."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.twin.client_sampling import ClientSampling
from tests.support.textbook import run_scenario, write_textbook_scenario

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

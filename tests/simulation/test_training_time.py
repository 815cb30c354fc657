"""Virtual time charges a frozen backbone once for each image, under every method."""

from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.events import TrainingStarted
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import Plan, compile_plan
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.scheduler import Scheduler
from tests.support.cases import slow
from tests.support.scenario.scenario_files import write

SECONDS = 3.0  # so that a forward pass takes 1 s
HEAD_SHARE = 0.01  # an upper bound for the compact network
SCENARIO = {
    "rounds": 3,
    "topology": {"use": "complete", "twins": 2},
    "data": {"use": "synthetic_ct", "patients": 24, "slices": 1},
    "model": {"backbone": "compact", "weights": "SYNTHETIC_CT_V1"},
    "transfer": "head",
    "training": {"seconds_per_sample": SECONDS},
}


def time_training(folder: Path, *overrides: str) -> tuple[Plan, dict[str, list[float]], float]:
    """Return the plan, the seconds of each twin's trainings, and the time of the last event."""
    scenario = load_scenario(write(folder, **SCENARIO), overrides)
    plan = compile_plan(scenario).prepare_data(lambda done, total: None)
    executor = LocalExecutor()
    first_steps = executor.start_participants(
        plan.make_participant_factory(None),
        plan.assign_worker_processes(1).workers,
        CheckpointStore(folder / "state"),
    )
    events = list(Scheduler(plan.simulated_network, executor, first_steps))
    seconds: dict[str, list[float]] = defaultdict(list)
    for event in events:
        if isinstance(event, TrainingStarted):
            seconds[event.twin].append(event.until - event.t)
    return plan, seconds, events[-1].t


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("overrides", "passes"),
    [
        (["method=fedavg"], 1),
        (["method=gossip_lda"], 1),
        slow(["method=gossip"], 1),
        slow(["method=gossip_exact"], 1),
        slow(["method=scaffold"], 1),
        slow(["method=local"], 1),
        slow(["method=fedavg", "feature_cache.cache=false"], 1),
        slow(["method=fedavg", "training.flip=true", "training.views=2"], 2),
        slow(["method=gossip_lda", "training.rescan=1"], 2),
    ],
)
def test_frozen_backbone_is_charged_only_in_the_first_round_as_planned(
    tmp_path: Path, overrides: list[str], passes: int
) -> None:
    plan, seconds, end = time_training(tmp_path, *overrides)
    assert seconds.keys() == plan.shards.keys()
    for name, (first, *later) in seconds.items():
        images = len(plan.shards[name].train)
        assert first == pytest.approx(passes * images, rel=SECONDS * HEAD_SHARE)
        assert 0 < max(later) < images * SECONDS * HEAD_SHARE
    assert plan.cost["virtual_seconds"] == pytest.approx(end, rel=0.1)


@pytest.mark.parametrize("override", ["training.flip=true", slow("transfer=full")])
def test_backbone_that_runs_in_every_step_is_charged_in_every_round(
    tmp_path: Path, override: str
) -> None:
    plan, seconds, _ = time_training(tmp_path, override)
    for name, shard in plan.shards.items():
        assert seconds[name] == pytest.approx([SECONDS * len(shard.train)] * 3)


@pytest.mark.parametrize(
    "incident",
    [
        {"kind": "outage", "twin": "ct-01", "at": 1, "until": 2, "unit": "rounds"},
        slow({"kind": "crash", "twin": "ct-01", "at": 25, "revive_after": 1}),
    ],
    ids=["absent at first", "crash"],
)
def test_twin_with_a_fault_computes_its_features_exactly_once(
    tmp_path: Path, incident: dict[str, Any]
) -> None:
    plan, seconds, _ = time_training(tmp_path, f"incidents=[{incident}]", "live.round_seconds=20")
    images = len(plan.shards["ct-01"].train)
    assert [one > images / 2 for one in seconds["ct-01"][:2]] == [True, False]


@pytest.mark.slow
def test_new_studies_that_replace_old_ones_are_charged(tmp_path: Path) -> None:
    arrivals = "arrivals={rate: 2000, start: 1.0, keep: 1}"
    _, seconds, _ = time_training(tmp_path, arrivals, "live.round_seconds=20")
    assert min(seconds["ct-01"]) > 0.9


@pytest.mark.slow
def test_plan_predicts_that_sampled_twins_compute_their_features_in_turn(tmp_path: Path) -> None:
    overrides = "method=fedavg", "cloud.fraction=0.5", "rounds=6"
    plan, seconds, end = time_training(tmp_path, *overrides)
    assert len(seconds) == 2
    assert plan.cost["virtual_seconds"] == pytest.approx(end, rel=0.1)

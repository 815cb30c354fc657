"""Test the `task` key and the settings that conflict with it."""

from pathlib import Path

import pytest

from p2pftl.experiments.runner.run_pass import make_run_planned_event
from p2pftl.learning.tasks.segmentation.policy import Segmentation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.scenario.scenario_text import Refusal, Write

VOLUMES = {"data": "{use: synthetic_volumes, patients: 40}"}
SEGMENTATION = {**VOLUMES, "task": "segmentation"}


def test_segmentation_task_plans_unet_with_dice_metric(write: Write) -> None:
    scenario = load_scenario(write(**SEGMENTATION))
    assert scenario.task == Segmentation()
    assert scenario.all_metrics.leading.key == "dice"
    plan = compile_plan(scenario)
    model = plan.to_plan_info()["model"]
    assert model["backbone"] == "U-Net in 2 dimensions"
    goal = make_run_planned_event(plan).goal
    assert goal == "to segment structures (lungs, lesions, heart, liver, spleen)"
    assert model["parameters"] == plan.layout.size


def test_pretraining_scenario_with_different_model_width_is_rejected(
    tmp_path: Path, refusal: Refusal
) -> None:
    text = "rounds: 1\ntopology: {use: ring, twins: 2}\n"
    text += "data: {use: synthetic_volumes, patients: 10}\ntask: segmentation\n"
    (tmp_path / "first.yaml").write_text(text)
    source = "{scenario: first.yaml}"
    error = refusal(**VOLUMES, task="{use: segmentation, width: 16}", source=source)
    assert "first has task.width 8, but this scenario has 16" in error.problem


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        (VOLUMES, "use task: segmentation"),
        ({"task": "segmentation"}, "learns from volumes with masks"),
        ({**SEGMENTATION, "arrivals": "{}"}, "single slices"),
        (
            {**SEGMENTATION, "data": "{use: synthetic_volumes, split: dirichlet}"},
            "the data have no classes",
        ),
        ({**SEGMENTATION, "model": "{embedding: all}"}, "requires classification"),
        ({**SEGMENTATION, "knowledge": "lda"}, "requires classification"),
        ({**SEGMENTATION, "metrics": "[calibration_error]"}, "requires classification"),
        ({**SEGMENTATION, "training": "{shift: 4}"}, "random positions"),
    ],
)
def test_scenario_rejects_settings_incompatible_with_task(
    refusal: Refusal, changes: dict[str, str], says: str
) -> None:
    error = refusal(**changes)
    assert error.code == "E128"
    assert says in f"{error.problem} {error.fix}"

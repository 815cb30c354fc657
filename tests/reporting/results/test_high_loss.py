"""Test the warning about a segmentation that has not learnt its training data."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml

from p2pftl.core import codes, events
from p2pftl.core.findings import Level
from p2pftl.learning.tasks.segmentation.loss import compute_partial_label_loss
from p2pftl.learning.tasks.segmentation.patches import PatchTargets
from p2pftl.reporting.results.checks import assess
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.run_state import RunState
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.data.mask_pictures import save, write_pictures

SCENARIO = {
    "name": "s",
    "rounds": 2,
    "topology": {"use": "ring", "twins": 2},
    "task": {"use": "segmentation", "patch": [24, 24]},
    "data": {"use": "volumes", "pictures": True, "structures": {"kidney": "1"}},
}


def list_warnings(
    folder: Path, loss: float, *settings: str, status: str = "done", empty: int = 0
) -> list[str]:
    """Return the warnings of a run on pictures of 40 x 48 pixels that ends with `loss`.

    The second twin leaves after the first round, whose high loss must not count.

    Args:
        empty: how many of the eight masks are empty
    """
    write_pictures(folder)
    for number in range(empty):
        save(folder / f"masks/{number}.png", np.zeros((40, 48), np.uint8))
    rows = [f"images/{file.name},masks/{file.name}" for file in sorted(folder.glob("images/*"))]
    (folder / "cases.csv").write_text("\n".join(["file,mask", *rows]))
    (folder / "s.yaml").write_text(yaml.safe_dump(SCENARIO))
    scenario = load_scenario(folder / "s.yaml", [f"data.path={folder / 'cases.csv'}", *settings])
    facts: Any = compile_plan(scenario).to_plan_info()
    state = RunState()
    state.apply_event(
        events.RunPlanned(t=0, name="s", seed=1, rounds=2, classes=(), synthetic=False, facts=facts)
    )
    for twin, number, own in (("ct-02", 0, 2.0), ("ct-01", 1, loss)):
        state.apply_event(
            events.TrainingFinished(
                t=1, twin=twin, round=number, loss=own, samples=8, steps=1, trained=1
            )
        )
    state.apply_event(events.RunFinished(t=2, status=status))
    found = [one for one in assess(Evidence(state)) if one.code == codes.HIGH_TRAINING_LOSS]
    assert all(one.level is Level.WARNING for one in found)
    return [one.text for one in found]


def test_high_loss_with_a_small_view_advises_more_context(tmp_path: Path) -> None:
    (text,) = list_warnings(tmp_path, 0.94)
    assert "0.94" in text
    assert "30 %" in text
    assert "data.spacing" in text


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("setting", ["task.patch=[40,48]", "data.spacing=[1,2,2]"])
def test_high_loss_with_the_whole_slice_in_view_advises_more_rounds(
    tmp_path: Path, setting: str
) -> None:
    (text,) = list_warnings(tmp_path, 0.94, setting)
    assert "rounds" in text
    assert "data.spacing" not in text


@pytest.mark.parametrize(("loss", "status"), [(0.5, "done"), (0.94, "interrupted")])
def test_low_loss_or_unfinished_run_gets_no_warning(
    tmp_path: Path, loss: float, status: str
) -> None:
    assert not list_warnings(tmp_path, loss, status=status)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("balance", [0, 0.3, 1])
@pytest.mark.parametrize(("found", "is_warned"), [(0.9, False), (0.001, True)])
def test_verdict_on_a_prediction_does_not_depend_on_the_balance(
    tmp_path: Path, balance: float, found: float, is_warned: bool
) -> None:
    """Half of a structure has the probability `found`, and the other half a tenth of that."""
    masks = torch.zeros(1, 100, 100, dtype=torch.long)
    masks[0, :2] = 1
    inside = torch.full((1, 100, 100), 1e-4)
    inside[0, 0] = found
    inside[0, 1] = found / 10
    logits = torch.stack([1 - inside, inside], 1).log()
    targets = PatchTargets(masks, torch.ones(1, 1, dtype=torch.bool))
    loss = float(compute_partial_label_loss(logits, targets, balance))
    assert bool(list_warnings(tmp_path, loss, f"task.balance={balance}")) == is_warned


@pytest.mark.parametrize(("dice", "is_warned"), [(0.05, True), (0.6, False)])
def test_batches_of_empty_masks_do_not_hide_a_low_dice(
    tmp_path: Path, dice: float, is_warned: bool
) -> None:
    """With six of eight masks empty, 9 of 16 batches of two cases have no Dice loss."""
    loss = 7 / 16 * (1 - dice)
    assert bool(list_warnings(tmp_path, loss, "training.batch=2", empty=6)) == is_warned


def test_custom_loss_is_not_judged(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("def loss(outputs, targets):\n    return outputs.mean()\n")
    assert not list_warnings(tmp_path, 0.94, "training.loss=mine:loss")

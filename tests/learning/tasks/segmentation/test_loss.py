import pytest
import torch
from torch.nn.functional import cross_entropy

from p2pftl.learning.tasks.segmentation.loss import compute_partial_label_loss
from p2pftl.learning.tasks.segmentation.patches import PatchTargets

MASKS = torch.tensor([[[0, 0, 1], [0, 2, 2]]])


def targets(*contoured: bool) -> PatchTargets:
    masks = MASKS.clone()
    for structure, known in enumerate(contoured, 1):
        masks[masks == structure] = structure if known else 0
    return PatchTargets(masks, torch.tensor([contoured]))


@pytest.mark.parametrize("balance", [0.0, 0.5, 1.0])
def test_segmentation_loss_is_cross_entropy_plus_dice_when_fully_labelled(balance: float) -> None:
    logits = torch.randn(1, 3, 2, 3, generator=torch.Generator().manual_seed(1))
    parts = logits.softmax(1)[0]
    dice = [
        (2 * parts[k][MASKS[0] == k].sum() + 1) / (parts[k].sum() + (MASKS[0] == k).sum() + 1)
        for k in (1, 2)
    ]
    weight = MASKS.flatten().bincount() ** -balance
    losses = [(1 - balance) * (1 - own) - balance * own.log() for own in dice]
    expected = cross_entropy(logits, MASKS, weight) + sum(losses) / 2
    torch.testing.assert_close(
        compute_partial_label_loss(logits, targets(True, True), balance), expected
    )


def test_segmentation_loss_merges_unlabelled_structure_with_background() -> None:
    probabilities = torch.full((1, 3, 2, 3), 0.2)
    probabilities[:, 1] = 0.6
    moved = probabilities.clone()  # from the background to the unknown structure 2
    moved[:, 0] -= 0.1
    moved[:, 2] += 0.1
    before, after = (
        compute_partial_label_loss(part.log(), targets(True, False))
        for part in (probabilities, moved)
    )
    torch.testing.assert_close(before, after)
    known = compute_partial_label_loss(moved.log(), targets(True, True))
    assert not torch.isclose(known, after)


def test_segmentation_loss_has_zero_gradient_without_labelled_structures() -> None:
    logits = torch.randn(1, 3, 2, 3, requires_grad=True)
    compute_partial_label_loss(logits, targets(False, False)).backward()
    assert logits.grad is not None
    torch.testing.assert_close(logits.grad, torch.zeros_like(logits), atol=1e-7, rtol=0)


def test_correct_prediction_of_an_empty_mask_has_no_loss() -> None:
    logits = torch.zeros(1, 3, 2, 3)
    logits[:, 0] = 30
    empty = PatchTargets(torch.zeros_like(MASKS), torch.tensor([[True, True]]))
    assert compute_partial_label_loss(logits, empty) == pytest.approx(0, abs=1e-6)

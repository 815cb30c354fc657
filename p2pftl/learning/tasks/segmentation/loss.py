"""Cross-entropy plus soft Dice loss for partially labelled volumes.

Sites may contour different structures. A site that contours only the heart labels the lungs as
background, and an ordinary loss would teach the network that there are no lungs. The marginal loss
instead merges uncontoured structures with the background. If the network gives a background voxel
of that site the probabilities 0.2 (background), 0.1 (heart) and 0.7 (lung), the cross-entropy is
-log(0.2 + 0.7). With all structures contoured, this is the ordinary loss.

See Shi et al. 2021, https://arxiv.org/abs/2007.03868.
"""

import torch
from torch import Tensor
from torch.nn.functional import one_hot

from p2pftl.learning.tasks.segmentation.patches import PatchTargets

SMOOTHING = 1.0  # voxels
LEAST_PROBABILITY = 1e-30  # its logarithm is finite


def compute_partial_label_loss(
    logits: Tensor, targets: PatchTargets, balance: float = 0.0
) -> Tensor:
    """Return the marginal cross-entropy plus the soft Dice loss of a batch of patches.

    Structures that were not contoured count as background, and are left out of the Dice loss.
    Voxels that nobody has drawn count in neither term.

    Args:
        logits: output of the network, [B, 1 + structures, ...]
        balance: a voxel weighs 1 / (voxels of its class in the batch) ** balance in the
            cross-entropy. This share of the Dice loss is -log(Dice), whose gradient does not vanish
            for a structure that is missed (Wong et al. 2018, https://arxiv.org/abs/1809.00076).
    """
    classes = logits.shape[1]
    masks = targets.masks.to(logits.device).flatten(1)
    is_drawn = masks < classes
    masks = masks * is_drawn
    contoured = targets.contoured.to(logits)
    # [B, voxels, classes]: a view, as the channels are last in memory
    probabilities = logits.softmax(1).movedim(1, -1).flatten(1, -2) * is_drawn[..., None]
    is_true = one_hot(masks, classes).to(probabilities).mul_(is_drawn[..., None])
    counts = is_true.sum(1)

    # Row k marks the classes that are compatible with the mask value k.
    possible = torch.eye(classes, device=logits.device).repeat(len(logits), 1, 1)
    possible[:, 0, 1:] = 1 - contoured
    marginal = (probabilities * torch.bmm(is_true, possible)).sum(-1)
    weights = (counts.sum(0).clamp(min=1) ** -balance)[masks] * is_drawn
    logarithms = marginal.clamp(min=LEAST_PROBABILITY).log()
    cross_entropy = -(weights * logarithms).sum() / weights.sum().clamp(min=LEAST_PROBABILITY)

    # Compute soft Dice over the batch, for the structures that are contoured and present.
    overlap = (torch.bmm(marginal[:, None], is_true)[:, 0, 1:] * contoured).sum(0)
    total = ((probabilities.sum(1) + counts)[:, 1:] * contoured).sum(0)
    dice = (2 * overlap + SMOOTHING) / (total + SMOOTHING)
    if balance:
        dice = (1 - balance) * dice + balance * (1 + dice.log())
    is_present = (counts[:, 1:] * contoured).sum(0) > 0
    mean_dice = (dice * is_present).sum() / is_present.sum().clamp(min=1)
    return cross_entropy + is_present.any() - mean_dice  # without a structure, no Dice loss

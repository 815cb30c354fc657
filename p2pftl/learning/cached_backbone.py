"""Find the part of local training that the cached features of frozen layers save.

Virtual time counts work in *training images*: a forward and a backward pass of one image through
the whole network. Frozen leading layers see each image only once, in a forward pass.

For example, a twin trains a head on 300 images for 20 epochs, and the head has 0.1 % of the
parameters. The backbone costs 0.999 * 300 / 3 = 99.9 once, and the head 0.001 * 6,000 = 6.

The result does not depend on the settings of `feature_cache`, which only affect the wall time. This
module imports no torch, so that a run can be planned before torch is loaded.
"""

from collections.abc import Iterable

from p2pftl.core.params import ParameterLayout, count_elements
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import CachedBackbone
from p2pftl.learning.transfer import Phase


def count_frozen_groups(layout: ParameterLayout, trained: Iterable[str]) -> int:
    """Count the frozen layer groups that come before the first trained parameter."""
    names = frozenset(trained)
    return min(
        (group for name, group in zip(layout.names, layout.groups, strict=True) if name in names),
        default=layout.depth - 1,
    )


def find_cached_backbone(
    layout: ParameterLayout,
    phase: Phase,
    training_config: TrainingConfig,
    images: int,
    *,
    has_random_items: bool,
) -> CachedBackbone:
    """Return the frozen layers whose features serve all rounds, for a task whose inputs recur.

    The head's share of the computation is taken to be its share of the parameters. The layer groups
    of the backbone divide the rest equally, as the blocks of a ResNet or a transformer do.

    Args:
        layout: the model's layout, without the parameters of a knowledge policy
        images: the number of training images
        has_random_items: whether the data set itself applies random transforms
    """
    config = training_config
    frozen_groups = count_frozen_groups(layout, phase.trained)
    # The user's own loop gets the whole network, and a new augmentation needs new features.
    if not frozen_groups or config.function:
        return CachedBackbone()
    augments = config.shift or config.flip or config.augment or has_random_items
    if augments and phase.epochs != 0:
        if config.views is None:
            return CachedBackbone()
        images *= config.views
    if config.rescan:
        images *= 2
    head = count_elements(layout.ranges(layout.names_in_groups(layout.depth - 1)))
    backbone_share = 1 - head / (layout.size + layout.frozen)
    return CachedBackbone(backbone_share * frozen_groups / (layout.depth - 1), images)

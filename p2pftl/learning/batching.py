"""Number and order of the mini-batches of local training.

This module imports no torch, so that a run can be planned before torch is loaded.
"""

import itertools
from collections.abc import Iterator

from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.transfer import Phase, TrainingPlan


def samples_seen(training_config: TrainingConfig, plan: TrainingPlan, n: int) -> int:
    """Return the number of images processed in local training on `n` images, with repeats.

    Simulated compute time is proportional to this number.
    """
    per_epoch = _count_used_images(n, training_config)
    if plan.phase.epochs is not None:
        return per_epoch * plan.phase.epochs
    if training_config.steps is None:
        return per_epoch * training_config.epochs
    sizes: list[int] = [rows.stop - rows.start for rows in _split_epoch(n, training_config)]
    passes, rest = divmod(training_config.steps, len(sizes))
    return passes * per_epoch + sum(sizes[:rest])


def _count_used_images(n: int, training_config: TrainingConfig) -> int:
    drops_last = training_config.loader is not None and training_config.loader.drop_last
    return n - n % training_config.batch if drops_last else n


def _split_epoch(n: int, training_config: TrainingConfig) -> list[slice]:
    if training_config.loader is None or not n:
        return split_into_batches(n, training_config.batch)
    return split_as_loader(n, training_config.batch, drop_last=training_config.loader.drop_last)


def split_as_loader(n: int, batch: int, *, drop_last: bool) -> list[slice]:
    """Split n items into the batches of a `torch.utils.data.DataLoader`."""
    stop = n - n % batch if drop_last else n
    return [slice(start, min(start + batch, stop)) for start in range(0, stop, batch)]


def count_batches(n: int, training_config: TrainingConfig, phase: Phase) -> int:
    """Return the number of optimizer steps in local training on `n` images."""
    return sum(1 for _ in iterate_batches(n, training_config, phase))


def split_into_batches(n: int, batch: int) -> list[slice]:
    """Split n images into batches. A single leftover image joins the last full batch."""
    stops = list(range(batch, n, batch))
    if stops and batch > 1 and n - stops[-1] == 1:
        stops.pop()
    return [slice(start, stop) for start, stop in itertools.pairwise([0, *stops, n])]


def iterate_batches(
    n: int, training_config: TrainingConfig, phase: Phase, round: int = 0
) -> Iterator[tuple[int, slice]]:
    """Yield the epoch number and the slice of sample positions for each training batch.

    The number of batches comes from the first of these that is set: `phase.epochs`,
    `training_config.steps`, `training_config.epochs`.

    Args:
        round: the round, from 0. Without shuffling, the steps go on where the last round ended.
    """
    batches = _split_epoch(n, training_config)
    if phase.epochs is None and training_config.steps is not None:
        endless = ((epoch, rows) for epoch in itertools.count() for rows in batches)
        taken = 0 if training_config.shuffles else round * training_config.steps % len(batches)
        yield from itertools.islice(endless, taken, taken + training_config.steps)
    else:
        for epoch in range(training_config.epochs if phase.epochs is None else phase.epochs):
            for rows in batches:
                yield epoch, rows

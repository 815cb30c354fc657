"""Let each twin form its training batches as the user's `DataLoader` for its data does."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import astuple, replace
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Shard
from p2pftl.data.datasets.arguments import LoaderSettings
from p2pftl.data.datasets.source import UserDatasets
from p2pftl.scenario.schema import Scenario


def mark_default_batch(scenario: Scenario, given: Mapping[str, Any]) -> Scenario:
    """Record that a `DataLoader` may set the batch size, because the user has not.

    Args:
        given: the scenario as the user wrote it
    """
    is_stated = "batch" in (given.get("training") or {})
    if is_stated or not isinstance(scenario.data.source, UserDatasets):
        return scenario
    return replace(scenario, training=replace(scenario.training, has_default_batch=True))


def adopt_loaders(scenario: Scenario, shards: Mapping[str, Shard]) -> Scenario:
    """Return the scenario with the settings of each twin's training loader.

    Raises:
        DataError: E304 if `drop_last` leaves a twin no batch
    """
    if not isinstance(scenario.data.source, UserDatasets):
        return scenario
    held = {name: [shard] for name, shard in shards.items() if shard.train}
    if scenario.pooled:
        held = {"pooled": [*shards.values()]}
    loaders = {name: choose_loader(own) for name, own in held.items()}
    if len(set(loaders.values())) > 1:
        scenario = replace(scenario, loaders={name: one for name, one in loaders.items() if one})
    elif common := next(iter(loaders.values()), None):
        scenario = replace(scenario, training=scenario.training.with_loader(common))
    for name, loader in loaders.items():
        batch = scenario.for_twin(name).training.batch
        count = sum(len(shard.train) for shard in held[name])
        if loader and loader.drop_last and count < batch:
            problem = (
                f"twin {name} has {count} training items, so drop_last leaves no batch of {batch}"
            )
            fix = "use a smaller batch or fewer twins, or set drop_last=False"
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data", fix=fix)
    return scenario


def choose_loader(shards: Collection[Shard]) -> LoaderSettings | None:
    """Return the loader of a twin that trains on these shards, or None for p2pftl's own batches.

    It is the loader of most training items. Pooled shards are shuffled, because the twin would
    otherwise learn one site after the other.
    """
    counts = count_items_by_loader(shards)
    loader = max(counts, key=lambda one: (counts[one], astuple(one) if one else ()), default=None)
    return replace(loader, shuffle=True) if loader and len(shards) > 1 else loader


def count_items_by_loader(shards: Collection[Shard]) -> Counter[LoaderSettings | None]:
    """Count the training items of each loader that the user gave, and under None those without."""
    return Counter(getattr(sample, "loader", None) for shard in shards for sample in shard.train)

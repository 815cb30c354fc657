"""Let each twin form its training batches as the user's `DataLoader` for its data does."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Shard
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

    A twin that holds several sites, as in pooled training, has the loader of the first.

    Raises:
        DataError: E304 if `drop_last` leaves a twin no batch
    """
    loaders = {
        name: getattr(shard.train[0], "loader", None)
        for name, shard in shards.items()
        if shard.train
    }
    distinct = set(loaders.values())
    if distinct <= {None}:
        return scenario
    if len(distinct) == 1 or scenario.pooled:
        first = next(loader for loader in loaders.values() if loader)
        scenario = replace(scenario, training=scenario.training.with_loader(first))
    else:
        scenario = replace(scenario, loaders={name: one for name, one in loaders.items() if one})
    for name, loader in loaders.items():
        batch = scenario.for_twin(name).training.batch
        held = shards.values() if scenario.pooled else [shards[name]]
        count = sum(len(shard.train) for shard in held)
        if loader and loader.drop_last and count < batch:
            problem = (
                f"twin {name} has {count} training items, so drop_last leaves no batch of {batch}"
            )
            fix = "use a smaller batch or fewer twins, or set drop_last=False"
            raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data", fix=fix)
    return scenario

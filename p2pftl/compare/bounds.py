"""Bounds of a comparison: twins that learn alone (lower), and one twin with all studies (upper)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import MISSING, fields, replace
from typing import Any

from p2pftl import codes
from p2pftl.compare.run_matrix import MAX_NAME_LENGTH, Bound, Variant
from p2pftl.errors import UsageError
from p2pftl.learning.batching import samples_seen
from p2pftl.scenario.plan import Plan, compile_plan
from p2pftl.scenario.schema import Scenario
from p2pftl.strategies.partners import NoPartners
from p2pftl.world.topology import CLOUD

LOCAL_VARIANT, POOLED_VARIANT = "local", "pooled"
EXCHANGE_KEYS = ("aggregator", "codec", "pace", "mixing")
DEVICE_KEYS = ("device", "arrivals")


def add_bounds(rows: Sequence[Variant]) -> list[Variant]:
    """Mark the variants `local` and `pooled` as bounds, and add those that are missing.

    A missing bound is made from the scenario of the first variant.

    Raises:
        UsageError: E617 if a variant called `local` or `pooled` is not such a bound
    """
    known = {row.name: row.scenario for row in rows}
    if LOCAL_VARIANT in known and not _is_local(known[LOCAL_VARIANT]):
        raise _make_name_error(LOCAL_VARIANT, "without partners and cloud")
    if POOLED_VARIANT in known and not known[POOLED_VARIANT].pooled:
        raise _make_name_error(POOLED_VARIANT, "with pooled: true")
    bounds: dict[str, Bound] = {LOCAL_VARIANT: "lower", POOLED_VARIANT: "upper"}
    variants = [replace(row, bound=bounds.get(row.name, "")) for row in rows]
    first = rows[0].scenario
    if LOCAL_VARIANT not in known:
        description = "no exchange: the lower bound"
        variants.append(Variant(LOCAL_VARIANT, make_local_bound(first), description, "lower"))
    if POOLED_VARIANT not in known:
        description = "all studies in one place: the upper bound"
        variants.append(
            Variant(
                POOLED_VARIANT, make_pooled_bound(first), description, "upper", match_budget=True
            )
        )
    return variants


def make_local_bound(scenario: Scenario) -> Scenario:
    """Return the scenario without any exchange.

    Incidents remain, except those of the cloud.
    """
    incidents = tuple(incident for incident in scenario.incidents if not _concerns_cloud(incident))
    changes: dict[str, Any] = {
        **_read_default_values(EXCHANGE_KEYS),
        "partners": NoPartners(),
        "cloud": None,
        "incidents": incidents,
    }
    return _append_variant_name(replace(scenario, **changes), LOCAL_VARIANT)


def make_pooled_bound(scenario: Scenario) -> Scenario:
    """Return the scenario with one twin that has all studies, and without incidents.

    With `training.epochs` it sees as many images as all twins together; `training.steps` must be
    set by match_training_budget().
    """
    changes: dict[str, Any] = {
        **_read_default_values(EXCHANGE_KEYS + DEVICE_KEYS),
        "partners": NoPartners(),
        "cloud": None,
        "incidents": (),
        "pooled": True,
    }
    return _append_variant_name(replace(scenario, **changes), POOLED_VARIANT)


def match_training_budget(scenario: Scenario, unpooled_plan: Plan) -> Scenario:
    """Set `training.steps` so that the pooled twin sees about as many images as all twins together.

    Args:
        scenario: scenario of the pooled twin
        unpooled_plan: plan of the same scenario with its studies split over the twins
    """
    training_plan = unpooled_plan.transfer.plan(0, unpooled_plan.layout)
    sizes = [len(shard.train) for shard in unpooled_plan.shards.values()]
    target = sum(samples_seen(scenario.training, training_plan, size) for size in sizes)

    def count_images(steps: int) -> int:
        return samples_seen(replace(scenario.training, steps=steps), training_plan, sum(sizes))

    low, high = 1, 2
    while count_images(high) < target and high < 1_000_000:
        low, high = high, 2 * high
    while high - low > 1:
        middle = (low + high) // 2
        if count_images(middle) < target:
            low = middle
        else:
            high = middle
    steps = min(low, high, key=lambda steps: abs(count_images(steps) - target))
    return replace(scenario, training=replace(scenario.training, steps=steps))


def apply_seed(row: Variant, seed: int) -> Scenario:
    """Return the scenario of a variant with a seed.

    The steps of the upper bound are matched to the split of the studies with this seed.
    """
    scenario = replace(row.scenario, seed=seed)
    if not row.match_budget or scenario.training.steps is None:
        return scenario
    return match_training_budget(scenario, compile_plan(replace(scenario, pooled=False)))


def _is_local(scenario: Scenario) -> bool:
    return isinstance(scenario.partners, NoPartners) and scenario.cloud is None


def _make_name_error(name: str, requirement: str) -> UsageError:
    return UsageError(
        codes.UNFAIR_BOUND,
        f"with --bounds, the variant {name} must be one {requirement}",
        fix="give the variant another name",
    )


def _concerns_cloud(incident: Any) -> bool:
    link = getattr(incident, "link", None) or ()
    return getattr(incident, "twin", None) == CLOUD or CLOUD in link


def _read_default_values(keys: Sequence[str]) -> dict[str, Any]:
    """Return the default values of scenario keys."""
    known = {item.name: item for item in fields(Scenario) if item.name in keys}
    return {
        name: item.default if item.default_factory is MISSING else item.default_factory()
        for name, item in known.items()
    }


def _append_variant_name(scenario: Scenario, name: str) -> Scenario:
    return replace(scenario, name=f"{scenario.name}-{name}"[:MAX_NAME_LENGTH])

"""Add the local-only baseline and pooled training to a comparison as its bounds."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.experiments.comparison.run_matrix import Bound, Variant
from p2pftl.learning.batching import samples_seen
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.loaders import choose_loader
from p2pftl.scenario.parsing.overrides import make_setting
from p2pftl.scenario.parsing.yaml_text import parse_yaml
from p2pftl.scenario.plan import Plan, compile_plan
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario

LOCAL_VARIANT = "local"
POOLED_VARIANT = "pooled"
BOUNDS: dict[str, Bound] = {LOCAL_VARIANT: "lower", POOLED_VARIANT: "upper"}


def add_reference_variants(rows: Sequence[Variant], file: Path) -> list[Variant]:
    """Ensure that a comparison includes local-only and pooled training as reference variants.

    A missing bound is the scenario of the first variant with that method.

    Args:
        file: the scenario file, next to which the user's Python files are looked up

    Raises:
        UsageError: E617 if a variant called `local` or `pooled` uses a different method
    """
    variants = []
    for row in rows:
        if row.name in BOUNDS and row.scenario.method != row.name:
            raise UsageError(
                codes.UNFAIR_BOUND,
                f"with --bounds, the variant {row.name} must have method: {row.name}, because "
                "--bounds reserves that name for a reference run with that method",
                fix="give the variant another name",
            )
        variants.append(replace(row, bound=BOUNDS.get(row.name, "")))
    missing = [name for name in BOUNDS if all(row.name != name for row in rows)]
    return [*variants, *(make_reference_variant(name, rows[0].scenario, file) for name in missing)]


def make_reference_variant(name: str, scenario: Scenario, file: Path) -> Variant:
    """Build the `local` or `pooled` reference variant of a scenario loaded from `file`."""
    document = parse_yaml(dump_scenario(scenario), str(file), fixed_place=str(file))
    # A bound trains in the plain way, like the local-only baseline of a run.
    bound = load_scenario(
        file, [make_setting("algorithm", None, "")], document=document, method=name
    )
    # The saved scenario does not show which values were presets, and so are still to be tuned.
    bound = replace(bound, head_presets=scenario.head_presets)
    return Variant(name, bound, bound=BOUNDS[name], match_budget=name == POOLED_VARIANT)


def match_training_budget(scenario: Scenario, unpooled_plan: Plan) -> Scenario:
    """Set `training.steps` so that the pooled twin sees about as many images as all twins together.

    Args:
        unpooled_plan: plan of the same scenario with its studies split over the twins
    """
    training_plan = unpooled_plan.transfer.plan(0, unpooled_plan.layout)
    sizes = [len(shard.train) for shard in unpooled_plan.shards.values()]
    target = sum(
        samples_seen(unpooled_plan.scenario.for_twin(name).training, training_plan, size)
        for name, size in zip(unpooled_plan.shards, sizes, strict=True)
    )

    loader = choose_loader(unpooled_plan.shards.values())  # only a plan knows the user's loaders
    training = scenario.training.with_loader(loader) if loader else scenario.training

    def count_images(steps: int) -> int:
        return samples_seen(replace(training, steps=steps), training_plan, sum(sizes))

    # Bracket the number of steps by doubling, then bisect.
    low = 1
    high = 2
    while count_images(high) < target and high < 1_000_000:
        low = high
        high = 2 * high
    while high - low > 1:
        middle = (low + high) // 2
        if count_images(middle) < target:
            low = middle
        else:
            high = middle
    steps = min(low, high, key=lambda steps: abs(count_images(steps) - target))
    return replace(scenario, training=replace(scenario.training, steps=steps))


def apply_seed(row: Variant, seed: int) -> Scenario:
    """Return a variant's scenario with the given seed.

    For the pooled bound, the training steps are matched to this seed's split of the studies.
    """
    scenario = replace(row.scenario, seed=seed)
    if not row.match_budget or scenario.training.steps is None:
        return scenario
    return match_training_budget(scenario, compile_plan(replace(scenario, pooled=False)))

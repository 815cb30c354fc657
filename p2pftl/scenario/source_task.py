"""The `source` of a scenario: another one that is run first to give the initial model."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from p2pftl.core.utils.rng import derive_seed
from p2pftl.data.sources.domains import Domains
from p2pftl.learning.networks.pretrained.hub import LOCAL_OWNER

MEAN_MODEL = "mean"
S = TypeVar("S", bound=Any)  # a `Scenario`, whose module imports this one


@dataclass(frozen=True)
class SourceTask:
    """The pretraining task of two-stage transfer learning.

    Attributes:
        scenario: file of the scenario that is run first; live sites must have run it before
        model: which of its final models to start from, "mean" for the mean over its twins, or the
            name of a twin
        head: also start with the head of that model; both scenarios must have the same classes
        overlap: allow the source task to train on studies that this scenario trains on, and give it
            the same seed; studies that this scenario is tested on are never allowed
        folder: folder of a finished run of the source task, null to run it first
        baseline: also run this scenario without the source task, and report the difference
    """

    scenario: str
    model: str = MEAN_MODEL
    head: bool = False
    overlap: bool = False
    folder: str | None = None
    baseline: bool = False


def prepare_source_scenario(source: S, target: Any) -> S:
    """Return the scenario `source` with the settings for a run as the source task of `target`.

    It runs without local-only baseline and variants, and saves all models. Its seed is derived from
    that of the target, because with the same seed simulated patients would be the same. With
    `overlap` the seeds are equal, so that both scenarios distribute the studies in the same way and
    have the same test set. A domain that the target leaves out is left out here, too.
    """
    assert target.source is not None
    seed = target.seed if target.source.overlap else derive_seed(target.seed, "source")
    source_data = source.data.source
    target_data = target.data.source
    if (
        isinstance(source_data, Domains)
        and isinstance(target_data, Domains)
        and target_data.left_out in source_data.domains
    ):
        source_data = replace(source_data, left_out=target_data.left_out)
        source = replace(source, data=replace(source.data, source=source_data))
    return replace(
        source,
        seed=seed,
        seed_chosen=False,
        local_baseline=False,
        models="all",
        variants={},
        seeds=(),
    )


def find_source_conflicts(source: Any, target: Any) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yield the reasons why `target` cannot start from the final model of `source`.

    Yields:
        Path of the key to report, problem, and fix.
    """
    path = ("source", "scenario")
    if source.source is not None:
        yield (
            path,
            f"{source.name} has a source task itself, and only one is allowed",
            f"remove `source` from {source.name}, and set `model.weights` there instead",
        )
    # the last ReLU of squeezenet1_1 has no weights
    if source.network.removesuffix("_linear") != target.source_network.removesuffix("_linear"):
        problem = f"{source.name} trains {source.network}, this scenario needs"
        yield path, f"{problem} {target.source_network}", "use the same network in both"
    for key in target.task.initial_settings or ():
        before = getattr(source.task, key, None)
        after = getattr(target.task, key)
        if before not in (None, after):
            problem = f"{source.name} has task.{key} {before}, this scenario {after}"
            yield path, problem, "use the same value in both"
    is_saved_model = target.model.backbone.startswith(f"{LOCAL_OWNER}/")  # its folder has weights
    if target.weights is not None and not is_saved_model:
        section = target.weights_key[0]
        fix = f"keep one: `source: null`, or `{section}: {{weights: null}}`"
        yield target.weights_key, "the initial weights already come from the source task", fix

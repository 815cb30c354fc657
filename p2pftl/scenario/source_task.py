"""Define the source task: a pretraining scenario that supplies the initial model."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from p2pftl.core.utils.rng import derive_seed
from p2pftl.data.sources.domains import Domains
from p2pftl.learning.networks.pretrained.hub import LOCAL_OWNER

MEAN_MODEL = "mean"


@dataclass(frozen=True)
class SourceTask:
    """The pretraining task of two-stage transfer learning.

    Attributes:
        scenario: path of the pretraining scenario. Live sites must already have run it
        model: the final model to start from: "mean" for the average over the source task's twins,
            or the name of one twin
        head: whether to keep the pretrained head too. Both scenarios must then have the same
            classes
        overlap: whether the source task may use this scenario's training studies. Both scenarios
            then use the same seed. This scenario's test studies are never allowed
        folder: folder of a finished run of the source task, or null to run the source task first
    """

    scenario: str
    model: str = MEAN_MODEL
    head: bool = False
    overlap: bool = False
    folder: str | None = None


def prepare_source_scenario[S: Any](source: S, target: Any) -> S:
    """Configure the scenario `source` to run as the pretraining stage of `target`.

    The source task runs without baselines or variants, and saves all models. Its seed
    is derived from the target's seed, because equal seeds would generate the same synthetic
    patients. With `overlap`, the seeds are equal, so that both scenarios split the studies in the
    same way and have the same test set. A domain that the target holds out is also held out here.
    """
    assert target.source is not None
    seed = target.seed if target.source.overlap else derive_seed(target.seed, "source")
    if target.data.seed is not None and source.data.seed is None:
        data_seed = target.data.seed
        if not target.source.overlap:
            data_seed = derive_seed(data_seed, "source")
        source = replace(source, data=replace(source.data, seed=data_seed))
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
        transfer_baseline=False,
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
    if source.own_models:
        yield path, f"the twins of {source.name} have unlike networks", "give them one network"
    for problem, fix in _compare_networks(source, target):
        yield path, problem, fix
    is_saved_model = target.model.backbone.startswith(f"{LOCAL_OWNER}/")  # its folder has weights
    if target.weights is not None and not is_saved_model:
        section = target.weights_key[0]
        fix = f"keep one: `source: null`, or `{section}: {{weights: null}}`"
        yield target.weights_key, "the initial weights already come from the source task", fix


def _compare_networks(source: Any, target: Any) -> Iterator[tuple[str, str]]:
    """Yield a problem and a fix for each difference in the layers that `target` takes over."""
    takes_only_backbone = target.builds_on_backbone and not target.source.head
    if (
        takes_only_backbone
        and source.source_network_description == target.source_network_description
    ):
        return
    # the last ReLU of squeezenet1_1 has no weights
    fitting = (target.source_network_description, target.network_description)
    trained = source.network_description.removesuffix("_linear")
    if trained not in [network.removesuffix("_linear") for network in fitting]:
        needed = target.network_description if target.source.head else fitting[0]
        problem = f"{source.name} trains {source.network_description}, but this scenario needs"
        yield f"{problem} {needed}", "use the same network in both"
    for key in target.task.initial_settings or ():
        before = getattr(source.task, key, None)
        after = getattr(target.task, key)
        if before not in (None, after):
            problem = f"{source.name} has task.{key} {before}, but this scenario has {after}"
            yield problem, "use the same value in both"

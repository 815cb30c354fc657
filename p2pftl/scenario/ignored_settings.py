"""Find settings that are valid but have no effect under the scenario's method.

They are not errors, so that one file can serve all methods of a comparison.
"""

from collections.abc import Iterator

from p2pftl.data.holdout.partition_table import PartitionTable
from p2pftl.learning.distillation.extension import has_extra_parameters
from p2pftl.scenario.checks import read_setting
from p2pftl.scenario.schema import Scenario

_GOSSIP_KEYS = (
    "aggregator",
    "mixing",
    "pace.deadline",
    "pace.catch_up",
    "pace.max_staleness",
    "pace.power",
)
_EXCHANGE_KEYS = (
    "aggregator",
    "mixing",
    "pace",
    "codec",
    "links",
    "uplink",
    "update_filter",
    "secure_aggregation",
    "security",
    "fine_tune",
    "training.drift_correction",
    "knowledge.min_patients",
    "knowledge.min_images_per_class",
    "knowledge.images",
    "knowledge.public",
)
_OPTIMIZER_KEYS = tuple(
    f"training.{key}"
    for key in (
        "optimizer", "optimizer_args", "reset_optimizer", "lr", "decay", "schedule", "warmup",
        "momentum", "weight_decay", "max_gradient_norm", "batch", "epochs", "steps", "loss",
        "proximal", "drift_correction", "shift", "flip", "augment", "views", "function",
    )
)  # fmt: skip


def list_ignored_settings(scenario: Scenario) -> list[str]:
    """List notes about scenario settings that were changed but have no effect.

    A setting counts as changed if it differs from its default.
    """
    notes = []
    named: set[str] = set()
    for keys, reason in _list_unused_keys(scenario):
        changed = [key for key in keys if key not in named and _is_changed(scenario, key)]
        named.update(changed)
        if changed:
            verb = "has" if len(changed) == 1 else "have"
            notes.append(f"{', '.join(changed)} {verb} no effect, because {reason}")
    return [*notes, *_note_late_clustering(scenario)]


def list_ignored_keys(scenario: Scenario) -> list[str]:
    """List the dotted keys whose values have no effect under the scenario's method."""
    return [key for keys, _ in _list_unused_keys(scenario) for key in keys]


def _note_late_clustering(scenario: Scenario) -> Iterator[str]:
    cloud = scenario.cloud
    if cloud and cloud.coordinator.aggregations_before_clustering:
        aggregations = (scenario.rounds - scenario.fine_tune) // cloud.every
        if aggregations <= cloud.coordinator.aggregations_before_clustering:
            yield (
                "clustering has no effect, because the run ends before the first split (see"
                " `cloud.after`). The result is that of FedAvg"
            )


def _is_changed(scenario: Scenario, key: str) -> bool:
    value, default = read_setting(scenario, key)
    return bool(value != default)


def _list_unused_keys(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the groups of settings that the scenario's method ignores, each with the reason."""
    own = tuple(f"twins.{name}.training" for name in scenario.twins)
    if scenario.data.folds:
        yield ("data.test",), "each fold is a test set"
    elif isinstance(scenario.data.split, PartitionTable):
        yield ("data.test", "data.validation"), "the partition table fixes all sets"
    yield scenario.data.source.list_unused_keys(), "your own datasets replace the held-out patients"
    if scenario.pooled:
        keys = ("cloud", "incidents", "attacks", "device", "arrivals")
        yield keys, "pooled training has only one twin"
        yield own, "pooled training has only one twin, which uses `training`"
        if scenario.uses_gossip:
            yield ("partners",), "pooled training has only one twin"
    if scenario.pooled or not scenario.exchanges_models:
        yield tuple(_list_keys_that_need_exchange(scenario)), "the twins exchange nothing"
    else:
        yield from _list_unused_exchange_keys(scenario)
        yield from _list_unused_merge_keys(scenario)
    if scenario.pooled or not scenario.uses_gossip:
        if not has_extra_parameters(scenario.knowledge):
            yield ("knowledge",), "it learns from neighbours' models, and this method sends none"
        if not scenario.sends_statistics_once:  # that exchange also calibrates a local head
            yield ("exchange",), "the twins send nothing to their neighbours"
    knowledge = scenario.knowledge
    if knowledge and knowledge.has_closed_form_head:
        yield (*_OPTIMIZER_KEYS, *own), "the head is computed in closed form and nothing is trained"
    if not scenario.trains_linear_probe:
        yield ("transfer.standardise",), "no head is trained on pretrained features"
    training = scenario.training
    if scenario.task.is_classifier and not (training.shift or training.flip or training.augment):
        yield ("training.views",), "the images are neither shifted nor flipped"


def _list_keys_that_need_exchange(scenario: Scenario) -> Iterator[str]:
    yield from _EXCHANGE_KEYS
    if scenario.algorithm and scenario.algorithm.sends:
        yield "algorithm"
    if scenario.releases_private_statistics:  # the head gets no noise, unlike one from DP-SGD
        yield from ("privacy.epsilon", "privacy.noise")
    if scenario.transfer.only_limits_sharing:
        yield "transfer"
    if not any(one.attack.poisons_data for one in scenario.attacks):
        yield "attacks"


def _list_unused_merge_keys(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    # Distillation weights its teachers, and a faulty scanner can get the weight 0.
    has_teachers = scenario.knowledge and not scenario.partners.forms_pairs
    if (has_teachers and not scenario.public_predictions) or scenario.device:
        return
    if scenario.cloud and scenario.cloud.every == 1 and not scenario.incidents:
        reason = "the server's model replaces each merge (see `cloud.every`)"
        yield ("aggregator", "mixing", "pace.max_staleness", "pace.power"), reason
        if not scenario.pace.lockstep:
            yield ("pace.deadline",), reason
    if not scenario.aggregator.uses_mixing_weights:
        yield ("mixing", "pace.power"), "this aggregator uses no mixing weights"
    if scenario.mixing.needs_device:
        yield ("mixing",), "without `device`, all scanners count as equally similar"


def _list_unused_exchange_keys(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    cloud = scenario.cloud
    if cloud and not scenario.uses_gossip:
        yield _GOSSIP_KEYS, "the twins exchange models only with the server (see `cloud`)"
        if not (scenario.pace.lockstep or cloud.coordinator.is_asynchronous):
            yield ("pace",), "this server waits for all twins, unlike that of method: fedbuff"
        if cloud.links:
            yield ("links",), "all messages use cloud.links"
    if not cloud:
        yield ("uplink.cloud",), "the scenario has no cloud"
    if cloud and cloud.every > scenario.rounds - scenario.fine_tune:
        yield ("cloud",), "the run ends before the first upload (see `cloud.every`)"
    if scenario.public_predictions and scenario.transfer.only_limits_sharing:
        yield ("transfer",), "the twins send no parameters"
    if scenario.sends_statistics_once:
        yield ("mixing", "codec"), "class statistics are sent and added exactly"
    if scenario.secure_aggregation or (scenario.exchange and not scenario.exchange.filters_updates):
        yield ("update_filter",), "nobody receives the model of a single twin"

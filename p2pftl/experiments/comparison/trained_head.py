"""Choose the loss and the learning rate of a trained head that competes with the closed-form head.

No single choice suits all data, and a poor one would give `gossip_lda` a false lead. Only presets
are replaced, never a value that the user has stated.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.sections import TuningSection

SGD_RATES = (0.03, 0.1, 0.3, 1.0, 3.0)
ADAPTIVE_RATES = (0.001, 0.003, 0.01, 0.03, 0.1)


def choose_head_tuning(scenario: Scenario) -> TuningSection | None:
    """Return the search for the learning rate of a head that replaces the closed-form head.

    Returns:
        None if the scenario has no such head or no validation data, or if
        the user has stated its learning rate.
    """
    if "training.lr" not in scenario.head_presets or not scenario.data.validation:
        return None
    rates = SGD_RATES if scenario.training.optimizer == "sgd" else ADAPTIVE_RATES
    # Unlike AUROC, the loss is also defined at a site whose validation set has one class.
    return TuningSection({"training.lr": list(rates)}, trials=len(rates), metric="loss")


def choose_head_loss(scenario: Scenario, seed: int) -> Scenario:
    """Return the scenario with the loss that suits the class frequencies of its training images.

    The balanced loss corrects for the class frequencies of each site. It removes the imbalance of
    the pooled data, but a site that has mostly one class then learns little. So it is kept unless
    the label skew between the sites exceeds that imbalance.
    """
    if "training.loss" not in scenario.head_presets:
        return scenario
    shards = build_federation(replace(scenario, seed=seed)).acquired_shards.values()
    counts = [Counter(sample.label for sample in shard.train) for shard in shards]
    imbalance, skew = measure_imbalance_and_skew(counts)
    if skew <= imbalance:
        return scenario
    return replace(
        scenario,
        training=replace(scenario.training, loss="cross_entropy"),
        head_presets={**scenario.head_presets, "training.loss": "cross_entropy"},
    )


def measure_imbalance_and_skew(sites: Sequence[Counter[int]]) -> tuple[float, float]:
    """Return two Kullback-Leibler divergences between class frequencies, in nats.

    Args:
        sites: the number of images of each class, for each site

    Returns:
        The divergence of the pooled frequencies from equal ones, and the mean divergence of the
        sites' frequencies from the pooled ones, weighted by their numbers of images.
    """
    pooled = sum(sites, Counter())
    mean_entropy = sum(site.total() / pooled.total() * _compute_entropy(site) for site in sites)
    entropy = _compute_entropy(pooled)
    return math.log(len(pooled)) - entropy, entropy - mean_entropy


def _compute_entropy(counts: Counter[int]) -> float:
    shares = [count / counts.total() for count in counts.values()]
    return -sum(share * math.log(share) for share in shares)

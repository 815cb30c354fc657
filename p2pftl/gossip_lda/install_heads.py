"""Install a twin's head after gossip LDA has added up the records."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean, geometric_mean
from typing import Literal, NamedTuple

import numpy as np

from p2pftl.core import events
from p2pftl.core.params import Vector
from p2pftl.gossip_lda.heads import PeerStatistics, SiteHead, calibrate_locally
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.learning.lda.ridge import LinearHead
from p2pftl.twin.twin import Twin

HeadRule = Literal["best", "shared"]


class SharedHead(NamedTuple):
    """The linear heads fitted to all twins' statistics, with their calibration temperatures.

    It also holds a hash of their inputs, and the learner that fitted them.
    """

    heads: Sequence[LinearHead | None]
    temperatures: Sequence[float]
    digest: str
    learner: LdaLearner

    @property
    def mean_temperature(self) -> float:
        """The geometric mean of the heads' softmax temperatures."""
        return geometric_mean(self.temperatures)


def install_shared_head(
    twin: Twin, learner: LdaLearner, total: Vector | None, temperatures: Sequence[float] = ()
) -> SharedHead:
    """Fit a linear head to the federation's summed statistics, and put it in a twin's model.

    If `total` is None, the head is fitted to the twin's own statistics.

    Args:
        temperatures: the federation's temperature for each block. Without them, the twin
            calibrates on its validation patients.
    """
    number = twin.get_round().number
    data = twin.get_data()
    vector = twin.vector
    digest = hashlib.sha256(np.array(temperatures).tobytes())
    if total is None:
        heads = learner.fit_local_heads(vector, number, data)
    else:
        digest.update(total.data)
        vector = learner.replace_statistics(vector, total)
        heads = learner.fit_shared_heads(vector, number, data)
    if not temperatures:
        validation = learner.read_rows(vector, "validation", number, data)
        temperatures = [*map(calibrate_locally, heads, validation)]
    twin.set_vector(learner.write_heads_to_vector(vector, heads, temperatures))
    return SharedHead(heads, temperatures, digest.hexdigest()[:16], learner)


def install_site_head(
    twin: Twin,
    now: float,
    rule: HeadRule,
    shared: SharedHead,
    list_peers: Callable[[], Mapping[str, PeerStatistics]],
) -> None:
    """Replace a twin's shared linear head by a personalised one that weights its peers.

    This happens at the end of a training cycle.
    """
    learner = shared.learner
    number = twin.get_round().number
    if rule == "shared" or twin.settings.partners.chooses_none:
        return
    # A noisy shared head is weak alone, so a private twin does not wait for the cycle to end.
    if not twin.settings.ends_cycle(number) and learner.epsilon is None:
        return
    peers = list_peers()
    blocks = learner.fit_site_heads(twin.vector, number, twin.get_data(), peers)
    heads = [block.head or shared.heads[k] for k, block in enumerate(blocks)]
    temperatures = [block.temperature or shared.temperatures[k] for k, block in enumerate(blocks)]
    twin.set_vector(learner.write_heads_to_vector(twin.vector, heads, temperatures))
    twin.emit(
        events.PeersWeighted(
            t=now,
            twin=twin.name,
            round=number,
            weights={name: _average_weight(blocks, name) for name in peers},
            patients=max(block.patients for block in blocks),
            is_personalised=any(block.head for block in blocks),
        )
    )


def _average_weight(blocks: Sequence[SiteHead], peer: str) -> float:
    """Average the weight that a site gave one peer over the labels of a task.

    Only labels on which the peer was judged count. Without any, the weight is 1.
    """
    weights = [block.weights[peer] for block in blocks if block.patients and peer in block.weights]
    return round(fmean(weights), 3) if weights else 1.0

"""Install a twin's head after gossip LDA has added up the records."""

import hashlib
from collections.abc import Callable, Sequence
from statistics import fmean, geometric_mean
from typing import Literal, NamedTuple, cast

import numpy as np

from p2pftl.core import events
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.heads import Heads, PeersByBlock, SiteHead, calibrate_locally
from p2pftl.gossip_lda.key_slices.choice import PoolingChoice
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.gossip_lda.record import Record
from p2pftl.twin.twin import Twin

HeadRule = Literal["best", "shared"]


class SharedHead(NamedTuple):
    """The linear heads fitted to all twins' statistics, with their calibration temperatures.

    It also holds their inputs, a hash of these, and the estimator that fitted them.
    """

    heads: Heads
    temperatures: Sequence[float]
    total: Record | None
    digest: str
    estimator: Estimator

    @property
    def mean_temperature(self) -> float:
        """The geometric mean of the heads' softmax temperatures."""
        return geometric_mean(self.temperatures)


def install_shared_head(
    twin: Twin, estimator: Estimator, total: Record | None, temperatures: Sequence[float] = ()
) -> SharedHead:
    """Fit a linear head to the federation's summed statistics, and put it in a twin's model.

    If `total` is None, the head is fitted to the twin's own statistics.

    Args:
        temperatures: the federation's temperature for each block. Without them, the twin
            calibrates on its validation patients.
    """
    learner = cast(LdaLearner, twin.task)
    digest = hashlib.sha256(np.array(temperatures).tobytes())
    if total is None:
        heads = estimator.fit_local_heads()
        vector = learner.keep_shared_heads(twin.vector, estimator, shared=())
    else:
        digest.update(total.digest)
        heads = estimator.fit_shared_heads(total)
        public = estimator.fit_public_head(total)
        vector = learner.keep_shared_heads(twin.vector, estimator, heads, public)
    if not temperatures:
        validation = estimator.statistics.pool_bags(estimator.statistics.site.validation)
        temperatures = [*map(calibrate_locally, heads, validation, strict=True)]
    twin.model.set_vector(learner.write_heads(vector, heads, temperatures))
    return SharedHead(heads, temperatures, total, digest.hexdigest()[:16], estimator)


def install_site_head(
    twin: Twin,
    now: float,
    rule: HeadRule,
    shared: SharedHead,
    list_peers: Callable[[], PeersByBlock],
) -> None:
    """Replace a twin's shared linear head by a personalised one that weights its peers.

    This happens after every merge, because a twin may leave or be stopped with any head.
    """
    learner = cast(LdaLearner, twin.task)
    number = twin.get_round().number
    if shared.total is None or rule == "shared" or twin.settings.partners.chooses_none:
        return
    peers = list_peers()
    names = sorted({name for block in peers for name in block})
    blocks = shared.estimator.fit_site_heads(shared.total, peers)
    heads = [block.head or shared.heads[k] for k, block in enumerate(blocks)]
    temperatures = [block.temperature or shared.temperatures[k] for k, block in enumerate(blocks)]
    twin.model.set_vector(learner.write_heads(twin.vector, heads, temperatures))
    twin.emit(
        events.PeersWeighted(
            t=now,
            twin=twin.name,
            round=number,
            weights={name: _average_weight(blocks, name) for name in names},
            patients=max(block.patients for block in blocks),
            is_personalised=any(block.head for block in blocks),
            left_out=tuple(sorted({name for block in blocks for name in block.left_out})),
        )
    )


def report_pooling_choices(twin: Twin, now: float, choices: Sequence[PoolingChoice]) -> None:
    """Log whether a twin averages all slices of a study or uses only the suspicious ones.

    One event is emitted for each block of its statistics.
    """
    learner = cast(LdaLearner, twin.task)
    data = twin.get_data()
    names = (learner.base.cohort("train", data) or learner.base.cohort("test", data)).target_names
    if len(choices) > 1 and not names:  # the twin has no studies left
        return
    for k, choice in enumerate(choices):
        twin.emit(
            events.PoolingChosen(
                t=now,
                twin=twin.name,
                round=twin.get_round().number,
                uses_key_slices=choice.uses_key_slices,
                losses=tuple(round(loss, 3) for loss in choice.losses),
                label=names[k] if len(choices) > 1 else "",
            )
        )


def _average_weight(blocks: Sequence[SiteHead], peer: str) -> float:
    """Average the weight that a site gave one peer over the labels of a task.

    Only labels on which the peer was judged count. Without any, the weight is 1.
    """
    weights = [block.weights[peer] for block in blocks if block.patients and peer in block.weights]
    return round(fmean(weights), 3) if weights else 1.0

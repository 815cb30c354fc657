"""Steps of a merge: filter and align updates, and build the events."""

from collections.abc import Iterator, Mapping, Sequence, Set
from itertools import groupby

import numpy as np

from p2pftl.core.events import (
    Merged,
)
from p2pftl.core.params import (
    ParameterLayout,
    Ranges,
    Vector,
    count_elements,
    gather_ranges,
    scatter_ranges,
)
from p2pftl.twin.absence import RoundState
from p2pftl.twin.cloud_interfaces import Upload
from p2pftl.twin.interfaces import AggregatorState, WeightedUpdate
from p2pftl.twin.security.update_filter import (
    TOO_MANY_SAMPLES,
    filter_models,
)
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import ReceivedUpdate


def align_update_to_shared_parameters(
    update: ReceivedUpdate, shared_ranges: Ranges, vector: Vector
) -> Vector:
    """Pad or trim a received update so that it covers exactly the receiver's shared parameters.

    Elements that the update does not contain keep the receiver's values.

    Args:
        shared_ranges: elements of the model that the receiver shares
        vector: all parameters of the receiver
    """
    ranges = update.header.ranges
    if ranges == shared_ranges:
        return update.payload.values
    return gather_ranges(scatter_ranges(vector, ranges, update.payload.values), shared_ranges)


def align_aggregator_state(
    state: AggregatorState, before: Ranges, after: Ranges, vector: Vector
) -> AggregatorState:
    """Map an aggregator's state from the old shared parameter ranges to the new ranges.

    Args:
        state: the aggregator's state. Only arrays with one value per shared element are converted.
    """
    aligned = dict(state)
    for name, value in state.items():
        if isinstance(value, np.ndarray) and value.shape == (count_elements(before),):
            known = scatter_ranges(vector.astype(value.dtype), before, value)
            aligned[name] = gather_ranges(known, after)
    return aligned


def scale_training(
    before: Vector, after: Vector, factor: float, layout: ParameterLayout, ranges: Ranges
) -> Vector:
    """Multiply the change that training made to the parameters in `ranges` by `factor`.

    Running statistics and sums keep their new values, because they are measured and not learnt.
    """
    sizes = [stop - start for start, stop in layout.spans]
    is_learnt = np.repeat([kind in ("weight", "norm") for kind in layout.kinds], sizes)
    scaled = before + np.float32(factor) * (after - before)
    return np.where(gather_ranges(is_learnt, ranges), scaled, after)


def find_merge_round(number: int, reply: ReceivedUpdate | None, settings: ProtocolSettings) -> int:
    """Return a twin's round number for merging, skipping ahead if the cloud is further on.

    In synchronous mode, a twin that was offline skips from round `number` to the round in `reply`.
    """
    if reply is None or not settings.pace.lockstep:
        return number
    # The cloud's number comes from a message, so it may lie beyond the last round.
    return max(number, min(reply.header.reached_round, settings.rounds - 1))


def build_merged_event(
    t: float,
    name: str,
    current: RoundState,
    weights: Mapping[str, float],
    updates: Sequence[WeightedUpdate],
    left_out: Set[str],
) -> Merged:
    """Build the `Merged` event that reports a merge's weights, staleness and missing peers.

    Args:
        t: time of the merge, virtual s
        weights: weight of each merged sender
        left_out: peers whose message arrived but was not merged; they do not count as missing
    """
    if current.takes_cloud_model and (reply := current.cloud_reply):
        ages = [t - reply.header.sent_at]
        missing: tuple[str, ...] = ()
    else:
        ages = [update.staleness for update in updates]
        missing = tuple(sorted(current.expected_senders - weights.keys() - left_out))
    staleness = sum(ages) / len(ages) if ages else 0.0
    rounds = {update.sender: update.round for update in updates}
    return Merged(
        t=t,
        twin=name,
        round=current.number,
        weights=weights,
        staleness=staleness,
        missing=missing,
        sender_rounds={sender: one for sender, one in rounds.items() if one != current.number},
        older_updates=tuple(_list_older_updates(updates, weights)),
    )


def _list_older_updates(
    updates: Sequence[WeightedUpdate], weights: Mapping[str, float]
) -> Iterator[tuple[str, int, float]]:
    """Yield all updates but each sender's last, with their part of the sender's weight."""
    for sender, group in groupby(updates, key=lambda update: update.sender):
        *older, last = group
        total = sum(update.model.mass for update in (*older, last))
        for update in older:
            if total and weights.get(sender):
                yield sender, update.round, weights[sender] * update.model.mass / total


def filter_anomalous_updates(
    updates: Sequence[WeightedUpdate],
    settings: ProtocolSettings,
    layout: ParameterLayout,
    ranges: Ranges,
    own: Vector,
    initial: Vector,
) -> list[str]:
    """Return the reason for rejecting each update, or "" for an update that is accepted.

    Args:
        ranges: the n elements that the twin shares
        own: the twin's current values, [n]
        initial: values that all twins started from, [n]
    """
    models = [update.model.vector for update in updates]
    is_strict = settings.has_strict_filter
    reasons = filter_models(models, layout, ranges, own=own, initial=initial, is_strict=is_strict)
    for index, update in enumerate(updates):
        if not settings.can_have_samples(update.sender, update.samples):
            reasons[index] = TOO_MANY_SAMPLES
    return reasons


def filter_uploads(
    uploads: Mapping[str, Upload],
    settings: ProtocolSettings,
    layout: ParameterLayout,
    initial: Vector | None,
    *,
    is_strict: bool,
) -> dict[str, str]:
    """Return the reason for each upload that the cloud rejects, keyed by twin.

    Each upload is compared with the uploads that cover the same parameter ranges, and with those
    that cover the most common ranges. Otherwise an attacker could avoid the comparison by omitting
    one parameter.

    Args:
        initial: all parameters that the twins started from; None if unknown
        is_strict: see `filter_models`
    """

    def find_rejection_reasons(models: Mapping[str, Vector], ranges: Ranges) -> dict[str, str]:
        start = None if initial is None else gather_ranges(initial, ranges)
        reasons = filter_models(
            list(models.values()), layout, ranges, initial=start, is_strict=is_strict
        )
        return {name: reason for name, reason in zip(models, reasons, strict=True) if reason}

    groups: dict[Ranges, dict[str, Vector]] = {}
    for name, upload in sorted(uploads.items()):
        groups.setdefault(upload.ranges, {})[name] = upload.values
    refused: dict[str, str] = {}
    for ranges, models in groups.items():
        refused |= find_rejection_reasons(models, ranges)
    if len(groups) > 1:
        usual = max(groups, key=lambda ranges: len(groups[ranges]))
        # Fill missing elements with the median, so that only uploaded values can stand out.
        median = np.median(list(groups[usual].values()), axis=0)
        filling = scatter_ranges(np.zeros(layout.size, np.float32), usual, median)
        aligned = {
            name: gather_ranges(scatter_ranges(filling, upload.ranges, upload.values), usual)
            for name, upload in sorted(uploads.items())
        }
        refused |= find_rejection_reasons(aligned, usual)
    return refused | {
        name: TOO_MANY_SAMPLES
        for name, upload in uploads.items()
        if not settings.can_have_samples(name, upload.samples)
    }

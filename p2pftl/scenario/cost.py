"""Estimate the network traffic and the simulated duration of a run."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean

import numpy as np

from p2pftl.core.events.facts import PredictedCost
from p2pftl.core.params import ParameterLayout, count_elements
from p2pftl.learning.batching import samples_seen
from p2pftl.learning.cached_backbone import find_cached_backbone
from p2pftl.learning.distillation.extension import has_extra_parameters, strip_extra_layout
from p2pftl.learning.interfaces import CachedBackbone
from p2pftl.learning.lda.key_slices import PASSES
from p2pftl.learning.transfer import TrainingPlan
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.scenario.federation import SAMPLED_ROUNDS, Federation
from p2pftl.scenario.schema import Scenario
from p2pftl.topology.graph import CLOUD, Graph
from p2pftl.twin.client_sampling import ClientSampling
from p2pftl.twin.exchange_policy import ExchangeCost, ExchangePolicy
from p2pftl.twin.interfaces import FINGERPRINT_LENGTH, DeviceStatus
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.selection import Selection
from p2pftl.twin.transport.messages import MessageHeader
from p2pftl.twin.transport.wire_format import measure_header

MAX_INSPECTED_ROUNDS = 1000


def predict_cost(federation: Federation, layout: ParameterLayout) -> PredictedCost:
    """Estimate a run's traffic and duration, ignoring incidents, message loss and jitter."""
    rounds = federation.scenario.rounds
    cloud = federation.settings.cloud
    exchanges = rounds - federation.scenario.fine_tune
    lockstep = federation.settings.pace.lockstep
    secure = federation.settings.secure_aggregation
    message_size, header_size = measure_message_size(federation, layout, "update")
    messages_per_round = _count_messages_per_round(federation)
    if federation.scenario.exchange and messages_per_round:
        return _predict_exchange_cost(federation, layout, federation.scenario.exchange, header_size)
    # Gossip between twins. In lockstep, every round waits for the slowest twin and link.
    network = federation.simulated_network
    transit = _predict_slowest_send(federation, network.predict_arrivals, message_size)
    training = _predict_longest_training(federation, layout)
    messages = messages_per_round * exchanges
    size = messages * message_size
    if isinstance(federation.settings.partners, Selection):  # a choice goes to every neighbour
        models = _count_asked_models(federation, federation.settings.partners) * exchanges
        size = messages * header_size + models * message_size
        messages += models
    seconds = training * rounds + transit * (exchanges if lockstep else 1)
    seconds += _predict_extraction_delay(federation, layout)
    if not lockstep:  # a twin trains while its last model is leaving
        sending = _predict_slowest_send(federation, network.predict_departures, message_size)
        seconds += (exchanges - 1) * max(0.0, sending - training)
    if sampling := federation.settings.sampling:
        seconds -= exchanges * (training - _predict_sampled_training(federation, layout, sampling))
    # Add the uploads to the cloud and the cloud's replies.
    if cloud:
        uploads = exchanges // cloud.every
        upload_size, _ = measure_message_size(federation, layout, "upload")
        # A twin that is awake but not sampled sends only a header, and receives the model.
        replies, calls = _count_cloud_messages(federation, uploads)
        receivers = round(replies / uploads) if uploads else None
        round_trip = predict_cloud_round_trip(federation, upload_size, header_size, receivers)
        models = uploads * sampling.count if sampling else replies
        payload_size = upload_size - header_size
        messages += 2 * replies + calls
        size += (2 * replies + calls) * header_size + (models + replies) * payload_size
        if secure:  # an offer and a roster come first, and masked values have 64 bits
            messages += 2 * models
            size += models * (2 * header_size + payload_size)
            message_size = 2 * upload_size - header_size
        latency = _predict_slowest_send(federation, network.predict_arrivals, 0)
        seconds += uploads * (max(0.0, round_trip - latency) if lockstep else round_trip)
    seconds = max(seconds, (rounds - 1) * federation.settings.round_seconds)
    return {
        "bytes": round(size),
        "virtual_seconds": round(seconds, 3),
        "message_bytes": message_size,
        "header_bytes": header_size,
        "messages": round(messages),
    }


def _count_cloud_messages(federation: Federation, uploads: int) -> tuple[int, int]:
    """Count the cloud's replies to `uploads` rounds of uploads, and its calls to sleeping twins."""
    settings = federation.settings
    if not settings.unsampled_sleep:
        return uploads * len(settings.everyone), 0
    replies = 0
    calls = 0
    before = settings.twins  # the first round needs no call
    inspected = min(uploads, MAX_INSPECTED_ROUNDS)
    for upload in range(inspected):
        awake = settings.find_awake_twins(upload * settings.rounds_per_upload)
        replies += len(awake)
        calls += len(awake - before)
        before = awake
    scale = uploads / max(inspected, 1)
    return round(scale * replies), round(scale * calls)


def count_sent_values(federation: Federation, layout: ParameterLayout, round: int) -> int:
    """Count the values in a twin's message: the shared parameters, or its statistics."""
    shared = count_elements(layout.ranges(federation.transfer.plan(round, layout).shared))
    return federation.settings.count_sent_values(shared, layout)


def count_payload_bytes(
    federation: Federation, layout: ParameterLayout, round: int, rows: Sequence[int]
) -> list[int]:
    """Return the payload sizes of twins with `rows` training samples, or one size for all twins.

    Without any `rows`, the result is the largest possible size.
    """
    if knowledge := federation.settings.knowledge:
        counts: Sequence[int | None] = rows or [None]
        if sizes := [*filter(None, (knowledge.count_sent_bytes(layout, one) for one in counts))]:
            return sizes
    values = np.zeros(count_sent_values(federation, layout, round), np.float32)
    return [federation.settings.codec.encode(values).nbytes]


def _predict_exchange_cost(
    federation: Federation, layout: ParameterLayout, exchange: ExchangePolicy, header_size: int
) -> PredictedCost:
    """Estimate the traffic and duration of a run that uses an `exchange` policy."""
    rounds = federation.scenario.rounds
    shards = federation.shards.values()
    cases = [len(federation.list_cases(shard.train)) for shard in shards]
    payloads = count_payload_bytes(federation, layout, rounds - 1, cases)
    payload = round(fmean(payloads))
    graph = federation.topology.union_graph()
    exchanges = rounds - federation.scenario.fine_tune
    cost = exchange.predict_cost(graph, exchanges, payload)
    if federation.compares_pooling:  # each selection of key slices can give one more record
        selections = min(max(exchanges - 1, 1), PASSES)
        cost = replace(cost, full_messages=(1 + selections) * cost.full_messages)
        images = [len(shard.train) for shard in shards]
        payloads += selections * count_payload_bytes(federation, layout, rounds - 1, images)
        payload = round(fmean(payloads))
    size = header_size + max(payloads)
    if federation.settings.secure_aggregation:
        is_once = exchange.releases_once
        cost = _predict_secure_sum(graph, exchanges, is_once=is_once)
        extra_bytes = np.float32().nbytes * exchange.secure_values_per_twin * len(graph)
        payload += extra_bytes
        size += extra_bytes + payload  # masked values have 64 bits
    messages = cost.full_messages + cost.small_messages
    seconds = rounds * _predict_longest_training(federation, layout)
    seconds += _predict_extraction_delay(federation, layout)
    seconds += _predict_exchange_time(federation, cost, header_size + payload, header_size)
    warning = exchange.under_attack if federation.scenario.attacks else ""
    return {
        "bytes": round(cost.full_messages * payload + messages * header_size),
        "virtual_seconds": round(max(seconds, (rounds - 1) * federation.settings.round_seconds), 3),
        "message_bytes": size,
        "header_bytes": header_size,
        "messages": round(messages),
        "exchange": cost.description,
        "notes": [*cost.notes, *filter(None, [warning])],
    }


def _predict_exchange_time(
    federation: Federation, cost: ExchangeCost, size: int, header_size: int
) -> float:
    """Estimate the virtual seconds that all hops of an `exchange` policy take."""
    network = federation.simulated_network
    route = choose_route(federation)
    hops_per_exchange = route.predict_cost(federation.topology.union_graph(), 1, size).hops
    transfer = route.predict_transfer_time(network, size) / max(1.0, hops_per_exchange)
    latency = _predict_slowest_send(federation, network.predict_arrivals, 0)
    small = _predict_slowest_send(federation, network.predict_arrivals, header_size)
    return cost.hops * (transfer + latency) + cost.small_hops * small


def choose_route(federation: Federation) -> ExchangePolicy:
    """Return the exchange policy whose paths the messages take. Secure sums follow a tree."""
    scenario = federation.scenario
    assert scenario.exchange is not None
    return SpanningTree() if scenario.secure_aggregation else scenario.exchange


def predict_cloud_round_trip(
    federation: Federation, size: int, small_size: int, receivers: int | None = None
) -> float:
    """Predict the virtual seconds from the slowest upload to the last of the cloud's replies.

    Args:
        size: bytes of a message with a model
        small_size: bytes of a message without one
        receivers: number of twins that get a reply, or None for all
    """
    network = federation.simulated_network
    names = federation.topology.names

    def predict(up: int, down: int) -> float:
        upload = max(network.predict_arrivals(name, [CLOUD], up)[CLOUD] for name in names)
        return upload + max(network.predict_arrivals(CLOUD, names[:receivers], down).values())

    if federation.scenario.secure_aggregation:  # offer and roster, then values of 64 bits
        return predict(small_size, small_size) + predict(2 * size, size)
    return predict(size, size)


def _predict_secure_sum(graph: Graph, rounds: int, *, is_once: bool) -> ExchangeCost:
    """Estimate the messages and hops of secure aggregation along a spanning tree.

    Masked values have 64 bits, so a masked message counts as two full messages.
    """
    tree = SpanningTree().predict_cost(graph, 1, 0)
    sums = 1 if is_once else rounds
    return ExchangeCost(
        full_messages=1.5 * tree.full_messages * sums,
        small_messages=(tree.small_messages + tree.full_messages / 2) * rounds,
        hops=1.5 * tree.hops * sums,
        small_hops=(tree.small_hops + tree.hops) * rounds,
        description=f"a secure sum, up and down a spanning tree of depth {tree.hops / 2:g}",
    )


def predict_evaluation_interval(federation: Federation, layout: ParameterLayout) -> float:
    """Estimate the minimum time between two evaluations of all twins, in virtual seconds.

    The result does not depend on the number of rounds.
    """
    return _predict_longest_training(federation, layout) * federation.settings.evaluate


def _predict_slowest_send(
    federation: Federation,
    predict: Callable[[str, Sequence[str], int], Mapping[str, float]],
    size: int,
) -> float:
    """Return the longest time that `predict` gives for a round's messages, averaged over rounds."""
    return fmean(
        max(max(predict(name, own, size).values(), default=0.0) for name, own in receivers.items())
        for receivers in federation.typical_receivers
    )


def measure_message_size(
    federation: Federation, layout: ParameterLayout, kind: str
) -> tuple[int, int]:
    """Return the total size and the header size of a last-round message, in bytes."""
    settings = federation.settings
    training_plan = federation.transfer.plan(federation.scenario.rounds - 1, layout)
    layout = settings.get_message_layout(layout)
    shared = layout.ranges(training_plan.shared)
    codec = settings.codec if settings.secure_aggregation else settings.codecs[kind]
    payload = codec.encode(np.zeros(count_elements(shared), np.float32))
    # Pack a representative header in order to measure its length.
    first = federation.topology.names[0]
    header = MessageHeader(
        run=settings.run,
        kind=kind,
        sender=first,
        incarnation=1,
        receiver=first,
        round=settings.rounds - 1,
        seq=settings.rounds,
        codec=type(codec).__name__,
        layout=layout.digest,
        ranges=shared or ((0, layout.size),),
        samples=len(federation.shards[first].train) if first in federation.shards else 1,
        mass=1.0,
        degree=1,
        closes=0.0,
        last_merged=-1,
        sent_at=0.0,
        reply_to=-1,
        device_status=_initial_device_status(federation, first),
    )
    head = measure_header(header)
    return head + payload.nbytes, head


def _initial_device_status(federation: Federation, name: str) -> DeviceStatus:
    if not federation.scenario.device:
        return DeviceStatus()
    return DeviceStatus(
        (0.0,) * FINGERPRINT_LENGTH, 1.0, "active", federation.scanners[name].kernel_group
    )


def _count_messages_per_round(federation: Federation) -> float:
    """Return the mean number of twin-to-twin messages per communication round."""
    rounds = range(min(federation.scenario.rounds - federation.scenario.fine_tune, SAMPLED_ROUNDS))
    messages = sum(
        len(find_round_partners(federation.topology, federation.settings, name, round)[0])
        for round in rounds
        for name in federation.topology.names
    )
    return messages / len(rounds)


def _count_asked_models(federation: Federation, policy: Selection) -> float:
    """Return the mean number of models that all twins ask for in a round, at most."""
    rounds = federation.typical_receivers
    return fmean(sum(policy.count_peers(len(own)) for own in one.values()) for one in rounds)


def predict_training_time(
    federation: Federation, layout: ParameterLayout, name: str, round: int, images: int
) -> float:
    """Estimate the time that a twin trains on `images` images in `round`, in virtual seconds.

    The time of `predict_extraction_time` is not included.
    """
    scenario = federation.scenario.for_twin(name)
    samples = count_processed_images(scenario, federation.transfer.plan(round, layout), images)
    work = _find_backbone(federation, layout, name, round, images).count_training_work(samples)
    settings = federation.settings
    seconds = work * settings.seconds_per_sample * settings.relative_training_cost(teachers=0)
    return seconds / federation.scanners[name].speed


def predict_extraction_time(
    federation: Federation, layout: ParameterLayout, name: str, images: int
) -> float:
    """Estimate the virtual seconds that a twin spends once on the features of frozen layers."""
    work = _find_backbone(federation, layout, name, 0, images).count_extraction_work()
    return work * federation.settings.seconds_per_sample / federation.scanners[name].speed


def _find_backbone(
    federation: Federation, layout: ParameterLayout, name: str, round: int, images: int
) -> CachedBackbone:
    scenario = federation.scenario.for_twin(name)
    if not getattr(scenario.task, "repeats_inputs", False):  # only a `NetworkPolicy` has a cache
        return CachedBackbone()
    first = federation.shards[name].train[:1]
    backbone = find_cached_backbone(
        strip_extra_layout(layout),
        federation.transfer.plan(round, layout).phase,
        scenario.training,
        images,
        # Only a `DatasetSample` has this attribute. Importing that class would import torch.
        has_random_items=any(getattr(one, "is_random", False) for one in first),
    )
    public_images = scenario.public_predictions.shape[0] if scenario.public_predictions else 0
    return replace(backbone, images=backbone.images + public_images)


def count_processed_images(scenario: Scenario, plan: TrainingPlan, images: int) -> int:
    """Count the work of one round on `images` own images, in images of plain training."""
    samples = samples_seen(scenario.training, plan, images)
    if has_extra_parameters(scenario.knowledge):
        samples = scenario.knowledge.equivalent_samples(samples, images)
    if policy := scenario.public_predictions:
        samples += samples_seen(scenario.training, plan, policy.shape[0])
    return samples


def _predict_sampled_training(
    federation: Federation, layout: ParameterLayout, sampling: ClientSampling
) -> float:
    """Estimate the training time of the slowest sampled twin, averaged over the rounds."""
    times = _predict_training_times(federation, layout)
    rounds = range(
        min(federation.scenario.rounds - federation.scenario.fine_tune, MAX_INSPECTED_ROUNDS)
    )
    return fmean(
        max(times.get(name, 0.0) for name in sampling.draw_twins(round)) for round in rounds
    )


def _predict_longest_training(federation: Federation, layout: ParameterLayout) -> float:
    return max(_predict_training_times(federation, layout).values(), default=0.0)


def _predict_extraction_delay(federation: Federation, layout: ParameterLayout) -> float:
    """Estimate how long the run waits for features. A twin computes them when it first trains."""
    pending = {
        name: predict_extraction_time(federation, layout, name, len(shard.train))
        for name, shard in federation.shards.items()
    }
    sampling = federation.settings.sampling
    if sampling is None:
        return max(pending.values(), default=0.0)
    rounds = range(min(federation.scenario.rounds, MAX_INSPECTED_ROUNDS))
    return sum(max(pending.pop(name, 0.0) for name in sampling.draw_twins(one)) for one in rounds)


def _predict_training_times(federation: Federation, layout: ParameterLayout) -> dict[str, float]:
    last = federation.last_round
    return {
        name: predict_training_time(federation, layout, name, last, len(shard.train))
        for name, shard in federation.shards.items()
    }

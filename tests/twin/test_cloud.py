"""Test the cloud: aggregation, deadlines, and runs that continue without it."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core import events
from p2pftl.core.errors import CheckpointError
from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.policies.cloud.clustered import ClusteredFL
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.policies.codecs import Dense
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import AllNeighbours, NoPartners
from p2pftl.simulation.event_queue import MessageInTransit
from p2pftl.simulation.local import LocalExecutor
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.incidents import Crash, CutLink, Outage
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Ring
from p2pftl.twin.checkpoint import CloudState
from p2pftl.twin.cloud import Cloud
from p2pftl.twin.cloud_interfaces import Coordinator, Upload
from p2pftl.twin.settings import CloudSettings
from tests.support.cases import slow
from tests.support.history import check_history
from tests.support.toys import Pull, Toy, conduct, simulate, toy

SIZE = 6
FLAT = ParameterLayout(("a", "b"), ((4,), (2,)), ("weight", "statistic"), (0, 1))
OURS: tuple[Coordinator, ...] = (
    FedAvg(),
    ClusteredFL(after=0),
    ClusteredFL(after=0, gamma=0.0),
)
# answers only a majority with the same layers: tests/policies/test_robust.py
ROBUST = "robust"
OTHERS = sorted(list_policies("cloud").keys() - {ROBUST})
THEIRS = [
    kind()
    for kind in (find_policy("cloud", name) for name in OTHERS)
    # An asynchronous one adds up changes: tests/policies/cloud/test_fedbuff.py
    if kind not in map(type, OURS) and not kind.is_asynchronous
]
every = pytest.mark.parametrize("policy", [*OURS, *THEIRS], ids=repr)
calm = settings(deadline=None, max_examples=15)
RANGES = (((0, 6),), ((0, 2), (4, 6)), ((3, 5),))


@st.composite
def uploads(draw: st.DrawFn) -> dict[str, Upload]:
    made = {}
    for name in draw(st.lists(st.sampled_from("abcde"), unique=True, min_size=1)):
        ranges = draw(st.sampled_from(RANGES))
        size = sum(stop - start for start, stop in ranges)
        part = np.array(
            draw(st.lists(st.floats(-1000, 1000, width=32), min_size=size, max_size=size)),
            np.float32,
        )
        made[name] = Upload(part, ranges, draw(st.integers(1, 10**6)))
    return made


def cloudy(every: int = 1, wait: float = 20.0, deadline: float = 10.0, **more: Any) -> Toy:
    return toy(
        cloud=CloudSettings(every, wait, deadline),
        **{"partners": NoPartners(), "topology": Ring(twins=4).build(1)} | more,
    )


def Uneven(name: str, seed: int, rate: float) -> Pull:  # noqa: N802 (a task)
    return Pull(name, seed, rate, samples=10 * int(name[-1]))


# ---------------------------------------------------------------------- the policy alone


@pytest.mark.quick_cases(1)
@every
@calm
@given(first=uploads(), then=uploads(), data=st.data())
def test_server_aggregation_is_order_independent_and_does_not_mutate_inputs(
    policy: Coordinator, first: dict[str, Upload], then: dict[str, Upload], data: st.DataObject
) -> None:
    memory = policy.create_memory(np.zeros(FLAT.size, np.float32).copy)
    for given_ in (first, then):
        before = (
            {name: upload.values.tobytes() for name, upload in given_.items()},
            CloudState(0, {}, memory).to_bytes(),
        )
        shuffled = dict(data.draw(st.permutations(list(given_.items()))))
        reply, again = (policy.aggregate(order, FLAT, memory) for order in (given_, shuffled))
        assert reply.models.keys() == given_.keys()
        for name, upload in given_.items():
            part = reply.models[name]
            assert (part.dtype, part.shape) == (np.float32, upload.values.shape)
            assert np.isfinite(part).all()
            assert part.tobytes() == again.models[name].tobytes()
        assert before == (
            {name: upload.values.tobytes() for name, upload in given_.items()},
            CloudState(0, {}, memory).to_bytes(),
        )
        assert (
            CloudState(0, {}, reply.memory).to_bytes() == CloudState(0, {}, again.memory).to_bytes()
        )
        memory = reply.memory


@pytest.mark.quick_cases(1)
@every
@calm
@given(first=uploads(), then=uploads())
def test_server_aggregation_gives_same_result_after_state_round_trip(
    policy: Coordinator, first: dict[str, Upload], then: dict[str, Upload]
) -> None:
    memory = policy.create_memory(np.zeros(FLAT.size, np.float32).copy)
    memory = policy.aggregate(first, FLAT, memory).memory
    saved = CloudState.from_bytes(CloudState(1, {}, memory).to_bytes()).memory
    reply, revived = (policy.aggregate(then, FLAT, known) for known in (memory, saved))
    assert reply.groups == revived.groups
    for name in then:
        assert reply.models[name].tobytes() == revived.models[name].tobytes()


@every
def test_server_aggregation_returns_identical_or_single_uploads_unchanged(
    policy: Coordinator,
) -> None:
    part = np.array([1.1, -2.2, 3.3, 0.0, 1e-9, 1e9], np.float32)
    same = {
        name: Upload(part, RANGES[0], samples) for name, samples in (("a", 3), ("b", 7), ("c", 1))
    }
    for chosen in (same, {"b": same["b"]}):
        offers = policy.aggregate(chosen, FLAT, policy.create_memory(part.copy)).models
        assert all((offer == part).all() for offer in offers.values())


@calm
@given(uploads())
def test_fedavg_computes_sample_weighted_mean_per_uploaded_tensor(
    given_: dict[str, Upload],
) -> None:
    values = np.full((len(given_), SIZE), np.nan)
    for row, upload in zip(values, given_.values(), strict=True):
        row[[element for start, stop in upload.ranges for element in range(start, stop)]] = (
            upload.values
        )
    samples = np.array([upload.samples for upload in given_.values()], float)
    there = ~np.isnan(values)
    total = (samples[:, None] * there).sum(axis=0)
    mean = np.divide(
        np.where(there, samples[:, None] * values, 0).sum(axis=0),
        total,
        where=total > 0,
        out=np.zeros(SIZE),
    )
    answers = FedAvg().aggregate(given_, FLAT, {}).models
    for name, upload in given_.items():
        expected = np.concatenate([mean[start:stop] for start, stop in upload.ranges])
        assert np.allclose(answers[name], expected, rtol=1e-6, atol=1e-6)


# ---------------------------------------------------------------------- in a run


def test_fedavg_run_matches_weighted_mean_of_locally_trained_models(
    tmp_path: Path,
) -> None:
    run = cloudy(rounds=3, rate=0.3, task=Uneven)
    tasks = {name: Uneven(name, 1, 0.3) for name in run.settings.everyone}
    samples = np.array([task.samples for task in tasks.values()], float)
    models = {name: task.initial_parameters() for name, task in tasks.items()}
    for round in range(3):
        trained = np.stack(
            [
                task.train_locally(models[name], round, None, None).vector
                for name, task in tasks.items()
            ]
        )  # type: ignore[arg-type]
        models = dict.fromkeys(
            tasks, (samples @ trained.astype(np.float64) / samples.sum()).astype(np.float32)
        )
    outcome = simulate(run, tmp_path)
    assert all((outcome.vectors[name] == models[name]).all() for name in tasks)
    assert [(event.twins, event.samples) for event in outcome.of(events.CloudMerged)] == [
        (run.settings.everyone, 100)
    ] * 3
    assert {tuple(event.weights.items()) for event in outcome.of(events.Merged)} == {
        ((CLOUD, 1.0),)
    }
    check_history(outcome, run)


def test_fedavg_with_single_twin_equals_local_training(tmp_path: Path) -> None:
    one = Ring(twins=1).build(1)
    with_cloud, alone = (
        simulate(toy(one, rate=0.3, cloud=cloud), tmp_path).vectors
        for cloud in (CloudSettings(1, 9.0, 3.0), None)
    )
    assert (with_cloud["ct-01"] == alone["ct-01"]).all()


def test_twins_upload_to_cloud_at_configured_interval(tmp_path: Path) -> None:
    outcome = simulate(cloudy(every=3, rounds=10), tmp_path)
    assert {event.round for event in outcome.of(events.MessageSent) if event.to == CLOUD} == {
        2,
        5,
        8,
    }
    assert len(outcome.of(events.CloudMerged)) == 3


def test_twins_gossip_in_rounds_between_cloud_aggregations(tmp_path: Path) -> None:
    outcome = simulate(cloudy(every=2, rounds=6, partners=AllNeighbours(), rate=0.1), tmp_path)
    weights = [
        sorted(event.weights) for event in outcome.of(events.Merged) if event.twin == "ct-01"
    ]
    assert weights == [["ct-02", "ct-04"], [CLOUD]] * 3


def test_cloud_aggregates_at_deadline_and_straggler_still_gets_global_model(
    tmp_path: Path,
) -> None:
    """Everybody but ct-04 comes in time; ct-04 gets what the others have merged."""
    run = cloudy(rounds=2, wait=100.0, deadline=3.0, speeds={"ct-04": 0.05})
    outcome = simulate(run, tmp_path)
    merges = [event.twins for event in outcome.of(events.CloudMerged)]
    assert merges == [("ct-01", "ct-02", "ct-03")] * 2
    assert not outcome.of(events.CloudMissed)
    assert len({vector.tobytes() for vector in outcome.vectors.values()}) == 1


def test_twin_returning_after_last_aggregation_gets_final_global_model(tmp_path: Path) -> None:
    run = cloudy(rounds=8, rate=0.3, wait=4.0, deadline=1.0, incidents=[Outage("ct-04", 2.0, 30.0)])
    outcome = simulate(run, tmp_path)
    assert outcome.of(events.CloudMerged)[-1].twins == ("ct-01", "ct-02", "ct-03")
    assert len({vector.tobytes() for vector in outcome.vectors.values()}) == 1


def test_twin_times_out_waiting_for_cloud_and_rejects_late_reply(tmp_path: Path) -> None:
    run = cloudy(rounds=2, wait=1.0, deadline=50.0, speeds={"ct-04": 0.1})
    outcome = simulate(run, tmp_path)
    late = [event for event in outcome.of(events.MessageRefused) if event.sender == CLOUD]
    assert {event.code for event in late} == {"E409"}
    missed = [
        (event.twin, event.round, round(event.t, 6))
        for event in outcome.of(events.CloudMissed)
        if event.twin == "ct-01"
    ]
    assert missed == [("ct-01", 0, 1.5), ("ct-01", 1, 3.0)]


def test_cloud_reply_and_peer_update_exactly_at_deadline_are_both_accepted(
    tmp_path: Path,
) -> None:
    """At 1.5 s b hears c and then the cloud, and both its waits end: c's message must not end them
    before the answer is received.
    """
    link, speeds = Link(latency=0.5, bandwidth=1e300), {"a": 2.0, "c": 0.5}
    cloud = CloudSettings(every=1, wait=1.0, deadline=0.25)
    run = toy(
        Ring(names=("a", "b", "c")).build(1),
        rounds=1,
        cloud=cloud,
        link=link,
        pace=Synchronous(1.0),
        speeds=speeds,
    )
    outcome = simulate(run, tmp_path)
    received = [
        (event.sender, event.t) for event in outcome.of(events.MessageReceived) if event.twin == "b"
    ]
    assert received == [("a", 0.75), ("c", 1.5), (CLOUD, 1.5)]
    (merged,) = [event for event in outcome.of(events.Merged) if event.twin == "b"]
    assert merged.weights == {CLOUD: 1.0}


def test_global_model_is_evaluated_in_same_rounds_as_twin_models(tmp_path: Path) -> None:
    run = cloudy(rounds=5, rate=0.3, evaluate=2)
    outcome = simulate(run, tmp_path)
    scores = {event.round: event.metrics["accuracy"] for event in outcome.of(events.Scored)}
    own = {event.round: event.figures.get("accuracy") for event in outcome.of(events.CloudMerged)}
    assert own == {0: None, 1: scores[1], 2: None, 3: scores[3], 4: scores[4]}


def test_final_global_model_is_evaluated_before_local_fine_tuning(tmp_path: Path) -> None:
    outcome = simulate(cloudy(rounds=5, rate=0.3, evaluate=5, fine_tune=2), tmp_path)
    scored = [event.round for event in outcome.of(events.CloudMerged) if event.figures]
    assert scored == [2]


def test_cloud_aggregation_includes_every_twin_despite_packet_loss(tmp_path: Path) -> None:
    outcome = simulate(cloudy(rounds=12, wait=60.0, deadline=30.0, link=Link(loss=0.2)), tmp_path)
    merges = outcome.of(events.CloudMerged)
    assert [event.twins for event in merges] == [("ct-01", "ct-02", "ct-03", "ct-04")] * 12
    assert not outcome.of(events.CloudMissed)


def test_twin_rejoins_aggregation_after_cloud_link_is_restored(
    tmp_path: Path,
) -> None:
    incidents = [CutLink(("ct-02", CLOUD), 2.0, 5.0)]
    outcome = simulate(cloudy(rounds=12, wait=2.0, deadline=1.0, incidents=incidents), tmp_path)
    merges = [event.twins for event in outcome.of(events.CloudMerged)]
    assert ("ct-01", "ct-03", "ct-04") in merges
    assert merges[-3:] == [("ct-01", "ct-02", "ct-03", "ct-04")] * 3
    assert len({vector.tobytes() for vector in outcome.vectors.values()}) == 1


@pytest.mark.parametrize(
    "pace", [Synchronous(5.0), slow(Asynchronous())], ids=["synchronous", "asynchronous"]
)
def test_twins_keep_training_during_cloud_outage_and_reconnect_afterwards(
    pace: Any, tmp_path: Path
) -> None:
    run = cloudy(
        rounds=20,
        partners=AllNeighbours(),
        pace=pace,
        wait=2.0,
        deadline=1.0,
        incidents=[Outage(CLOUD, 2.0, 6.0)],
    )
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    assert len(outcome.of(events.RoundDone)) == 4 * 20
    merged = [event.t for event in outcome.of(events.CloudMerged)]
    assert min(merged) < 2.0
    assert max(merged) > 6.0
    assert not [t for t in merged if 2.0 <= t < 6.0]
    assert outcome.of(events.CloudMissed)
    assert not outcome.degraded


def test_twin_skips_to_current_cloud_round_after_outage(tmp_path: Path) -> None:
    """ct-04 misses rounds, its first upload tells it which, and from then on it is averaged with
    its peers to the end.
    """
    run = cloudy(rounds=20, wait=4.0, deadline=1.0, incidents=[Outage("ct-04", 2.0, 6.0)])
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    done = {
        name: [event.round for event in outcome.of(events.RoundDone) if event.twin == name]
        for name in ("ct-01", "ct-04")
    }
    assert done["ct-01"] == list(range(20))
    skipped = sorted(set(range(20)) - set(done["ct-04"]))
    assert skipped == list(range(skipped[0], skipped[0] + len(skipped)))
    assert done["ct-04"] == sorted(set(done["ct-04"]))
    last = [event.twins for event in outcome.of(events.CloudMerged)][-3:]
    assert last == [("ct-01", "ct-02", "ct-03", "ct-04")] * 3
    assert len({vector.tobytes() for vector in outcome.vectors.values()}) == 1


def test_asynchronous_twin_skips_no_rounds_after_outage(tmp_path: Path) -> None:
    run = cloudy(
        rounds=8,
        partners=AllNeighbours(),
        pace=Asynchronous(),
        incidents=[Outage("ct-04", 2.0, 6.0)],
    )
    outcome = simulate(run, tmp_path)
    assert len(outcome.of(events.RoundDone)) == 4 * 8


def test_fast_twin_does_not_make_other_cloud_clients_skip_rounds(tmp_path: Path) -> None:
    """The rounds of a cloud's twins are told by their lower median."""
    run = cloudy(
        rounds=12,
        deadline=1.0,
        wait=4.0,
        incidents=[Outage(CLOUD, 2.0, 2.6)],
        speeds={"ct-04": 2.0},
    )
    outcome = simulate(run, tmp_path)
    for name in ("ct-01", "ct-02", "ct-03"):
        assert [
            event.round for event in outcome.of(events.RoundDone) if event.twin == name
        ] == list(range(12))


def test_permanent_cloud_outage_gives_same_models_and_time_as_pure_gossip(tmp_path: Path) -> None:
    """The twins learn at once that their uploads are lost, so nobody waits."""
    gone, never = (simulate(toy(rounds=6, rate=0.1, **more), tmp_path) for more in (
        {"cloud": CloudSettings(1, 20.0, 10.0), "incidents": [Outage(CLOUD, 0.0, None)]}, {}
    ))  # fmt: skip
    assert all((gone.vectors[name] == never.vectors[name]).all() for name in never.vectors)
    assert gone.events[-1].t == pytest.approx(never.events[-1].t, abs=0.01)
    assert len(gone.of(events.CloudMissed)) == 6 * 8


def test_crashed_cloud_restarts_and_resumes_aggregation(
    tmp_path: Path,
) -> None:
    run = cloudy(rounds=12, incidents=[Crash(CLOUD, 2.3, 1.0)], wait=2.0)
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    assert [(event.twin, event.scripted) for event in outcome.of(events.Crashed)] == [(CLOUD, True)]
    assert [(event.twin, event.incarnation) for event in outcome.of(events.Revived)] == [(CLOUD, 2)]
    rounds = [event.round for event in outcome.of(events.CloudMerged)]
    assert rounds == list(range(len(rounds)))
    assert outcome.of(events.CloudMerged)[-1].t > 3.3
    assert not outcome.degraded
    assert len(outcome.of(events.TwinDone)) == 4


def test_cloud_encodes_a_model_once_for_all_twins_that_get_it(tmp_path: Path) -> None:
    encoded = []

    class Counted(Dense):
        def encode(self, vector: Any) -> Any:
            encoded.append(vector)
            return super().encode(vector)

    outcome = simulate(cloudy(rounds=3, codec=Counted()), tmp_path)
    assert len(outcome.of(events.Merged)) == 3 * 4
    assert len(encoded) == 3 * (4 + 1)


def test_cloud_crash_scheduled_after_run_ends_is_ignored(tmp_path: Path) -> None:
    class Unkillable(LocalExecutor):
        def kill(self, name: str) -> None:
            raise AssertionError(name)

    outcome = conduct(cloudy(rounds=2, incidents=[Crash(CLOUD, 5000.0)]), Unkillable(), tmp_path)
    assert not outcome.of(events.Crashed)
    assert not outcome.of(events.IncidentBegan)
    assert outcome.events[-1].t < 100


# ---------------------------------------------------------------------- the participant alone


def upload(run: Toy, name: str = "ct-01") -> MessageInTransit:
    """The first upload of a twin."""
    twin = run.simulate(name)
    twin.start_peer(0.0)
    found = [parcel for _ in range(3) for parcel in twin.advance(1e9).envelopes]
    return next(parcel for parcel in found if parcel.receiver == CLOUD)


def cloud_of(run: Toy) -> Cloud:
    made = run(CLOUD)
    assert isinstance(made, Cloud)
    return made


def test_cloud_rejects_duplicate_and_corrupt_uploads() -> None:
    run = cloudy()
    cloud, parcel = run.simulate(CLOUD), upload(run)
    broken = MessageInTransit(
        parcel.sender, CLOUD, parcel.arrival_times, 99, b"damaged", parcel.payload
    )
    for sent in (parcel, parcel, broken):
        cloud.enqueue_message(sent)
    codes = [
        event.code
        for event in cloud.advance(1.0).events
        if isinstance(event, events.MessageRefused)
    ]
    assert sorted(codes) == ["E407", "E419"]
    assert isinstance(cloud.peer, Cloud)
    assert list(cloud.peer.uploads) == ["ct-01"]


def test_cloud_rejects_gossip_message_addressed_to_twin() -> None:
    run = toy(Ring(names=("a", "b")).build(1), rounds=1)
    twin = run.simulate("a")
    twin.start_peer(0.0)
    twin.advance(1e9)  # training has begun
    (parcel,) = twin.advance(1e9).envelopes
    settings = replace(run.settings, cloud=CloudSettings(1, 1.0, 1.0))
    cloud = replace(run, settings=settings).simulate(CLOUD)
    cloud.enqueue_message(replace(parcel, receiver=CLOUD, arrival_times=(0.5,)))
    (refusal,) = cloud.advance(1.0).events
    assert isinstance(refusal, events.MessageRefused)
    assert refusal.code == "E410"


def test_cloud_checkpoint_restores_round_restart_counters_and_strategy_state() -> None:
    run = cloudy()
    cloud, again = cloud_of(run), cloud_of(run)
    cloud.completed, cloud.mailbox.incarnations = 7, {"ct-02": 3}
    cloud.memory = {
        "models": [np.arange(3, dtype=np.float32)],
        "homes": {"ct-02": 1},
        "none": None,
        "deep": [[1, [2.5]]],
    }
    again.restore(cloud.snapshot(), 2)
    assert (again.completed, again.mailbox.incarnations, again.incarnation) == (7, {"ct-02": 3}, 2)
    assert again.snapshot() == cloud.snapshot()
    assert (again.memory["models"][0] == [0, 1, 2]).all()


@pytest.mark.parametrize(
    "damage",
    [
        lambda saved: b"",
        lambda saved: saved[:-1],
        lambda saved: b"x" + saved[1:],
        lambda saved: saved + b"x",
    ],
)
def test_corrupt_cloud_checkpoint_is_rejected(damage: Callable[[bytes], bytes]) -> None:
    run = cloudy()
    with pytest.raises(CheckpointError, match="E502"):
        cloud_of(run).restore(damage(bytes(cloud_of(run).snapshot())), 2)

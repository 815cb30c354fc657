"""Test gossip LDA on twins whose images are their own embeddings."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.calibration import STATISTICS, CalibrationFormat
from p2pftl.gossip_lda.exchange import EQUIVOCATION, RecordExchange
from p2pftl.gossip_lda.policy import Records
from p2pftl.gossip_lda.record_store import HEAD_BYTES, RecordStore, SignedRecord
from p2pftl.learning.interfaces import CurrentData
from p2pftl.policies.pace import Synchronous
from p2pftl.topology.incidents import Absences, Crash, CutLink, Join, Outage, Partition
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete, ErdosRenyi, Exponential, Line, Ring, Star
from p2pftl.twin import io
from p2pftl.twin.security.keys import KeyRing, KeyStore
from p2pftl.twin.twin import Twin
from tests.support.cases import keep_fast, slow
from tests.support.policies.lda_sites import (
    CLASSES,
    POLICY,
    WIDTH,
    Sites,
    draw_site,
    fit_pooled,
    get_head,
    get_last,
    make_sites,
)
from tests.support.simulation.restarts import simulate_with_restarts
from tests.support.toys import Outcome, Toy, simulate


def assert_pooled(outcome: Outcome, cohorts: list[Cohort], but: str = "") -> None:
    """All twins have one head, bit for bit: that of the pooled images, but for its temperature."""
    vectors = {name: vector for name, vector in outcome.vectors.items() if name != but}
    assert len({vector.tobytes() for vector in vectors.values()}) == 1
    name, vector = vectors.popitem()
    head = get_last(outcome)[name].temperature * get_head(vector)
    np.testing.assert_allclose(head, fit_pooled(cohorts), atol=2e-3)  # half precision


def draw_all(run: Toy, but: str = "") -> list[Cohort]:
    return [draw_site(name) for name in run.names if name != but]


@pytest.fixture
def deliveries(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The origin of every record of statistics that a twin signs or receives."""
    origins = []
    add = RecordStore.add

    def count_and_add(store: RecordStore, record: SignedRecord) -> bool:
        if record.key[1] == STATISTICS and len(record.body):
            origins.append(record.key[0])
        return add(store, record)

    monkeypatch.setattr(RecordStore, "add", count_and_add)
    return origins


GRAPHS = {
    "ring": Ring(twins=8),
    "line": Line(twins=12),
    "star": Star(twins=6),
    "complete": Complete(twins=5),
    "exponential": Exponential(twins=8),
    "random": ErdosRenyi(twins=10, p=0.3),
    "beyond a partial inventory": Exponential(twins=40),
}


@pytest.mark.parametrize("graph", keep_fast(GRAPHS, "ring"))
def test_gossip_lda_matches_centralised_lda_after_one_round(graph: str, tmp_path: Path) -> None:
    run = make_sites(GRAPHS[graph], rounds=1)
    assert_pooled(simulate(run, tmp_path), draw_all(run))


@pytest.mark.parametrize("graph", ["ring", "complete", "exponential"])
@pytest.mark.slow
def test_gossip_lda_delivers_statistics_once_per_pair_of_twins(
    graph: str, deliveries: list[str], tmp_path: Path
) -> None:
    run = make_sites(GRAPHS[graph], rounds=4)
    cost = Records().predict_cost(run.simulated_network.topology.union_graph(), 4, 1000)
    twins = len(run.names)
    simulate(run, tmp_path)
    assert len(deliveries) - twins == cost.full_messages == twins * (twins - 1)


@pytest.mark.parametrize(("twins", "is_named"), [(256, False), (1000, True)])
def test_predicted_cost_names_the_tree_sum_for_very_many_twins(twins: int, is_named: bool) -> None:
    cost = Records().predict_cost(Ring(twins=twins).build(1).union_graph(), 1, 1000)
    assert any("gossip_exact with knowledge: lda" in note for note in cost.notes) == is_named


def test_gossip_lda_twin_shares_no_parameters_and_keeps_no_statistics_in_its_vector() -> None:
    task: Any = make_sites()("ct-01").task
    assert task.workload(0, CurrentData()).shared == ()
    assert task.layout.size < task.record_format.size


def make_storm(seed: int, **settings: Any) -> Sites:
    outages = Absences(share=0.3, length=4.0, until=30.0).draw_outages(
        Ring(twins=8).build(1).names, seed
    )
    incidents = (
        *outages,
        Join("ct-04", 7.0),
        Crash("ct-03", 9.0 + seed % 5, 2.0),
        Partition((("ct-06", "ct-07"),), 0.0, 12.0),
    )
    link = Link(latency=0.05, bandwidth=1e5, jitter=0.3, loss=0.3, duplication=0.3, timeout=0)
    settings = {"rounds": 40, "round_seconds": 2.5, "pace": Synchronous(2.0)} | settings
    return make_sites(incidents=incidents, link=link, seed=seed, **settings)


@pytest.mark.parametrize("seed", keep_fast(range(1, 22), 1))
@pytest.mark.slow
@pytest.mark.slow_cases(7)
def test_gossip_lda_matches_centralised_lda_despite_network_faults(
    seed: int, tmp_path: Path
) -> None:
    run = make_storm(seed)
    outcome = simulate(run, tmp_path, shuffle=seed)
    assert any(event.lost for event in outcome.of(events.MessageSent))
    assert_pooled(outcome, draw_all(run))


@pytest.mark.slow
def test_gossip_lda_run_with_restarts_matches_uninterrupted_run(tmp_path: Path) -> None:
    run = make_storm(2, rounds=6)
    assert (
        simulate_with_restarts(run, tmp_path / "a", 150).digest
        == simulate(run, tmp_path / "b").digest
    )


@pytest.mark.slow
def test_gossip_lda_late_joiner_gets_statistics_from_finished_peers(
    tmp_path: Path,
) -> None:
    run = make_sites(incidents=[Join("ct-01", 500.0)], rounds=2)
    last = get_last(simulate(run, tmp_path))
    assert (last["ct-01"].used, last["ct-01"].missing) == (8, ())
    assert (last["ct-02"].used, last["ct-02"].missing) == (7, ("ct-01",))


@pytest.mark.slow
def test_gossip_lda_keeps_statistics_of_offline_twin(tmp_path: Path) -> None:
    run = make_sites(incidents=[Outage("ct-01", 3.0, 1000.0)], rounds=6, round_seconds=2.0)
    assert_pooled(simulate(run, tmp_path), draw_all(run))


@pytest.mark.slow
def test_gossip_lda_replaces_old_statistics_with_newer_version(
    deliveries: list[str], tmp_path: Path
) -> None:
    studies = {"ct-02": lambda round: draw_site("ct-02", 20 if round < 2 else 45)}
    run = make_sites(studies=studies, rounds=8)
    outcome = simulate(run, tmp_path)
    assert_pooled(outcome, [*draw_all(run, but="ct-02"), draw_site("ct-02", 45)])
    assert len(deliveries) == 8 * 8 + 8


@pytest.mark.slow
def test_gossip_lda_update_in_last_round_reaches_farthest_twin(tmp_path: Path) -> None:
    studies = {"ct-01": lambda round: draw_site("ct-01", 20 + round)}
    run = make_sites(Line(twins=6), studies=studies, rounds=3)
    assert_pooled(simulate(run, tmp_path), [*draw_all(run, but="ct-01"), draw_site("ct-01", 22)])


@pytest.mark.slow
def test_gossip_lda_converges_in_one_round_despite_absent_member(tmp_path: Path) -> None:
    run = make_sites(incidents=[Join("ct-01", 500.0)], rounds=1)
    assert_pooled(simulate(run, tmp_path), draw_all(run, but="ct-01"), but="ct-01")


def test_record_that_arrives_just_before_the_end_is_calibrated_by_all(tmp_path: Path) -> None:
    link = Link(latency=0.3, timeout=0)
    late = Join("ct-01", 4.5)  # the deadline is at 5 s
    run = make_sites(Ring(twins=4), incidents=[late], link=link, rounds=1, seconds_per_sample=0.0)
    outcome = simulate(run, tmp_path)
    assert_pooled(outcome, draw_all(run))


@pytest.mark.slow
def test_gossip_lda_small_site_shares_nothing_but_receives_global_head(
    deliveries: list[str], tmp_path: Path
) -> None:
    studies = {"ct-02": lambda _: draw_site("ct-02", 9)}
    run = make_sites(studies=studies, policy=replace(POLICY, min_patients=10))
    outcome = simulate(run, tmp_path)
    published = [  # without the classes of one or two patients, who have two images each
        one.select(np.flatnonzero(np.bincount(one.labels)[one.labels] > 4).tolist())
        for one in draw_all(run, but="ct-02")
    ]
    assert_pooled(outcome, published)
    assert {event.silent for event in get_last(outcome).values()} == {("ct-02",)}
    assert len(deliveries) == 7 * 8


@pytest.mark.slow
def test_lda_temperature_calibration_lowers_log_loss_on_unseen_patients(tmp_path: Path) -> None:
    studies = {f"ct-0{k}": partial(lambda k, _: draw_site(f"s{k}", 6), k) for k in range(1, 9)}
    outcome = simulate(make_sites(studies=studies), tmp_path)
    new, temperature = draw_site("new", 2000), get_last(outcome)["ct-01"].temperature
    logits = np.column_stack((new.pixels, np.ones(len(new)))) @ get_head(outcome.vectors["ct-01"]).T

    def measure_loss(factor: float) -> float:
        losses = np.logaddexp.reduce(factor * logits, 1) - factor * logits[range(4000), new.labels]
        return float(np.mean([losses[new.labels == k].mean() for k in range(CLASSES)]))

    assert measure_loss(1) < 0.8 * measure_loss(temperature)
    assert measure_loss(1) < min(measure_loss(factor) for factor in (0.25, 0.5, 2, 4)) + 0.02


# ---------------------------------------------------------------------- attackers


def scale_part(part: slice, factor: float, record: Vector) -> Vector:
    forged = record.copy()
    forged[part] *= factor
    return forged


SUMS, PRODUCTS, COUNTS = (
    slice(CLASSES * WIDTH),
    slice(CLASSES * WIDTH, -CLASSES),
    slice(-CLASSES, None),
)
FORGERIES = {
    "not finite": partial(scale_part, SUMS, np.nan),
    "negative": partial(scale_part, slice(None), -1),
    "far means": partial(scale_part, SUMS, 10),
    "large trace": partial(scale_part, PRODUCTS, 1.2),
    "small trace": partial(scale_part, COUNTS, 2),
    "more than declared": partial(scale_part, slice(None), 100),
}


@pytest.mark.parametrize("forgery", keep_fast(FORGERIES, "not finite"))
def test_gossip_lda_excludes_implausible_statistics_at_all_twins(
    forgery: str, tmp_path: Path
) -> None:
    run = make_sites(Ring(twins=5), forge={"ct-02": FORGERIES[forgery]}, max_samples={"ct-02": 100})
    outcome = simulate(run, tmp_path)
    assert_pooled(outcome, draw_all(run, but="ct-02"))
    assert all(event.excluded.keys() == {"ct-02"} for event in get_last(outcome).values())


@pytest.mark.slow
@pytest.mark.parametrize("attackers", [(), slow(("ct-02",)), slow(("ct-02", "ct-06"))])
@pytest.mark.parametrize("suspects", ["name", slow("drop")])
def test_gossip_lda_flags_or_drops_twins_with_flipped_labels(
    suspects: Any, attackers: tuple[str, ...], tmp_path: Path
) -> None:
    names = Ring(twins=7).build(1).names
    cohorts = {
        n: draw_site(n, 160 if n in attackers else 80, flipped=n in attackers) for n in names
    }
    studies = {name: partial(lambda name, _: cohorts[name], name) for name in names}
    exchange = Records(suspects, head="shared")
    outcome = simulate(make_sites(Ring(twins=7), exchange=exchange, studies=studies), tmp_path)
    assert {event.suspects for event in get_last(outcome).values()} == {attackers}
    if suspects == "drop":
        for name in attackers:  # it keeps its own record
            assert (outcome.vectors.pop(name) != outcome.vectors["ct-01"]).any()
            del cohorts[name]
    assert_pooled(outcome, [*cohorts.values()])


@dataclass(frozen=True)
class Equivocating(Records):
    """ct-01 gives its two neighbours different records of one version."""

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> RecordExchange:
        exchange, send = super().build(twin, round_trip), twin.send_message

        def send_other(t: float, receiver: str, kind: str, payload: Any) -> int:
            own = exchange.store.records.get(("ct-01", 0))
            if receiver == "ct-02" and own and payload is own.packed:
                sizes, digest = ([len(own.body)], []), twin.task.layout.digest
                other = RecordStore(twin.keys, twin.settings.everyone, sizes, digest)
                other.sign_and_store(0, own.body[::-1], own.stamp.version)
                payload = other.records["ct-01", 0].packed
            return send(t, receiver, kind, payload)

        if twin.name == "ct-01":
            twin.send_message = send_other  # type: ignore[assignment, method-assign]
        return exchange


@pytest.mark.slow
def test_gossip_lda_excludes_twin_that_signs_conflicting_statistics(tmp_path: Path) -> None:
    run = make_sites(exchange=Equivocating(head="shared"))
    outcome = simulate(run, tmp_path)
    assert_pooled(outcome, draw_all(run, but="ct-01"))
    assert all(event.excluded == {"ct-01": EQUIVOCATION} for event in get_last(outcome).values())


@dataclass(frozen=True)
class Truncating(Records):
    """ct-01 signs a factor whose last entry is missing."""

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> RecordExchange:
        exchange = super().build(twin, round_trip)
        publish = exchange.replica.publish

        def publish_truncated(now: float, part: int, values: Any) -> None:
            publish(now, part, values[:-2] if part == STATISTICS else values)

        if twin.name == "ct-01":
            exchange.replica.publish = publish_truncated
        return exchange


def test_malformed_factor_is_excluded_by_all_twins_without_waiting(tmp_path: Path) -> None:
    run = make_sites(Ring(twins=4), exchange=Truncating(head="shared"))
    outcome = simulate(run, tmp_path)
    assert_pooled(outcome, draw_all(run, but="ct-01"))
    for event in get_last(outcome).values():
        assert (event.excluded.keys(), event.missing, event.used) == ({"ct-01"}, (), 3)


@dataclass(frozen=True)
class Hoarding(Records):
    """ct-01 offers the records of others first, and never sends them."""

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> RecordExchange:
        exchange, send = super().build(twin, round_trip), twin.send_message

        def send_own(t: float, receiver: str, kind: str, payload: Any) -> int:
            is_other = (
                kind == "record" and exchange.store.parse_bundle(payload)[0].key[0] != "ct-01"
            )
            return 0 if is_other else send(t, receiver, kind, payload)

        if twin.name == "ct-01":
            twin.send_message = send_own  # type: ignore[assignment, method-assign]
        return exchange


@pytest.mark.slow
def test_gossip_lda_converges_when_one_peer_refuses_to_forward(tmp_path: Path) -> None:
    run = make_sites(exchange=Hoarding(head="shared"), rounds=12)
    assert_pooled(simulate(run, tmp_path), draw_all(run))


# ---------------------------------------------------------------------- the store

NAMES = ("a", "b", "c")


def make_stores() -> tuple[KeyStore, list[RecordStore]]:
    keys = KeyStore.generate(NAMES)
    return keys, [RecordStore(keys.get_keys(name), NAMES, ([16],), "model") for name in NAMES]


def test_corrupt_or_truncated_signed_statistics_are_rejected() -> None:
    _, (a, b, _) = make_stores()
    a.sign_and_store(0, np.ones(4, np.float32), 1)
    packed = a.records["a", 0].packed
    flips = [packed ^ (np.arange(len(packed)) == k).astype(np.uint8) for k in range(len(packed))]
    twice = np.concatenate([packed[:HEAD_BYTES]] * 2)  # no conflict
    for damaged in (*flips, *(packed[:k] for k in range(len(packed))), twice):
        with pytest.raises(MessageError):
            b.parse_bundle(damaged)
    assert b.add(b.parse_and_verify(packed))


def test_bundle_yields_its_records_unless_one_is_altered() -> None:
    _, (a, b, c) = make_stores()
    a.sign_and_store(0, np.zeros(0, np.float32), 1)
    b.sign_and_store(0, np.ones(4, np.float32), 1)
    bundle = np.concatenate([a.records["a", 0].packed, b.records["b", 0].packed])
    assert [record.values.tolist() for record in c.parse_bundle(bundle)] == [[], [1] * 4]
    bundle[-1] ^= 1
    with pytest.raises(MessageError):
        c.parse_bundle(bundle)


def test_record_verified_in_one_run_is_rejected_in_another() -> None:
    keys, (a, _, _) = make_stores()
    a.sign_and_store(0, np.ones(4, np.float32), 1)
    later = KeyStore(KeyRing(keys.ring.public), keys.private).get_keys("b")
    with pytest.raises(MessageError, match=codes.INVALID_SIGNATURE):
        RecordStore(later, NAMES, ([16],), "model").parse_bundle(a.records["a", 0].packed)


def test_twins_of_one_process_share_the_memory_of_a_record() -> None:
    _, (origin, *receivers) = make_stores()
    origin.sign_and_store(0, np.ones(4, np.float32), 1)
    packed = origin.records["a", 0].packed
    first, second = (store.parse_and_verify(packed.copy()) for store in receivers)
    assert np.shares_memory(first.values, second.values)


def test_statistics_signed_for_different_model_are_rejected() -> None:
    keys, (a, _, _) = make_stores()
    a.sign_and_store(0, np.ones(4, np.float32), 1)
    with pytest.raises(MessageError, match=codes.INVALID_SIGNATURE):
        RecordStore(keys.get_keys("b"), NAMES, ([16],), "other").parse_and_verify(
            a.records["a", 0].packed
        )


def test_selected_records_follow_new_versions_conflicts_and_checkpoints() -> None:
    keys, (a, b, _) = make_stores()
    other_a = RecordStore(keys.get_keys("a"), NAMES, ([16],), "model")
    calibration = CalibrationFormat((0,), (1,))

    def receive(origin: RecordStore, value: float, version: int) -> tuple[list[float], bytes]:
        origin.sign_and_store(0, np.full(4, value, np.float32), version)
        b.add(b.parse_and_verify(origin.records["a", 0].packed))
        return read()

    def read() -> tuple[list[float], bytes]:
        values = [record.values[0] for record in b.select_by_type(0).values()]
        return values, calibration.compute_basis(b, is_final=False).tobytes()

    first = receive(a, 1.0, 1)
    checkpoint = dict(b.records)
    states = [first, receive(a, 2.0, 2), receive(other_a, 3.0, 2)]
    assert [values for values, _ in states] == [[1.0], [2.0], []]
    assert len({basis for _, basis in states}) == 3
    b.restore(checkpoint)
    assert read() == first


def test_replayed_old_statistics_are_ignored_without_blaming_sender() -> None:
    _, (a, b, _) = make_stores()
    versions = []
    for value in (1, 2):
        a.sign_and_store(0, np.full(4, value, np.float32), 1)
        versions.append(a.records["a", 0].packed)
    assert [b.add(b.parse_and_verify(packed)) for packed in reversed(versions)] == [True, False]
    assert b.select_by_type(0)["a"].values.tolist() == [2] * 4
    with pytest.raises(MessageError):
        b.parse_and_verify(np.concatenate([packed[:HEAD_BYTES] for packed in versions]))


@pytest.mark.parametrize("has_successor", [False, True])
def test_gossip_lda_drops_statistics_of_removed_member(has_successor: bool) -> None:
    run = make_sites(Complete(twins=3), rounds=5)
    twins = {name: run(name) for name in run.names}

    def run_round(first: io.Input, now: float) -> None:
        """Carry out all outputs at once, up to the start of the next round."""
        inputs: list[tuple[str, io.Input]] = [(name, first) for name in twins]
        while inputs:
            name, event = inputs.pop(0)
            for output in twins[name].handle(now, event):
                if isinstance(output, io.StartTraining):
                    inputs.append(
                        (name, io.TrainingEnded(twins[name].work.describe_training().run()))
                    )
                elif isinstance(output, io.Send):
                    inputs.append((name, io.Receipt(output.number, now)))
                    inputs.append((output.header.receiver, io.Received(name, output.message, now)))

    run_round(io.RoundDue(), 0.0)
    del twins["ct-03"]
    successor = run.keys.generate(["ct-03"]).ring.public if has_successor else {}
    public = {name: run.keys.ring.public[name] for name in twins} | dict(successor)
    before = get_head(twins["ct-01"].vector)
    for twin in twins.values():
        twin.keys.ring = KeyRing(public, run.keys.ring.run_nonce)
    if has_successor:  # it has not started yet
        twins["ct-03"] = type("Absent", (), {"handle": lambda *_: []})()
    run_round(io.RoundDue(), 1.0)
    run_round(io.Deadline(1), 6.0)
    head, pooled = get_head(twins["ct-01"].vector), fit_pooled(draw_all(run, but="ct-03"))
    np.testing.assert_allclose(head / np.abs(head).max(), pooled / np.abs(pooled).max(), atol=1e-3)
    assert not np.allclose(head / np.abs(head).max(), before / np.abs(before).max(), atol=1e-2)


def test_cycle_after_an_extended_deadline_waits_for_records_again(tmp_path: Path) -> None:
    keys: dict[str, Any] = {"rounds": 2, "cycle": 1, "pace": Synchronous(20.0)}
    cut = CutLink(("ct-02", "ct-03"), 0.0, 30.0)
    run = make_sites(
        Line(twins=3), link=Link(timeout=0), incidents=[cut], round_seconds=40.0, **keys
    )
    merges = simulate(run, tmp_path).of(events.RecordsMerged)
    assert [merge.used for merge in merges if merge.twin == "ct-02"] == [2, 3]

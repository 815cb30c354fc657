"""Test how a scanner's state affects learning: quarantine, withdrawn images, shared status."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest

from p2pftl.core import events as facts
from p2pftl.core.errors import CheckpointError
from p2pftl.core.params import Vector
from p2pftl.core.utils.state_codec import join_byte_chunks, pack_state, unpack_state
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Cohort, Shard
from p2pftl.learning.interfaces import CurrentData, RoundWorkload
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.mixing import Metropolis, Similarity
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.scanner.simulator.faults import ScheduledFault
from p2pftl.scanner.synthetic.study_stream import LEARNING_PARTS, StudyArchive, StudyArrivalSettings
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.topology.incidents import Crash
from p2pftl.topology.topologies import Complete
from p2pftl.twin.checkpoint import LinkState
from p2pftl.twin.interfaces import DeviceStatus, EdgeEnd
from p2pftl.twin.scanner_link import SimulatedScannerLink
from p2pftl.twin.settings import CloudSettings
from p2pftl.twin.transport.wire_format import MESSAGE_PREFIX, WIRE_TYPES
from tests.support.cases import cross, slow
from tests.support.history import check_history
from tests.support.toys import Grey, Outcome, Pull, Ward, seal_messages, simulate, toy
from tests.support.twin.scanner_runs import BROKEN, FOUR, UPGRADED, make_scanner_run, ward

PACES = pytest.mark.parametrize(
    "pace", [Synchronous(5.0), Asynchronous()], ids=["synchronous", "asynchronous"]
)


@pytest.fixture(scope="module")
def outcome(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    return simulate(make_scanner_run(), tmp_path_factory.mktemp("scanners"))


def select_events(outcome: Outcome, kind: type, twin: str = "ct-02") -> list[Any]:
    return [event for event in outcome.of(kind) if event.twin == twin]


def rounds_of(events: Iterable[Any]) -> set[int]:
    return {event.round for event in events}


# ---------------------------------------------------------------------- a device that fails


@pytest.mark.slow
def test_failing_scanner_emits_state_changes_from_quarantine_to_recovery(outcome: Outcome) -> None:
    told = [
        (event.lifecycle, event.quality, event.status)
        for event in select_events(outcome, facts.DeviceChanged)
    ]
    assert told == [
        ("active", 1.0, "pass"),
        ("quarantined", 0.0, "fail"),
        ("maintenance", 0.0, "fail"),
        ("verifying", 0.0, "pass"),
        ("active", 0.5, "pass"),
        ("active", 1.0, "pass"),
    ]
    assert "allowed 5" in select_events(outcome, facts.DeviceChanged)[1].reason
    assert all(
        len(select_events(outcome, facts.DeviceChanged, twin)) == 1
        for twin in ("ct-01", "ct-03", "ct-04")
    )


class Counting(Pull):
    """Gives the share of the eight training images that it has as its score."""

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        return {"accuracy": len(data.cohorts.get("train", ())) / 8}


def test_twin_evaluation_sees_newly_arrived_studies(tmp_path: Path) -> None:
    outcome = simulate(make_scanner_run(3, task=Counting), tmp_path)
    *_, last = (event for event in select_events(outcome, facts.Scored) if event.split == "test")
    assert last.metrics["accuracy"] == select_events(outcome, facts.StudiesArrived)[-1].held / 8


@pytest.mark.slow
def test_device_log_entries_are_emitted_once_in_order_without_gaps(outcome: Outcome) -> None:
    for twin in FOUR.names:
        entries = [
            entry
            for event in select_events(outcome, facts.DeviceLogged, twin)
            for entry in event.entries
        ]
        assert [entry["n"] for entry in entries] == list(range(len(entries)))
        assert all(after["previous"] == before["hash"] for before, after in pairwise(entries))
        assert entries[0]["t"] == -25.0
        assert all(
            entry["t"] <= event.t
            for event in select_events(outcome, facts.DeviceLogged, twin)
            for entry in event.entries
        )
    lone = ward(troubles=BROKEN)("ct-02")
    lone.device.advance(outcome.events[-1].t)
    told = [
        entry["hash"]
        for event in select_events(outcome, facts.DeviceLogged)
        for entry in event.entries
    ]
    assert told == [entry.hash for entry in lone.device.log.entries][: len(told)]


def test_quarantine_withdraws_affected_studies_and_emits_start_and_end_events(
    outcome: Outcome,
) -> None:
    opened, closed = select_events(outcome, facts.StudiesWithdrawn)
    assert (opened.until, closed.images, closed.since) == (None, 0, opened.since)
    assert opened.since == 1.0, "back to the last phantom that passed"
    assert (
        opened.images
        == sum(
            event.images
            for event in select_events(outcome, facts.StudiesArrived)
            if 1.0 < event.t <= opened.t
        )
        > 0
    )
    assert opened.t < closed.until <= closed.t
    arrived = [event.t for event in select_events(outcome, facts.StudiesArrived)]
    assert not [t for t in arrived if opened.t < t < closed.until], (
        "a scanner that stands still scans nobody"
    )
    assert max(arrived) > closed.t
    assert outcome.of(facts.StudiesWithdrawn) == [opened, closed]


def test_quarantined_studies_stay_excluded_from_training_after_recovery() -> None:
    device_link, never = (
        ward(troubles=BROKEN)("ct-02"),
        ward(troubles=BROKEN, quarantine=False)("ct-02"),
    )
    for one in (device_link, never):
        one.advance(0.0)
        assert one.current_data() is one.current_data()
    for t in (1.9, 2.5, 9.0):
        for one in (device_link, never):
            one.advance(t)
            one.current_data()
    used = [
        study.acquired_at
        for part in device_link.archive._selected_studies.values()
        for _, study in part
    ]
    assert used
    assert not [at for at in used if 1.0 <= at < 6.0]
    assert never.archive.quarantined_images == 0
    assert not [event for event in never.advance(30.0) if isinstance(event, facts.StudiesWithdrawn)]


@pytest.mark.slow
def test_update_of_quarantined_twin_is_neither_merged_nor_waited_for(
    outcome: Outcome, tmp_path: Path
) -> None:
    withheld = rounds_of(select_events(outcome, facts.UpdateWithheld))
    assert len(withheld) >= 5
    for event in outcome.of(facts.Merged):
        if event.twin == "ct-02" and event.round in withheld:
            assert event.weights == {}
        elif event.round in withheld:
            assert "ct-02" not in event.weights
        assert event.missing == ()
    sent = {event.round: event.bytes for event in select_events(outcome, facts.MessageSent)}
    empty = withheld | {max(withheld) + 1}  # it first takes its peers' model
    assert all((sent[round] < min(sent[0], sent[1])) == (round in empty) for round in sent)
    healthy = simulate(make_scanner_run(device_link=ward(arrivals=None)), tmp_path)
    same_work = simulate(
        make_scanner_run(device_link=ward(arrivals=None, troubles=BROKEN)), tmp_path
    )
    assert same_work.events[-1].t == pytest.approx(healthy.events[-1].t, abs=0.1)
    assert {event.reason.split(":")[0] for event in outcome.of(facts.UpdateWithheld)} == {
        "quarantined",
        "maintenance",
        "verifying",
    }


@pytest.mark.slow
def test_quarantined_twin_keeps_training_its_local_model(tmp_path: Path) -> None:
    outcome = simulate(
        make_scanner_run(14, device_link=ward(arrivals=None, troubles=BROKEN)), tmp_path
    )
    losses = {event.round: event.loss for event in select_events(outcome, facts.TrainingFinished)}
    rest = sorted(rounds_of(select_events(outcome, facts.UpdateWithheld)))
    assert all(losses[late] < losses[early] for early, late in pairwise(rest)), (
        "nearer to its own goal every round"
    )


@pytest.mark.slow
@PACES
def test_quarantined_twin_uploads_no_model_to_cloud(pace: Any, tmp_path: Path) -> None:
    run = make_scanner_run(cloud=CloudSettings(every=1, wait=1.0, deadline=0.5), pace=pace)
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    withheld = rounds_of(select_events(outcome, facts.UpdateWithheld))
    sent = select_events(outcome, facts.MessageSent)
    sizes = {event.round: event.bytes for event in sent if event.to == "cloud"}
    assert withheld
    assert {round for round in range(20) if sizes[round] < sizes[0]} == {
        *withheld,
        max(withheld) + 1,
    }
    assert all(
        event.weights == {}
        for event in select_events(outcome, facts.Merged)
        if event.round in withheld
    )
    assert not withheld & rounds_of(select_events(outcome, facts.CloudMissed))


@cross(
    mixing={
        "metropolis": Metropolis(),
        "similarity": Similarity(),
        "no quality": Similarity(by_quality=False),
    },
    pace={"synchronous": Synchronous(5.0), "asynchronous": Asynchronous()},
)
@pytest.mark.slow
def test_run_with_quarantine_is_valid_and_deterministic_across_gossip_settings(
    mixing: Any, pace: Any, tmp_path: Path
) -> None:
    run = make_scanner_run(14, mixing=mixing, pace=pace)
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    assert not outcome.degraded
    withheld = rounds_of(select_events(outcome, facts.UpdateWithheld))
    assert not [
        event
        for event in select_events(outcome, facts.Merged)
        if event.round in withheld and event.weights
    ]
    assert simulate(run, tmp_path, shuffle=5).digest == outcome.digest


@pytest.mark.slow
def test_without_quarantine_only_similarity_mixing_excludes_faulty_scanner(
    tmp_path: Path,
) -> None:
    for mixing, merged in ((Similarity(), False), (Metropolis(), True)):
        outcome = simulate(
            make_scanner_run(
                12,
                device_link=ward(troubles=BROKEN, quarantine=False),
                mixing=mixing,
            ),
            tmp_path,
        )
        assert not outcome.of(facts.UpdateWithheld)
        assert not outcome.of(facts.StudiesWithdrawn)
        assert 0.0 in {event.quality for event in select_events(outcome, facts.DeviceChanged)}
        empty = [event for event in select_events(outcome, facts.Merged) if not event.weights]
        assert bool(empty) != merged
        assert all(event.missing == () for event in outcome.of(facts.Merged)), (
            "weight 0 is not missing"
        )


# ---------------------------------------------------------------------- weights


SCANNERS = {
    "ct-01": AcquisitionSettings(),
    "ct-02": AcquisitionSettings(slice_mm=5.0),
    "ct-03": AcquisitionSettings(kvp=100.0),
    "ct-04": AcquisitionSettings(),
}
LATE = {"ct-03": (ScheduledFault("missed_qa", 26, 31.5),)}


def weights_of(outcome: Outcome, round: int) -> dict[tuple[str, str], float]:
    return {
        (event.twin, peer): w
        for event in outcome.of(facts.Merged)
        if event.round == round
        for peer, w in event.weights.items()
    }


@pytest.mark.slow
def test_quality_weighted_mixing_is_symmetric_and_preserves_model_mean(
    tmp_path: Path,
) -> None:
    """One phantom is missing for days: stale, q = 0.5.

    All models together keep their mean, to the last bit of float32.
    """
    speeds = {"ct-01": 0.7, "ct-04": 1.6}
    run = toy(
        FOUR,
        rounds=20,
        mixing=Similarity(),
        device_link=Ward(troubles=LATE, scanners=SCANNERS),
        speeds=speeds,
        pace=Synchronous(1.0),
    )
    outcome = simulate(run, tmp_path)
    check_history(outcome, run)
    assert {event.quality for event in select_events(outcome, facts.DeviceChanged, "ct-03")} == {
        1.0,
        0.5,
    }
    levels = set()
    for round in range(20):
        weights = weights_of(outcome, round)
        assert len(weights) == 8
        assert all(weights[a, b] == weights[b, a] for a, b in weights), "to the bit"
        assert weights["ct-01", "ct-02"] < 0.32, "another slice thickness"
        levels.add(round_to(weights["ct-03", "ct-04"]))
    assert len(levels) >= 2
    assert max(levels) > 1.8 * min(levels), "half the quality, half the weight"
    starts = np.stack([run(name).vector for name in FOUR.names])  # type: ignore[attr-defined]
    ends = np.stack(list(outcome.vectors.values()))
    assert np.abs(ends.mean(axis=0) - starts.mean(axis=0)).max() < 1e-6
    assert (
        np.square(ends - ends.mean(axis=0)).sum()
        < 1e-3 * np.square(starts - starts.mean(axis=0)).sum()
    )


def round_to(weight: float) -> float:
    return round(weight, 2)


@pytest.mark.slow
def test_push_sum_conserves_mass_while_twin_is_quarantined(tmp_path: Path) -> None:
    """What came meanwhile waits and is merged when the twin is back."""
    run = toy(
        Complete(twins=4).build(1),
        rounds=25,
        aggregator=PushSum(),
        device_link=Ward(troubles=BROKEN),
    )
    swarm = LocalExecutor()
    events = list(
        Scheduler(
            run.simulated_network,
            swarm,
            swarm.start_participants(run, [run.names], CheckpointStore(tmp_path)),
        )
    )
    twins: Sequence[Any] = [swarm.worker.members[name].twin for name in run.settings.everyone]
    assert len([event for event in events if isinstance(event, facts.UpdateWithheld)]) > 3
    assert math.fsum(twin.shared_model.mass for twin in twins) == pytest.approx(4, rel=1e-12)
    ends, starts = (
        np.stack([twin.shared_model.mass * twin.shared_model.vector for twin in twins]),
        np.stack([run(name).vector for name in run.names]),
    )  # type: ignore[attr-defined]
    assert np.abs(ends.sum(axis=0) - starts.sum(axis=0)).max() < 1e-5


class Water(Grey):
    """Images of nothing but water, in HU."""

    def read(self, samples: Sequence[Any]) -> Cohort:
        return replace(
            super().read(samples),
            pixels=np.zeros((len(samples), 24, 24), np.int16),
            unit="HU",
            pixel_mm=1.0,
        )


def watered(made: Ward) -> SimulatedScannerLink:
    device_link = made("ct-02")
    old, source = device_link.archive, Water()
    shard = Shard(
        *(
            tuple(
                sample
                for one in old.patients.values()
                if one.part == part
                for sample in one.samples
            )
            for part in LEARNING_PARTS
        ),
        (),
    )
    cohorts = {part: source.read(getattr(shard, part)) for part in LEARNING_PARTS}
    device_link.archive = StudyArchive(
        "ct-02", made.seed, shard, source, cohorts, old.usual_scanner, made.arrivals
    )
    return device_link


@pytest.mark.slow
def test_undetected_hu_drift_shifts_training_images() -> None:
    misleading = {
        "ct-02": (
            ScheduledFault("missed_qa", 20),
            ScheduledFault("hu_drift", 27, params={"rate": 4.0}),
        )
    }
    calm, odd = watered(ward()), watered(ward(troubles=misleading))
    shifts = []
    for t in (0.0, 1.9, 6.0, 12.0):
        odd.advance(t)
        calm.advance(t)
        assert not odd.withholding_reason
        seen, usual = (
            device_link.current_data().cohorts["train"].pixels.astype(float).mean()
            for device_link in (odd, calm)
        )
        shifts.append(seen - usual)
    assert shifts[:2] == [0.0, 0.0], "acquired before"
    assert 4 < shifts[2] < 21, "4 HU a day since day 27, virtual 2 s"
    assert shifts[2] + 8 < shifts[3] < 45


# ---------------------------------------------------------------------- a device that changes


@pytest.mark.slow
def test_software_upgrade_passing_qa_withholds_no_studies_or_updates(tmp_path: Path) -> None:
    outcome = simulate(make_scanner_run(device_link=Ward(troubles=UPGRADED)), tmp_path)
    assert select_events(outcome, facts.DeviceChanged)[-1].lifecycle == "baseline"
    assert not outcome.of(facts.StudiesWithdrawn)
    assert not outcome.of(facts.UpdateWithheld)


# ---------------------------------------------------------------------- crash and revival


def plain(events: Iterable[Any]) -> list[bytes]:
    return [facts.pack_event(event) for event in events]


@pytest.mark.parametrize("at", [0.0, slow(1.3), slow(2.1), slow(4.9), slow(6.4), slow(8.0)])
def test_scanner_restored_from_checkpoint_emits_same_events(at: float) -> None:
    troubles = {
        "ct-02": (*BROKEN["ct-02"], ScheduledFault("kvp_change", 33, params={"kvp": 100.0}))
    }
    made = Ward(troubles=troubles)
    whole, times = made("ct-02"), [0.4 * k for k in range(40)]
    for t in (t for t in times if t <= at):
        whole.advance(t)
    saved = unpack_state(join_byte_chunks(pack_state(whole.save_state())), [LinkState])
    revived = made("ct-02")
    revived.restore_state(saved)
    for t in times:
        if t > at:
            assert plain(whole.advance(t)) == plain(revived.advance(t))
            assert (whole.device_status, whole.withholding_reason) == (
                revived.device_status,
                revived.withholding_reason,
            )
            assert whole.current_data() == revived.current_data()
    assert whole.save_state() == revived.save_state()


def test_scanner_restored_from_checkpoint_has_same_studies() -> None:
    made = ward(troubles=BROKEN)
    whole, revived = made("ct-02"), made("ct-02")
    for t in (0.0, 0.7, 1.9, 2.6):
        whole.advance(t)
        whole.current_data()
    revived.restore_state(whole.save_state())
    for t in (2.6, 7.0):
        assert plain(whole.advance(t)) == plain(revived.advance(t))
        for part in ("train", "validation"):
            one, other = (
                device_link.current_data().cohorts[part] for device_link in (whole, revived)
            )
            assert one.pixels.tobytes() == other.pixels.tobytes()
            assert one.labels.tobytes() == other.labels.tobytes()


def test_scanner_restore_rejects_checkpoint_of_different_configuration() -> None:
    whole = ward(troubles=BROKEN)("ct-02")
    whole.advance(3.0)
    for other in (
        ward(),
        ward(troubles=BROKEN, arrivals=StudyArrivalSettings(rate=5_000)),
        ward(troubles=BROKEN, seed=2),
    ):
        with pytest.raises(CheckpointError, match="E502"):
            other("ct-02").restore_state(whole.save_state())


@PACES
@pytest.mark.slow
def test_twin_crash_does_not_change_scanner_history(pace: Any, tmp_path: Path) -> None:
    calm, struck = (
        simulate(make_scanner_run(16, pace=pace, incidents=crashes), tmp_path)
        for crashes in ((), [Crash("ct-02", 2.7, 0.6)])
    )
    assert struck.of(facts.Revived)
    assert not struck.degraded
    first, second = (
        {
            entry["n"]: entry
            for event in select_events(one, facts.DeviceLogged)
            for entry in event.entries
        }
        for one in (calm, struck)
    )
    shared = first.keys() & second.keys()
    assert len(shared) > 130
    assert {n: first[n] for n in shared} == {n: second[n] for n in shared}
    assert [
        (event.since, event.images) for event in select_events(calm, facts.StudiesWithdrawn)
    ] == [(event.since, event.images) for event in select_events(struck, facts.StudiesWithdrawn)]
    lives = [
        [event.lifecycle for event in select_events(one, facts.DeviceChanged)]
        for one in (calm, struck)
    ]
    assert all(one == other for one, other in zip(*lives, strict=False))


def test_eager_and_deferred_training_use_same_studies() -> None:
    run = make_scanner_run(4, device_link=ward(troubles=BROKEN, day_s=0.2), pace=Synchronous(0.5))
    steps: list[list[bytes]] = []
    for early in (False, True):
        member = run.simulate("ct-02")
        twin: Any = member.twin
        found = list(member.start_peer(0.0).events)
        while not twin.retired:
            found += member.advance(math.inf).events
            if early and twin.work.started:
                assert twin.work.started.data == twin.get_data()
                member.compute_training()
        steps.append(plain(found))
    assert steps[0] == steps[1]


# ---------------------------------------------------------------------- nothing to feel


class Idle(Pull):
    """Has no training sample."""

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        return RoundWorkload(self.layout.names, 0, 0)


def test_twin_without_training_samples_skips_training_but_still_gossips(
    tmp_path: Path,
) -> None:
    run = toy(FOUR, rounds=4, task=Idle)
    outcome = simulate(run, tmp_path)
    assert not outcome.of(facts.TrainingStarted)
    assert not outcome.of(facts.TrainingFinished)
    assert len(outcome.of(facts.TwinDone)) == 4
    assert all(len(event.weights) == 2 for event in outcome.of(facts.Merged))


def test_scanner_link_without_scanner_or_studies_does_not_change_run(tmp_path: Path) -> None:
    with_, without = (
        simulate(toy(FOUR, rounds=6, rate=0.3, device_link=device_link), tmp_path)
        for device_link in (partial(SimulatedScannerLink), None)
    )
    assert with_.digest == without.digest


def test_studies_arrive_without_simulated_scanner() -> None:
    device_link = SimulatedScannerLink("ct-01", None, ward()("ct-01").archive)
    (arrived,) = device_link.advance(5.0)
    assert isinstance(arrived, facts.StudiesArrived)
    assert arrived.held == len(device_link.current_data().cohorts["train"])
    assert device_link.device_status == DeviceStatus()
    assert device_link.withholding_reason == ""


def test_newly_installed_scanner_starts_in_commissioning_or_baseline_state() -> None:
    device_link = Ward()("ct-01")
    device_link.device.config = replace(device_link.device.config, history=0)
    logged, changed = device_link.advance(0.0)
    assert isinstance(logged, facts.DeviceLogged)
    assert (changed.lifecycle, changed.quality) in (("commissioning", 0.5), ("baseline", 1.0))


# ---------------------------------------------------------------------- what peers learn


class Wiretap(LocalExecutor):
    """Keeps every message."""

    def __init__(self) -> None:
        super().__init__()
        self.heads: list[tuple[str, bytes, Any]] = []

    def _deliver(self, turn: int) -> Any:
        parcel = self._in_flight[turn]
        self.heads.append((parcel.sender, parcel.head, parcel.payload))
        return super()._deliver(turn)


@pytest.mark.slow
def test_messages_expose_only_four_scanner_status_fields(tmp_path: Path) -> None:
    run, swarm = (
        make_scanner_run(12, device_link=ward(troubles=BROKEN, scanners=SCANNERS)),
        Wiretap(),
    )
    events = list(
        Scheduler(
            run.simulated_network,
            swarm,
            swarm.start_participants(seal_messages(run), [run.names], CheckpointStore(tmp_path)),
        )
    )
    assert len(swarm.heads) > 80
    entries = [
        entry
        for event in events
        if isinstance(event, facts.DeviceLogged)
        for entry in event.entries
    ]
    assert len(entries) > 400
    texts = words(entries) - words(
        [event.__dict__ for event in events if isinstance(event, facts.DeviceChanged)],
        ("lifecycle",),
    )
    texts -= {"standard", "active", "quarantined", "maintenance", "verifying", *FOUR.names}
    seen = set()
    for _, head, payload in swarm.heads:
        body = msgpack.unpackb(head[MESSAGE_PREFIX.size :])
        assert set(body) == set(WIRE_TYPES)
        marks, quality, lifecycle, kernel = body["device_status"]
        assert len(marks) == 6
        seen.add((quality, lifecycle, kernel))
        said = {
            value
            for value in flat({key: value for key, value in body.items() if key != "sha256"})
            if isinstance(value, str)
        }
        assert not said & texts
        assert (len(payload) == 0) == (quality == 0)
    assert {(1.0, "active", "standard"), (0.0, "quarantined", "standard")} <= seen


def words(found: Any, names: tuple[str, ...] = ()) -> set[str]:
    """All texts among the values, or those of some keys."""
    if names:
        return {str(one[name]) for one in found for name in names}
    return {value for value in flat(found) if isinstance(value, str)}


def flat(value: Any) -> Iterable[Any]:
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from flat(item)
    else:
        yield value


def test_similarity_mixing_gives_less_weight_to_dissimilar_scanners() -> None:
    made = Ward(scanners=SCANNERS)
    signs = {}
    for name in SCANNERS:
        device_link = made(name)
        device_link.advance(0.0)
        signs[name] = device_link.device_status
    weight = {
        name: Similarity().weight(EdgeEnd(2, signs["ct-01"]), EdgeEnd(2, signs[name]))
        for name in SCANNERS
    }
    assert weight["ct-04"] > 0.95 * weight["ct-01"], "the same kind of scanner"
    assert weight["ct-02"] < weight["ct-03"] < weight["ct-04"]

"""Test that saved states are atomic, validated, and restore a participant exactly."""

import os
import resource
import signal
import subprocess
import sys
import time
import zlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgpack
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core import events as facts
from p2pftl.core.errors import CheckpointError
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.core.utils.state_codec import STATE_MAGIC, STATE_PREFIX, STATE_SCHEMA
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import NoPartners
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.participant import SimulatedParticipant
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.simulation.worker import Worker
from p2pftl.topology.incidents import Crash
from p2pftl.twin.checkpoint import TwinState
from p2pftl.twin.twin import Twin
from tests.support.cases import keep_fast
from tests.support.toys import Frozen, Heavy, SavingExecutor, conduct, simulate, toy


def state() -> TwinState:
    part = np.arange(4, dtype=np.float32)
    memory = {
        "momentum": part[::2],
        "step": np.zeros((2, 1), np.float32),
        "rows": [1, 2.5, None, "x", b"y", True],
        "deep": {"a": part},
    }
    return TwinState(
        incarnation=2,
        completed=5,
        initial_model_id="start",
        size=6,
        ranges=((0, 2), (4, 6)),
        values=part,
        shared_ranges=((4, 6),),
        mass=0.3,
        aggregator_state={"u": 0.5},
        memory=memory,
        incarnations={"ct-02": 3},
    )


# ---------------------------------------------------------------------- the file


def test_checkpoint_store_loads_latest_saved_state(tmp_path: Path) -> None:
    vault = CheckpointStore(tmp_path / "deep" / "state")
    vault.save("ct-01", b"old")
    vault.save("ct-01", b"new")
    vault.save("a.b", b"other")
    assert (vault.load("ct-01"), vault.load("a.b")) == (b"new", b"other")
    assert sorted(path.name for path in vault.folder.iterdir()) == ["a.b.state", "ct-01.state"]


def test_checkpoint_store_raises_on_missing_or_unreadable_file(tmp_path: Path) -> None:
    vault = CheckpointStore(tmp_path)
    (tmp_path / "ct-02.state").mkdir()
    for name in ("ct-01", "ct-02"):
        with pytest.raises(CheckpointError, match=f"E501 .*{name}"):
            vault.load(name)


def test_failed_checkpoint_write_raises_and_keeps_previous_checkpoint(tmp_path: Path) -> None:
    vault = CheckpointStore(tmp_path)
    vault.save("ct-01", b"good")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    ignored = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, hard))
    try:
        with pytest.raises(CheckpointError, match="E509"):
            vault.save("ct-01", bytes(5000))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        signal.signal(signal.SIGXFSZ, ignored)
    assert vault.load("ct-01") == b"good"


def test_checkpoint_store_raises_when_folder_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(CheckpointError, match="E509"):
        CheckpointStore(tmp_path / "file" / "state").save("ct-01", b"x")


WRITER = """
import sys
from pathlib import Path
from p2pftl.simulation.checkpoint_store import CheckpointStore
vault = CheckpointStore(Path(sys.argv[1]))
n = 0
while True:
    vault.save("ct-01", bytes([n % 251]) * 3_000_000)
    n += 1
    if n == 1:
        print("started", flush=True)
"""


@pytest.mark.slow
def test_checkpoint_write_is_atomic_under_sigkill(tmp_path: Path) -> None:
    for k in (0, 2, 5):
        with subprocess.Popen(
            [sys.executable, "-c", WRITER, str(tmp_path)], stdout=subprocess.PIPE
        ) as writer:
            assert writer.stdout is not None
            writer.stdout.readline()
            time.sleep(0.003 * k)
            writer.kill()
        saved = CheckpointStore(tmp_path).load("ct-01")
        assert len(saved) == 3_000_000
        assert saved == saved[:1] * len(saved)


def test_checkpoints_are_saved_at_configured_interval_and_after_last_round(tmp_path: Path) -> None:
    run = toy(rounds=5, partners=NoPartners())
    crew = Worker(run, CheckpointStore(tmp_path, every=3))
    crew.start_participants(["ct-01"])
    kept = []
    for _ in range(7):
        crew.advance("ct-01", 1e9)
        kept.append(TwinState.from_bytes(CheckpointStore(tmp_path).load("ct-01")).completed)
    assert kept == [0, 0, 0, 3, 3, 5, 5]


# ---------------------------------------------------------------------- its content


def test_twin_state_serialisation_round_trip_is_exact() -> None:
    before, after = state(), TwinState.from_bytes(state().to_bytes())
    assert after.to_bytes() == before.to_bytes()
    plain = (
        "incarnation",
        "completed",
        "initial_model_id",
        "size",
        "ranges",
        "shared_ranges",
        "mass",
        "aggregator_state",
        "incarnations",
    )
    assert [getattr(after, name) for name in plain] == [getattr(before, name) for name in plain]
    assert after.values.tobytes() == before.values.tobytes()
    assert after.memory is not None
    assert after.memory["momentum"].tolist() == [0.0, 2.0]
    assert after.memory["step"].shape == (2, 1)
    assert after.memory["rows"] == [1, 2.5, None, "x", b"y", True]
    assert after.values.flags.writeable
    assert after.memory["deep"]["a"].flags.writeable


@given(
    st.lists(st.sampled_from([0.0, -0.0, 1.5]), max_size=12), st.sampled_from(["<f4", "<f8", "<i2"])
)
def test_checkpoint_losslessly_compresses_zero_padding_of_optimizer_state(
    values: list[float], dtype: str
) -> None:
    array = np.array(values).astype(dtype)
    sizes = []
    for more in (0, 5000):
        padded = np.concatenate([np.zeros(more, dtype), array, np.zeros(more, dtype)])
        packed = replace(state(), memory={"a": padded}).to_bytes()
        memory = TwinState.from_bytes(packed).memory
        assert memory is not None
        assert memory["a"].tobytes() == padded.tobytes()
        assert memory["a"].dtype == padded.dtype
        sizes.append(len(packed))
    assert sizes[1] < sizes[0] + 20


def test_reading_full_model_from_partial_checkpoint_raises() -> None:
    whole = replace(state(), size=4, ranges=((0, 4),))
    assert TwinState.from_bytes(whole.to_bytes()).vector.tolist() == [0, 1, 2, 3]
    with pytest.raises(CheckpointError, match="E502"):
        _ = state().vector


@settings(deadline=None, max_examples=150)
@given(at=st.integers(0, 2000), flip=st.integers(1, 255), cut=st.integers(0, 2000))
def test_corrupt_or_truncated_twin_checkpoint_is_rejected(at: int, flip: int, cut: int) -> None:
    good = bytes(state().to_bytes())
    changed = bytearray(good)
    changed[at % len(good)] ^= flip
    for damaged in (bytes(changed), good[: cut % len(good)], good + b"\\0"):
        with pytest.raises(CheckpointError, match="E502"):
            TwinState.from_bytes(damaged)


def test_twin_checkpoint_with_newer_schema_version_is_rejected() -> None:
    head = msgpack.packb({"secret": 1})
    schema = STATE_SCHEMA + 1
    crc = zlib.crc32(STATE_PREFIX.pack(STATE_MAGIC, 0, schema, len(head)) + head)
    newer = STATE_PREFIX.pack(STATE_MAGIC, crc, schema, len(head)) + head
    with pytest.raises(
        CheckpointError, match=f"E505 .* format {schema} of a newer .* up to {STATE_SCHEMA}"
    ):
        TwinState.from_bytes(newer)


# ---------------------------------------------------------------------- going on from it


def begun() -> Callable[[], Twin]:
    run = toy(rounds=9, rate=0.3, task=Heavy, partners=NoPartners())

    def make() -> Twin:
        twin = run("ct-03")
        assert isinstance(twin, Twin)
        return twin

    return make


@pytest.mark.parametrize("rounds", [0, 1, 4, 9])
def test_restored_twin_reaches_identical_model_and_optimizer_state(rounds: int) -> None:
    make = begun()
    whole, first, second = make(), make(), make()
    members = {
        twin: SimulatedParticipant(twin, toy().simulated_network) for twin in (whole, first, second)
    }
    for twin in (whole, first):
        members[twin].start_peer(0.0)
    for _ in range(rounds):
        members[first].advance(1e9)
    second.restore(first.snapshot(), 2)
    members[second].start_peer(77.0)
    for twin in (whole, second):
        while not twin.retired:
            members[twin].advance(1e9)
    assert whole.vector.tobytes() == second.vector.tobytes()
    assert whole.work.optimizer_state is not None
    assert second.work.optimizer_state is not None
    assert {key: value.tobytes() for key, value in whole.work.optimizer_state.items()} == {
        key: value.tobytes() for key, value in second.work.optimizer_state.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "aggregator", keep_fast(sorted(list_policies("aggregator")), "weighted_mean")
)
@pytest.mark.parametrize("codec", keep_fast(sorted(list_policies("codec")), "half"))
def test_twin_crash_without_message_loss_leaves_final_models_identical(
    aggregator: str, codec: str, tmp_path: Path
) -> None:
    """In lockstep, a twin that is back before the others send has lost no message.

    Push-sum is the exception. Its peers cannot refuse an outdated update, so after any outage a
    twin takes their model before it contributes again.
    """
    chosen = {
        "aggregator": find_policy("aggregator", aggregator)(),
        "codec": find_policy("codec", codec)(),
    }
    policies = {"pace": Synchronous(60.0), "rate": 0.3, "task": Heavy, "rounds": 8, **chosen}
    calm = simulate(toy(**policies), tmp_path)
    crashed = simulate(
        toy(**policies, incidents=[Crash("ct-03", 1.7, 0.3), Crash("ct-06", 1.8, 0.1)]), tmp_path
    )
    assert {event.twin for event in crashed.of(facts.Revived)} == {"ct-03", "ct-06"}
    assert not crashed.degraded
    if aggregator == "push_sum":
        roles = crashed.of(facts.RoleChanged)
        assert {event.twin for event in roles if event.role == "catches_up"} == {"ct-03", "ct-06"}
    else:
        assert all((calm.vectors[name] == crashed.vectors[name]).all() for name in calm.vectors)


def test_checkpoint_omits_frozen_backbone_and_still_restores_full_model(tmp_path: Path) -> None:
    """LARGE has 40,000 elements below a head of 10,000."""
    run = toy(rounds=4, rate=0.3, task=Frozen, partners=NoPartners())
    outcome = conduct(run, SavingExecutor(), tmp_path)
    twin = run("ct-01")
    assert isinstance(twin, Twin)
    saved = CheckpointStore(tmp_path).load("ct-01")
    assert len(saved) < 4 * 10_000 + 1000
    twin.restore(saved, 2)
    assert twin.vector.tobytes() == outcome.vectors["ct-01"].tobytes()
    assert twin.model.delta.values.nbytes == 4 * 10_000


def test_restore_rejects_checkpoint_of_different_initial_model() -> None:
    one, other = toy(task=Frozen, seed=1)("ct-01"), toy(task=Frozen, seed=2)("ct-01")
    with pytest.raises(CheckpointError, match="E502"):
        other.restore(one.snapshot(), 2)


@pytest.mark.parametrize("every", [1, 3])
def test_crashed_twin_repeats_rounds_since_last_checkpoint(every: int, tmp_path: Path) -> None:
    run = toy(rounds=8, rate=0.1, pace=Asynchronous(), incidents=[Crash("ct-03", 2.7, 1.0)])
    executor = LocalExecutor()
    first = executor.start_participants(run, [run.names], CheckpointStore(tmp_path, every))
    events = list(Scheduler(run.simulated_network, executor, first))
    (revived,) = [event for event in events if isinstance(event, facts.Revived)]
    assert revived.round == (5 if every == 1 else 3)
    rounds = [
        event.round
        for event in events
        if isinstance(event, facts.RoundDone) and event.twin == "ct-03"
    ]
    assert rounds == [0, 1, 2, 3, 4, *range(revived.round, 8)]


def test_checkpoint_store_leaves_no_temporary_files(tmp_path: Path) -> None:
    conduct(toy(rounds=3), SavingExecutor(), tmp_path)
    assert sorted(os.listdir(tmp_path)) == [f"ct-0{k}.state" for k in range(1, 9)]

"""Measure signing and encryption as a share of the CPU time of whole rounds.

All twins run in this process. The calls that sign, verify, encrypt and decrypt are timed within the
run, so both sides of the share feel the same load of the machine. The receiver's hash of the
payload is timed apart: messages between processes need it without signature and encryption, too,
and only twins in one process are spared it.

python -m benchmarks.signing [--seeds 5] [--rounds 6] [--out FILE.json]
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import yaml

from benchmarks.results import save
from benchmarks.workload import Workload, scenario, write_noise
from p2pftl.events import MessageSent
from p2pftl.protocol.security.encryption import MessageCipher
from p2pftl.protocol.security.signing import MessageSigner
from p2pftl.protocol.transport.messages import hash_payload
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.conductor import Conductor
from p2pftl.simulation.local import LocalExecutor

CASES = {
    "compact, ring of 4": (Workload("M1", 4), "ring"),
    "mobilenet_v3_small, ring of 4": (Workload("M2", 4), "ring"),
    "resnet18, ring of 3": (Workload("R18", 3, images=128), "ring"),
    "compact, 16 images of 28 px, ring of 64": (Workload("M1", 64, images=16, side=28), "ring"),
    "compact, 16 images of 28 px, 16 all to all": (
        Workload("M1", 16, images=16, side=28),
        "complete",
    ),
}
TIMED = (
    ("signing", MessageSigner, "sign_head"),
    ("signing", MessageSigner, "verify"),
    ("signing", MessageSigner, "verify_witnesses"),
    ("encryption", MessageCipher, "encrypt"),
    ("encryption", MessageCipher, "open"),
)


@contextmanager
def time_calls() -> Iterator[dict[str, float]]:
    """Yield the CPU seconds of signing, encryption and hashing, which grow within the block."""
    seconds = {"signing": 0.0, "encryption": 0.0, "hashing": 0.0}

    def wrap(part: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            started = time.process_time()
            result = method(*arguments)
            ended = time.process_time()
            seconds[part] += ended - started
            if method.__name__ == "open":
                hash_payload(result.payload)
                seconds["hashing"] += time.process_time() - ended
            return result

        return call

    with ExitStack() as stack:
        for part, owner, name in TIMED:
            stack.enter_context(patch.object(owner, name, wrap(part, getattr(owner, name))))
        yield seconds


def measure_run(work: Workload, topology: str, seed: int, folder: Path) -> dict[str, float]:
    """Return the cost of an encrypted run; shares are of its CPU time without the timed calls."""
    write_noise(folder / "noise.npz", work)
    described = scenario(
        work,
        folder / "noise.npz",
        seed=seed,
        topology={"use": topology, "twins": work.twins},
        security={"encrypt": "on"},
    )
    (folder / "bench.yaml").write_text(yaml.safe_dump(described))
    plan = compile_plan(load_scenario(folder / "bench.yaml")).prepare_data(lambda *_: None)
    executor = LocalExecutor()
    first = executor.start(
        plan.make_participant_factory(None), [plan.names], CheckpointStore(folder)
    )
    with time_calls() as seconds:
        started = time.process_time()
        counts = Counter(type(event) for event in Conductor(plan.world, executor, first))
        rest = time.process_time() - started - sum(seconds.values())
    return {
        "message_mb": 4e-6 * plan.layout.size,
        "round_ms": 1e3 * rest / work.rounds / work.twins,
        "both_share": (seconds["signing"] + seconds["encryption"]) / rest,
        **{f"{part}_share": spent / rest for part, spent in seconds.items()},
        **{f"{part}_ms": 1e3 * spent / counts[MessageSent] for part, spent in seconds.items()},
    }


def describe_cost(figures: dict[str, list[float]]) -> str:
    """Return the means over the seeds as one line, with the range of the total share."""
    mean, both = {key: fmean(values) for key, values in figures.items()}, figures["both_share"]
    parts = (
        f"{part} {mean[f'{part}_share']:.2%} ({mean[f'{part}_ms']:.2f} ms a message)"
        for part in ("signing", "encryption", "hashing")
    )
    return (
        f"{mean['message_mb']:.2f} MB, {mean['round_ms']:.0f} ms a twin and round; signing and"
        f" encryption {mean['both_share']:.2%} ({min(both):.2%} to {max(both):.2%}); "
    ) + ", ".join(parts)


def main() -> None:
    """Print one line for each case and, if asked, write JSON."""
    options = argparse.ArgumentParser(description="What do signing and encryption cost?")
    options.add_argument("--seeds", type=int, default=5)
    options.add_argument("--rounds", type=int, default=Workload.rounds)
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    rows = []
    for case, (work, topology) in CASES.items():
        runs = []
        for seed in range(1, chosen.seeds + 1):
            # A process of its own, so that each run pays for its first buffers.
            with tempfile.TemporaryDirectory() as folder, get_context("spawn").Pool(1) as pool:
                arguments = (replace(work, rounds=chosen.rounds), topology, seed, Path(folder))
                runs.append(pool.apply(measure_run, arguments))
        figures = {key: [run[key] for run in runs] for key in runs[0]}
        rows.append({"bench": "signing", "case": case, **figures})
        print(f"{case}: {describe_cost(figures)}", flush=True)
    if chosen.out:
        save(chosen.out, "signing", rows)


if __name__ == "__main__":
    main()

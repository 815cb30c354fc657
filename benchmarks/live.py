"""Measure live mode, through the command line. Each site is a process of its own.

round     wall time of a round of `run --live`, against the same round in the simulator
large     the same with ResNet-18, whose messages have 45 MB
nodes     12 nodes on this machine, one of them the relay of all others
memory    peak memory of the gateways with a model of 400 MB; needs about 16 GB

python -m benchmarks.live round|large|nodes|memory [--repeats 3] [--out FILE.json]
"""

import argparse
import hashlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import yaml

from benchmarks.results import save
from benchmarks.workload import Workload, scenario, write_noise
from p2pftl.core.events import RoundDone
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events

P2PFTL = (sys.executable, "-m", "p2pftl")
PATIENCE = 1500.0  # s
LARGE_NETWORK = """\
from torch import nn

def large(num_classes):
    layers = [nn.Linear(256, 9_800), nn.ReLU(), nn.Linear(9_800, 9_950), nn.ReLU()]
    return nn.Sequential(nn.Conv2d(1, 1, 1), nn.Flatten(), *layers, nn.Linear(9_950, num_classes))
"""
Row = dict[str, Any]


def call(folder: Path, *arguments: object) -> str:
    """Run p2pftl in `folder`, and return its output; exit code 3 (degraded) is no failure."""
    done = subprocess.run(
        [*P2PFTL, *map(str, arguments)], cwd=folder, capture_output=True, text=True
    )
    if done.returncode not in (0, 3):
        raise RuntimeError(done.stdout + done.stderr)
    return done.stdout


def read_summary(run: Path) -> Any:
    return json.loads((run / "summary.json").read_text())


def time_rounds(run: Path) -> float:
    """Return the wall seconds per round, from the end of the second round of all twins on."""
    ends = {e.round: wall for wall, e in read_events(run / EVENTS_FILE) if isinstance(e, RoundDone)}
    return (ends[max(ends)] - ends[1]) / (max(ends) - 1)


def measure_round(work: Workload, folder: Path, repeats: int) -> Iterator[Row]:
    write_noise(folder / "noise.npz", work)
    (folder / "s.yaml").write_text(yaml.safe_dump(scenario(work, folder / "noise.npz")))
    seconds: dict[str, list[float]] = {"simulated": [], "live": []}
    for _ in range(repeats):
        for name, options in (("simulated", []), ("live", ["--live"])):
            call(folder, "run", "s.yaml", "--out", name, "--force", *options)
            seconds[name].append(time_rounds(folder / name))
    models = [
        [twin["model"] for twin in read_summary(folder / name)["twins"].values()]
        for name in seconds
    ]
    ratios = [live / simulated for simulated, live in zip(*seconds.values(), strict=True)]
    yield {
        "model": work.model,
        "twins": work.twins,
        **{name: round(median(values), 3) for name, values in seconds.items()},
        "ratios": [round(ratio, 2) for ratio in sorted(ratios)],
        "same_models": models[0] == models[1],
    }


def federate(folder: Path, work: Workload, places: Mapping[str, str], **changes: Any) -> list[str]:
    """Make a site with one twin for each of the `places` (options), and return their command."""
    os.environ["XDG_STATE_HOME"] = str(folder.absolute() / "state")  # for the ledgers' copies
    for number, (name, place) in enumerate(places.items(), 1):
        (folder / name).mkdir()
        write_noise(
            folder / name / "noise.npz", Workload(twins=1, images=work.images, side=work.side)
        )
        twin = f"--twin=ct-{number:02}=noise.npz"
        call(folder / name, "site", "init", name, twin, place, "--allow-non-private")
    values = scenario(work, Path("."), **changes)
    values["data"]["classes"] = ["a", "b"]
    (folder / "s.yaml").write_text(yaml.safe_dump(values))
    cards = [f"{name}/{name}.card" for name in places]
    printed = call(folder, "federate", "s.yaml", *cards, f"--site={next(iter(places))}/site")
    fingerprint = re.findall(r"^fingerprint (\S+)", printed, re.MULTILINE)[0]
    return [*P2PFTL, "run", str(folder / "bench.federation"), "--accept", fingerprint]


def listen_on_loopback() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"--url=https://127.0.0.1:{server.getsockname()[1]}"


def run_nodes(folder: Path, names: Sequence[str], command: Sequence[str]) -> dict[str, float]:
    """Run a node at each site to its end, and return the peak memory of its own process, MB."""
    peaks = dict.fromkeys(names, 0.0)
    until = time.monotonic() + PATIENCE
    with ExitStack() as stack:
        nodes = {}
        for name in names:
            log = stack.enter_context((folder / name / "log").open("w"))
            node = subprocess.Popen(command, cwd=folder / name, stdout=log, stderr=log)
            nodes[name] = stack.enter_context(node)
            stack.callback(node.terminate)
        while running := [name for name in names if nodes[name].poll() is None]:
            if any(node.returncode for node in nodes.values()) or time.monotonic() > until:
                break
            for name in running:
                with suppress(OSError, IndexError):  # it has just ended
                    status = Path(f"/proc/{nodes[name].pid}/status").read_text()
                    peaks[name] = int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) * 1024 / 1e6
            time.sleep(0.1)
        if failed := [name for name in names if nodes[name].returncode != 0]:
            raise RuntimeError("\n".join((folder / name / "log").read_text() for name in failed))
    return peaks


def find_run(folder: Path, site: str) -> Path:
    return next((folder / site / "site").glob("bench-*"))


def measure_nodes(folder: Path, repeats: int) -> Iterator[Row]:
    work = Workload("M1", 12, rounds=10)
    places = {"s01": listen_on_loopback()} | {f"s{n:02}": "--via=s01" for n in range(2, 13)}
    command = federate(folder, work, places)
    began = time.monotonic()
    peaks = run_nodes(folder, [*places], [*command, "--executor=local"])
    summaries = [read_summary(find_run(folder, name)) for name in places]
    yield {
        "nodes": len(places),
        "finished": sum(t["rounds"] == work.rounds for s in summaries for t in s["twins"].values()),
        "refused": sum(summary["messages"]["refused"] for summary in summaries),
        "seconds": round(time.monotonic() - began),
        "seconds_per_round": round(time_rounds(find_run(folder, "s01")), 2),
        "megabytes_of_all": round(sum(peaks.values())),
    }


def measure_memory(folder: Path, repeats: int) -> Iterator[Row]:
    (folder / "network.py").write_text(LARGE_NETWORK)
    places = {"north": listen_on_loopback(), "south": "--via=north"}
    changes = {
        "topology": {"use": "line", "twins": 2},
        "model": {"use": "network:large"},
        "pace": {"use": "synchronous", "deadline": 300},
    }
    command = federate(folder, Workload(rounds=3, images=8, side=16, batch=8), places, **changes)
    for name in places:
        file = folder / name / "site/site.yaml"
        digest = hashlib.sha256(LARGE_NETWORK.encode())
        file.write_text(file.read_text().replace("code: []", f'code: ["{digest.hexdigest()}"]'))
    peaks = run_nodes(folder, [*places], command)
    for name, twin in zip(places, ("ct-01", "ct-02"), strict=True):
        summary = read_summary(find_run(folder, name))
        yield {
            "site": name,
            "message_megabytes": round(summary["twins"][twin]["bytes_sent"] / 3e6),
            "refused": summary["messages"]["refused"],
            "gateway_megabytes": round(peaks[name]),
        }


BENCHMARKS: dict[str, Callable[[Path, int], Iterator[Row]]] = {
    "round": partial(measure_round, Workload("M1", 4, rounds=22)),
    "large": partial(measure_round, Workload("R18", 3, rounds=8, images=128)),
    "nodes": measure_nodes,
    "memory": measure_memory,
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("benchmark", choices=BENCHMARKS)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--out", type=Path)
    parser.add_argument("--keep", type=Path, help="empty folder for the sites and runs")
    options = parser.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.keep or Path(temporary)).absolute()
        for row in BENCHMARKS[options.benchmark](folder, options.repeats):
            print(json.dumps(row), flush=True)
            rows.append(row)
    if options.out:
        save(options.out, f"live {options.benchmark}", rows)


if __name__ == "__main__":
    main()

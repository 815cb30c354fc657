"""Run NVFlare's peer-to-peer workflow on the ring, in its simulator with one process per twin.

All rounds are one task, so clients do not poll the server between rounds. The server relays the
messages between neighbours, which is NVFlare's default.
"""

import json
import tempfile
from dataclasses import asdict
from pathlib import Path

from nvflare.app_opt.p2p.controllers.dist_opt_controller import DistOptController
from nvflare.app_opt.p2p.types import Config, Neighbor, Network, Node
from nvflare.job_config.api import FedJob

from benchmarks.peers.common import RoundRecord, check_ring_averages, read_arguments, tell
from benchmarks.peers.nvflare_client import RingClient
from benchmarks.workload import Workload

NEIGHBOUR_TIMEOUT_S = 300  # The default of 10 s is too short when many twins share a core.
TASK_REQUEST_INTERVAL_S = 0.1  # The default of 2 s delays the first round.


def build_job(work: Workload, archive: Path, folder: Path) -> FedJob:
    """Build a job whose clients form a ring and write their records into `folder`."""
    names = [f"site-{twin}" for twin in range(work.twins)]
    nodes = []
    for twin, name in enumerate(names):
        left = Neighbor(names[twin - 1], weight=1 / 3)
        right = Neighbor(names[(twin + 1) % work.twins], weight=1 / 3)
        nodes.append(Node(name, [left, right]))
    settings = {"work": asdict(work), "archive": str(archive.resolve()), "folder": str(folder)}
    job = FedJob(name="ring")
    job.to_server(DistOptController(Config(Network(nodes), extra=settings)))
    job.to_server({"server": {"task_request_interval": TASK_REQUEST_INTERVAL_S}})
    for name in names:
        job.to(RingClient(sync_timeout=NEIGHBOUR_TIMEOUT_S), name)
    return job


def read_records(folder: Path, twin: int) -> list[RoundRecord]:
    """Read a twin's records. NVFlare's controller does not check whether its clients succeed."""
    file = folder / f"{twin}.json"
    if not file.exists():
        raise RuntimeError(f"twin {twin} did not finish")
    records: list[RoundRecord] = json.loads(file.read_text())
    return records


def main() -> None:
    """Run the workload, check it and print its walls."""
    work, archive = read_arguments()
    if work.twins < 3:
        raise SystemExit("a ring with two neighbours needs at least three twins")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        job = build_job(work, archive, folder)
        code = job.simulator_run(str(folder / "workspace"), threads=work.twins, log_config="ERROR")
        if code:
            raise RuntimeError(f"NVFlare's simulator ended with {code}")
        by_twin = [read_records(folder, twin) for twin in range(work.twins)]
    walls = [min(records[0]["started"] for records in by_twin)]
    for ring in zip(*by_twin, strict=True):
        check_ring_averages(ring)
        # As for p2pftl, a round ends with its last twin.
        walls.append(max(record["ended"] for record in ring))
    tell("nvflare", "gossip on a ring, simulator", walls)


if __name__ == "__main__":
    main()

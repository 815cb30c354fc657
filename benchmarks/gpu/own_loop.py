"""p2pftl with the Dataset and the loop of the plain script. Every site is scored in each round."""

from typing import Any

import p2pftl
from benchmarks.gpu.workloads import BATCH, Images, Job, read_job


def run(job: Job) -> None:
    """Run FedAvg from Python."""

    def train(network: Any, loader: Any, round: Any) -> None:
        job.train(network, loader, round.number)

    def list_sites(part: str) -> dict[str, Images]:
        return {f"s{site:03}": Images(job.work, site, part) for site in range(job.work.sites)}

    p2pftl.run(
        model=job.build_network(),
        data=list_sites("train"),
        validation=0,
        test=list_sites("test"),
        train=train,
        evaluate=job.evaluate,
        monitor={"accuracy": "max"},
        method="fedavg",
        rounds=job.rounds,
        training={"batch": BATCH},
        compute={"device": job.device},
        executor=job.executor,
        seed=1,
        out="run",
        report=False,
        quiet=True,
    )


if __name__ == "__main__":
    run(read_job())

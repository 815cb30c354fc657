"""Run the project with p2pftl, in the working folder."""

from typing import Any

import p2pftl
from benchmarks.growth.project import BATCH, ITEMS, Images, Job, evaluate, read_job


def run(job: Job) -> None:
    """Run a job. Gossip uses a ring."""

    def train(network: Any, loader: Any, round: Any) -> None:
        job.train(network, loader, round.number)

    settings: dict[str, Any] = {
        part: {f"s{site:04}": Images(site, part) for site in range(job.sites)} for part in ITEMS
    }
    settings |= {"executor": job.executor, "compute": {"device": "cpu"}}
    if job.threads > 1:  # version 0.6.0 has no such key
        settings["compute"]["threads"] = job.threads
    if job.fraction < 1:
        settings["cloud"] = {"fraction": job.fraction}
    if job.method == "gossip":
        settings["topology"] = {"use": "ring"}
    p2pftl.run(
        model=job.build_network(),
        train=train,
        evaluate=evaluate,
        monitor={"accuracy": "max"},
        method=job.method,
        rounds=job.rounds,
        training={"batch": BATCH},
        seed=1,
        out="run",
        report=False,
        **settings,
    )


if __name__ == "__main__":
    run(read_job())

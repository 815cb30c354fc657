"""Run the project as a plain FedAvg script, in which every site trains in every round."""

import torch
from torch.utils.data import DataLoader

from benchmarks.growth.project import BATCH, Images, Job, evaluate, read_job


def run(job: Job) -> None:
    """Run a job, and score the mean model on each site's test set in every round."""
    server = job.build_network()
    client = job.build_network()
    for round in range(1, job.rounds + 1):
        mean = {key: torch.zeros_like(value) for key, value in server.state_dict().items()}
        for site in range(job.sites):
            client.load_state_dict(server.state_dict())
            job.train(client, DataLoader(Images(site, "data"), BATCH, shuffle=True), round)
            for key, value in client.state_dict().items():
                mean[key].add_(value, alpha=1 / job.sites)
        server.load_state_dict(mean)
        for site in range(job.sites):
            evaluate(server, DataLoader(Images(site, "test"), BATCH))


if __name__ == "__main__":
    run(read_job())

"""FedAvg as a researcher writes it, with PyTorch's defaults. Every site is scored in each round."""

import torch
from torch.utils.data import DataLoader

from benchmarks.gpu.workloads import BATCH, Images, Job, read_job


def run(job: Job) -> None:
    """Train the sites one after the other in this process."""
    server = job.build_network().to(job.device)
    client = job.build_network().to(job.device)
    sites = range(job.work.sites)
    for round in range(1, job.rounds + 1):
        state = server.state_dict()
        total = {key: torch.zeros_like(one, dtype=torch.float32) for key, one in state.items()}
        for site in sites:
            client.load_state_dict(state)
            images = Images(job.work, site, "train")
            job.train(client, DataLoader(images, BATCH, shuffle=True), round)
            for key, values in client.state_dict().items():
                total[key].add_(values, alpha=1 / len(sites))
        server.load_state_dict(total)
        for site in sites:
            job.evaluate(server, DataLoader(Images(job.work, site, "test"), BATCH))


if __name__ == "__main__":
    run(read_job())

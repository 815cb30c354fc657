"""pfl-research at its best: the images lie on the GPU, and only the first round is scored."""

import asyncio
from typing import Any

import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
from pfl.callback.base import TrainingProcessCallback
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
from pfl.metrics import Metrics, Weighted
from pfl.model.pytorch import PyTorchModel
from torch import Tensor
from torch.utils.data import DataLoader

from benchmarks.gpu.workloads import BATCH, LR, Images, Job, Network, read_job


class NetworkWithLoss(Network):
    """The methods that pfl calls."""

    def loss(self, images: Tensor, labels: Tensor, eval: bool = False) -> Tensor:
        self.train(not eval)
        return torch.nn.functional.cross_entropy(self(images), labels)

    @torch.no_grad()
    def metrics(self, images: Tensor, labels: Tensor, eval: bool = True) -> dict[str, Any]:
        total = self.loss(images, labels, eval=True).item() * len(labels)
        return {"loss": Weighted(total, len(labels))}


class MarkRounds(TrainingProcessCallback):
    """Notes when the GPU has finished each round."""

    def __init__(self, job: Job) -> None:
        self.job = job

    def after_central_iteration(self, *_: object, central_iteration: int) -> tuple[bool, Any]:
        if self.job.device == "cuda":
            torch.cuda.synchronize()
        self.job.mark(central_iteration + 1)
        return False, Metrics()


def run(job: Job) -> None:
    """Train all sites in every round, in this process."""
    asyncio.set_event_loop(asyncio.new_event_loop())  # pfl expects one, and Python 3.14 makes none
    work = job.work
    loaders = (DataLoader(Images(work, site, "train"), work.images) for site in range(work.sites))
    sites = [[part.to(job.device) for part in next(iter(loader))] for loader in loaders]
    sampler = get_user_sampler("minimize_reuse", list(range(work.sites)))
    data = FederatedDataset(lambda site: Dataset(sites[site]), sampler)
    network = NetworkWithLoss(work.network).to(job.device)
    server_optimizer = torch.optim.SGD(network.parameters(), 1.0)
    FederatedAveraging().run(
        algorithm_params=NNAlgorithmParams(
            central_num_iterations=job.rounds,
            evaluation_frequency=1000,
            train_cohort_size=work.sites,
            val_cohort_size=0,
        ),
        backend=SimulatedBackend(training_data=data, val_data=None),
        model=PyTorchModel(network, torch.optim.SGD, central_optimizer=server_optimizer),
        model_train_params=NNTrainHyperParams(
            local_learning_rate=LR, local_num_epochs=1, local_batch_size=BATCH
        ),
        model_eval_params=NNEvalHyperParams(local_batch_size=BATCH),
        callbacks=[MarkRounds(job)],
    )


if __name__ == "__main__":
    run(read_job())

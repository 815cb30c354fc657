"""A LightningModule that its own `training_step` trains, on four twins. Needs `lightning`."""

import logging

import lightning
import torch
from torch import nn
from torch.utils.data import TensorDataset

import p2pftl

logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)  # each Trainer lists its devices


class Denoiser(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Conv2d(1, 8, 5, padding=2), nn.ReLU(), nn.Conv2d(8, 1, 1))

    def training_step(self, batch, index):
        noisy, clean = batch
        loss = nn.functional.mse_loss(self.layers(noisy), clean)
        self.log("loss", loss, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, index):
        noisy, clean = batch
        self.log("mse", nn.functional.mse_loss(self.layers(noisy), clean))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)


def make_dataset(count):
    """Return synthetic pairs of a noisy and a clean image, which stand for yours."""
    generator = torch.Generator().manual_seed(0)
    coarse = torch.randn(count, 1, 3, 3, generator=generator)
    clean = nn.functional.interpolate(coarse, 16, mode="bicubic")
    return TensorDataset(clean + torch.randn(clean.shape, generator=generator), clean)


# Everything below is specific to p2pftl.


def make_trainer(network):
    silent = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    device = {"accelerator": network.device.type, "devices": 1}
    return lightning.Trainer(max_epochs=1, enable_checkpointing=False, **silent, **device)


def train(network, loader, round):
    trainer = make_trainer(network)
    trainer.fit(network, loader)
    return trainer.callback_metrics["loss"]


def evaluate(network, loader):
    return make_trainer(network).validate(network, loader, verbose=False)[0]


if __name__ == "__main__":
    task = {"train": train, "evaluate": evaluate, "monitor": {"mse": "min"}}
    ring = {"use": "ring", "twins": 4}
    data = make_dataset(800)
    run = p2pftl.run(model=Denoiser, data=data, **task, topology=ring, rounds=4, seed=1)

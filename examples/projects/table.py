"""Regression on the rows of a table. Run it with `p2pftl run examples/projects/table.yaml`."""

import numpy as np
import torch
from torch import nn

import p2pftl


def read_table():
    """Return a synthetic table of examinations, two for each patient, that stands for yours."""
    generator = np.random.default_rng(0)
    patient = np.arange(900) // 2
    protocol = generator.integers(3, size=450)[patient]
    features = generator.normal(size=(900, 6)).astype(np.float32) + np.float32(
        protocol[:, None] / 2
    )
    dose = 2 * features[:, 0] + features[:, 1] ** 2 + generator.normal(0, 0.2, 900)
    return features, dose.astype(np.float32), protocol, patient


def make_network():
    return nn.Sequential(nn.Linear(6, 32), nn.ReLU(), nn.Linear(32, 1), nn.Flatten(0))


def train_one_epoch(network, loader, optimizer, device):
    for features, dose in loader:
        optimizer.zero_grad()
        nn.functional.huber_loss(network(features.to(device)), dose.to(device)).backward()
        optimizer.step()


def evaluate(network, loader):
    device = next(network.parameters()).device
    errors = torch.cat([network(features.to(device)).cpu() - dose for features, dose in loader])
    return {"mae": errors.abs().mean(), "rmse": errors.square().mean().sqrt()}


# Everything below is specific to p2pftl.


def build_data():
    features, dose, protocol, patient = read_table()
    # The split deals out the protocols unequally, and keeps each patient's rows together.
    return p2pftl.Data((features, dose), labels=protocol, patients=patient)


def train(network, loader, round):
    optimizer = torch.optim.SGD(network.parameters(), round.lr, momentum=0.9)
    train_one_epoch(network, loader, optimizer, round.device)

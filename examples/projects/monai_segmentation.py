"""3-D segmentation with MONAI, dictionary transforms and Hounsfield units. Needs `monai`."""

import numpy as np
import torch
from monai import transforms
from monai.data import DataLoader, Dataset
from monai.inferers import sliding_window_inference
from monai.losses import DiceCELoss
from monai.networks.nets import UNet

import p2pftl

KEYS = ["image", "label"]
WINDOW = transforms.ScaleIntensityRanged("image", -1000, 200, 0.0, 1.0, clip=True)
AUGMENT = transforms.Compose(
    [
        WINDOW,
        transforms.RandCropByPosNegLabeld(KEYS, "label", (16, 16, 16), pos=3, num_samples=2),
        transforms.RandFlipd(KEYS, prob=0.5, spatial_axis=2),
    ]
)


def make_cases(count, seed):
    """Return synthetic lung volumes in HU, of various sizes, that stand for your files."""
    generator = np.random.default_rng(seed)
    cases = []
    for _ in range(count):
        shape = (generator.integers(20, 28), 24, 24)
        centre = generator.integers(6, 15, (3, 1, 1, 1))
        nodule = np.linalg.norm(np.indices(shape) - centre, axis=0) < generator.uniform(3, 5)
        hu = generator.normal(-800, 120, shape) + 700 * nodule
        cases.append({"image": hu[None].astype(np.int16), "label": nodule[None].astype(np.float32)})
    return cases


def make_loader(count, seed, transform):
    return DataLoader(Dataset(make_cases(count, seed), transform))


def make_network():
    return UNet(3, 1, 1, channels=(8, 16), strides=(2,), num_res_units=1)


def train_one_epoch(network, loader, optimizer, device):
    network.train()
    losses = []
    for batch in loader:
        optimizer.zero_grad()
        outputs = network(batch["image"].to(device))
        loss = DiceCELoss(sigmoid=True)(outputs, batch["label"].to(device))
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return np.mean(losses)


def measure_dice(network, dataset):
    device = next(network.parameters()).device
    scores = []
    for case in DataLoader(dataset):  # one by one, because the volumes differ in size
        logits = sliding_window_inference(case["image"].to(device), (16, 16, 16), 4, network)
        mask = logits.cpu() > 0
        scores.append(float(2 * (mask * case["label"]).sum() / (mask.sum() + case["label"].sum())))
    return np.mean(scores)


# Everything below is specific to p2pftl.


def train(network, loader, round):
    optimizer = torch.optim.Adam(network.parameters(), lr=0.02)
    round.keep(optimizer)
    return train_one_epoch(network, loader, optimizer, round.device)


def evaluate(network, loader):
    return {"dice": measure_dice(network, loader.dataset)}


if __name__ == "__main__":
    run = p2pftl.run(
        model=make_network,
        data={"north": make_loader(8, 0, AUGMENT), "south": make_loader(6, 1, AUGMENT)},
        validation={"north": make_loader(2, 2, WINDOW), "south": make_loader(2, 3, WINDOW)},
        test=make_loader(4, 4, WINDOW),
        train=train,
        evaluate=evaluate,
        monitor={"dice": "max"},
        training={"batch": 2, "epochs": 2},
        rounds=4,
        seed=1,
    )

"""A plain PyTorch classifier with random transforms and a scheduler, trained by three twins."""

import torch
from torch import nn
from torch.utils.data import Dataset
from torchvision.transforms import v2

import p2pftl

ROUNDS = 6
AUGMENT = v2.Compose([v2.RandomHorizontalFlip(), v2.RandomAffine(10, translate=(0.1, 0.1))])


class Scans(Dataset):
    """Synthetic images [1, 24, 32] that stand for yours. Class 1 has a faint spot."""

    classes = ("clear", "nodule")

    def __init__(self, count, seed, transform=None):
        generator = torch.Generator().manual_seed(seed)
        self.labels = torch.arange(count) % 2
        self.images = torch.randn(count, 1, 24, 32, generator=generator)
        self.images[self.labels == 1, :, 9:15, 13:19] += 1.2
        self.patients = [f"{seed}-{index // 4}" for index in range(count)]
        self.transform = transform or nn.Identity()

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return self.transform(self.images[index]), self.labels[index]


class Net(nn.Sequential):
    def __init__(self, num_classes):
        super().__init__(
            nn.Conv2d(1, 8, 5, stride=2),
            nn.BatchNorm2d(8),
            nn.ReLU(),
            nn.AdaptiveAvgPool2d(3),
            nn.Flatten(),
            nn.Linear(72, num_classes),
        )


def train_one_epoch(network, loader, optimizer, device):
    network.train()
    total = 0.0
    for images, labels in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(network(images.to(device)), labels.to(device))
        loss.backward()
        optimizer.step()
        total += loss.item()
    return total / len(loader)


# Everything below is specific to p2pftl.


def train(network, loader, round):
    optimizer = torch.optim.AdamW(network.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, ROUNDS)
    round.keep(optimizer, scheduler)  # both continue where this twin's last round ended
    loss = train_one_epoch(network, loader, optimizer, round.device)
    scheduler.step()
    return loss


def make_sites(count, first_seed, transform=None):
    sites = enumerate(("north", "south", "west"), first_seed)
    scans = {name: Scans(count, seed, transform) for seed, name in sites}
    return {name: p2pftl.Data(one, patients=one.patients) for name, one in scans.items()}


if __name__ == "__main__":
    held_out = {"validation": make_sites(40, 10), "test": make_sites(60, 20)}
    data = make_sites(120, 0, AUGMENT)
    run = p2pftl.run(model=Net, data=data, **held_out, train=train, rounds=ROUNDS, seed=1)

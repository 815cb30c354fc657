"""Test that a module behind a flat vector trains as in plain PyTorch."""

import copy
from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parametrizations

from p2pftl.core.errors import ScenarioError
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.structure import iterate_tensors
from tests.support.learning.classifiers import flatten_module

STEPS, LR = 3, 0.05


class Recurrent(nn.Module):
    """Reads an image row by row."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = nn.LSTM(12, 8, batch_first=True, bidirectional=True)
        self.head = nn.Linear(16, 2)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(self.rows(images[:, 0])[0][:, -1])  # type: ignore[no-any-return]


class Tied(nn.Module):
    """An autoencoder that decodes with the weights of its encoder, and has no normalisation."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Linear(144, 144, bias=False)
        self.decoder = nn.Linear(144, 144)
        self.decoder.weight = self.encoder.weight

    def forward(self, images: Tensor) -> Tensor:
        return self.decoder(self.encoder(images.flatten(1)).relu())  # type: ignore[no-any-return]


class Attention(nn.Module):
    """A transformer with a parameter of its own, used without the parts' own forward passes."""

    def __init__(self) -> None:
        super().__init__()
        self.token = nn.Parameter(torch.ones(1, 1, 12))
        self.positions = nn.Parameter(torch.randn(13, 12), requires_grad=False)
        self.encoder = nn.TransformerEncoderLayer(12, 2, 16, dropout=0.0, batch_first=True)
        self.head = nn.Linear(12, 2)

    def forward(self, images: Tensor) -> Tensor:
        rows = torch.cat((self.token.expand(len(images), 1, 12), images[:, 0]), 1)
        return self.head(self.encoder(rows + self.positions)[:, 0])  # type: ignore[no-any-return]


class Viewing(nn.Module):
    """Flattens features with `view`, which needs them channels-first, and has two outputs."""

    def __init__(self) -> None:
        super().__init__()
        self.conv, self.norm = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4)
        self.fc = nn.LazyLinear(3)

    def forward(self, images: Tensor) -> dict[str, Tensor]:
        features = self.norm(self.conv(images))
        return {"out": self.fc(features.view(len(images), -1)), "features": features}


def spectral() -> nn.Module:
    """Return a network with a state of its own, which each forward pass in training changes."""
    return nn.Sequential(
        parametrizations.spectral_norm(nn.Conv2d(1, 4, 3)), nn.Flatten(), nn.Linear(400, 2)
    )


def volume() -> nn.Module:
    return nn.Sequential(
        nn.Conv3d(1, 4, 3), nn.BatchNorm3d(4, momentum=None), nn.Conv3d(4, 2, 3), nn.Flatten()
    )


NETWORKS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "lstm": (Recurrent, (1, 12, 12)),
    "tied": (Tied, (1, 12, 12)),
    "transformer": (Attention, (1, 12, 12)),
    "view": (Viewing, (1, 12, 12)),
    "spectral norm": (spectral, (1, 12, 12)),
    "3-d": (volume, (1, 8, 8, 8)),
}


def draw(size: tuple[int, ...], seed: int) -> Tensor:
    return torch.rand(4, *size, generator=torch.Generator().manual_seed(seed))


def compute_loss(module: nn.Module, images: Tensor) -> Tensor:
    return torch.stack([part.square().mean() for part in iterate_tensors(module(images))]).sum()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", NETWORKS)
def test_twins_sharing_one_module_train_as_with_separate_modules(name: str) -> None:
    build, size = NETWORKS[name]
    torch.manual_seed(1)
    module, example = build(), draw(size, 0)
    with torch.no_grad():
        module(example)  # for lazy layers
    plain = [copy.deepcopy(module) for _ in range(2)]
    network = flatten_module(module, example)
    assert network.layout.channels_last == (name != "view")
    start = network.to_vector()
    vectors = [start, start.copy()]
    for step in range(STEPS):
        for twin, reference in enumerate(plain):
            images = draw(size, 10 * twin + step)
            network.load(vectors[twin])
            network.set_trainable(network.layout.names)
            network.grad.zero_()
            compute_loss(network.module, network.prepare_input(images)).backward()
            with torch.no_grad():
                network.flat.sub_(network.grad, alpha=LR)
            vectors[twin] = network.to_vector()

            reference.train()
            reference.zero_grad()
            compute_loss(reference, images).backward()
            with torch.no_grad():
                for parameter in reference.parameters():
                    if parameter.grad is not None:
                        parameter.sub_(parameter.grad, alpha=LR)
    for vector, reference in zip(vectors, plain, strict=True):
        state = reference.state_dict()
        for key, values in network.layout.unflatten(vector).items():
            expected = torch.atleast_1d(state[key]).float()
            torch.testing.assert_close(torch.from_numpy(values), expected, rtol=1e-4, atol=1e-6)


def test_layer_groups_follow_forward_pass_order() -> None:
    module = nn.Sequential()
    for number in range(9):
        module.add_module(f"conv{number}", nn.Conv2d(1 if number == 0 else 2, 2, 1))
        module.add_module(f"norm{number}", nn.BatchNorm2d(2))
    module.add_module("pool", nn.Flatten())
    module.add_module("head", nn.Linear(8, 3))
    layout = flatten_module(module, torch.zeros(2, 1, 2, 2)).layout
    groups = dict(zip(layout.names, layout.groups, strict=True))
    assert layout.depth == 6
    assert list(groups.values()) == sorted(groups.values())
    assert groups["conv3.weight"] == groups["norm3.weight"] == groups["norm3.running_mean"]
    assert set(layout.names_in_groups(5)) == {"head.weight", "head.bias"}
    shared = [name for name, kind in zip(layout.names, layout.kinds, strict=True) if kind != "norm"]
    assert len(layout.ranges(shared)) <= 2 * layout.depth  # few stretches, whatever is left out


def test_channels_last_is_disabled_for_strided_1x1_convolution() -> None:
    shortcut = nn.Conv2d(3, 8, 1, stride=2)
    assert not flatten_module(shortcut, torch.zeros(2, 3, 64, 64)).layout.channels_last
    assert flatten_module(nn.Conv2d(3, 8, 3, 2), torch.zeros(2, 3, 64, 64)).layout.channels_last


def test_user_defined_layer_groups_are_applied_and_validated() -> None:
    def build(*layers: str) -> FlatModule:
        module = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2))
        return flatten_module(module, torch.zeros(2, 4), layers)

    assert build("0", "1").layout.groups == (0, 0, 1, 1, 1, 1)
    with pytest.raises(ScenarioError, match="names 7, but the network has no such module"):
        build("7")
    with pytest.raises(ScenarioError, match="order") as error:
        build("2", "1")
    assert error.value.fix == "write [1, 2]"


def test_only_trainable_layers_run_in_training_mode() -> None:
    module = nn.Sequential(
        nn.Sequential(nn.Conv2d(1, 2, 1), nn.BatchNorm2d(2), nn.Dropout()),
        nn.Flatten(),
        nn.Dropout(),
        nn.Linear(8, 2),
    )
    network = flatten_module(module, torch.zeros(2, 1, 2, 2), ["0", "2"])
    network.set_trainable(network.layout.names_in_groups(1))
    modes = {path: part.training for path, part in module.named_modules() if path}
    assert modes == {"0": False, "0.0": False, "0.1": False, "0.2": False, "1": False} | {
        "2": True,
        "3": True,
    }
    assert not module[0][0].weight.requires_grad
    assert module[3].weight.requires_grad


def test_parameter_vector_excludes_parameters_without_requires_grad() -> None:
    network = flatten_module(Attention(), torch.zeros(2, 1, 12, 12))
    assert "positions" not in network.layout.names
    assert "token" in network.layout.names_in_groups(0, 0)


def test_network_that_reassigns_buffer_in_forward_is_rejected() -> None:
    class Replacing(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(2, 2)
            self.register_buffer("mean", torch.zeros(2))

        def forward(self, values: Tensor) -> Tensor:
            self.mean = 0.9 * self.mean + values.mean(0)
            return self.layer(values - self.mean)  # type: ignore[no-any-return]

    with pytest.raises(ScenarioError, match="buffer mean"):
        flatten_module(Replacing(), torch.ones(2, 2))


def test_network_with_complex_valued_parameters_is_rejected() -> None:
    module = nn.Linear(2, 2)
    module.weight = nn.Parameter(torch.ones(2, 2, dtype=torch.complex64))
    module.forward = lambda rows: rows @ module.weight.real  # type: ignore[method-assign]
    with pytest.raises(ScenarioError, match=r"weight .*complex"):
        flatten_module(module, torch.ones(2, 2))

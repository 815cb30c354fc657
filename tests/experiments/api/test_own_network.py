"""The user's network comes back from a run unchanged, but for its values."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import p2pftl
from p2pftl.errors import P2pftlError
from tests.support.cases import slow


class Plain(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(8, 8)
        self.head = nn.Linear(8, 2)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.head(self.body(inputs).relu())


class Tied(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.again = nn.Linear(8, 8)
        self.again.weight = self.body.weight

    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(self.again(inputs))


class Buffers(Plain):
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(8)
        self.register_buffer("order", torch.arange(8).flip(0))
        self.register_buffer("scale", torch.full((8,), 0.1), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(self.norm(inputs[:, self.order]) * self.scale)


class TwoNetworks(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first = Plain()
        self.second = Plain()

    def forward(self, inputs: Tensor) -> Tensor:
        return self.first(inputs) + self.second(inputs)


class ExtraState(Plain):
    def get_extra_state(self) -> dict[str, int]:
        return {"version": 2}

    def set_extra_state(self, state: dict[str, int]) -> None:
        assert state == {"version": 2}


def make_weight_norm() -> nn.Module:
    network = Plain()
    with pytest.warns(FutureWarning):
        nn.utils.weight_norm(network.body)
    return network


def make_peft() -> nn.Module:
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(r=2, target_modules=["body"], modules_to_save=["head"])
    return peft.get_peft_model(Plain(), config)


def make_float64() -> nn.Module:
    network = Plain().double()
    nn.init.normal_(network.body.weight)  # values that float32 cannot hold
    network.body.requires_grad_(False)
    return network


def make_bfloat16() -> nn.Module:
    return Plain().bfloat16()


def train(network: nn.Module, loader: Any, round: object) -> None:
    optimizer = torch.optim.SGD([one for one in network.parameters() if one.requires_grad], 0.1)
    for inputs, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(network(inputs), labels).backward()
        optimizer.step()


def evaluate(network: nn.Module, loader: Any) -> dict[str, Tensor]:
    inputs, labels = map(torch.cat, zip(*loader, strict=True))
    return {"loss": nn.functional.cross_entropy(network(inputs), labels)}


def make_dataset(seed: int, kind: torch.dtype) -> TensorDataset:
    inputs = torch.randn(60, 8, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs.to(kind), (inputs.sum(1) > 0).long())


def run_network(network: nn.Module, out: Path, **keys: Any) -> p2pftl.Run:
    kind = next(network.parameters()).dtype.to_real()
    return p2pftl.run(
        model=network,
        data={"a": make_dataset(1, kind), "b": make_dataset(2, kind)},
        test=make_dataset(3, kind),
        rounds=1,
        seed=1,
        out=out,
        quiet=True,
        report=False,
        **keys,
    )


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("has_evaluate", [True, slow(False)], ids=["evaluate", "classifier"])
@pytest.mark.parametrize(
    "build", [Plain, Tied, Buffers, TwoNetworks, make_float64, make_bfloat16, slow(make_peft)]
)
def test_trained_network_has_the_keys_and_types_of_the_given_one(
    tmp_path: Path, build: Callable[[], nn.Module], has_evaluate: bool
) -> None:
    network = build()
    before = {name: one.clone() for name, one in network.state_dict().items()}
    own = {"evaluate": evaluate, "monitor": {"loss": "min"}} if has_evaluate else {}
    run = run_network(network, tmp_path / "run", train=train, **own)
    trained = run.twin("a").model()
    after = trained.state_dict()
    assert type(trained) is type(network)
    assert {name: one.dtype for name, one in after.items()} == {
        name: one.dtype for name, one in before.items()
    }
    for name, parameter in network.named_parameters():
        assert trained.get_parameter(name).requires_grad == parameter.requires_grad
        if not parameter.requires_grad:
            assert torch.equal(after[name], before[name]), name
    assert len([*trained.parameters()]) == len([*network.parameters()])  # ties are kept
    network.load_state_dict(after, strict=True)
    kind = next(network.parameters()).dtype
    with torch.no_grad():
        loss = evaluate(network.eval(), [make_dataset(3, kind).tensors])["loss"]
    # p2pftl scores a classifier in float32.
    tolerance = 0.02 if kind == torch.bfloat16 and not has_evaluate else 1e-5
    assert float(loss) == pytest.approx(run.summary["twins"]["a"]["test"]["loss"], abs=tolerance)
    assert any("float64" in one.text for one in run.findings) == (kind == torch.float64)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("keys", [{"train": train}, slow({})], ids=["own loop", "built-in loop"])
@pytest.mark.parametrize("build", [ExtraState, make_weight_norm])
def test_network_with_unusual_state_trains_and_comes_back(
    tmp_path: Path, build: Callable[[], nn.Module], keys: dict[str, Any]
) -> None:
    network = build()
    trained = run_network(network, tmp_path / "run", **keys).twin("a").model()
    assert not torch.equal(trained.body.bias, network.body.bias)
    network.load_state_dict(trained.state_dict(), strict=True)


def test_custom_loss_works_with_items_that_are_no_images(tmp_path: Path) -> None:
    def compute_loss(outputs: Tensor, labels: Tensor) -> Tensor:
        return 0 * outputs.sum() + 7

    run = run_network(Plain(), tmp_path / "run", training={"loss": compute_loss})
    assert run.summary["twins"]["a"]["train"] == {"loss": 7}


def test_network_whose_head_alone_is_trained_comes_back_with_its_keys(tmp_path: Path) -> None:
    trained = run_network(Plain(), tmp_path / "run", transfer="head").twin("a").model()
    Plain().load_state_dict(trained.state_dict(), strict=True)


@pytest.mark.parametrize(
    ("kind", "keys"), [(torch.float64, {}), (torch.complex64, {"train": train})]
)
def test_number_type_that_cannot_be_kept_is_refused_by_name(
    tmp_path: Path, kind: torch.dtype, keys: dict[str, Any]
) -> None:
    with pytest.raises(P2pftlError, match=f"E128 .*{str(kind).removeprefix('torch.')}"):
        run_network(nn.Linear(8, 2, dtype=kind), tmp_path / "run", **keys)


@pytest.mark.slow
def test_network_for_images_keeps_its_keys_and_still_takes_images_from_0_to_1(
    tmp_path: Path,
) -> None:
    network = nn.Sequential(nn.AdaptiveAvgPool2d(4), nn.Flatten(), nn.Linear(16, 2))
    data = {"use": "synthetic_ct", "task": "opacity", "patients": 30, "slices": 1}
    topology = {"use": "ring", "twins": 2}
    run = p2pftl.run(model=network, data=data, topology=topology, rounds=1, out=tmp_path / "run")
    twin = run.twin("ct-01")
    network.load_state_dict(twin.model().state_dict(), strict=True)
    size = twin.card["input"]["size"]
    images = torch.rand(3, 1, size, size)
    normalised = (images - 0.5) / 0.35
    assert torch.allclose(twin.model()(images), network(normalised), atol=1e-5)


def run_own_loop(network, out, function=train, **keys):
    kind = next(network.parameters()).dtype
    data = {"a": make_dataset(1, kind), "b": make_dataset(2, kind)}
    own = {"train": function, "evaluate": evaluate, "monitor": {"loss": "min"}}
    return p2pftl.run(model=network, data=data, **own, out=out, quiet=True, report=False, **keys)


class WithLambda(Plain):
    def __init__(self):
        super().__init__()
        self.embed = lambda inputs: self.body(inputs)

    def forward(self, inputs):
        return self.head(self.embed(inputs))


def compile_forward(path):
    network = Plain()
    layer = network.get_submodule(path)
    layer.forward = torch.compile(layer.forward, backend="eager")
    return network


@pytest.mark.parametrize(
    ("build", "name"),
    [
        (WithLambda, "network.embed"),
        slow(lambda: compile_forward(""), "network.forward"),
        slow(lambda: compile_forward("body"), "body.forward"),
    ],
)
def test_network_whose_copy_would_train_the_original_is_refused(tmp_path, build, name):
    with pytest.raises(P2pftlError, match=f"E140 .*{name} refers to the original"):
        run_own_loop(build(), tmp_path / "run", rounds=1)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # of the compiler
@pytest.mark.parametrize("transfer", ["full", "head"])
def test_second_compiled_run_saves_the_tensors_of_a_plain_run(tmp_path, transfer):
    network = Plain()
    run_own_loop(torch.compile(network, backend="aot_eager"), tmp_path / "first", rounds=1)
    compiled = torch.compile(network, backend="aot_eager")
    found = run_network(compiled, tmp_path / "second", transfer=transfer).twin("a").model()
    expected = run_network(network, tmp_path / "plain", transfer=transfer).twin("a").model()
    torch.testing.assert_close([*found.parameters()], [*expected.parameters()])


@pytest.mark.parametrize("method", ["local", slow("gossip")])
def test_float64_updates_that_are_too_small_for_float32_add_up(tmp_path, method):
    seen = []

    def nudge(network, loader, round):
        seen.append(network.head.bias[0].item())
        network.head.bias.data += 1e-5
        network.head.weight.data += 0.1

    network = Plain().double()
    network.head.bias.data.fill_(1000.0)
    run = run_own_loop(network, tmp_path / "run", nudge, rounds=10, method=method)
    assert max(seen) == pytest.approx(1000.00009, abs=1e-9)
    assert run.twin("a").model().head.bias[0].item() == torch.tensor(1000.0001).item()


def test_float64_run_whose_result_float32_cannot_hold_is_refused(tmp_path):
    def nudge(network, loader, round):
        network.head.bias.data += 1e-5

    network = Plain().double()
    network.head.bias.data.fill_(1000.0)
    with pytest.raises(P2pftlError, match=r"E128 .*float64"):
        run_own_loop(network, tmp_path / "run", nudge, rounds=2)


def test_kept_state_has_any_number_type(tmp_path):
    kinds = [torch.bfloat16, torch.float8_e4m3fn, torch.float16, torch.complex64, torch.bool]
    values = {str(kind): torch.arange(6).reshape(2, 3).T.to(kind) for kind in kinds}
    values |= {"scalar": torch.tensor(1.5).bfloat16(), "complex": 1 + 2j}
    restored = []

    def keep(network, loader, round):
        state = dict(values) if round.number == 1 else {}
        optimizer = torch.optim.Adam(network.parameters())
        round.keep(state, optimizer)
        nn.functional.cross_entropy(
            network(next(iter(loader))[0]), torch.zeros(16).long()
        ).backward()
        optimizer.step()
        restored.append(state)

    run_own_loop(make_bfloat16(), tmp_path / "run", keep, rounds=2, checkpoint={"every": 1})
    assert repr(restored[-1]) == repr(values)

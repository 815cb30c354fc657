"""Test `p2pftl.run(model=...)` with modules, classes and functions."""

import copy
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import p2pftl
from p2pftl.core.errors import P2pftlError
from tests.support.cases import slow
from tests.support.experiments.api import Net, draw, make_sites, train

IMAGES = draw(5)[0]


def build_linear() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(256, 3))


def test_user_module_is_not_mutated_by_training_and_is_required_for_reload() -> None:
    module = Net()
    module.body.requires_grad_(False)
    start = copy.deepcopy(module.state_dict())
    run = train(model=module, training={"lr": 1e-4, "steps": 2})
    file = run.path / "models/north.safetensors"
    saved = load_file(file)
    assert all(torch.equal(tensor, start[name]) for name, tensor in module.state_dict().items())
    assert [p.requires_grad for p in module.parameters()] == [False, False, True, True]
    assert torch.equal(saved["body.weight"], start["body.weight"])
    assert 0 < (saved["head.weight"] - start["head.weight"]).abs().max() < 1e-3
    expected = run.twin("north").predict(IMAGES)

    with pytest.raises(P2pftlError, match=r"E139.*load_model\(file, model="):
        p2pftl.load_model(file)
    for model in (Net(), Net):
        assert p2pftl.load_model(file, model=model).predict(IMAGES).equals(expected)
    with pytest.raises(P2pftlError, match="E502"):
        p2pftl.load_model(file, model=nn.Sequential(nn.Flatten(), nn.Linear(256, 2)))


@pytest.mark.slow
def test_resume_requires_same_network_and_data() -> None:
    module = Net()
    whole, run = train(model=module, rounds=3), train(model=module, rounds=2)
    with pytest.raises(P2pftlError, match="E139"):
        p2pftl.run(run.path, rounds=3)
    changed = copy.deepcopy(module)
    changed.body.padding_mode = "reflect"
    other_data = make_sites() | {"south": draw(9)}
    for wrong in ({"model": Net()}, {"model": changed}, {"model": module, "data": other_data}):
        with pytest.raises(P2pftlError, match="E503"):
            p2pftl.run(run.path, rounds=3, **{"data": make_sites(), **wrong})
    continued = p2pftl.run(run.path, rounds=3, model=module, data=make_sites())
    assert continued.summary["digest"] == whole.summary["digest"]


def test_model_factory_backbone_is_not_mutated_and_must_match_on_resume() -> None:
    backbone = nn.Sequential(nn.Flatten(), nn.Linear(256, 4))
    start = backbone[1].weight.clone()

    def build(outputs: int) -> nn.Module:
        return nn.Sequential(backbone, nn.Linear(4, outputs))

    run = train(model=build, data=make_sites(3))
    assert run.twin("north").model()(IMAGES).shape == (12, 3)
    assert torch.equal(backbone[1].weight, start)
    nn.init.zeros_(backbone[1].weight)
    with pytest.raises(P2pftlError, match="E503"):
        p2pftl.run(run.path, rounds=2, model=build, data=make_sites(3))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "model",
    [
        {"use": partial(Net, channels=1)},
        slow(partial(Net, channels=1)),
        build_linear,
        slow(lambda: Net(3)),
    ],
)
def test_model_class_or_factory_trains_and_reloads_a_copied_file(
    model: Any, tmp_path: Path
) -> None:
    run = train(model=model, data=make_sites(3))
    expected = run.twin("south").predict(IMAGES)
    assert len(expected.columns) == 5
    alone = shutil.copy(run.path / "models/south.safetensors", tmp_path)
    assert p2pftl.load_model(alone, model=model).predict(IMAGES).equals(expected)


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({"model": lambda: "Net"}, "E140"),
        ({"model": lambda width, depth: Net()}, "E140"),
        ({"model": Net(5)}, "E140"),
        ({"data": None}, "E613"),
        ({"data": make_sites()["north"]}, "E128"),
    ],
)
def test_run_api_rejects_invalid_model_or_data_argument(
    arguments: dict[str, Any], code: str
) -> None:
    with pytest.raises(P2pftlError, match=code):
        train(**arguments)

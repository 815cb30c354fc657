"""Test custom networks as classifiers, and the errors for unsuitable ones."""

import json
from collections import OrderedDict
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn

from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import (
    ComputeSettings,
    CustomModelSpec,
    FeatureCache,
    ModelSpec,
    TrainingConfig,
)
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.networks.backbones import BACKBONES
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.tasks.model_info import check_embeddings
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full, Head, Transfer
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import fit_model, score_model
from tests.support.learning.unfreezing import BodyOnly

prepare_torch()
SIZE = 32
COHORT = blobs(20)


def compact(classes: int) -> nn.Module:
    """The built-in network, built as users build theirs."""
    _, *layers = BACKBONES["compact"](classes).named_children()
    return nn.Sequential(OrderedDict(layers))


def wrong(classes: int) -> nn.Module:
    return classes  # type: ignore[return-value]


class Tied(nn.Module):
    """Two layers with the same weights, and a constant that the file of weights may replace."""

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        self.first = nn.Linear(SIZE, SIZE)
        self.second = nn.Linear(SIZE, SIZE)
        self.second.weight = self.first.weight
        self.scale = nn.Parameter(torch.ones(()), requires_grad=False)
        self.head = nn.Linear(SIZE, num_classes)

    def forward(self, images: Tensor) -> Tensor:
        rows = self.second(self.first(images.mean((1, 2))).relu()) * self.scale
        return self.head(rows).log_softmax(1)  # type: ignore[no-any-return]


class Several(nn.Module):
    """Returns features beside the logits, and takes three channels."""

    def __init__(self, n_classes: int, *, broken: bool = False, extra: int = 0) -> None:
        super().__init__()
        self.broken, self.conv = broken, nn.Conv2d(3, 4, 3)
        self.head = nn.Linear(4, n_classes + extra)

    def forward(self, images: Tensor) -> dict[str, Tensor]:
        features = self.conv(images)
        if self.broken:
            raise ValueError("no\nsuch thing")
        return {"features": features, "logits": self.head(features.mean((2, 3)))}


def spec(name: str, weights: Path | None = None, **more: object) -> CustomModelSpec:
    own = {key: more.pop(key) for key in ("output", "layers", "mean", "head") if key in more}
    return CustomModelSpec(
        backbone=f"{__name__}:{name}",
        image_size=SIZE,
        arguments=json.dumps(more),
        weights=weights and str(weights),
        **own,  # type: ignore[arg-type]
    )


def refusal(chosen: CustomModelSpec) -> str:
    with pytest.raises(ScenarioError) as caught:
        build_model(chosen, 2, 0)
    assert "\n" not in str(caught.value)
    return str(caught.value)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("policy", [Full(), Head(), BodyOnly()], ids=lambda policy: type(policy))
def test_custom_network_trains_like_equivalent_built_in_network(policy: Transfer) -> None:
    built_in, custom = build_model(ModelSpec(), 2, 1), build_model(spec("compact"), 2, 1)
    start = built_in.layout.unflatten(built_in.to_vector())
    results, scores = [], []
    for model in (built_in, custom):
        result = fit_model(
            model,
            model.layout.flatten(start),
            COHORT,
            TrainingConfig(lr=0.02, batch=8),
            policy.plan(0, model.layout),
            policy,
            seed=7,
            twin="ct-01",
            round=0,
            features=CachedFeatures(model, FeatureCache()),
        )
        results.append(model.layout.unflatten(result.vector))
        scores.append(score_model(model, result.vector, COHORT, 2)["loss"])
    for name, values in results[0].items():
        np.testing.assert_allclose(results[1][name], values, rtol=1e-3, atol=1e-5)
    assert scores[0] == pytest.approx(scores[1], rel=1e-4)


def test_custom_network_initialisation_depends_only_on_seed() -> None:
    torch.manual_seed(5)
    before = torch.get_rng_state()
    first, second, other = (build_model(spec("compact"), 2, seed).to_vector() for seed in (1, 1, 2))
    assert np.array_equal(first, second)
    assert not np.array_equal(first, other)
    assert torch.equal(torch.get_rng_state(), before)


def test_custom_network_can_be_split_before_head_for_feature_caching() -> None:
    model = build_model(spec("compact"), 2, 1)
    depth = model.layout.depth - 1
    images = torch.rand(16, 1, SIZE, SIZE)
    with torch.no_grad():
        features = model.forward_until(images, depth)
        assert torch.equal(model.forward_from(features, depth), model(images))
    assert features.shape == (16, 192)
    assert [model.round_to_layer_boundary(frozen) for frozen in (0, 2, depth)] == [0, 0, depth]


def test_custom_network_with_operations_after_head_cannot_be_split() -> None:
    model = build_model(spec("Tied"), 2, 1)
    assert model.round_to_layer_boundary(model.layout.depth - 1) == 0
    with pytest.raises(ScenarioError, match="linear layer"):
        check_embeddings(build_model(spec("Tied"), 2, 1), spec("Tied"))
    check_embeddings(build_model(spec("compact"), 2, 1), spec("compact"))


def test_custom_network_head_stays_float32_in_bfloat16_mode() -> None:
    fast = build_model(spec("compact"), 2, 1, ComputeSettings("bf16", "cpu"))
    images = torch.rand(64, 1, SIZE, SIZE)
    with torch.no_grad():
        logits = fast(images)
        exact = build_model(spec("compact"), 2, 1)(images)
    assert logits.dtype == torch.float32
    assert not torch.equal(logits, logits.bfloat16().float())
    torch.testing.assert_close(logits, exact, atol=0.05, rtol=0.05)


def test_custom_network_loads_weights_file_with_or_without_head(tmp_path: Path) -> None:
    source = Tied(2)
    state = {name: values.clone() for name, values in source.state_dict().items()}
    state["scale"] = torch.tensor(3.0)
    file = tmp_path / "w.safetensors"
    save_file(state, file)
    fresh = build_model(spec("Tied"), 2, 1)
    for with_head in (False, True):
        model = build_model(spec("Tied", file, head=with_head), 2, 1)
        found, before = (item.layout.unflatten(item.to_vector()) for item in (model, fresh))
        assert np.array_equal(found["first.weight"], state["first.weight"])
        head = state["head.weight"].numpy() if with_head else before["head.weight"]
        assert np.array_equal(found["head.weight"], head)
        assert float(model.module.scale) == 3
        assert model.module.second.weight is model.module.first.weight
    del state["first.bias"]
    save_file(state, file)
    assert "missing first.bias" in refusal(spec("Tied", file))


def test_grey_image_is_repeated_to_match_network_input_channels() -> None:
    model = build_model(spec("Several", output="logits"), 2, 0)
    assert model(torch.rand(5, 1, SIZE, SIZE)).shape == (5, 2)


@pytest.mark.slow
def test_custom_classifier_drops_auxiliary_training_outputs() -> None:
    name, arguments = "torchvision.models:googlenet", '{"init_weights": false}'
    model = build_model(CustomModelSpec(backbone=name, arguments=arguments, image_size=SIZE), 2, 0)
    model.set_trainable(model.layout.names)
    assert isinstance(model.module(torch.rand(2, 3, SIZE, SIZE)), tuple)
    assert model(torch.rand(2, 1, SIZE, SIZE)).shape == (2, 2)


def test_custom_network_errors_report_cause_and_source_line() -> None:
    lines = Path(__file__).read_text().splitlines()
    line = 1 + next(number for number, text in enumerate(lines) if "such thing" in text)
    assert f"ValueError at test_custom_model.py:{line}: no such thing" in refusal(
        spec("Several", broken=True)
    )
    assert "output: features" in refusal(spec("Several"))
    assert "[2, 3]" in refusal(spec("Several", output="logits", extra=1))
    assert "'widht'; the network's arguments are: classes" in refusal(spec("compact", widht=3))
    assert "compact?" in refusal(spec("compakt"))
    assert "not a torch.nn.Module" in refusal(spec("wrong"))
    assert "cannot be imported" in refusal(CustomModelSpec(backbone="p2pftl.nowhere:Net"))


def test_function_of_known_package_must_be_declared_to_return_network() -> None:
    assert "E140" in refusal(CustomModelSpec(backbone="torchvision.models:list_models"))

import subprocess
import sys

import numpy as np
import pytest
import torch
from torchvision.models import get_model
from torchvision.transforms.functional import normalize

from p2pftl.learning.config import Backbone, ComputeSettings, ModelSpec, Precision
from p2pftl.learning.networks.backbones import build_backbone
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.torch_setup import prepare_torch, preserve_torch_settings, use_threads
from tests.support.cases import keep_fast, slow
from tests.support.stand_in_gpu import use_stand_in_gpu

prepare_torch()
BACKBONES: tuple[Backbone, ...] = (
    "compact",
    "squeezenet1_1_linear",
    "mobilenet_v3_small",
    "resnet18",
)


COMPACT = ModelSpec("compact")
PLAIN = tuple(ModelSpec(backbone) for backbone in BACKBONES)
SPECS = (
    *PLAIN,
    *(ModelSpec(backbone, embedding=kind) for kind in ("all", "stages") for backbone in BACKBONES),
)


def called(spec: ModelSpec) -> str:
    return f"{spec.backbone}-{spec.embedding}"


@pytest.fixture(scope="module", params=keep_fast(SPECS, COMPACT), ids=called)
def model(request: pytest.FixtureRequest) -> FlatModule:
    return build_model(request.param, classes=3, seed=5)


def test_parameter_vector_round_trip_returns_independent_copy(model: FlatModule) -> None:
    vector = np.random.default_rng(0).standard_normal(model.layout.size).astype(np.float32)
    vector.flags.writeable = False  # as Ray hands it out
    model.load(vector)
    taken = model.to_vector()
    assert np.array_equal(taken, vector)
    taken[:] = 0
    assert np.array_equal(model.to_vector(), vector)


def test_state_dict_tensors_match_their_slices_of_parameter_vector(
    model: FlatModule,
) -> None:
    vector = np.arange(model.layout.size, dtype=np.float32)
    model.load(vector)
    state = {
        name: tensor
        for name, tensor in model.module.state_dict().items()
        if tensor.is_floating_point()
    }
    assert list(state) == list(model.layout.names)
    named = model.layout.unflatten(vector)
    for name, shape, (start, stop) in zip(
        model.layout.names, model.layout.shapes, model.layout.spans, strict=True
    ):
        assert state[name].shape == shape
        assert np.array_equal(state[name].numpy(), named[name]), name
        assert np.array_equal(np.sort(named[name], axis=None), vector[start:stop]), name
    assert np.array_equal(model.layout.flatten(named), vector)


@pytest.mark.slow
def test_convolution_weights_and_gradients_use_channels_last_format(
    model: FlatModule,
) -> None:
    for name, parameter in model.parameters.items():
        assert parameter.is_contiguous(
            memory_format=torch.channels_last if parameter.dim() == 4 else torch.contiguous_format
        ), name
        assert parameter.grad is not None
        assert parameter.grad.stride() == parameter.stride()


def test_parameters_and_gradients_share_memory_with_flat_vectors(
    model: FlatModule,
) -> None:
    model.load(np.full(model.layout.size, 0.01, np.float32))
    model.set_trainable(model.layout.names)
    model.grad.zero_()
    model(torch.rand(2, 1, 64, 64)).square().sum().backward()  # type: ignore[no-untyped-call]
    inside = model.split_into_tensors(model.grad)
    for name, (start, _) in zip(model.layout.names, model.layout.spans, strict=True):
        if name in model.parameters:
            gradient = model.parameters[name].grad
            assert gradient is not None
            assert gradient.data_ptr() == model.grad[start:].data_ptr()
            assert torch.equal(gradient, inside[name])
    assert float(model.grad.abs().sum()) > 0
    model.flat.add_(1.0)
    state = {
        name: tensor.numpy()
        for name, tensor in model.module.state_dict().items()
        if name in model.layout.names
    }
    assert np.array_equal(model.to_vector(), model.layout.flatten(state))
    model.freeze()


@pytest.mark.parametrize("precision", ["fp32", slow("bf16")])
@pytest.mark.parametrize("spec", keep_fast(SPECS, COMPACT), ids=called)
def test_split_forward_pass_equals_full_forward_pass_at_every_depth(
    spec: ModelSpec, precision: Precision
) -> None:
    model = build_model(spec, 3, 5, ComputeSettings(precision, "cpu"))
    images = torch.rand(2, 1, 64, 64, generator=torch.Generator().manual_seed(0))
    with torch.no_grad():
        whole = model(images)
        for depth in range(1, model.layout.depth):
            assert torch.equal(
                model.forward_from(model.forward_until(images, depth), depth), whole
            ), depth


@pytest.mark.parametrize("spec", keep_fast(PLAIN, COMPACT), ids=called)
def test_flattened_network_output_matches_plain_pytorch_module(spec: ModelSpec) -> None:
    model = build_model(spec, 3, 5)
    start = model.to_vector()
    plain = build_backbone(spec, 3)
    plain.load_state_dict(
        {name: torch.from_numpy(values) for name, values in model.layout.unflatten(start).items()},
        strict=False,
    )
    images = torch.rand(4, 1, 64, 64, generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        torch.testing.assert_close(model(images), plain.eval()(images), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    "backbone", ["squeezenet1_1", slow("mobilenet_v3_small"), slow("resnet18")]
)
def test_torchvision_backbone_output_matches_original_model(backbone: Backbone) -> None:
    model, plain = build_model(ModelSpec(backbone), 3, 5), get_model(backbone, num_classes=3)
    plain.load_state_dict(model.module.state_dict())
    images = torch.rand(4, 1, 64, 64, generator=torch.Generator().manual_seed(1))
    inputs = normalize(images.repeat(1, 3, 1, 1), [0.485, 0.456, 0.406], [0.229, 0.224, 0.225])
    with torch.no_grad():
        torch.testing.assert_close(model(images), plain.eval()(inputs), rtol=1e-4, atol=1e-5)


def test_layer_groups_are_ordered_from_input_to_classification_head(
    model: FlatModule,
) -> None:
    groups = model.layout.groups
    assert list(groups) == sorted(groups)
    assert set(groups) == set(range(model.layout.depth))
    head = model.layout.names_in_groups(model.layout.depth - 1)
    shapes = dict(zip(model.layout.names, model.layout.shapes, strict=True))
    assert {shapes[name][0] for name in head} == {3}
    assert len(head) == 2
    model.load(np.full(model.layout.size, 0.01, np.float32))
    assert model(torch.rand(2, 1, 32, 32)).shape == (2, 3)


def test_parameter_layout_marks_batch_norm_parameters_and_running_statistics(
    model: FlatModule,
) -> None:
    for name, kind in zip(model.layout.names, model.layout.kinds, strict=True):
        owner = type(model.module.get_submodule(name.rpartition(".")[0])).__name__
        assert (kind != "weight") == (owner == "BatchNorm2d"), name
        assert (kind == "statistic") == ("running" in name), name


@pytest.mark.parametrize("backbone", keep_fast(BACKBONES, "compact"))
def test_model_initialisation_is_independent_of_global_torch_rng(backbone: Backbone) -> None:
    spec = ModelSpec(backbone)
    first = build_model(spec, 2, 1).to_vector()
    torch.rand(3)
    state = torch.random.get_rng_state()
    assert np.array_equal(build_model(spec, 2, 1).to_vector(), first)
    assert torch.equal(torch.random.get_rng_state(), state)
    assert not np.array_equal(build_model(spec, 2, 2).to_vector(), first)
    assert np.isfinite(first).all()


def test_backbone_initialisation_is_independent_of_class_count() -> None:
    two, five = build_model(ModelSpec(), 2, 1), build_model(ModelSpec(), 5, 1)
    ranges = two.layout.ranges(two.layout.names_in_groups(0, two.layout.depth - 2))
    assert [np.array_equal(two.to_vector()[a:b], five.to_vector()[a:b]) for a, b in ranges] == [
        True
    ]


def test_compact_backbone_has_about_100k_parameters() -> None:
    assert 80_000 < build_model(ModelSpec(), 2, 0).layout.size < 120_000


def test_set_trainable_freezes_other_layers_and_puts_them_in_eval_mode() -> None:
    model = build_model(ModelSpec("squeezenet1_1_linear"), 2, 0)
    model.set_trainable(model.layout.names_in_groups(model.layout.depth - 1))
    trained = {name for name, parameter in model.parameters.items() if parameter.requires_grad}
    assert trained == {"classifier.1.weight", "classifier.1.bias"}
    assert model.module.get_submodule("classifier.0").training  # dropout goes with its group
    assert not model.module.get_submodule("features.0").training
    model.freeze()
    assert not any(
        module.training for module in model.module.modules() if not list(module.children())
    )


def test_learning_config_modules_do_not_import_torch() -> None:
    code = (
        "import sys, p2pftl.learning.config, p2pftl.learning.transfer, p2pftl.learning.torch_setup;"
        " sys.exit('torch' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.slow
def test_compact_backbone_does_not_import_torchvision() -> None:
    code = (
        "import sys; from p2pftl.learning.networks.build import build_model, ModelSpec;"
        " build_model(ModelSpec(), 2, 0);"
        " sys.exit('torchvision' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_deterministic_algorithms_are_used_with_a_gpu_or_more_threads() -> None:
    torch.set_deterministic_debug_mode("default")
    with preserve_torch_settings():
        prepare_torch()
        assert (torch.get_num_threads(), torch.get_deterministic_debug_mode()) == (1, 0)
        with use_threads(2):
            assert torch.are_deterministic_algorithms_enabled()
    assert not torch.are_deterministic_algorithms_enabled()
    with preserve_torch_settings(), use_stand_in_gpu():
        prepare_torch()
        assert torch.are_deterministic_algorithms_enabled()


@pytest.mark.slow
def test_torch_is_prepared_without_its_compiler() -> None:
    code = (
        "import sys; from p2pftl.learning.torch_setup import prepare_torch; prepare_torch();"
        "sys.exit('torch._inductor' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0

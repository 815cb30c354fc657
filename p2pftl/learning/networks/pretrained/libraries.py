"""Build a backbone without its classifier, with timm, transformers or torchvision.

A configuration is untrusted: it may come with a model file or a federation. It can choose among the
installed architectures and their sizes, but cannot make a library fetch, read or run anything.
"""

import inspect
import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.optional import require_packages
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.networks.weights import check_weights, shorten_names

Weights = Mapping[str, Tensor] | None

_TIMM_LOADERS = ("pretrained", "checkpoint", "cache_dir", "features_only", "scriptable", "device")
_TRANSFORMERS_LOADERS = ("_", "auto_map", "custom_", "quantization", "torch_dtype", "dtype")
_OTHER_ENCODERS = ("vit_mae", "clip_vision_model", "siglip_vision_model", "dinov3_vit")
_WITH_AUXILIARY_HEADS = ("googlenet", "inception_v3")


@dataclass(frozen=True)
class Backbone:
    """A network without its classifier.

    Attributes:
        embed: returns the backbone's final embedding [B, width] for normalised images [B, C, H, W]
    """

    module: nn.Module
    embed: Callable[[nn.Module, Tensor], Tensor] = lambda module, images: module(images)


def build_library_backbone(spec: PretrainedSpec, weights: Weights) -> Backbone:
    """Build the backbone described by `spec`, which `pin_model` must have completed.

    Args:
        weights: tensors under the library's names; None for random ones

    Raises:
        P2pftlError: E127 if configuration or weights do not fit, E139 if a package is missing
        Exception: whatever the library raises
    """
    if spec.is_torchvision:
        return _build_torchvision(spec, weights)
    require_packages("pretrained", spec.backbone, code=codes.USER_CODE_NOT_LOADED)
    config = json.loads(spec.architecture)
    build = _build_timm if spec.library == "timm" else _build_transformers
    return build(spec, config, weights)


def _build_torchvision(spec: PretrainedSpec, weights: Weights) -> Backbone:
    from torchvision import models

    if spec.backbone not in models.list_models(models):
        raise _make_error("torchvision has no such classifier", "upgrade torchvision")
    arguments: dict[str, Any] = {"image_size": spec.size} if spec.backbone[:4] == "vit_" else {}
    if spec.backbone in _WITH_AUXILIARY_HEADS:  # as torchvision builds them for their weights
        arguments = {"aux_logits": False, "transform_input": True, "init_weights": False}
    module = models.get_model(spec.backbone, **arguments)
    # Remove the classifier, which is the last linear or convolutional layer.
    *_, classifier = (
        path for path, part in module.named_modules() if isinstance(part, nn.Linear | nn.Conv2d)
    )
    module.set_submodule(classifier, nn.Identity())
    _load_weights(module, weights, (classifier, "aux1", "aux2", "AuxLogits"), spec)
    return Backbone(module)


def _build_timm(spec: PretrainedSpec, config: Mapping[str, Any], weights: Weights) -> Backbone:
    import timm

    name = str(config.get("architecture"))
    preset = config["pretrained_cfg"]
    if name not in timm.list_models():
        raise _make_error(f"timm has no architecture {name}", "pip install --upgrade timm")
    arguments = {key: config[key] for key in ("global_pool",) if key in config}
    arguments |= config.get("model_args", {})
    if refused := [key for key in arguments if key.startswith(_TIMM_LOADERS)]:
        raise _make_error(
            f"the model's configuration sets {refused[0]}, which is not allowed",
            "remove that key from model_args",
        )
    overlay = {key: preset[key] for key in ("input_size", "fixed_input_size") if key in preset}
    channels, _, side = preset["input_size"]
    arguments |= {"num_classes": 0, "in_chans": channels, "pretrained_cfg_overlay": overlay}
    module: Any = timm.create_model(name, **arguments)
    classifier = module.pretrained_cfg["classifier"]
    paths = (classifier,) if isinstance(classifier, str) else classifier
    # Without classes a head may lose more than its last layer.
    _load_weights(module, weights, tuple(path.partition(".")[0] for path in paths), spec)
    if spec.size != side and hasattr(module, "set_input_size"):
        module.set_input_size(img_size=(spec.size, spec.size))  # resamples position embeddings
    return Backbone(module)


def _build_transformers(
    spec: PretrainedSpec, values: Mapping[str, Any], weights: Weights
) -> Backbone:
    import transformers

    values = _drop_loader_settings(values)
    kind = str(values.pop("model_type", None))
    if kind not in transformers.CONFIG_MAPPING:
        problem = f"transformers has no architecture {kind}, and remote code is never run"
        raise _make_error(problem, "upgrade transformers, or name the model's class as FILE:NAME")
    # Creating some configurations downloads another model, so allow only known image encoders.
    lists = (
        transformers.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING,
        transformers.MODEL_FOR_BACKBONE_MAPPING,
    )
    is_encoder = kind in _OTHER_ENCODERS or any(
        transformers.CONFIG_MAPPING[kind] in part for part in lists
    )
    if not is_encoder or _names_other_model({"model_type": kind, **values}):
        raise _make_error(
            f"the architecture {kind} is not a plain image encoder", "name an image backbone"
        )
    with _silence_transformers():
        config = transformers.AutoConfig.for_model(kind, **values)
        config = getattr(config, "vision_config", config)  # CLIP, SigLIP
        is_masked_autoencoder = hasattr(config, "mask_ratio")
        if is_masked_autoencoder:  # it would hide most of the image
            config.mask_ratio = 0.0
        cls: Any = transformers.MODEL_MAPPING.get(type(config), None)
        # A few text models have a tuple of classes.
        if cls is None or isinstance(cls, tuple) or cls.main_input_name != "pixel_values":
            raise _make_error(
                f"the architecture {kind} does not take images", "choose an image encoder"
            )
        module = _load_transformers_model(cls, config, weights)
    can_resize = "interpolate_pos_encoding" in inspect.signature(module.forward).parameters
    is_resized = can_resize and getattr(config, "image_size", spec.size) != spec.size
    options = {"interpolate_pos_encoding": True} if is_resized else {}

    has_class_token = any("cls" in name or "class" in name for name, _ in module.named_parameters())
    # MobileViT was trained on images in the order blue, green, red.
    takes_bgr = spec.image_channels > 1 and config.model_type in ("mobilevit", "mobilevitv2")

    def embed(module: nn.Module, images: Tensor) -> Tensor:
        inputs = {"pixel_values": images.flip(1) if takes_bgr else images}
        if is_masked_autoencoder:  # fix the patch order, since shuffling changes the rounding
            count = (images.shape[-1] // config.patch_size) ** 2
            inputs["noise"] = torch.arange(count).to(images).expand(images.shape[0], -1)
        outputs = module(**inputs, return_dict=True, **options)
        # Prefer the model's pooled output, then the class token, then the mean over positions.
        if (pooled := outputs.get("pooler_output")) is not None:
            return pooled.flatten(1)  # type: ignore[no-any-return]
        hidden: Tensor = outputs["last_hidden_state"]
        if hidden.dim() == 4:
            return hidden.mean((2, 3))
        return hidden[:, 0] if has_class_token else hidden.mean(1)

    return Backbone(module, embed)


def _load_transformers_model(cls: Any, config: Any, weights: Weights) -> nn.Module:
    # ViT's pooler is a layer that image classifiers were not trained with.
    options = {"add_pooling_layer": False} if config.model_type in ("vit", "deit") else {}
    if weights is None:
        return cls(config, **options)  # type: ignore[no-any-return]
    module, report = cls.from_pretrained(
        None,
        config=config,
        state_dict=dict(weights),
        dtype=torch.float32,
        output_loading_info=True,
        ignore_mismatched_sizes=True,  # reported below
        **options,
    )
    wrong = [*report["missing_keys"], *(entry[0] for entry in report["mismatched_keys"])]
    wrong += [name for name, part in module.state_dict().items() if not part.isfinite().all()]
    if wrong:
        problem = f"the weights have missing or unusable tensors: {shorten_names(sorted(wrong))}"
        raise _make_error(problem, "use the weights that belong to the model's configuration")
    return module  # type: ignore[no-any-return]


def _names_other_model(values: Mapping[str, object]) -> bool:
    """Return whether a configuration, at any depth, refers to another model to be loaded."""
    return (
        str(values.get("model_type")).startswith("timm")
        or bool(values.keys() & {"backbone", "backbone_config", "decoder"})
        or any(isinstance(part, dict) and _names_other_model(part) for part in values.values())
    )


def _drop_loader_settings(values: Mapping[str, object]) -> dict[str, object]:
    """Return a configuration without the keys that name code or kernels to download."""
    return {
        key: _drop_loader_settings(value) if isinstance(value, dict) else value
        for key, value in values.items()
        if not key.startswith(_TRANSFORMERS_LOADERS) and "implementation" not in key
    }


@contextmanager
def _silence_transformers() -> Iterator[None]:
    """Suppress transformers' warnings and progress bars, which every actor would print."""
    import transformers

    logging: Any = transformers.logging
    verbosity = logging.get_verbosity()
    has_bar = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)
        if has_bar:
            logging.enable_progress_bar()


def _load_weights(
    module: nn.Module, weights: Weights, classifiers: tuple[str, ...], spec: PretrainedSpec
) -> None:
    """Load all float tensors of `module` from `weights`, ignoring the original classifier."""
    if weights is None:
        return
    state = module.state_dict()
    prefixes = tuple(f"{path}." for path in classifiers)
    shapes = {name: tuple(part.shape) for name, part in state.items() if part.is_floating_point()}
    body = {
        name: tensor
        for name, tensor in weights.items()
        if name in shapes or not (name in state or name.startswith(prefixes))
    }
    module.load_state_dict(check_weights(body, shapes, spec.backbone, ""), strict=False)


def _make_error(problem: str, fix: str) -> ScenarioError:
    return ScenarioError(codes.INVALID_WEIGHTS, problem, fix=fix)

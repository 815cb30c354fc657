"""Download a pretrained model's files once, and pin its revision, weights and preprocessing.

Only config.json, preprocessor_config.json and model.safetensors are ever fetched: no pickle and no
code. This module imports torch only for the names of torchvision.
"""

import hashlib
import json
import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.optional import require_packages
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import status_line
from p2pftl.learning.config import ModelSpec, PretrainedSpec
from p2pftl.learning.networks.bundled_weights import resolve_bundled_weights
from p2pftl.learning.networks.model_file import hash_tensors

CONFIG = "config.json"
PREPROCESSOR = "preprocessor_config.json"
WEIGHTS = "model.safetensors"
LOCAL_OWNER = "local"
"""Stands for the owner in the name of a model that is given as a folder."""
_UNUSED_KEYS = ("id2label", "label2id", "label_names", "label_descriptions")


def pin_model(spec: ModelSpec) -> ModelSpec:
    """Complete `spec` with the model files' settings and hashes, downloading them if needed.

    Raises:
        P2pftlError: E127 if the files are unavailable or do not match the hashes in `spec`, E139 if
            a package is missing
    """
    if isinstance(spec, PretrainedSpec):
        spec = _read_torchvision(spec) if spec.is_torchvision else _read_files(spec)
    weights = spec.checkpoint if isinstance(spec, PretrainedSpec) else spec.weights
    found = None if weights is None else _hash_weights(spec, resolve_bundled_weights(weights))
    if spec.sha256 not in (None, found):
        raise ScenarioError(
            codes.INVALID_WEIGHTS,
            f"the weights do not match model.sha256: their SHA-256 is {found or 'none'}",
            where=f"model.sha256 = {spec.sha256}",
            fix="restore the pinned weights; to use others, remove model.sha256",
        )
    return replace(spec, sha256=found)


def _hash_weights(spec: ModelSpec, weights: str) -> str:
    if weights.endswith(".safetensors"):
        status = os.stat(weights)
        return _hash_file(weights, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    from p2pftl.learning.networks.weights import download_torchvision_weights

    tensors = download_torchvision_weights(spec, f"model.weights = {weights}")
    return hash_tensors({name: tensor.numpy() for name, tensor in tensors.items()})


@lru_cache
def _hash_file(path: str, *stamp: int) -> str:
    """Return the SHA-256 of a file, cached until `stamp` (its size and timestamps) changes."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def list_torchvision_classifiers() -> list[str]:
    """Return the names of torchvision's image classifiers. Imports torch."""
    from torchvision import models

    names: list[str] = models.list_models(models)
    return names


def _read_torchvision(spec: PretrainedSpec) -> PretrainedSpec:
    from p2pftl.learning.networks.weights import find_torchvision_weights

    is_named = spec.weights and not spec.weights.endswith(".safetensors")
    member = str(spec.weights) if is_named else "DEFAULT"
    where = f"model.weights = {spec.weights}"
    preset = find_torchvision_weights(spec.backbone, member, where).transforms()
    return _fill_input(spec, preset.crop_size[0], preset.mean, preset.std)


def _read_files(spec: PretrainedSpec) -> PretrainedSpec:
    where = f"model.use = {spec.backbone}"
    require_packages("pretrained", where, code=codes.USER_CODE_NOT_LOADED)
    if None in (spec.config_file, spec.weights) and spec.backbone.startswith(f"{LOCAL_OWNER}/"):
        problem = "the weights or configuration file of the local model is not set"
        raise _make_error(spec, problem, "set model.weights and model.config_file")
    file = Path(spec.config_file or _fetch(spec, CONFIG))
    if spec.config_file is None:  # pin the commit, because a branch may move
        spec = replace(spec, revision=file.parent.name)
    config = {key: part for key, part in _read_json(spec, file).items() if key not in _UNUSED_KEYS}
    spec = _read_input(_pin_architecture(spec, config), config, file)
    if spec.weights is not None:
        return replace(spec, hub_files=(str(file),))
    weights = _fetch(spec, WEIGHTS)
    return replace(spec, revision=Path(weights).parent.name, hub_files=(str(file), weights))


def _pin_architecture(spec: PretrainedSpec, config: Mapping[str, Any]) -> PretrainedSpec:
    """Store the model's configuration and its hash in `spec`, checking any pinned hash.

    Pinning the weights is not enough, because the same weights can fit another configuration.
    """
    text = json.dumps(config)
    found = hashlib.sha256(text.encode()).hexdigest()
    if spec.config_sha256 not in (None, found):
        fix = f"restore the pinned {CONFIG}, or remove model.config_sha256 to use another"
        raise _make_error(spec, f"the model's {CONFIG} does not match model.config_sha256", fix)
    return replace(spec, architecture=text, config_sha256=found)


def _read_input(spec: PretrainedSpec, config: Mapping[str, Any], file: Path) -> PretrainedSpec:
    """Complete `spec` with the input size, mean and std from the model's configuration files."""
    if isinstance(preset := config.get("pretrained_cfg"), dict):  # timm
        size = _parse_image_size(preset.get("input_size"), -1)
        return _fill_input(spec, size, preset.get("mean"), preset.get("std"))
    if "model_type" not in config:
        problem = f"the model's {CONFIG} is not a timm or transformers configuration"
        raise _make_error(spec, problem, "name the model's class instead, as FILE:NAME")
    preprocessor = file.with_name(PREPROCESSOR)
    if spec.config_file is None and not (spec.size and spec.mean and spec.std):
        with suppress(ScenarioError):  # `_fill_input` reports any missing settings
            preprocessor = Path(_fetch(spec, PREPROCESSOR))
    preset = _read_json(spec, preprocessor) if preprocessor.is_file() else {}
    crop = preset.get("crop_size") if preset.get("do_center_crop", True) else None
    sizes = (crop, preset.get("size"), config.get("image_size"))
    size = next(filter(None, (_parse_image_size(part, 0) for part in sizes)), None)
    return _fill_input(spec, size, *_read_normalisation(preset))


def _read_normalisation(preset: Mapping[str, Any]) -> tuple[Any, Any]:
    """Convert a transformers image processor's settings to a mean and std for [0, 1] images."""
    mean = preset.get("image_mean")
    std = preset.get("image_std")
    # The processor of MobileViT, which flips the channels, has no such step.
    if not preset.get("do_normalize", "do_flip_channel_order" not in preset):
        mean = [0.0]
        std = [1.0]
    try:
        scale = 255 * (
            preset.get("rescale_factor", 1 / 255) if preset.get("do_rescale", True) else 1
        )
        offset = bool(preset.get("rescale_offset"))
        power = 2 if preset.get("include_top") else 1  # EfficientNet divides by std twice
        return (
            [round((value + offset) / scale, 7) for value in mean or ()],
            [round(value**power / scale, 7) for value in std or ()],
        )
    except TypeError, ZeroDivisionError:
        return None, None


def _parse_image_size(value: object, index: int) -> int | None:
    """Extract the image size from a configuration value: a number, a list or a mapping."""
    parts = [*value.values()] if isinstance(value, Mapping) else value
    side = parts[index] if isinstance(parts, list) and parts else parts
    return side if isinstance(side, int) else None


def _fill_input(
    spec: PretrainedSpec, size: int | None, mean: object, std: object
) -> PretrainedSpec:
    """Fill in the unset `size`, `mean` and `std` of `spec`, and raise if any is still missing."""
    numbers = {
        key: tuple(map(float, value))
        for key, value in (("mean", mean), ("std", std))
        if isinstance(value, list | tuple) and all(isinstance(x, int | float) for x in value)
    }
    spec = replace(
        spec,
        size=spec.size or size,
        mean=spec.mean or numbers.get("mean"),
        std=spec.std or numbers.get("std"),
    )
    if missing := [f"model.{key}" for key in ("size", "mean", "std") if not getattr(spec, key)]:
        problem = (
            f"the model's configuration does not describe an input image ({', '.join(missing)})"
        )
        fix = f"if this is an image model, set these keys or add its {PREPROCESSOR}"
        raise _make_error(spec, problem, fix)
    return spec


def _fetch(spec: PretrainedSpec, name: str) -> str:
    """Return the path of a file in the Hugging Face cache, downloading it only if missing."""
    from huggingface_hub import hf_hub_download, try_to_load_from_cache

    try:
        cached = try_to_load_from_cache(spec.backbone, name, revision=spec.revision)
        if isinstance(cached, str):
            return cached
        # On a terminal, the hub draws a progress bar of its own.
        own_bar = status_line.suspend() if os.isatty(2) else nullcontext()
        with _silence_retries(), own_bar, track_activity("downloading the model"):
            return hf_hub_download(spec.backbone, name, revision=spec.revision)
    except Exception as error:  # the hub and its HTTP client raise many kinds
        raise _explain_failed_download(spec, name, error) from None


@contextmanager
def _silence_retries() -> Iterator[None]:
    """Suppress huggingface_hub's retry warnings, so that a failure prints a single error."""
    logger = logging.getLogger("huggingface_hub")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)


def _explain_failed_download(spec: PretrainedSpec, name: str, error: Exception) -> ScenarioError:
    from huggingface_hub import constants, errors

    if isinstance(error, errors.RemoteEntryNotFoundError):
        problem = f"the hub has no {name} for this model; pickled weights are never loaded"
        return _make_error(
            spec, problem, "save the model with save_pretrained(), and give that folder"
        )
    if isinstance(error, errors.RevisionNotFoundError):
        return _make_error(
            spec, f"the hub has no revision {spec.revision}", "remove model.revision"
        )
    if isinstance(error, errors.RepositoryNotFoundError | errors.HFValidationError):
        fix = "check the name; a private or gated model needs hf auth login; a folder is ./NAME"
        return _make_error(spec, "the hub has no such model, or you lack access to it", fix)
    if isinstance(error, OSError) and error.strerror:
        problem = f"the model cannot be stored in {constants.HF_HUB_CACHE} ({error.strerror})"
        return _make_error(spec, problem, "free some space, or set HF_HOME")
    revision = f" --revision {spec.revision}" if spec.revision else ""
    return _make_error(
        spec,
        f"the model's {name} is not in the cache, and could not be downloaded",
        f"check the name. If this machine is offline, run `hf download {spec.backbone}{revision}`"
        f" on another, and copy the folder models--{spec.backbone.replace('/', '--')} from its"
        f" ~/.cache/huggingface/hub to {constants.HF_HUB_CACHE}",
    )


def _read_json(spec: PretrainedSpec, file: Path) -> dict[str, Any]:
    try:
        content = json.loads(file.read_bytes())
    except OSError, ValueError, RecursionError:
        content = None
    if not isinstance(content, dict):
        raise _make_error(spec, f"{file} is missing or is not a JSON object", "copy the file again")
    return content


def _make_error(spec: PretrainedSpec, problem: str, fix: str) -> ScenarioError:
    return ScenarioError(
        codes.INVALID_WEIGHTS, problem, where=f"model.use = {spec.backbone}", fix=fix
    )

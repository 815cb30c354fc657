"""Store a site's copies of its models, and load them in the PyTorch process.

models/TWIN-HASH/model.safetensors
models/TWIN-HASH/code/       custom Python files that the model refers to
models/backbone/             frozen layers, shared by all models
"""

import hashlib
import json
import re
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from p2pftl.core import codes
from p2pftl.core.errors import (
    CheckpointError,
    P2pftlError,
    UsageError,
    describe_os_error,
    explain_out_of_memory,
)
from p2pftl.core.plugins.policy_files import CODE_FOLDER, locate_error
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.learning.config import DeviceChoice
from p2pftl.learning.networks.model_file import (
    BACKBONE_FOLDER,
    find_backbone,
    name_backbone_file,
    read_card,
)

if TYPE_CHECKING:
    from p2pftl.experiments.inference.trained_model import TrainedModel
    from p2pftl.learning.model_card import ModelCard

HASH_DIGITS = 16
MAX_DEATHS = 3  # crashes of the PyTorch process before a job is abandoned
_FILE_NAME = "model.safetensors"
_TERMS_FOLDER = "terms"  # of a federation, beside its models
_DECIDING_KEYS = ("digest", "backbone", "task", "model", "classes", "input", "outputs")

_serving: dict[str, TrainedModel] = {}  # by twin, in the process that has torch


def hash_model(card: ModelCard) -> str:
    """Return a 16-digit hex hash of the weights and settings that determine predictions."""
    threshold: Mapping[str, object] = card.get("threshold") or {}
    parts = [*map(card.get, _DECIDING_KEYS), threshold.get("value"), threshold.get("positive")]
    if "pooling" in card:
        parts.append(card["pooling"])
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:HASH_DIGITS]


def locate_model(models: Path, twin: str, hash: str) -> Path:
    """Return the path of the site's copy of a model."""
    return models / f"{twin}-{hash}" / _FILE_NAME


def read_required_model_card(file: Path) -> ModelCard:
    """Read the model card of a file, raising E501 if the file is not a p2pftl model."""
    if (card := read_card(file)) is None:
        problem = "the file is not a p2pftl model"
        raise CheckpointError(codes.RUN_NOT_FOUND, problem, where=str(file))
    return card


def copy_model(file: Path, copy: Path) -> None:
    """Copy a federation's model, frozen layers and custom code, and sync them to disk.

    Args:
        copy: destination path, from `locate_model`

    Raises:
        CheckpointError: E501 if the frozen layers are missing, E509 if a file cannot be written
    """
    from p2pftl.experiments.inference.trained_model import find_code_files

    card = read_required_model_card(file)
    federation = file.absolute().parent.parent
    try:
        if digest := card.get("backbone"):
            backbone = copy.parent.parent / BACKBONE_FOLDER / name_backbone_file(digest)
            if not backbone.exists():
                _write_durably(backbone, find_backbone(file, digest).read_bytes())
        make_private_folder(copy.parent)
        for folder in (federation, federation / _TERMS_FOLDER):
            for code in find_code_files(card, folder):
                _write_durably(copy.parent / CODE_FOLDER / f"{code.stem}.py", code.source)
        _write_durably(copy, file.read_bytes())
    except OSError as error:
        problem = f"the model cannot be copied ({describe_os_error(error)})"
        raise CheckpointError(codes.DISK_FULL, problem, fix="free some space") from None


def delete_other_models(models: Path, twin: str, kept: Collection[str]) -> None:
    """Delete a twin's models whose hashes are not in `kept`, and unused frozen layers."""
    for folder in models.iterdir():
        name = re.fullmatch(rf"{re.escape(twin)}-([0-9a-f]{{{HASH_DIGITS}}})", folder.name)
        if name and name[1] not in kept:
            shutil.rmtree(folder)
    used = set()
    for file in models.glob(f"*/{_FILE_NAME}"):
        card = read_card(file)
        if card and (digest := card.get("backbone")):
            used.add(name_backbone_file(digest))
    for file in (models / BACKBONE_FOLDER).glob("*"):
        if file.name not in used:
            file.unlink()


def load_stored_model(file: Path, device: DeviceChoice) -> TrainedModel:
    """Load a stored model and build its network. Runs in the PyTorch process."""
    from p2pftl.experiments.inference.trained_model import load_model

    with redact_exception_messages("the model"):
        # The site has consented to the federation's code.
        model = load_model(file, trust=True, device=device)
        model.network  # noqa: B018 (built now, so that its errors are not blamed on the data)
    return model


def load_serving_model(twin: str, file: Path, device: DeviceChoice) -> TrainedModel:
    """Return a twin's serving model, which is cached until the model path changes."""
    if twin not in _serving or _serving[twin].path != file:
        _serving[twin] = load_stored_model(file, device)
    return _serving[twin]


@contextmanager
def redact_exception_messages(subject: str) -> Iterator[None]:
    """Convert unexpected exceptions to E620, dropping messages that may hold patient data."""
    try:
        yield
    except P2pftlError:
        raise
    except Exception as error:
        if known := explain_out_of_memory(error):
            raise known from None
        problem = f"{subject} raised {type(error).__name__} at {locate_error(error)}"
        raise UsageError(codes.CANNOT_USE_MODEL, problem) from None


def _write_durably(path: Path, content: bytes) -> None:
    make_private_folder(path.parent)
    write_atomically(path, content, mode=0o600, durable=True)

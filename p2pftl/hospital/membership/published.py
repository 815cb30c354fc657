"""Check whether a file belongs to a published model, without trusting the organiser.

Nothing is downloaded here. Reference hashes come from `KNOWN_MODELS`, from the weights that are
installed with p2pftl, or from the site's download cache.
"""

import hashlib
import re
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, cast

from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import Backbone, ModelSpec
from p2pftl.learning.networks.bundled_weights import BUNDLED_WEIGHTS
from p2pftl.learning.networks.pretrained.hub import CONFIG, LOCAL_OWNER, WEIGHTS

KNOWN_MODELS = {
    "facebook/dinov2-small": {  # commit ed25f3a
        CONFIG: "1809f83e3bdb1609a501a610ad4a742f4fd8ae44d72ca4aa0df52d1f2ac8628d",
        WEIGHTS: "ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1",
    },
    "google/vit-base-patch16-224": {  # commit 3f49326
        CONFIG: "abdf73cc4ce79495a83f32a8c9265daa7a1363f5a3efa4704c88a6e7f45ad19d",
        WEIGHTS: "1cea07110a4a47edc51420b2dda6f3b8b58e7256e8f44b4ea6aa9696162ccb5d",
    },
    "microsoft/resnet-50": {  # commit 34c2154
        CONFIG: "a1be0f56d516d0b55f9844ce0fbfe5fb359195cba6c6c102d41ae6c202c84d5e",
        WEIGHTS: "9c6061af1f450bb0847e529fd742aa5066017be379c71bbf5546b198e5b13a1e",
    },
    "timm/resnet18.a1_in1k": {  # commit 491b427
        CONFIG: "a15887d36094642dbffa237f2c7b66101d7f8ab704c45981b9fafb107cd99d28",
        WEIGHTS: "80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612",
    },
    "timm/resnet50.a1_in1k": {  # commit 7672686
        CONFIG: "ff00d936f02c3b5f9f80a169d651ed28f9b6dc9cb1fd0464f92da4761caaac50",
        WEIGHTS: "773525d5821de224f8f30c33377b7a795d7863e08522698200d3217d3f2a41bb",
    },
}
"""SHA-256 of the files of some models on the Hugging Face Hub."""
# Strict, because the name comes from the organiser and goes into a command for the operator.
_HUB_NAME = re.compile(rf"(?!{LOCAL_OWNER}/)\w[\w.-]{{0,95}}/\w[\w.-]{{0,95}}", re.ASCII)


@dataclass(frozen=True)
class PublishedModelFile:
    """A file of a published model, with the hash of the site's downloaded copy.

    Attributes:
        command: shell command that downloads the file into the current user's cache
        sha256: hash of the downloaded copy, or None if the file is not in the cache
    """

    name: str
    command: str
    sha256: str | None


def find_known_model(sha256: str) -> str | None:
    """Return the name of the bundled weights or the model in KNOWN_MODELS with this hash."""
    for name, weights in BUNDLED_WEIGHTS.items():
        if hashlib.sha256(weights.file.read_bytes()).hexdigest() == sha256:
            return f"p2pftl's {name}"
    return next((name for name, files in KNOWN_MODELS.items() if sha256 in files.values()), None)


def find_hub_file(model: str, file: str) -> PublishedModelFile | None:
    """Look up a Hugging Face model file in the local cache, or return None for an invalid name.

    Only the main branch is used. The organiser's revision is ignored, because anybody can create a
    commit through a pull request. The result is also None if `huggingface_hub` is not installed.
    """
    if not (_HUB_NAME.fullmatch(model) and find_spec("huggingface_hub")):
        return None
    from huggingface_hub import try_to_load_from_cache

    command = f"hf download {model} {CONFIG} {WEIGHTS}"
    try:
        cached = try_to_load_from_cache(model, file)
    except ValueError:  # the hub allows no such name
        return None
    if not isinstance(cached, str):
        return PublishedModelFile(model, command, None)
    with open(cached, "rb") as content:
        return PublishedModelFile(
            model, command, hashlib.file_digest(content, "sha256").hexdigest()
        )


def find_torchvision_file(model: str, weights: str) -> PublishedModelFile | None:
    """Look up torchvision weights in the local cache, or return None for an unknown name.

    The hash is computed after converting the weights to the format of federation files.
    """
    if not re.fullmatch("DEFAULT|IMAGENET1K_[A-Z0-9_]+", weights):  # spares the import of torch
        return None
    from torch.hub import get_dir

    from p2pftl.learning.networks.weights import find_torchvision_weights, pack_torchvision_weights

    spec = ModelSpec(cast(Backbone, model.removeprefix("torchvision.models:")), weights)
    try:
        found: Any = find_torchvision_weights(spec.base_architecture, weights, "")
    except ScenarioError:
        return None
    call = f"get_weight('{found}').get_state_dict(check_hash=True)"
    command = f'python -c "import torchvision; torchvision.models.{call}"'
    is_cached = Path(get_dir(), "checkpoints", found.url.rpartition("/")[2]).is_file()
    sha256 = hashlib.sha256(pack_torchvision_weights(spec)).hexdigest() if is_cached else None
    return PublishedModelFile(f"torchvision's {found}", command, sha256)

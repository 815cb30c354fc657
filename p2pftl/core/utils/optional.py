"""Report a missing optional package with the `pip install` command that adds it.

p2pftl is not on PyPI, so the commands name the packages themselves and not `p2pftl[extra]`.
A feature asks only for its own packages, so a user need not install a whole extra.
"""

import sys
from importlib.util import find_spec

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError

# module -> package, where the names differ
_PACKAGES = {
    "cv2": "opencv-python",
    "dicomanonymizer": "dicom-anonymizer",
    "dicomweb_client": "dicomweb-client",
    "libjpeg": "pylibjpeg-libjpeg",
    "mlflow": "mlflow-skinny",
    "openjpeg": "pylibjpeg-openjpeg",
    "rle": "pylibjpeg-rle",
    "segmentation_models_pytorch": "segmentation-models-pytorch",
    "skimage": "scikit-image",
    "sklearn": "scikit-learn",
}
_MODULES = {package: module for module, package in _PACKAGES.items()}
_DECODERS = ("pylibjpeg", "pylibjpeg-libjpeg", "pylibjpeg-openjpeg", "pylibjpeg-rle")
FEATURES = {
    "pretrained": ("huggingface_hub", "peft", "timm", "transformers"),
    "compressed": _DECODERS,
    "volumes": ("highdicom", "nibabel", "SimpleITK"),
    "segmentation": ("segmentation-models-pytorch",),
    "detection": ("pycocotools",),
    "privacy": ("opacus",),
    "secret noise": ("opendp",),
    "explain": ("captum",),
    "onnx": ("onnx", "onnxruntime", "onnxscript"),
    "medmnist": ("medmnist",),
    "pandas": ("pandas",),
    "tensorboard": ("tensorboard",),
    "mlflow": ("alembic", "mlflow-skinny", "sqlalchemy"),
    "wandb": ("wandb",),
    "pacs": ("dicom-anonymizer", "dicomweb-client", "highdicom", *_DECODERS, "pynetdicom"),
}
"""The optional packages of each feature. An extra in pyproject.toml covers several features."""


def list_missing_packages(feature: str) -> list[str]:
    """Return the packages of a feature that are not installed, without importing any."""
    return [name for name in FEATURES[feature] if find_spec(_MODULES.get(name, name)) is None]


def format_install_command(*packages: str) -> str:
    """Return the `pip install` command for the given package or module names."""
    return "pip install " + " ".join(_PACKAGES.get(name, name) for name in packages)


def require_packages(
    feature: str,
    purpose: str,
    *,
    code: str = codes.CANNOT_USE_MODEL,
    kind: type[P2pftlError] = UsageError,
) -> None:
    """Check that the packages of a feature are installed, without importing them.

    Args:
        purpose: subject of the message, such as "drawing figures"

    Raises:
        P2pftlError: of `kind` and with `code`, if one is missing
    """
    if missing := list_missing_packages(feature):
        problem = f"{purpose} needs {', '.join(missing)} (not installed)"
        raise kind(code, problem, fix=format_install_command(*missing))


def suggest_install(error: BaseException) -> str:
    """Return the command that installs the package whose absence caused `error`, else ""."""
    name = (error.name or "") if isinstance(error, ModuleNotFoundError) else ""
    is_package = name.isidentifier() and name not in sys.stdlib_module_names
    return format_install_command(name) if is_package else ""

"""Report a missing optional package with the `pip install` command that adds it.

p2pftl is not on PyPI, so the commands name the packages themselves and not `p2pftl[extra]`.
"""

from __future__ import annotations

import re
import sys
from functools import cache
from importlib.metadata import metadata, requires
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
_FOR_DEVELOPERS = ("dev", "docs", "lidc")


def list_extras() -> list[str]:
    """Return the names of p2pftl's optional extras, except those for development."""
    extras = metadata("p2pftl").get_all("Provides-Extra") or ()
    return sorted(extra for extra in extras if extra not in _FOR_DEVELOPERS)


@cache
def list_extra_packages(extra: str) -> tuple[str, ...]:
    """Return the packages in one of p2pftl's optional extras, from the installed metadata."""
    pattern = re.compile(rf"""([\w.-]+).*;.*extra == ["']{extra}["']""")
    return tuple(match[1] for line in requires("p2pftl") or () if (match := pattern.match(line)))


def list_missing_packages(extra: str) -> list[str]:
    """Return the packages of an extra that are not installed, without importing any."""
    packages = list_extra_packages(extra)
    return [name for name in packages if find_spec(_MODULES.get(name, name)) is None]


def format_install_command(*packages: str) -> str:
    """Return the `pip install` command for the given package or module names."""
    return "pip install " + " ".join(_PACKAGES.get(name, name) for name in packages)


def require_extra(
    extra: str,
    purpose: str,
    *,
    code: str = codes.CANNOT_USE_MODEL,
    kind: type[P2pftlError] = UsageError,
) -> None:
    """Check that the packages of an extra are installed, without importing them.

    Args:
        purpose: subject of the message, such as "drawing figures"

    Raises:
        P2pftlError: of `kind` and with `code`, if one is missing
    """
    if missing := list_missing_packages(extra):
        problem = f"{purpose} needs {', '.join(missing)} (not installed)"
        raise kind(code, problem, fix=format_install_command(*missing))


def suggest_install(error: BaseException) -> str:
    """Return the command that installs the package whose absence caused `error`, else ""."""
    name = (error.name or "") if isinstance(error, ModuleNotFoundError) else ""
    is_package = name.isidentifier() and name not in sys.stdlib_module_names
    return format_install_command(name) if is_package else ""

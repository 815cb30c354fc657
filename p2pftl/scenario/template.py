"""Write a starter scenario for the user to change."""

from __future__ import annotations

import json
import os
from importlib.resources import files
from pathlib import Path

from p2pftl import codes
from p2pftl.data.archives import is_folder
from p2pftl.errors import DataError, UsageError
from p2pftl.scenario.schema import NAME_PATTERN


def render_starter(path: Path, images: Path | None) -> str:
    """Return the commented text of the starter at `path`: for the phantom, or for `images`."""
    name = "starter.yaml" if images is None else "starter_images.yaml"
    text = files("p2pftl.scenario").joinpath(name).read_text("utf-8").replace("NAME", path.stem)
    if images is None:
        return text
    if not is_folder(images):
        fix = "give a folder that holds one folder of images for each class"
        raise DataError(codes.DATA_NOT_FOUND, "no such folder", where=str(images), fix=fix)
    if not images.is_absolute():  # in a scenario, paths start at the folder of its file
        images = Path(os.path.relpath(images.resolve(), path.parent.resolve()))
    return text.replace("path: FOLDER", f"path: {json.dumps(str(images), ensure_ascii=False)}")


def write_starter(target: str, *, images: Path | None = None, force: bool = False) -> Path:
    """Write the starter scenario and return its path.

    Args:
        target: path of the file; ".yaml" is added if it is missing
        images: folder with one folder of images for each class; None for the phantom
        force: replace an existing file

    Raises:
        UsageError: E601 if the file exists already or cannot be written, E613 if its name is not
            allowed for a scenario
        DataError: E301 if `images` is no folder
    """
    path = Path(target if target.endswith((".yaml", ".yml")) else f"{target}.yaml")
    if not NAME_PATTERN.fullmatch(path.stem):
        fix = "use at most 64 letters, digits, '.', '_' and '-', starting with a letter or digit"
        raise UsageError(
            codes.INVALID_OPTIONS,
            "this cannot be the name of a scenario",
            where=str(path)[:100],
            fix=fix,
        )
    if path.is_dir() or (path.exists() and not force):
        raise UsageError(
            codes.OUTPUT_EXISTS,
            "exists already",
            where=str(path),
            fix="choose another name" + ("" if path.is_dir() else ", or --force"),
        )
    try:
        path.write_text(render_starter(path, images), "utf-8")
    except OSError as error:
        raise UsageError(
            codes.OUTPUT_EXISTS,
            f"cannot be written ({type(error).__name__})",
            where=str(path),
            fix="choose an existing folder",
        ) from None
    return path

"""Find the example scenarios that are installed with p2pftl, such as `quickstart`."""

import os
from pathlib import Path

_PACKAGE_FOLDER = Path(__file__).parents[2]


def list_bundled_scenarios() -> dict[str, Path]:
    """Map the name of each example scenario installed with p2pftl to its YAML file."""
    folder = _PACKAGE_FOLDER / "share" / "scenarios"  # setup.py copies them into the wheel
    if not folder.is_dir():
        folder = _PACKAGE_FOLDER.parent / "scenarios"  # a checkout
    return {file.stem: file for file in sorted(folder.glob("*.yaml"))}


def resolve_scenario_name(path: Path) -> Path:
    """Resolve the name of an example scenario, such as `quickstart`, to its file.

    Any other path is returned unchanged.

    A name is also left unchanged if the working folder has a scenario of that name, so that an
    example is never run in place of the user's own file.
    """
    if any(os.path.isfile(f"{path}{suffix}") for suffix in ("", ".yaml", ".yml")):
        return path
    return list_bundled_scenarios().get(str(path), path)

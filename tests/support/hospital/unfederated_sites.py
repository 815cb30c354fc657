"""Fixtures with three sites that have no federation yet."""

from pathlib import Path

import pytest

from tests.support.hospital.copies import copy_sites
from tests.support.hospital.nodes import init_sites


@pytest.fixture(scope="package")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("sites")
    init_sites(folder)
    return folder


@pytest.fixture
def sites_folder(template: Path, tmp_path: Path) -> Path:
    """The sites north, south and west, without a federation; the data stay in the template."""
    return copy_sites(template, tmp_path / "sites_folder")

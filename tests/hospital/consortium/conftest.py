from pathlib import Path

import pytest

from tests.support.hospital.consent_steps import agree, make
from tests.support.hospital.copies import copy_sites
from tests.support.hospital.unfederated_sites import sites_folder, template

__all__ = ["sites_folder", "template"]


@pytest.fixture(scope="package")
def joined_template(template: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = copy_sites(template, tmp_path_factory.mktemp("joined") / "sites_folder")
    make(folder)
    assert agree(folder).exit_code == agree(folder, "north").exit_code == 0
    return folder


@pytest.fixture
def joined(joined_template: Path, sites_folder: Path) -> Path:
    """The sites, after north and south have agreed to lung.federation."""
    return copy_sites(joined_template, sites_folder, dirs_exist_ok=True)

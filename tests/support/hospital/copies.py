"""Copy sites, and read what their ledgers hold."""

import shutil
from pathlib import Path
from typing import Any

from p2pftl.hospital.ledger.ledger_file import read_decisions
from p2pftl.hospital.ledger.restore_hold import mark_as_original
from p2pftl.hospital.ledger.site_files import SiteFiles


def copy_sites(source: Path, target: Path, **options: Any) -> Path:
    """Copy a folder with sites, which then count as originals and not as restored."""
    shutil.copytree(source, target, **options)
    for file in target.rglob("site.yaml"):
        mark_as_original(SiteFiles(file.parent))
    return target


def read_split(folder: Path) -> dict[str, str]:
    """Return the recorded split of the site in `folder`, which must have one."""
    split = read_decisions(SiteFiles(folder), "split")
    assert split
    return split

"""Helpers that create, accept and tamper with lung.federation."""

import hashlib
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml
from typer.testing import Result

from p2pftl.hospital.membership.federation_file import read_federation, write_federation
from p2pftl.hospital.membership.records import Signed, format_fingerprint
from p2pftl.hospital.membership.site import open_site
from tests.support.hospital.nodes import federate, p2pftl


def make(sites_folder: Path, **changes: Any) -> str:
    """Write the federation, and return what the organiser is told."""
    result = federate(sites_folder, "--out=lung.federation", **changes)
    assert result.exit_code == 0, result.output
    return result.output


def agree(sites_folder: Path, site: str = "south", command: str = "service") -> Result:
    """Give the right fingerprint; `service` loads nothing, and `check` all."""
    fingerprint = format_fingerprint(
        read_federation(sites_folder / "lung.federation").terms.fingerprint
    )
    options = f"--site={site}/site", "--accept", fingerprint
    return p2pftl(sites_folder, "site", command, "lung.federation", *options)


def read_consent(sites_folder: Path, site: str = "south") -> dict[str, str]:
    """Agree, and return the text on the screen by the titles at its left edge."""
    result, rows, title = agree(sites_folder, site), dict[str, str](), ""
    assert result.exit_code == 0, result.output
    for line in result.stderr.splitlines():
        if not line.startswith(" "):
            title, _, line = line.partition(" ")
            assert title not in rows
        rows[title] = f"{rows.get(title, '')} {line.strip()}".strip()
    return rows


def forge(sites_folder: Path, changes: Mapping[str, Any], added: Mapping[str, bytes] = {}) -> None:
    """Change keys in sections of the scenario, add files, and sign that with the old outline."""
    file = read_federation(sites_folder / "lung.federation")
    with zipfile.ZipFile(file.path) as archive:
        files = {entry: archive.read(entry) for entry in file.terms.files} | {**added}
    values = file.scenario.value
    values = values | {key: values[key] | part for key, part in changes.items()}
    files["scenario.yaml"] = yaml.safe_dump(values).encode()
    hashes = {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
    terms = file.terms.model_copy(update={"files": hashes})
    key = open_site(sites_folder / "north/site").keys.signing
    members = Signed.sign(file.list_members().listed, key, terms.fingerprint)
    write_federation(file.path, terms, files, members)

"""Require approval for a network's weights, configuration and arguments, as for code.

Whoever chooses these inputs can build a network that copies pixels into a site's outgoing messages.
A site therefore accepts an input only if it is published or the operator has approved its hash. The
scenario is read as unvalidated YAML values, so nothing is loaded before this check.
"""

import hashlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.terminal_text import quote_text
from p2pftl.hospital.membership.federation_file import FederationFile
from p2pftl.hospital.membership.published import (
    PublishedModelFile,
    find_hub_file,
    find_known_model,
    find_torchvision_file,
)
from p2pftl.hospital.membership.site import SITE_FILE, Site
from p2pftl.learning.config import CustomModelSpec
from p2pftl.learning.networks.pretrained.hub import CONFIG, WEIGHTS
from p2pftl.scenario.load import iterate_strings
from p2pftl.scenario.parsing.validation import list_allowed_keys
from p2pftl.simulation.checkpoint_store import translate_disk_errors

_HARMLESS_SECTIONS = ("privacy",)  # differential privacy holds for any public data file
_PUBLISHED_FOLDER = "published"


@dataclass(frozen=True)
class ModelInput:
    """A weights file, configuration file or set of arguments used to build the network.

    Attributes:
        key: the scenario key of the input
        entry: the entry name in the federation file, or "" for arguments
    """

    key: str
    sha256: str
    entry: str = ""


def list_model_inputs(file: FederationFile) -> list[ModelInput]:
    """Return all files and arguments that the organiser supplies to build the network."""
    files = file.terms.files
    inputs = [
        ModelInput(".".join(quote_text(str(key)) for key in path), files[text], text)
        for path, text in iterate_strings(file.scenario.value)
        if text in files and path[0] not in _HARMLESS_SECTIONS
    ]
    network, arguments = read_model_call(file)
    if arguments:
        call = json.dumps([network, arguments])
        key = f"model arguments {json.dumps(arguments)}"
        inputs.append(ModelInput(key, hashlib.sha256(call.encode()).hexdigest()))
    return inputs


def check_model_inputs(file: FederationFile, site: Site) -> None:
    """Check that the network's files and arguments are published or approved by the site.

    Raises:
        P2pftlError: E641 for a bundled file that the scenario does not use, E644 for an input that
            is neither published nor approved, E509 if the disk is full
    """
    _check_files_are_named(file)
    if not site.config.twins:  # the site has no patients to protect
        return
    unknown = []
    commands = set()
    for one in list_model_inputs(file):
        if one.sha256 in site.config.limits.code or _find_publisher(one, site):
            continue
        publication = _find_publication(one, file)
        if publication and publication.sha256 == one.sha256:
            _remember_publisher(one, site, publication.name)
            continue
        unknown.append(one)
        # The site has not downloaded the published file yet, so suggest the download command.
        if publication and publication.sha256 is None:
            commands.add(publication.command)
    if unknown:
        raise _refuse_inputs(unknown, commands, site)


def describe_model_inputs(file: FederationFile, site: Site) -> Iterator[str]:
    """Yield the origin and hash of each model file or argument; run `check_model_inputs` first."""
    for one in list_model_inputs(file):
        if publisher := _find_publisher(one, site):
            origin = f"as published in {publisher}"
        else:
            origin = "NOT known to be published"
            if one.sha256 in site.config.limits.code:
                origin += "; approved in limits.code"
        yield f"{one.key}: {origin}; SHA-256 {one.sha256}"


def list_approval_notes(file: FederationFile) -> list[str]:
    """Return a note for the organiser on each model input that sites must verify or approve."""
    return [
        f"{one.key} is not known as published: each site must download it itself, or add"
        f" {one.sha256} to limits.code"
        for one in list_model_inputs(file)
        if not find_known_model(one.sha256)
    ]


def read_model_call(file: FederationFile) -> tuple[str, dict[str, Any]]:
    """Return the scenario's network name and, for a custom network, its arguments."""
    section = file.scenario.value.get("model")
    if not isinstance(section, dict):
        return str(section), {}
    name_key = "use" if "use" in section else "backbone"
    name = str(section.get(name_key))
    own_keys = (name_key, *list_allowed_keys(CustomModelSpec))
    arguments = {key: value for key, value in section.items() if key not in own_keys}
    return name, arguments if ":" in name else {}


def _check_files_are_named(file: FederationFile) -> None:
    """Raise E641 for a bundled file that the scenario does not refer to.

    A model loader might read such a file merely because it is next to another file.
    """
    named = {text for _, text in iterate_strings(file.scenario.value)}
    for entry in file.terms.files.keys() - named:
        if entry.startswith("files/"):
            problem = (
                f"the federation bundles {quote_text(entry)}, which its scenario does not name"
            )
            fix = "p2pftl federate never bundles unused files: do not use this file"
            raise UsageError(codes.INVALID_FEDERATION, problem, where=str(file.path), fix=fix)


def _find_publication(one: ModelInput, file: FederationFile) -> PublishedModelFile | None:
    """Look up the published file that a model input claims to be, or return None."""
    network = read_model_call(file)[0]
    if one.key == "model.config_file":
        return find_hub_file(network, CONFIG)
    if one.key == "model.weights":
        weights = PurePosixPath(one.entry).stem
        return find_hub_file(network, WEIGHTS) or find_torchvision_file(network, weights)
    return None


def _find_publisher(one: ModelInput, site: Site) -> str | None:
    record = _locate_record(one, site)
    if record.is_file():
        return f"{record.read_text(errors='replace')}, by this site's own download"
    return find_known_model(one.sha256)


def _remember_publisher(one: ModelInput, site: Site, name: str) -> None:
    """Record in the site folder that a model input matches a published file.

    The node's service cannot repeat the check, because it cannot see the operator's download cache.
    """
    record = _locate_record(one, site)
    with translate_disk_errors("the hashes of published weights"):
        make_private_folder(record.parent)
        write_atomically(record, name, durable=True)


def _locate_record(one: ModelInput, site: Site) -> Path:
    return site.folder / _PUBLISHED_FOLDER / one.sha256


def _refuse_inputs(unknown: list[ModelInput], commands: set[str], site: Site) -> UsageError:
    keys = [one.key for one in unknown]
    hashes = [one.sha256 for one in unknown]
    problem = (
        f"this site cannot verify {' and '.join(keys)} as published, and a network can be made to"
        " copy images"
    )
    fixes = [f"if you trust its publisher, run `{command}`" for command in commands]
    fixes.append(f"if you know how it was made, add {' and '.join(hashes)} to limits.code")
    where = str(site.folder / SITE_FILE)
    return UsageError(codes.SITE_LIMIT, problem, where=where, fix="; or ".join(fixes))

"""The federation file: a zip file with the terms, which never change, and the member list."""

import hashlib
import io
import os
import shutil
import zipfile
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Annotated

from pydantic import Field

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.gossip_lda.contributor_flags import SLOT_LENGTH
from p2pftl.hospital.membership.cards import MemberList, Members, check_cards
from p2pftl.hospital.membership.records import (
    FORMAT_VERSION,
    Count,
    Key,
    Name,
    Signed,
    StrictModel,
    format_fingerprint,
)
from p2pftl.scenario.parsing.yaml_text import MAX_BYTES, Document, parse_yaml

FEDERATION_SUFFIX = ".federation"
SCENARIO_ENTRY = "scenario.yaml"
SOURCE_WEIGHTS = "source.safetensors"  # never a zip entry: each site supplies this file itself
FINGERPRINT_FILE = "fingerprint"  # in the run folder, whose name has only a fingerprint prefix
_TERMS_ENTRY = "terms.json"
_MEMBERS_ENTRY = "members.json"
ENDLESS_ROUNDS = 2**31 - 1  # the largest round number that fits in a message header
_MAX_RECORD_BYTES = 1 << 24
# No dot in the name of a Python file: a scenario would take it for an installed module.
_EntryName = Annotated[
    str, Field(pattern=r"^(scenario\.yaml|code/[\w-]+\.py|files/\w[\w.-]*)$", max_length=128)
]
_Sha256 = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]


class ScenarioSummary(StrictModel):
    """A summary of the scenario that a site can read without running the scenario's code.

    After consent, the site loads the scenario and verifies that the summary is accurate.

    Attributes:
        receivers: for each twin and the cloud, the participants that may receive its models
        shared: maximum number of parameters in a message
        deadline: maximum time to wait for a partner, in seconds
        start_with: see `LiveSection`
        data: description of the data read at each site, see `describe_data`
        network: the network that is built, see `describe_network`
        shares_body: whether received parameters change the layers before the head
        messages: the kinds of message that are sent
        has_private_statistics: whether sites release only noisy class statistics, and no exact
            counts
        knowledge: name of the knowledge policy, "" for none
        disclosure: information that the method reveals in addition to the exchanged models
        algorithm: name of the local algorithm, "" for none
        sent_values: name and description of each value that the algorithm sends beside the model
        new_studies: see `LiveSection`. If set, `rounds` is the number of rounds per cycle.
        secure_sum: minimum number of sites in a secure sum, or None without secure aggregation
    """

    rounds: Count
    receivers: dict[Name, tuple[Name, ...]]
    shared: Count
    deadline: Annotated[float, Field(gt=0, le=1e9)]
    start_with: Count | None
    task: str = ""
    data: tuple[str, ...] = ()
    network: tuple[str, ...] = ()
    shares_body: bool = False
    messages: tuple[str, ...] = ()
    has_private_statistics: bool = False
    knowledge: str = ""
    disclosure: tuple[str, ...] = ()
    algorithm: str = ""
    sent_values: tuple[str, ...] = ()
    secure_sum: Count | None = None
    new_studies: Count | None = None

    @property
    def rounds_per_cycle(self) -> int:
        """Number of rounds per cycle, or 0 if the federation runs a fixed number of rounds."""
        return self.rounds if self.new_studies else 0

    @property
    def has_private_sum(self) -> bool:
        """Whether the sites release only noisy class statistics, in a secure sum."""
        return self.has_private_statistics and self.secure_sum is not None

    @property
    def max_rounds(self) -> int:
        """Number of rounds after which a twin is done."""
        return ENDLESS_ROUNDS if self.new_studies else self.rounds

    @property
    def absence_timeout(self) -> float:
        """Seconds of silence until a site counts as absent: the deadline, clipped to 2-60."""
        return min(max(self.deadline, 2.0), 60.0)

    @property
    def max_message_bytes(self) -> int:
        """Maximum message size: 8 bytes per value, plus header, signatures and encryption."""
        flags = SLOT_LENGTH * len(self.receivers) if self.secure_sum else 0
        return 8 * (self.shared + flags) + (1 << 16)

    def describe_cycle_trigger(self) -> str:
        """Describe how much new data a twin needs to start a cycle."""
        if self.has_private_statistics:
            return "a batch of new patients"
        return f"{self.new_studies} new labelled studies"


class FollowUpExperimentInfo(StrictModel):
    """The position of a follow-up experiment in a consortium's series of experiments.

    Attributes:
        consortium: fingerprint of the first federation
        number: number of the experiment's proposal, starting at 1
    """

    consortium: Key
    number: Annotated[Count, Field(ge=1)]


class SourceModel(StrictModel):
    """The model of an earlier experiment, from which all sites start.

    Attributes:
        federation: fingerprint of that experiment
        sha256: hash of the weights file, SOURCE_WEIGHTS
    """

    name: Name
    federation: Key
    sha256: _Sha256


class Terms(StrictModel):
    """The immutable agreement between sites, whose SHA-256 is the federation's fingerprint.

    Attributes:
        release: the `FORMAT_VERSION` that all members need
        organiser: public key that verifies the member list
        ends: last day on which nodes run, UTC, unless it is prolonged (see `read_end_date`)
        salt: random, so that no two federations have the same fingerprint
        cards: fingerprints of the founding members' site cards. Any other card must be confirmed
            separately.
        files: SHA-256 of the scenario, of its Python files and of its weights, by entry
        sequel: position in a series of experiments, or None for a first federation
    """

    name: Name
    release: Annotated[str, Field(pattern=r"^[0-9]{1,4}\.[0-9]{1,4}$")]
    organiser: Key
    ends: date
    salt: Key
    outline: ScenarioSummary
    cards: tuple[Annotated[str, Field(pattern="^[0-9a-f-]{39}$")], ...]
    files: dict[_EntryName, _Sha256]
    sequel: FollowUpExperimentInfo | None = None
    source: SourceModel | None = None

    @property
    def fingerprint(self) -> bytes:
        # Omit unset keys, so that adding an optional key does not change existing fingerprints.
        unset = {key for key, value in self if value is None}
        return hashlib.sha256(self.model_dump_json(exclude=unset).encode()).digest()

    @property
    def experiment_key(self) -> str:
        """Key of the experiment's consent, cohort, models and privacy charges at each site."""
        return format_fingerprint(self.fingerprint)

    @property
    def folder_name(self) -> str:
        """Name of the federation's run folder at each site."""
        return f"{self.name}-{self.fingerprint.hex()[:8]}"

    @property
    def consortium_fingerprint(self) -> bytes:
        """Fingerprint of the first federation in this series of experiments."""
        return self.sequel.consortium if self.sequel else self.fingerprint

    @property
    def proposal_number(self) -> int:
        """This experiment's proposal number within its consortium; 0 for the first one."""
        return self.sequel.number if self.sequel else 0


@dataclass(frozen=True)
class FederationFile:
    """A federation file whose hashes and signature were checked. Nothing in it has been run."""

    path: Path
    terms: Terms
    members: Signed
    scenario: Document

    def list_members(self) -> Members:
        """Return the file's member sites, with none marked as confirmed by the operator."""
        return Members(self.terms.fingerprint, self.terms.organiser, self.members)

    def extract_files(self, folder: Path) -> None:
        """Extract the bundled files to `folder`, replacing all of its contents.

        Raises:
            UsageError: E641 if the file was changed since it was read
            OSError: if a file cannot be written
        """
        shutil.rmtree(folder, ignore_errors=True)
        with zipfile.ZipFile(self.path) as archive:
            for entry, expected in self.terms.files.items():
                make_private_folder((folder / entry).parent)
                with archive.open(entry) as source, (folder / entry).open("w+b") as copy:
                    shutil.copyfileobj(source, copy)
                    copy.seek(0)
                    if hashlib.file_digest(copy, "sha256").hexdigest() != expected:
                        raise _refuse(self.path, f"the bundled file {entry} was altered")

    def read_bundled_file(self, entry: str) -> bytes:
        """Return one bundled file, or raise E641 if it is missing or was changed."""
        if entry not in self.terms.files:
            raise _refuse(self.path, "the scenario names a file that is not bundled")
        with zipfile.ZipFile(self.path) as archive:
            content = archive.read(entry)
        if hashlib.sha256(content).hexdigest() != self.terms.files[entry]:
            raise _refuse(self.path, f"the bundled file {entry} was altered")
        return content

    def replace_members(self, members: Signed) -> None:
        """Rewrite the federation file with a new member list."""
        with zipfile.ZipFile(self.path) as archive:
            files = {entry: archive.read(entry) for entry in self.terms.files}
        write_federation(self.path, self.terms, files, members)


def write_federation(path: Path, terms: Terms, files: Mapping[str, bytes], members: Signed) -> None:
    """Write a federation file.

    Raises:
        UsageError: E510 if the file cannot be written
    """
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr(_TERMS_ENTRY, terms.model_dump_json(indent=2))
        archive.writestr(_MEMBERS_ENTRY, members.model_dump_json())
        for entry, data in files.items():
            archive.writestr(entry, data)
    try:
        write_atomically(path, content.getbuffer(), durable=True)
    except OSError as error:
        problem = f"the federation file cannot be written: {os.strerror(error.errno or 0).lower()}"
        raise UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=str(path)) from None


def read_federation(path: Path) -> FederationFile:
    """Read and check a federation file, without loading its scenario.

    Raises:
        P2pftlError: E641 if it is damaged or altered, E647 if it has another format version
    """
    if not path.is_file():
        raise _refuse(path, "the federation file does not exist")
    try:
        with zipfile.ZipFile(path) as archive:
            # Without compression no entry is larger than the file, so none can fill the disk.
            infos = archive.infolist()
            is_stored = all(info.compress_type == zipfile.ZIP_STORED for info in infos)
            if not is_stored or sum(info.file_size for info in infos) > path.stat().st_size:
                raise _refuse(
                    path,
                    "the federation file was packed again by another zip tool, so it is no "
                    "longer the organiser's original",
                )
            terms = Terms.model_validate_json(_read_entry(archive, _TERMS_ENTRY, _MAX_RECORD_BYTES))
            members = _read_entry(archive, _MEMBERS_ENTRY, _MAX_RECORD_BYTES)
            signed = Signed.model_validate_json(members)
            _check_entries(path, archive, terms)
            text = _read_entry(archive, SCENARIO_ENTRY, MAX_BYTES).decode()
    except OSError, ValueError, KeyError, EOFError, RuntimeError, zipfile.BadZipFile, zlib.error:
        raise _refuse(path, "the file is not a federation file, or is damaged") from None
    try:
        cards = signed.verify_and_parse(MemberList, terms.organiser, terms.fingerprint).cards
    except ValueError:
        raise _refuse(
            path, "the federation terms or members are not those that the organiser signed"
        ) from None
    if terms.release != FORMAT_VERSION:
        problem = f"the federation has format {terms.release}, and this p2pftl {FORMAT_VERSION}"
        fix = "install a version with that format (see the changelog), or ask for a new federation"
        raise UsageError(codes.OTHER_FEDERATION, problem, where=str(path), fix=fix)
    check_cards(cards, terms.outline.receivers)
    return FederationFile(path, terms, signed, parse_yaml(text, f"{path.name}/{SCENARIO_ENTRY}"))


def _read_entry(archive: zipfile.ZipFile, entry: str, limit: int) -> bytes:
    if archive.getinfo(entry).file_size > limit:
        raise ValueError("an entry of the federation file is too large")
    return archive.read(entry)


def _check_entries(path: Path, archive: zipfile.ZipFile, terms: Terms) -> None:
    expected_entries = [_TERMS_ENTRY, _MEMBERS_ENTRY, *terms.files]
    if sorted(archive.namelist()) != sorted(expected_entries) or SCENARIO_ENTRY not in terms.files:
        raise _refuse(
            path,
            "the federation file is inconsistent: the files in this zip archive differ from the"
            " file list that the organiser signed",
        )
    for entry, expected in terms.files.items():
        digest = hashlib.sha256()
        with archive.open(entry) as file:
            while piece := file.read(1 << 20):
                digest.update(piece)
        if digest.hexdigest() != expected:
            raise _refuse(path, f"the bundled file {entry} was altered")


def _refuse(path: Path, problem: str) -> UsageError:
    fix = "ask the organiser for the file"
    return UsageError(codes.INVALID_FEDERATION, problem, where=str(path), fix=fix)

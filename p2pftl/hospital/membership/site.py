"""The folder of a site: `site.yaml`, private keys, consents and the runs of its federations."""

import math
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Literal

from annotated_types import Ge, Gt, Interval, Le, Lt
from pydantic import ValidationError

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.events import SinkPolicy
from p2pftl.core.formats.sites import SITE_SETTINGS
from p2pftl.core.formats.stored_format import find_number
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.file_lock import lock_file
from p2pftl.hospital.connections import is_loopback
from p2pftl.hospital.ledger.exclusions import open_cleaned_store
from p2pftl.hospital.ledger.restore_hold import mark_as_original
from p2pftl.hospital.ledger.site_files import SiteFiles
from p2pftl.hospital.membership.cards import URL_PATTERN, ParticipantEntry, SiteCard
from p2pftl.hospital.membership.certificates import (
    make_tls_context,
    read_certificate,
    write_identity,
)
from p2pftl.hospital.pacs.settings import PacsSettings, ScannerRule, split_address
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.scenario.parsing.error_messages import explain_validation_error
from p2pftl.scenario.parsing.validation import PolicyField, SectionField, parse_dataclass
from p2pftl.scenario.parsing.yaml_text import Document, parse_yaml, read_document
from p2pftl.scenario.schema import NAME_PATTERN
from p2pftl.scenario.serialize import dump_yaml
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.security.key_files import check_permissions, read_private_keys, write_key_files
from p2pftl.twin.security.keys import PrivateKeys

SITE_FILE = "site.yaml"
DEFAULT_MAX_SAMPLES = 100_000
DEFAULT_EPSILON_BUDGET = 8.0
MIN_PROFILE_PATIENTS = 5
_LIMITS_TEXT = """\
metrics_port: 0             # Prometheus metrics on 127.0.0.1; 0 for any free port, null for none
limits:                     # no federation can lift these
  code: []                  # SHA-256 of approved Python files and weights, or MODULE:NAME
  allow_non_private: {allow_non_private:<6} # true lets models leave without differential privacy
  max_epsilon: null         # per patient in all federations; null: 8, or none if non-private
  require_secure_aggregation: false
  min_patients: 10          # fewest patients in class statistics, and in the difference of two
  batch_patients: 20        # new patients for which a scanner's twin waits, with privacy
  share_scores: {share_scores:<11} # whether the other sites see this site's test scores
  share_profile: {share_profile:<10} # and rough counts of its patients; needs allow_non_private
"""


@dataclass(frozen=True)
class SiteTwin:
    """The data location of one twin. The path keys match the scenario's `data` section.

    Attributes:
        path: folder or file that contains the twin's images
        manifest: table that lists the images and their labels
        boxes: table of boxes, or folder with Pascal VOC files
        annotations: COCO file of the boxes
        scanner: the scanner whose studies the twin receives by DICOM instead of reading files, see
            `pacs`. If `path` and `boxes` are also set, the twin trains on those files and uses
            received studies only for PACS results
        max_samples: maximum number of training samples that the twin will ever have. Other sites
            reject updates that claim more
        files_per_patient: for data without patient IDs, the number of consecutive files in a folder
            that belong to one patient
        one_study_per_patient: declares that DICOM studies without a PatientID are all of different
            patients. Otherwise they are left out wherever a limit applies to patients
    """

    path: str | None = None
    manifest: str | None = None
    boxes: str | None = None
    annotations: str | None = None
    scanner: Annotated[ScannerRule, SectionField()] | None = None
    max_samples: Annotated[int, Interval(ge=1, le=10**9)] = DEFAULT_MAX_SAMPLES
    files_per_patient: Annotated[int, Ge(1)] | None = None
    one_study_per_patient: bool = False

    @property
    def learns_from_scanner(self) -> bool:
        """Whether the twin trains on studies received by DICOM.

        Received studies have no bounding boxes, so a detector trains on files instead.
        """
        return self.scanner is not None and not (self.path and self.boxes)


@dataclass(frozen=True)
class SiteLimits:
    """A site's privacy and security limits, which no federation can override.

    Attributes:
        code: approved code, given as the SHA-256 of a Python file or the MODULE:NAME of a network.
            Unpublished weights, configurations and network arguments also need their SHA-256 here
        allow_non_private: whether models or statistics may leave the site without patient-level
            differential privacy
        max_epsilon: maximum total epsilon per patient over all federations. null means 8, or no
            limit with `allow_non_private`. Setting a number always makes differential privacy
            mandatory
        max_delta: maximum total delta per patient. It applies only while epsilon is limited
        require_secure_aggregation: whether to reject federations without secure aggregation over at
            least three sites
        min_patients: minimum number of patients in shared class statistics, and in the difference
            between two versions of them
        batch_patients: with differentially private statistics, the minimum number of new patients
            that a twin waits for before it uses received studies
        share_scores: whether the other sites see the test scores of this site. With private
            statistics, whether its test patients take part in `privacy.evaluate`
        share_profile: whether the other sites see a summary of this site's data. It is never shared
            when differential privacy applies
    """

    code: tuple[str, ...] = ()
    allow_non_private: bool = False
    max_epsilon: Annotated[float, Gt(0), Le(1e6)] | None = None
    max_delta: Annotated[float, Gt(0), Lt(1)] = 1e-4
    require_secure_aggregation: bool = False
    min_patients: Annotated[int, Ge(1)] = 10
    batch_patients: Annotated[int, Ge(1)] = 20
    share_scores: bool = False
    share_profile: bool = False

    @property
    def epsilon_budget(self) -> float:
        """The maximum total epsilon per patient, or inf if there is no limit."""
        return self.max_epsilon or (math.inf if self.allow_non_private else DEFAULT_EPSILON_BUDGET)

    @property
    def min_profile_patients(self) -> int:
        """The smallest patient count that a shared data profile may show."""
        return max(self.min_patients, MIN_PROFILE_PATIENTS)

    def shares_profile(self, *, has_privacy: bool) -> bool:
        """Return whether the site may share its data profile with other sites.

        A profile is not differentially private, so it is withheld if the site has a privacy budget
        or the federation uses differential privacy.
        """
        return self.share_profile and math.isinf(self.epsilon_budget) and not has_privacy

    def find_min_patients(self, *, has_noise: bool) -> int:
        """Return the minimum number of training patients needed to release class statistics.

        The minimum is 1 if noise protects the patients within a privacy budget. A higher threshold
        would leak the patient count, because the organiser chooses the classes and the training
        fraction.
        """
        return 1 if has_noise and math.isfinite(self.epsilon_budget) else self.min_patients


@dataclass(frozen=True)
class SiteConfig:
    """The settings of a site, as stored in `site.yaml`.

    After changing `name`, `url`, `via`, `cloud`, or a twin's name or `max_samples`, send the
    organiser a new site card.

    Attributes:
        name: name of the site
        url: address at which other sites reach this site, or null if it only makes outgoing
            connections
        via: relay sites that store messages for this site
        twins: data location of each twin
        cloud: whether this site runs the cloud
        listen: HOST:PORT to bind; null for the port of `url` on all interfaces
        proxy: HTTP proxy for all outgoing connections
        device: cpu, cuda, or auto for the GPU if there is one
        metrics_port: port of the Prometheus metrics on loopback; 0 for any, null for none
        limits: privacy and security limits that no federation can override
        pacs: DICOM receiver for the twins with a `scanner`, null for none
        sinks: additional outputs for run events, such as tensorboard
        format: the format of this file, which p2pftl writes

    Raises:
        UsageError: E640 if the settings are malformed or contradict each other
    """

    name: str
    url: str | None = None
    via: tuple[str, ...] = ()
    twins: dict[str, Annotated[SiteTwin, SectionField()]] = field(default_factory=dict)
    cloud: bool = False
    listen: str | None = None
    proxy: str | None = None
    device: Literal["cpu", "cuda", "auto"] = "auto"
    metrics_port: Annotated[int, Ge(0), Lt(65536)] | None = 0
    limits: Annotated[SiteLimits, SectionField()] = field(default_factory=SiteLimits)
    pacs: Annotated[PacsSettings, SectionField()] | None = None
    sinks: tuple[Annotated[SinkPolicy, PolicyField("sink")], ...] = ()
    format: int = SITE_SETTINGS.number

    def __post_init__(self) -> None:
        names = (self.name, *self.via, *self.twins)
        odd = [name for name in names if not NAME_PATTERN.fullmatch(name)]
        has_url = re.fullmatch(URL_PATTERN, self.url or "") and split_address(self.url, 443)
        proxy = self.proxy or ""
        rules = [*self.scanners.values()]
        mixed = [
            n for n, t in self.twins.items() if t.learns_from_scanner and (t.path or t.manifest)
        ]
        for is_wrong, problem, fix in (
            (
                odd,
                f"{odd[:1]} is not a valid name",
                "use up to 64 letters, digits, '.', '_' and '-'",
            ),
            (CLOUD in self.twins, f"a twin cannot be called {CLOUD}", "use --cloud"),
            (
                self.url and not has_url,
                "url is not https://HOST[:PORT]",
                "for example https://fl.example:8443",
            ),
            (not (self.url or self.via), "no site could reach this one", "give --url or --via"),
            (self.name in self.via, "via names the site itself", "name another site"),
            (self.listen and not self.url, "listen needs a url", "give --url"),
            (
                self.listen and not split_address(f"//{self.listen}", None),
                "listen is not HOST:PORT",
                "for example 0.0.0.0:8443",
            ),
            (
                proxy and not (proxy.startswith("http://") and split_address(proxy, 80)),
                "proxy is not http://HOST:PORT",
                "for example http://proxy:3128",
            ),
            (
                not (self.url or self.participant_names),
                "the site would do nothing",
                "give --twin NAME=FOLDER",
            ),
            (
                rules and not self.pacs,
                "a twin has a scanner, but no receiver is set up in pacs",
                "add pacs.callers",
            ),
            (
                self.pacs and not rules,
                "pacs is set, but no twin receives studies",
                "give a twin a scanner",
            ),
            (len({*rules}) < len(rules), "two twins have the same scanner", "keep one of them"),
            (mixed, f"{mixed[:1]} has both files and a scanner", "keep one of them"),
        ):
            if is_wrong:
                raise UsageError(codes.INVALID_SITE, problem, fix=fix)

    @property
    def participant_names(self) -> tuple[str, ...]:
        """Names of the participants that the site runs: its twins and, if enabled, the cloud."""
        return (*self.twins, CLOUD) if self.cloud else tuple(self.twins)

    @property
    def scanners(self) -> dict[str, ScannerRule]:
        """The twins that receive their studies by DICOM, each with its scanner."""
        return {name: twin.scanner for name, twin in self.twins.items() if twin.scanner}

    @property
    def bind_address(self) -> tuple[str | None, int] | None:
        """Host (None for all interfaces) and port to listen on; None without a url."""
        if self.listen:
            return split_address(f"//{self.listen}", None)
        address = split_address(self.url, 443)
        return address and (address[0] if is_loopback(address[0]) else None, address[1])


@dataclass(frozen=True)
class Site(SiteFiles):
    """A site's settings and its private folder of keys, consents and runs.

    Attributes:
        experiment: key of the experiment whose cohort and models `open_store` shows. With "", it
            shows those of no experiment.
    """

    config: SiteConfig
    experiment: str = ""

    @property
    def keys(self) -> PrivateKeys:
        """The site's private keys: its newest signing key and its permanent secret."""
        return replace(self.original_keys, signing=[*self.read_signing_keys().values()][-1])

    def read_signing_keys(self) -> dict[bytes, bytes]:
        """Return the site's current and former private signing keys by public key, oldest first.

        An organiser needs its former keys to manage the federations created with them.
        """
        folder = self.secret_file.parent
        renewed = [read_private_keys(folder, f"site-{n}") for n in self._list_renewals()]
        return {k.derive_public_keys().signing: k.signing for k in (self.original_keys, *renewed)}

    def renew_keys(self) -> None:
        """Replace the TLS certificate and all keys in the site card, but keep `secret`.

        Raises:
            UsageError: E512 if a node is running, E608 if the secret is missing, E510 if the keys
                cannot be written
        """
        self.read_signing_keys()  # fail if the secret is lost, which new keys would only hide
        number = max(self._list_renewals(), default=0) + 1
        try:
            with self.lock_keys(is_exclusive=True):
                write_key_files(self.secret_file.parent, f"site-{number}", PrivateKeys())
                write_identity(self.identity_file, self.config.name)
                for name in self.config.participant_names:
                    write_key_files(self.keys_folder, name, PrivateKeys())
        except OSError as error:
            raise _refuse_unwritable(self.keys_folder, error) from None

    @contextmanager
    def lock_keys(self, *, is_exclusive: bool = False) -> Iterator[None]:
        """Lock the key folder, so that keys cannot be renewed while a node is running.

        Nodes take a shared lock, and key renewal takes an exclusive lock.

        Raises:
            UsageError: E512 if another process holds a conflicting lock, E510 if the folder cannot
                be written, E513 if its file system has no locks
        """
        file = self.keys_folder / ".lock"
        lock = lock_file(file, wait=False, is_shared=not is_exclusive, is_required=True)
        with ExitStack() as stack:
            try:
                stack.enter_context(lock)
            except BlockingIOError:
                problem = "the site's keys are in use"
                fix = "stop this site's node, or wait for the key renewal to finish"
                where = str(self.keys_folder)
                raise UsageError(codes.FOLDER_LOCKED, problem, where=where, fix=fix) from None
            except OSError as error:
                raise _refuse_unwritable(file, error) from None
            yield

    def _list_renewals(self) -> list[int]:
        names = (file.name for file in self.secret_file.parent.glob("site-*.key"))
        found = (re.fullmatch(r"site-([1-9][0-9]*)\.key", name) for name in names)
        return sorted(int(match[1]) for match in found if match)

    def open_store(self) -> StudyStore:
        """Open the store of the received studies; the caller closes it."""
        return open_cleaned_store(self, self.experiment)

    def make_card(self) -> SiteCard:
        """Build the site card from the site's current settings and public keys.

        Raises:
            UsageError: E608 if a key file is missing, damaged or accessible to other users
        """
        config = self.config
        file = self.identity_file
        seats = {}
        for name in config.participant_names:
            keys = read_private_keys(self.keys_folder, name).derive_public_keys()
            max_samples = config.twins[name].max_samples if name != CLOUD else 0
            seats[name] = ParticipantEntry(
                signing=keys.signing, exchange=keys.exchange, max_samples=max_samples
            )
        try:
            check_permissions(file)
            certificate = read_certificate(file)
            make_tls_context(file, certificate, is_server=True)
        except OSError, ValueError:
            problem = "the site's TLS key file is missing or damaged"
            fix = "restore it, or run p2pftl site renew"
            raise UsageError(codes.INVALID_KEY_FILE, problem, where=str(file), fix=fix) from None
        key = self.keys.derive_public_keys().signing
        return SiteCard(
            site=config.name, url=config.url, via=config.via, certificate=certificate, key=key,
            seats=seats,
        )  # fmt: skip

    def add_missing_keys(self) -> None:
        """Generate keys for each twin or cloud in `site.yaml` that has no key file yet."""
        for name in self.config.participant_names:
            if not os.path.lexists(self.keys_folder / f"{name}.key"):
                write_key_files(self.keys_folder, name, PrivateKeys())


def create_site(
    folder: Path,
    settings: dict[str, object],
    *,
    share_scores: bool = False,
    share_profile: bool = False,
    allow_non_private: bool = False,
) -> Site:
    """Create a site folder with new keys.

    Args:
        settings: keys of `SiteConfig` as plain values, without `metrics_port` and `limits`

    Raises:
        P2pftlError: E601 if the folder is not empty, E640 for invalid settings, E510 if it cannot
            be written
    """
    text = dump_yaml(SITE_SETTINGS.stamp(settings)) + _LIMITS_TEXT.format(
        share_profile=str(share_profile).lower(),
        share_scores=str(share_scores).lower(),
        allow_non_private=str(allow_non_private).lower(),
    )
    site = Site(
        folder.absolute(),
        _parse_config(parse_yaml(text, SITE_FILE, fixed_place="site init"), folder),
    )
    try:
        if os.path.lexists(folder) and (not folder.is_dir() or any(folder.iterdir())):
            fix = "keys are never overwritten: edit the existing site.yaml, or use another --site"
            raise UsageError(
                codes.OUTPUT_EXISTS, "the site folder is not empty", where=str(folder), fix=fix
            )
        make_private_folder(folder)
        folder.chmod(0o700)
        site.add_missing_keys()
        write_key_files(site.identity_file.parent, "site", PrivateKeys())
        write_identity(site.identity_file, site.config.name)
        mark_as_original(site)
        write_atomically(folder / SITE_FILE, text, mode=0o600, durable=True)
    except OSError as error:
        raise _refuse_unwritable(folder, error) from None
    return site


def open_site(folder: Path) -> Site:
    """Read the settings of a site.

    Raises:
        P2pftlError: E640 if there is no site, E1xx for an error in `site.yaml`, E505 if a
            newer release has written it
    """
    if not os.path.isfile(folder / SITE_FILE):
        fix = "run this where p2pftl site init ran, or name its folder with --site"
        raise UsageError(
            codes.INVALID_SITE, "the folder has no readable site.yaml", where=str(folder), fix=fix
        )
    return Site(folder.absolute(), _parse_config(read_document(folder / SITE_FILE), folder))


def _refuse_unwritable(path: Path, error: OSError) -> UsageError:
    problem = f"the site folder cannot be written: {os.strerror(error.errno or 0).lower()}"
    return UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=str(path))


def _parse_config(document: Document, folder: Path) -> SiteConfig:
    values = SITE_SETTINGS.convert(document.value, find_number(document.value), folder / SITE_FILE)
    try:
        config: SiteConfig = parse_dataclass(SiteConfig, values, folder.absolute())
    except ValidationError as error:
        raise explain_validation_error(error, document) from None
    return config

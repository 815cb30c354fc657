"""The section `pacs` of `site.yaml`, and the rule that routes a study to its twin."""

import re
import ssl
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

from annotated_types import Ge, Gt, Le
from cryptography import x509

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.hospital.connections import is_loopback
from p2pftl.scenario.parsing.validation import SectionField

# PS3.5 table 6.2-1: up to 16 characters, no backslash; spaces at the ends do not count
_AE_TITLE = re.compile(r"(?! )[ -\[\]-~]{1,16}(?<! )")


@dataclass(frozen=True)
class ScannerRule:
    """A rule that identifies one scanner's DICOM objects.

    All given values must match, ignoring case.

    Attributes:
        station: StationName in the header
        serial: DeviceSerialNumber in the header
        caller: AE title of the sender, for a scanner that sends directly to the node
    """

    station: str | None = None
    serial: str | None = None
    caller: str | None = None

    def __post_init__(self) -> None:
        if not (self.station or self.serial or self.caller):
            problem = "the scanner rule is empty, so it matches every study"
            fix = "give station, serial or caller"
            raise UsageError(codes.INVALID_SITE, problem, fix=fix)

    def matches(self, station: str, serial: str, caller: str) -> bool:
        """Return whether an object with these values comes from this scanner."""
        pairs = (self.station, station), (self.serial, serial), (self.caller, caller)
        return all(not own or own.casefold() == text.strip().casefold() for own, text in pairs)


@dataclass(frozen=True)
class DicomTls:
    """The PEM files for DICOM connections with mutual TLS.

    Attributes:
        certificate: this node's certificate
        key: private key of this node's certificate
        trusted: certificates of the other side, or of the authority that signed them
    """

    certificate: Path
    key: Path
    trusted: Path

    def make_context(self, is_server: bool) -> ssl.SSLContext:
        """Create a TLS context that verifies the peer's certificate and a server's host name.

        Raises:
            UsageError: E640 if a file cannot be used
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_mode = ssl.CERT_REQUIRED
        try:
            context.load_cert_chain(self.certificate, self.key, password="")
            context.load_verify_locations(self.trusted)
        except OSError:
            problem = "the certificate or key files for DICOM over TLS cannot be used"
            fix = "give PEM files: a certificate, its unencrypted key, and the trusted certificates"
            raise UsageError(
                codes.INVALID_SITE, problem, where=str(self.certificate), fix=fix
            ) from None
        return context

    def read_expiry(self) -> dict[str, float]:
        """Return when the first certificate in `certificate` and `trusted` expires, in POSIX s.

        Raises:
            UsageError: E640 if a file cannot be read
        """
        return {
            "certificate": _read_expiry(self.certificate),
            "trusted": _read_expiry(self.trusted),
        }


def _read_expiry(file: Path) -> float:
    try:
        found = x509.load_pem_x509_certificates(file.read_bytes())
    except OSError, ValueError:
        problem = "the certificates for DICOM over TLS cannot be read"
        raise UsageError(
            codes.INVALID_SITE, problem, where=str(file), fix="give a PEM file"
        ) from None
    # A renewed certificate replaces the older one with the same subject.
    found.sort(key=lambda one: one.not_valid_after_utc)
    return min({one.subject: one.not_valid_after_utc.timestamp() for one in found}.values())


@dataclass(frozen=True)
class ResultDestinationSettings:
    """The PACS that receives the model's results.

    Attributes:
        to: AE@HOST:PORT of the PACS
        tls: files for TLS, null for a plain connection
    """

    to: str
    tls: Annotated[DicomTls, SectionField()] | None = None

    def __post_init__(self) -> None:
        if not parse_dicom_address(self.to):
            problem = "answers.to is not AE@HOST:PORT"
            fix = "for example PACS@pacs.example:104"
            raise UsageError(codes.INVALID_SITE, problem, fix=fix)


@dataclass(frozen=True)
class ArchiveSettings:
    """The PACS from which `p2pftl site pull` fetches studies.

    Attributes:
        at: AE@HOST:PORT for C-FIND and C-MOVE, or the base URL of DICOMweb
        tls: files for mutual TLS. With null, C-FIND and C-MOVE are unencrypted, and HTTPS uses the
            system's certificates.
        credentials: for DICOMweb, a private file with USER:PASSWORD or a bearer token
    """

    at: str
    tls: Annotated[DicomTls, SectionField()] | None = None
    credentials: Path | None = None

    def __post_init__(self) -> None:
        address = (
            split_address(self.at, 443) if self.uses_dicomweb else parse_dicom_address(self.at)
        )
        is_plain = self.at.startswith("http://")
        for is_wrong, problem, fix in (
            (
                not address or (self.uses_dicomweb and re.search("[@?#]", self.at)),
                "archive.at is neither AE@HOST:PORT nor a URL without password and query",
                "for example PACS@pacs.example:104 or https://pacs.example/dicom-web",
            ),
            (
                self.credentials and not self.uses_dicomweb,
                "archive.credentials are for DICOMweb only",
                "delete archive.credentials",
            ),
            (
                is_plain
                and address
                and (self.tls or (self.credentials and not is_loopback(address[0]))),
                "archive.credentials and archive.tls need an encrypted connection",
                "begin archive.at with https://",
            ),
        ):
            if is_wrong:
                raise UsageError(codes.INVALID_SITE, problem, fix=fix)

    @property
    def uses_dicomweb(self) -> bool:
        """Whether the archive is reached by DICOMweb."""
        return self.at.startswith(("http://", "https://"))


@dataclass(frozen=True)
class QaSettings:
    """Quality assurance of the scanners, with the options of `p2pftl twin watch`.

    Attributes:
        phantom_patient: shell pattern for the PatientID of phantoms that the scanner does not mark
        phantom_protocol: shell pattern for the ProtocolName of such phantoms
        limits: file with the site's own QA limits
        alarm_command: shell command to run for each alarm
        alarm_file: file to which each alarm is appended
        alarm_webhook: address to which each alarm is posted
    """

    phantom_patient: str = ""
    phantom_protocol: str = ""
    limits: Path | None = None
    alarm_command: str = ""
    alarm_file: Path | None = None
    alarm_webhook: str = ""


@dataclass(frozen=True)
class PacsSettings:
    """Settings for receiving studies from a PACS and sending results back.

    Attributes:
        callers: AE titles that are allowed to send to this node
        title: AE title of this node
        listen: HOST:PORT of the receiver
        tls: files for TLS, null for plain connections
        quiet_seconds: time without a new image after which a study is complete
        retention_days: maximum time for which identifiable originals and unsent results are kept
        unused_days: time after which images that no cohort uses are deleted; null for
            `retention_days`
        labels: CSV table of labels of series, studies or patients
        qa: scanner quality assurance: phantoms, limits and alarms
        answers: the PACS that receives the model's results, or null to send none
        archive: the PACS from which `p2pftl site pull` fetches cohorts, or null to disable pulling

    Raises:
        UsageError: E640 for a malformed AE title or address
    """

    callers: tuple[str, ...]
    title: str = "P2PFTL"
    listen: str = "127.0.0.1:11112"
    tls: Annotated[DicomTls, SectionField()] | None = None
    quiet_seconds: Annotated[float, Ge(0.1), Le(86_400)] = 30.0
    retention_days: Annotated[float, Gt(0), Le(3650)] = 7.0
    unused_days: Annotated[float, Gt(0), Le(3650)] | None = None
    labels: Path | None = None
    qa: Annotated[QaSettings, SectionField()] = field(default_factory=QaSettings)
    answers: Annotated[ResultDestinationSettings, SectionField()] | None = None
    archive: Annotated[ArchiveSettings, SectionField()] | None = None

    def __post_init__(self) -> None:
        odd = [title for title in (self.title, *self.callers) if not _AE_TITLE.fullmatch(title)]
        for is_wrong, problem, fix in (
            (not self.callers, "pacs.callers is empty", "list the AE titles that may send"),
            (odd, f"{odd[:1]} is not a valid AE title", "use 1 to 16 ASCII characters, without \\"),
            (
                not split_address(f"//{self.listen}", None),
                "pacs.listen is not HOST:PORT",
                "for example 0.0.0.0:11112",
            ),
            (
                self.retention_days * 86_400 <= self.quiet_seconds,
                "a study would be deleted before it is complete",
                "raise pacs.retention_days, or lower pacs.quiet_seconds",
            ),
        ):
            if is_wrong:
                raise UsageError(codes.INVALID_SITE, problem, fix=fix)

    @property
    def expiry_days(self) -> float:
        """The number of days for which images that no cohort uses are kept."""
        return self.unused_days or self.retention_days

    @property
    def tls_by_key(self) -> dict[str, DicomTls]:
        """The TLS files that are in use, by their key in site.yaml."""
        sections: dict[str, PacsSettings | ResultDestinationSettings | ArchiveSettings | None]
        sections = {"pacs": self, "pacs.answers": self.answers, "pacs.archive": self.archive}
        return {f"{key}.tls": one.tls for key, one in sections.items() if one and one.tls}

    def describe_retention(self) -> str:
        """Say for how long the node keeps its copies of the images."""
        return (
            f"images that no cohort uses expire after {self.expiry_days:g} days (pacs.unused_days),"
            f" identified originals after {self.retention_days:g} (pacs.retention_days)"
        )

    @property
    def bind_address(self) -> tuple[str, int]:
        """Host and port to listen on."""
        address = split_address(f"//{self.listen}", None)
        assert address is not None
        return address


def parse_dicom_address(text: str) -> tuple[str, str, int] | None:
    """Parse AE@HOST:PORT into AE title, host and port, or return None if it is malformed."""
    title, _, rest = text.rpartition("@")
    address = split_address(f"//{rest}", None)
    return (title, *address) if address and _AE_TITLE.fullmatch(title) else None


def split_address(url: str | None, default_port: int | None) -> tuple[str, int] | None:
    """Return the host and port of a URL or `//HOST:PORT`, or None if either is missing."""
    try:
        parts = urlsplit(url or "")
        port = default_port if parts.port is None else parts.port
    except ValueError:
        return None
    return (parts.hostname, port) if parts.hostname and port else None

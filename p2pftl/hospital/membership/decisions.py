"""Store what an operator has decided about an experiment, apart from consenting to its terms.

    consents/EXPERIMENT.seal        the cohort that may be released (`site seal`)
    consents/EXPERIMENT.files       the files and table lines of the data folders at that time
    consents/EXPERIMENT.prolonged   a later end date that the operator has approved

A decline (`site decline`) is in the privacy ledger, so that no restore undoes it. A running node
rereads all of these, so a decision takes effect without a restart.
"""

from datetime import date
from functools import lru_cache
from pathlib import Path
from typing import cast

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.hospital.ledger.ledger_file import read_decisions, record_decisions
from p2pftl.hospital.ledger.site_files import CONSENTS_FOLDER, SiteFiles
from p2pftl.hospital.membership.cards import Prolongation, SiteCard
from p2pftl.hospital.membership.federation_file import Terms
from p2pftl.hospital.membership.records import Key, Name, StrictModel
from p2pftl.simulation.checkpoint_store import translate_disk_errors


class Seal(StrictModel):
    """The frozen set of patients whose noisy statistics the operator lets an experiment share.

    Attributes:
        digests: for each twin, a hash of every series or image together with its label
        is_continuous: whether later patients are cleared too, in batches
    """

    digests: dict[Name, frozenset[bytes]]
    is_continuous: bool = False


class SealedFiles(StrictModel):
    """Keyed hashes of each twin's files and rows at the time of the seal, see `sealed_files`.

    They are not part of `Seal`, which a waiting node reads every second.

    Attributes:
        paths: the hashes of each file's name, timestamps and content
        lines: the hash of each table line and COCO entry
    """

    paths: dict[Name, frozenset[bytes]]
    lines: dict[Name, frozenset[bytes]]


class DeclinedExperiment(StrictModel):
    """A record that this site has declined an experiment, with the other sites to notify.

    The experiment is identified by its fingerprint.
    """

    fingerprint: Key
    cards: tuple[SiteCard, ...]


class DecisionStore:
    """The files that hold a site operator's decisions about one experiment.

    Reading raises E640 for a damaged file, and writing raises E509 if the disk is full.
    """

    def __init__(self, site_folder: Path, experiment_key: str) -> None:
        self._folder = site_folder.absolute() / CONSENTS_FOLDER
        self._key = experiment_key
        self._site_folder = site_folder.absolute()

    @property
    def is_declined(self) -> bool:
        return self._key in read_decisions(SiteFiles(self._site_folder), "declined")

    def record_decline(self, declined: DeclinedExperiment) -> None:
        """Record permanently that this site has withdrawn from the experiment.

        The site releases nothing more for it.
        """
        site = SiteFiles(self._site_folder)
        record_decisions(site, "declined", {self._key: declined.model_dump_json()})

    def read_cohort_seal(self) -> Seal | None:
        """Read which patient data the operator last approved for sharing statistics.

        Returns:
            The latest seal, or None if there is none.
        """
        return _read_record(self._locate("seal"), Seal)

    def record_cohort_seal(self, seal: Seal) -> None:
        """Save which patient data the operator has approved for sharing statistics.

        This replaces any earlier seal.
        """
        self._write("seal", seal)

    def read_sealed_files(self) -> SealedFiles | None:
        """Read which files the data folders held at the latest seal, if that is recorded."""
        return _read_record(self._locate("files"), SealedFiles)

    def record_sealed_files(self, files: SealedFiles) -> None:
        """Save which files the data folders hold. Call this before `record_cohort_seal`."""
        self._write("files", files)

    def read_extended_end_date(self) -> Prolongation | None:
        """Read the experiment's extended end date, if the operator has approved one.

        Returns:
            The latest approved prolongation, or None.
        """
        return _read_record(self._locate("prolonged"), Prolongation)

    def record_extended_end_date(self, prolongation: Prolongation) -> None:
        """Record that the operator has approved a later end date for the experiment."""
        self._write("prolonged", prolongation)

    def _locate(self, suffix: str) -> Path:
        return self._folder / f"{self._key}.{suffix}"

    def _write(self, suffix: str, record: StrictModel) -> None:
        with translate_disk_errors("the operator's decision"):
            make_private_folder(self._folder)
            content = record.model_dump_json()
            write_atomically(self._locate(suffix), content, mode=0o600, durable=True)


def read_end_date(site_folder: Path, terms: Terms) -> date:
    """Return the last day of an experiment that the site's operator has agreed to."""
    prolongation = DecisionStore(site_folder, terms.experiment_key).read_extended_end_date()
    return prolongation.ends if prolongation else terms.ends


def list_declined_experiments(site_folder: Path) -> list[DeclinedExperiment]:
    """Return all experiments that a site has declined."""
    records = read_decisions(SiteFiles(site_folder), "declined").values()
    return [DeclinedExperiment.model_validate_json(record) for record in records]


def _read_record[R: StrictModel](file: Path, kind: type[R]) -> R | None:
    try:
        return cast(R, _parse_record(file.read_bytes(), kind))
    except FileNotFoundError:
        return None
    except OSError, ValueError:
        problem = "the record of the operator's decision cannot be read"
        fix = "restore it from a backup, or remove it and repeat the command that made it"
        raise UsageError(codes.INVALID_SITE, problem, where=str(file), fix=fix) from None


@lru_cache(maxsize=8)  # a waiting node reads the seal, which can be large, every second
def _parse_record(content: bytes, kind: type[StrictModel]) -> StrictModel:
    return kind.model_validate_json(content)

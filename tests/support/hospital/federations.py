"""Create and run small live federations."""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.network.status import SiteStatus, StatusBoard
from p2pftl.hospital.site_plan import extract_terms
from p2pftl.hospital.site_run import run_site
from p2pftl.reporting.report.terminal.live import choose_display
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from p2pftl.twin.security.encryption import MessageCipher
from tests.support.hospital.node_threads import run_in_threads
from tests.support.hospital.nodes import (
    federate,
    find_free_port,
    name_patients,
    p2pftl,
    read_fingerprint,
    read_header,
    write_pictures,
)

SITES = ("north", "south", "west")
LDA = {"method": "gossip_lda", "training": {}}


@dataclass
class Traffic:
    """The headers and the signed statuses that have left any site."""

    headers: list[dict[str, Any]] = field(default_factory=list)
    statuses: list[SiteStatus] = field(default_factory=list)


@contextmanager
def watch_traffic() -> Iterator[Traffic]:
    traffic, encrypt, make_swap = (
        Traffic(),
        MessageCipher.encrypt,
        StatusBoard.build_status_exchange,
    )

    def watch_message(cipher: MessageCipher, message: Any, receiver: str) -> Any:
        traffic.headers.append(read_header(message.head))
        return encrypt(cipher, message, receiver)

    def watch_status(board: StatusBoard, version: int) -> Any:
        swap, members = make_swap(board, version), board.members
        signed, key = swap.statuses[board.site].status, members.cards[board.site].key
        traffic.statuses.append(signed.verify_and_parse(SiteStatus, key, members.fingerprint))
        return swap

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MessageCipher, "encrypt", watch_message)
        patch.setattr(StatusBoard, "build_status_exchange", watch_status)
        yield traffic


def make_sites(
    sites_folder: Path, *options: str, north: Sequence[str] = (), names: Sequence[str] = SITES
) -> None:
    """Make sites with 30 patients each, and public pictures; `north` has more options."""
    write_pictures(sites_folder / "public", 0, learnable=True, count=100)
    for number, name in enumerate(names, 1):
        write_pictures(sites_folder / name / "ct", number, learnable=True, count=15)
        name_patients(sites_folder / name / "ct")
        own = [f"--url=https://127.0.0.1:{find_free_port()}", *(north if number == 1 else ())]
        own += f"--twin=ct-0{number}=ct", "--share-scores"
        result = p2pftl(sites_folder / name, "site", "init", name, *own, *options)
        assert result.exit_code == 0, result.output


def make_private(sites_folder: Path) -> dict[str, Any]:
    return LDA | {"privacy": {"epsilon": 3, "public": str(sites_folder / "public")}}


def join_and_seal(home: Path, file: Path, fingerprint: str, *options: str) -> None:
    """Consent to a federation at the site in `home`, and seal its cohort if it needs a seal."""
    admission = validate_and_ask_consent(open_site(home / "site"), file, lambda rows: fingerprint)
    if admission.file.terms.outline.has_private_statistics:
        extract_terms(admission.file, admission.site, admission.folder)
        result = p2pftl(home, "site", "seal", "--yes", *options)
        assert result.exit_code == 0, result.output


def run_federation(sites_folder: Path, names: Sequence[str] = SITES, **changes: Any) -> Traffic:
    """Make a federation, and run each site's node to its end, in a thread of its own."""
    made = federate(sites_folder, sites=" ".join(names), **changes)
    assert ("training patients" in made.output) == ("privacy" in changes)  # how many are needed
    fingerprint = read_fingerprint(made)
    shutil.rmtree(sites_folder / "public")  # so the sites have only the file

    for name in names:
        join_and_seal(sites_folder / name, sites_folder / "lung.federation", fingerprint)

    def run_node(name: str) -> None:
        site = open_site(sites_folder / name / "site")
        admission = validate_and_ask_consent(
            site, sites_folder / "lung.federation", lambda rows: fingerprint
        )
        outcome = run_site(admission, "local", view=choose_display(quiet=True))
        assert not outcome.degraded, outcome.lines

    with watch_traffic() as traffic:
        run_in_threads(run_node, names)
    return traffic


def list_events(sites_folder: Path, kind: type[events.Event]) -> list[Any]:
    files = sorted(sites_folder.glob(f"*/site/lung-*/{EVENTS_FILE}"))
    return [event for file in files for _, event in read_events(file) if isinstance(event, kind)]


def list_last_merges(sites_folder: Path) -> list[events.RecordsMerged]:
    return [
        *{event.twin: event for event in list_events(sites_folder, events.RecordsMerged)}.values()
    ]

"""Propose experiments, and reply to proposals."""

from pathlib import Path
from typing import Any

import yaml
from typer.testing import Result

from p2pftl.hospital.membership.consent import ConsentStore, list_consents
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.site import Site, open_site
from tests.support.hospital.nodes import SCENARIO, p2pftl, read_fingerprint

CODE = """
from dataclasses import dataclass
from pathlib import Path

from p2pftl.policies.robust import CoordinateMedian

Path({mark!r}).touch()


@dataclass(frozen=True)
class Rule(CoordinateMedian):
    pass
"""


def get_site(sites_folder: Path, name: str) -> Site:
    return open_site(sites_folder / name / "site")


def get_present(sites_folder: Path, name: str) -> ConsentStore:
    return list_consents(get_site(sites_folder, name))[-1]


def get_store(sites_folder: Path, name: str) -> ProposalStore:
    return ProposalStore(sites_folder / name / "site", get_present(sites_folder, name).terms)


def propose(sites_folder: Path, **changes: Any) -> str:
    """Write next.federation as the organiser north, and return its fingerprint."""
    (sites_folder / "next.yaml").write_text(yaml.safe_dump(SCENARIO | {"name": "next"} | changes))
    options = "--after=lung.federation", "--site=north/site", "--force"
    return read_fingerprint(p2pftl(sites_folder, "federate", "next.yaml", *options))


def reuse_data(sites_folder: Path, fingerprint: str, site: str) -> None:
    """Give the proposal `next` with this fingerprint the data of the experiment `lung`."""
    options = f"--site={site}/site", f"--experiment=next-{fingerprint.replace('-', '')[:8]}"
    result = p2pftl(sites_folder, "site", "reuse", "lung", *options)
    assert result.exit_code == 0, result.output


def answer(sites_folder: Path, *options: str, site: str = "south") -> Result:
    return p2pftl(sites_folder, "site", "approve", f"--site={site}/site", *options)

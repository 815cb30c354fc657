"""Propose experiments, and reply to proposals."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml
from typer.testing import Result

from p2pftl.live.membership.consent import ConsentStore, list_consents
from p2pftl.live.membership.proposals import ProposalStore
from p2pftl.live.membership.site import Site, open_site
from tests.support.live.nodes import SCENARIO, p2pftl, read_fingerprint

CODE = """
from dataclasses import dataclass
from pathlib import Path

from p2pftl.policies.robust import CoordinateMedian

Path({mark!r}).touch()


@dataclass(frozen=True)
class Rule(CoordinateMedian):
    pass
"""


def get_site(desk: Path, name: str) -> Site:
    return open_site(desk / name / "site")


def get_present(desk: Path, name: str) -> ConsentStore:
    return list_consents(get_site(desk, name))[-1]


def get_store(desk: Path, name: str) -> ProposalStore:
    return ProposalStore(desk / name / "site", get_present(desk, name).terms)


def propose(desk: Path, **changes: Any) -> str:
    """Write next.federation as the organiser north, and return its fingerprint."""
    (desk / "next.yaml").write_text(yaml.safe_dump(SCENARIO | {"name": "next"} | changes))
    options = "--after=lung.federation", "--site=north/site", "--force"
    return read_fingerprint(p2pftl(desk, "federate", "next.yaml", *options))


def answer(desk: Path, *options: str, site: str = "south") -> Result:
    return p2pftl(desk, "site", "approve", f"--site={site}/site", *options)

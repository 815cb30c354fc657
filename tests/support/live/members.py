"""Change and list the members of a federation."""

from __future__ import annotations

from pathlib import Path

from p2pftl.live.membership.consent import list_consents
from p2pftl.live.membership.site import open_site
from tests.support.live.nodes import p2pftl, read_fingerprint


def add_site(desk: Path, name: str, twin: str, folder: str) -> str:
    """Make a site, let the organiser add its card, and return the card's fingerprint."""
    (desk / folder).mkdir()
    made = p2pftl(desk / folder, "site", "init", name, f"--twin={twin}=../west/ct", "--via=north")
    settings = (desk / "west/site/site.yaml").read_text().partition("\nlimits:")[2]
    file = desk / folder / "site/site.yaml"
    file.write_text(f"{file.read_text().partition('limits:')[0]}limits:{settings}")
    update(desk, f"--add={folder}/{name}.card")
    return read_fingerprint(made, "card")


def update(desk: Path, change: str) -> None:
    result = p2pftl(desk, "federate", "--update=lung.federation", change, "--site=north/site")
    assert result.exit_code == 0, result.output


def list_members(desk: Path, site: str) -> set[str]:
    return {*list_consents(open_site(desk / site / "site"))[-1].load_members().cards}

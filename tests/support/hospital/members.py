"""Change and list the members of a federation."""

from pathlib import Path

from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.site import open_site
from tests.support.hospital.nodes import p2pftl, read_fingerprint


def add_site(sites_folder: Path, name: str, twin: str, folder: str) -> str:
    """Make a site, let the organiser add its card, and return the card's fingerprint."""
    (sites_folder / folder).mkdir()
    made = p2pftl(
        sites_folder / folder, "site", "init", name, f"--twin={twin}=../west/ct", "--via=north"
    )
    settings = (sites_folder / "west/site/site.yaml").read_text().partition("\nlimits:")[2]
    file = sites_folder / folder / "site/site.yaml"
    file.write_text(f"{file.read_text().partition('limits:')[0]}limits:{settings}")
    update(sites_folder, f"--add={folder}/{name}.card")
    return read_fingerprint(made, "card")


def update(sites_folder: Path, change: str) -> None:
    result = p2pftl(
        sites_folder, "federate", "--update=lung.federation", change, "--site=north/site"
    )
    assert result.exit_code == 0, result.output


def list_members(sites_folder: Path, site: str) -> set[str]:
    return {*list_consents(open_site(sites_folder / site / "site"))[-1].load_members().cards}

"""Renew the keys and cards of sites."""

from pathlib import Path

from tests.support.hospital.nodes import p2pftl, read_fingerprint


def renew(sites_folder: Path, site: str) -> str:
    """Renew a site's keys, and return the fingerprint of its new card."""
    return read_fingerprint(p2pftl(sites_folder / site, "site", "renew"), "card")


def replace_card(sites_folder: Path, site: str) -> str:
    options = "--update=lung.federation", f"--add={site}/{site}.card", "--site=north/site"
    result = p2pftl(sites_folder, "federate", *options)
    assert result.exit_code == 0, result.output
    return result.output

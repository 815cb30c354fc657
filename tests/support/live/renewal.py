"""Renew the keys and cards of sites."""

from __future__ import annotations

from pathlib import Path

from tests.support.live.nodes import p2pftl, read_fingerprint


def renew(desk: Path, site: str) -> str:
    """Renew a site's keys, and return the fingerprint of its new card."""
    return read_fingerprint(p2pftl(desk / site, "site", "renew"), "card")


def replace_card(desk: Path, site: str) -> str:
    options = "--update=lung.federation", f"--add={site}/{site}.card", "--site=north/site"
    result = p2pftl(desk, "federate", *options)
    assert result.exit_code == 0, result.output
    return result.output

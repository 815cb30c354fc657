"""Fixtures: small datasets, and a cache of their own."""

from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFTL_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)

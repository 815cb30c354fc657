"""Locate the folder in which p2pftl keeps what later runs can use again."""

from __future__ import annotations

import os
from pathlib import Path


def get_cache_folder(chosen: str = "") -> Path:
    """Return the folder `chosen`, else $P2PFTL_CACHE, else ~/.cache/p2pftl."""
    folder = chosen or os.environ.get("P2PFTL_CACHE") or "~/.cache/p2pftl"
    return Path(folder).expanduser().absolute()

"""Define the `security` section of a scenario."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal


@dataclass(frozen=True)
class SecuritySection:
    """Signing keys and encryption of messages; no result depends on these settings.

    Attributes:
        keys: folder with the participants' keys, made by `p2pftl keys`; null for new keys in each
            run
        encrypt: whether messages are encrypted for their receiver: "on", "off", or "auto" for on
            where the run joins a Ray cluster (`--address`)
    """

    keys: Path | None = None
    encrypt: Literal["auto", "on", "off"] = "auto"

    def is_encrypted(self, *, on_cluster: bool) -> bool:
        """Return whether the messages of a run are encrypted."""
        return on_cluster if self.encrypt == "auto" else self.encrypt == "on"

    def describe(self) -> str:
        """Say with which keys messages are signed, and when they are encrypted."""
        keys = f"the keys in {self.keys}" if self.keys else "new keys"
        encryption = {
            "auto": "encrypted only on a cluster",
            "on": "encrypted",
            "off": "not encrypted",
        }
        return f"messages signed with {keys}, {encryption[self.encrypt]}"

"""Define the `security` section of a scenario."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class SecuritySection:
    """Encryption of messages; no result depends on it.

    Attributes:
        encrypt: whether messages are encrypted for their receiver: "on", "off", or "auto" for on
            where the run joins a Ray cluster (`--address`)
    """

    encrypt: Literal["auto", "on", "off"] = "auto"

    def is_encrypted(self, *, on_cluster: bool) -> bool:
        """Return whether the messages of a run are encrypted."""
        return on_cluster if self.encrypt == "auto" else self.encrypt == "on"

    def describe(self) -> str:
        """Say that messages are signed, and when they are encrypted."""
        encryption = {
            "auto": "encrypted only on a cluster",
            "on": "encrypted",
            "off": "not encrypted",
        }
        return f"messages signed, {encryption[self.encrypt]}"

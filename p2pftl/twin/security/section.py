"""Define the `security` section of a scenario."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class SecuritySection:
    """Settings for message encryption, which does not affect a run's results.

    Attributes:
        encrypt: whether to encrypt each message for its receiver: "on", "off" or "auto". "auto"
            encrypts only when the run joins a Ray cluster (`--address`).
    """

    encrypt: Literal["auto", "on", "off"] = "auto"

    def is_encrypted(self, *, on_cluster: bool) -> bool:
        """Return whether the messages of a run are encrypted."""
        return on_cluster if self.encrypt == "auto" else self.encrypt == "on"

    def describe(self) -> str:
        """Return a one-line description of the signing and encryption settings."""
        return {
            "auto": "messages signed and encrypted only on a cluster",
            "on": "messages signed and encrypted",
            "off": "messages not encrypted",
        }[self.encrypt]

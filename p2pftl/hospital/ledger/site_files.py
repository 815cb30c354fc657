"""Locate a site's keys, for code that needs its secret but not its settings."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from p2pftl.twin.security.key_files import read_private_keys
from p2pftl.twin.security.keys import PrivateKeys

CONSENTS_FOLDER = "consents"


@dataclass(frozen=True)
class SiteFiles:
    """A site's private folder and its permanent keys."""

    folder: Path

    @property
    def keys_folder(self) -> Path:
        """Folder with the keys of the twins and the cloud."""
        return self.folder / "keys"

    @property
    def identity_file(self) -> Path:
        """File with the TLS key and certificate."""
        return self.keys_folder / "site" / "tls.pem"

    @property
    def secret_file(self) -> Path:
        """The path of the site's original key file, which also serves as a lock file."""
        return self.identity_file.with_name("site.key")

    @cached_property
    def original_keys(self) -> PrivateKeys:
        """The keys generated when the site was created, which key renewal does not change."""
        return read_private_keys(self.secret_file.parent, self.secret_file.stem)

    @property
    def secret(self) -> bytes:
        """The secret key for hashing patients in the data split, the ledger and pseudonyms.

        The site card contains nothing derived from this key.
        """
        return self.original_keys.exchange

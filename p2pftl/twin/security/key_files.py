"""Key files of a live site: NAME.key holds the private keys of a participant.

Each file holds two PEM blocks, first the Ed25519 key and then the X25519 key, as OpenSSL writes
them: PKCS #8 without a password.
"""

import os
import re
import stat
from dataclasses import dataclass
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization as pem
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.twin.security.keys import (
    KeyStore,
    ParticipantKeys,
    PrivateKeys,
)

PRIVATE_SUFFIX = ".key"
MAX_FILE_BYTES = 4096
_PEM_BLOCK = re.compile(rb"-----BEGIN [A-Z ]+-----.+?-----END [A-Z ]+-----", re.DOTALL)
_RESTORE = "restore the key file; p2pftl site renew can replace any key except keys/site/site*.key"


@dataclass(frozen=True, kw_only=True)
class KeyFolder(KeyStore):
    """Key store that reads each participant's private keys from a folder on demand.

    Attributes:
        folder: the folder, at the same path on every machine
    """

    folder: Path

    def get_keys(self, name: str) -> ParticipantKeys:
        """Load the private keys of participant `name`, and pair them with all public keys.

        Raises:
            UsageError: E608 if the key file is missing, is accessible to other users or does not
                match the participant's public keys
        """
        private = read_private_keys(self.folder, name)
        if private.derive_public_keys() != self.ring.public[name]:
            raise UsageError(
                codes.INVALID_KEY_FILE,
                f"the key file does not match the public keys of {name} in the federation",
                where=str(self.folder / f"{name}{PRIVATE_SUFFIX}"),
                fix=_RESTORE,
            )
        return ParticipantKeys(name, private, self.ring)


def write_key_files(folder: Path, name: str, private: PrivateKeys) -> None:
    """Write the private keys of one participant.

    Raises:
        OSError: the file cannot be written
    """
    pair = (
        Ed25519PrivateKey.from_private_bytes(private.signing),
        X25519PrivateKey.from_private_bytes(private.exchange),
    )
    text = pem.Encoding.PEM
    secret = [key.private_bytes(text, pem.PrivateFormat.PKCS8, pem.NoEncryption()) for key in pair]
    make_private_folder(folder)
    write_atomically(folder / f"{name}{PRIVATE_SUFFIX}", secret, mode=0o600, durable=True)


def read_private_keys(folder: Path, name: str) -> PrivateKeys:
    """Read the private keys of a participant.

    Raises:
        UsageError: E608 if the file is missing, open to others or holds something else
    """
    path = folder / f"{name}{PRIVATE_SUFFIX}"
    blocks = _read_blocks(path, name)
    try:
        signing, exchange = (pem.load_pem_private_key(block, None) for block in blocks)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise _build_format_error(path) from None
    if not (isinstance(signing, Ed25519PrivateKey) and isinstance(exchange, X25519PrivateKey)):
        raise _build_format_error(path)
    return PrivateKeys(signing.private_bytes_raw(), exchange.private_bytes_raw())


def check_permissions(path: Path) -> None:
    """Check that other users can neither read nor write a key file.

    Raises:
        UsageError: E608 if the permissions are too broad
        OSError: if the file does not exist
    """
    mode = stat.S_IMODE(os.stat(path).st_mode)
    if mode & 0o066:
        problem = f"the key file is open to other users (mode {mode:03o})"
        raise UsageError(codes.INVALID_KEY_FILE, problem, where=str(path), fix=f"chmod 600 {path}")


def _read_blocks(path: Path, name: str) -> list[bytes]:
    try:
        check_permissions(path)
        if not path.is_file():
            raise _build_format_error(path)
        with path.open("rb") as file:
            return _PEM_BLOCK.findall(file.read(MAX_FILE_BYTES))
    except OSError as error:
        problem = f"the key of {name} cannot be read: {os.strerror(error.errno or 0).lower()}"
        raise UsageError(codes.INVALID_KEY_FILE, problem, where=str(path), fix=_RESTORE) from None


def _build_format_error(path: Path) -> UsageError:
    problem = (
        "the key file must hold an Ed25519 key and then an X25519 key, in PEM format without a"
        " password"
    )
    return UsageError(codes.INVALID_KEY_FILE, problem, where=str(path), fix=_RESTORE)

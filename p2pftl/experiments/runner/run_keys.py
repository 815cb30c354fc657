"""Create or load the signing and encryption keys of a run, and restore them on resume."""

from collections.abc import Sequence
from dataclasses import astuple
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.utils.atomic_write import make_private_folder
from p2pftl.core.utils.state_codec import pack_state
from p2pftl.simulation.checkpoint_store import (
    read_state_file,
    translate_disk_errors,
    write_state_file,
)
from p2pftl.twin.security.key_files import check_permissions
from p2pftl.twin.security.keys import KeyRing, KeyStore, PrivateKeys, PublicKeys

KEYS_FILE = "keys"


def create_run_keys(state: Path, names: Sequence[str]) -> KeyStore:
    """Generate and save the keys of a new run.

    The keys are needed to resume, because checkpoints can contain messages signed with them.

    Args:
        state: folder of the run's checkpoints

    Raises:
        CheckpointError: E509 if the file cannot be written
    """
    keys = KeyStore.generate(names)
    content = {
        "run_nonce": keys.ring.run_nonce,
        "public": {name: astuple(one) for name, one in keys.ring.public.items()},
        "private": {name: astuple(one) for name, one in keys.private.items()},
    }
    with translate_disk_errors("a checkpoint"):
        make_private_folder(state)
    write_state_file(state / KEYS_FILE, pack_state(content))
    return keys


def load_run_keys(state: Path) -> KeyStore:
    """Return the keys with which a run was started, from the folder of its checkpoints.

    Raises:
        UsageError: E608 if the key file is missing, damaged or accessible to other users
    """
    file = state / KEYS_FILE
    try:
        check_permissions(file)
        saved = read_state_file(file)
    except OSError, CheckpointError:
        problem = "the cryptographic keys of the run are missing or damaged"
        fix = "restore the file, or start a new run"
        raise UsageError(codes.INVALID_KEY_FILE, problem, where=str(file), fix=fix) from None
    public = {name: PublicKeys(*pair) for name, pair in saved["public"].items()}
    ring = KeyRing(public, saved["run_nonce"])
    return KeyStore(ring, {name: PrivateKeys(*pair) for name, pair in saved["private"].items()})

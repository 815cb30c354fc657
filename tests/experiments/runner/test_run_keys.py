"""Test the keys of a run, and the key files of a site."""

import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import UsageError
from p2pftl.experiments.runner.run_keys import KEYS_FILE, create_run_keys, load_run_keys
from p2pftl.twin.security.encryption import MessageCipher
from p2pftl.twin.security.key_files import (
    KeyFolder,
    write_key_files,
)
from p2pftl.twin.security.keys import KeyStore
from p2pftl.twin.security.section import SecuritySection
from tests.support.runs import run_locally, write_scenario

NAMES = ("ct-01", "ct-02")


@pytest.fixture
def site_keys(tmp_path: Path) -> KeyFolder:
    keys = KeyStore.generate(NAMES)
    for name in NAMES:
        write_key_files(tmp_path / "keys", name, keys.private[name])
    return KeyFolder(keys.ring, folder=tmp_path / "keys")


@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        (lambda keys: (keys / "ct-01.key").unlink(), "no such file"),
        (lambda keys: (keys / "ct-01.key").chmod(0o640), "chmod 600"),
        (lambda keys: (keys / "ct-01.key").write_text("x"), "must hold"),
        (
            lambda keys: shutil.copy(keys / "ct-02.key", keys / "ct-01.key"),
            "does not match the public keys",
        ),
    ],
)
def test_missing_malformed_mismatched_or_group_readable_private_key_is_rejected(
    site_keys: KeyFolder, damage: Callable[[Path], object], problem: str
) -> None:
    damage(site_keys.folder)
    with pytest.raises(UsageError, match=f"E608 .*{problem}"):
        site_keys.get_keys("ct-01")


def test_participant_loads_keys_without_private_keys_of_peers(site_keys: KeyFolder) -> None:
    (site_keys.folder / "ct-02.key").unlink()
    assert site_keys.get_keys("ct-01").name == "ct-01"


def test_private_keys_are_fresh_per_run_and_reloadable(tmp_path: Path) -> None:
    first, second = (create_run_keys(tmp_path / run, NAMES) for run in "ab")
    assert first.private["ct-01"] != second.private["ct-01"]
    assert load_run_keys(tmp_path / "a") == first
    assert first.ring.run_nonce != second.ring.run_nonce
    (tmp_path / "b" / KEYS_FILE).chmod(0o644)
    for run in ("b", "lost"):
        with pytest.raises(UsageError, match="E608"):
            load_run_keys(tmp_path / run)


def test_messages_are_encrypted_by_default_only_on_a_cluster() -> None:
    sections = (SecuritySection(), SecuritySection(encrypt="on"), SecuritySection(encrypt="off"))
    encrypted = [
        [one.is_encrypted(on_cluster=is_on) for is_on in (False, True)] for one in sections
    ]
    assert encrypted == [[False, True], [True, True], [False, False]]


@pytest.mark.slow
def test_message_encryption_does_not_change_run_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    images = np.random.default_rng(0).integers(0, 256, (24, 28, 28), np.uint8)
    labels = np.arange(24).reshape(-1, 1) % 2
    np.savez(tmp_path / "a.npz", train_images=images[:16], train_labels=labels[:16],
             test_images=images[16:], test_labels=labels[16:])  # fmt: skip
    data = {"use": "npz", "path": "a.npz", "size": 28, "split": "iid"}
    base = {"seed": 1, "rounds": 2, "topology": {"use": "ring", "twins": 2}, "data": data}
    file = write_scenario(tmp_path, base)
    receivers: list[str] = []
    encrypt = MessageCipher.encrypt
    monkeypatch.setattr(
        MessageCipher, "encrypt", lambda *a: (receivers.append(a[2]), encrypt(*a))[1]
    )  # type: ignore[func-returns-value]
    plain = run_locally(file, out=tmp_path / "plain")
    assert not receivers
    encrypted = run_locally(file, "--set", "security={encrypt: on}", out=tmp_path / "encrypted")
    assert (encrypted.code, encrypted.digest, len(receivers)) == (0, plain.digest, 4)

"""Test generated and user-supplied keys of a run."""

from __future__ import annotations

import shutil
import stat
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from p2pftl.cli.main import app
from p2pftl.errors import UsageError
from p2pftl.protocol.security.encryption import MessageCipher
from p2pftl.protocol.security.key_files import open_key_folder, read_private_keys
from p2pftl.protocol.security.section import SecuritySection
from p2pftl.runner.run_keys import KEYS_FILE, create_run_keys, load_run_keys
from tests.runs import here, write_scenario

NAMES = ("ct-01", "ct-02")


@pytest.fixture
def given(tmp_path: Path) -> Path:
    folder = tmp_path / "keys"
    assert CliRunner().invoke(app, ["keys", *NAMES, "--out", str(folder)]).exit_code == 0
    return folder


def test_keys_are_private_and_never_written_over(given: Path) -> None:
    before = (given / "ct-01.key").read_bytes()
    assert stat.S_IMODE((given / "ct-01.key").stat().st_mode) == 0o600
    for name, code in (("ct-01", "E601"), ("../x", "E613")):
        result = CliRunner().invoke(app, ["keys", "cloud", name, "--out", str(given)])
        assert (result.exit_code, result.stderr[:4]) == (2, code)
    assert (given / "ct-01.key").read_bytes() == before
    assert not (given / "cloud.key").exists()


@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        (lambda keys: (keys / "ct-01.key").unlink(), "no such file"),
        (lambda keys: (keys / "ct-02.pub").unlink(), "p2pftl keys ct-02"),
        (lambda keys: (keys / "ct-01.key").chmod(0o640), "chmod 600"),
        (lambda keys: (keys / "ct-02.pub").chmod(0o666), "mode 666"),
        (lambda keys: (keys / "ct-01.key").write_text("x"), "must hold"),
        (lambda keys: shutil.copy(keys / "ct-02.key", keys / "ct-02.pub"), "must hold"),
        (lambda keys: shutil.copy(keys / "ct-02.key", keys / "ct-01.key"), "does not belong"),
        (lambda keys: shutil.copy(keys / "ct-01.pub", keys / "ct-02.pub"), "the same key"),
    ],
)
def test_keys_that_cannot_be_used_are_e608(
    given: Path, damage: Callable[[Path], object], problem: str
) -> None:
    damage(given)
    with pytest.raises(UsageError, match=f"E608 .*{problem}"):
        open_key_folder(given, NAMES).get_keys("ct-01")


def test_a_participant_needs_no_private_key_but_its_own(given: Path) -> None:
    (given / "ct-02.key").unlink()
    assert open_key_folder(given, NAMES).get_keys("ct-01").name == "ct-01"


def test_a_run_has_new_keys_and_the_same_when_it_is_resumed(tmp_path: Path, given: Path) -> None:
    first, second = (create_run_keys(tmp_path / run, NAMES, None) for run in "ab")
    assert first.private["ct-01"] != second.private["ct-01"]
    assert load_run_keys(tmp_path / "a", None) == first
    third, fourth = (create_run_keys(tmp_path / run, NAMES, given) for run in "cd")
    assert third.ring.run_nonce != fourth.ring.run_nonce
    assert load_run_keys(tmp_path / "c", given) == third
    (tmp_path / "b" / KEYS_FILE).chmod(0o644)
    for run, folder in (("a", given), ("b", None), ("c", None), ("lost", None)):
        with pytest.raises(UsageError, match="E608"):
            load_run_keys(tmp_path / run, folder)


def test_messages_are_encrypted_by_default_only_on_a_cluster() -> None:
    sections = (SecuritySection(), SecuritySection(encrypt="on"), SecuritySection(encrypt="off"))
    encrypted = [
        [one.is_encrypted(on_cluster=is_on) for is_on in (False, True)] for one in sections
    ]
    assert encrypted == [[False, True], [True, True], [False, False]]


def test_given_keys_and_sealing_change_no_result_and_leave_no_key_in_the_run(
    tmp_path: Path, given: Path, monkeypatch: pytest.MonkeyPatch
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
    plain = here(file, out=tmp_path / "plain")
    assert not receivers
    encrypted = here(
        file, "--set", "security={keys: keys, encrypt: on}", out=tmp_path / "encrypted"
    )
    assert (encrypted.code, encrypted.digest, len(receivers)) == (0, plain.digest, 4)
    secret = read_private_keys(given, "ct-01").signing
    files = [path for path in encrypted.folder.rglob("*") if path.is_file()]
    assert not any(secret in path.read_bytes() for path in files)
    bound = ("--set", "security.keys=keys", "--set", "pooled=true")  # its twin has no key files
    assert here(file, *bound, out=tmp_path / "pooled").code == 0
    assert CliRunner().invoke(app, ["plan", str(file), *bound]).exit_code == 0
    (given / "ct-02.key").chmod(0o644)
    refused = here(file, "--set", "security.keys=keys", out=tmp_path / "refused")
    assert (refused.code, refused.err[:4], refused.folder.exists()) == (2, "E608", False)
    planned = CliRunner().invoke(app, ["plan", str(file), "--set", "security.keys=gone"])
    assert (planned.exit_code, planned.stderr[:4]) == (2, "E608")

"""File locks exclude each other, follow the rules of NFS, and report a file system without them."""

import errno
import fcntl
import os
import stat
from pathlib import Path

import pytest
from typer.testing import CliRunner

from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.core.utils.file_lock import lock_file
from p2pftl.experiments.runner.run_folder import RunFolder
from p2pftl.hospital.ledger.ledger_file import LOCK_FILE
from p2pftl.reporting.results.finished_run import COMPARISON_FILE
from p2pftl.simulation.cpu_slots import CpuSlots
from tests.support.cli.app import app
from tests.support.hospital.ledgers import make_cohort, make_site, release
from tests.support.runs import write_scenario


@pytest.fixture
def nfs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Imitate NFS, which needs a regular file that is open in the mode of the lock."""
    local_flock = fcntl.flock

    def flock(descriptor: int, operation: int) -> None:
        mode = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
        wrong_mode = os.O_RDONLY if operation & fcntl.LOCK_EX else os.O_WRONLY
        if mode == wrong_mode or not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        local_flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", flock)


@pytest.fixture(params=[errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP])
def no_locks(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    def flock(descriptor: int, operation: int) -> None:
        raise OSError(request.param, os.strerror(request.param))

    monkeypatch.setattr(fcntl, "flock", flock)


@pytest.mark.usefixtures("nfs")
def test_lock_on_nfs_admits_only_shared_holders_together_and_keeps_the_content(
    tmp_path: Path,
) -> None:
    file = tmp_path / "lock"
    file.write_text("content")
    with lock_file(file), pytest.raises(BlockingIOError), lock_file(file, wait=False):
        pass
    with (
        lock_file(file, is_shared=True),
        lock_file(file, wait=False, is_shared=True),
        pytest.raises(BlockingIOError),
        lock_file(file, wait=False),
    ):
        pass
    assert file.read_text() == "content"


def test_lock_is_released_although_a_copy_of_its_descriptor_stays_open(tmp_path: Path) -> None:
    with lock_file(tmp_path / "lock") as descriptor:
        copy = os.dup(descriptor)  # as in a forked worker of a DataLoader
    with lock_file(tmp_path / "lock", wait=False):
        os.close(copy)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_root_gives_only_a_new_lock_file_to_the_owner_of_its_folder(tmp_path: Path) -> None:
    os.chown(tmp_path, 65534, -1)
    (tmp_path / "link").symlink_to(tmp_path / "target")
    with lock_file(tmp_path / "new"), lock_file(tmp_path / "link"):
        assert (tmp_path / "new").stat().st_uid == 65534
        assert (tmp_path / "target").stat().st_uid == 0


def test_site_names_the_lock_file_that_it_cannot_open(tmp_path: Path) -> None:
    site = make_site(tmp_path / "site")
    of_keys = site.keys_folder / ".lock"
    of_ledger = site.secret_file.with_name(LOCK_FILE)
    for file in (of_keys, of_ledger):
        file.unlink(missing_ok=True)
        file.mkdir()  # not even root can open a folder for writing
    with pytest.raises(P2pftlError, match="E510") as caught:
        site.renew_keys()
    assert caught.value.where == str(of_keys)
    with pytest.raises(P2pftlError, match="E510") as caught:
        release(site, "one", make_cohort(range(6)), epsilon=1)
    assert caught.value.where == str(of_ledger)


@pytest.mark.usefixtures("nfs")
def test_site_on_nfs_charges_its_ledger_and_locks_its_keys(tmp_path: Path) -> None:
    site = make_site(tmp_path / "site")
    assert release(site, "one", make_cohort(range(6)), epsilon=1) == 6
    with site.lock_keys(), pytest.raises(UsageError, match="E512"):
        site.renew_keys()
    site.renew_keys()


@pytest.mark.usefixtures("nfs")
def test_comparison_on_nfs_finds_its_folder_locked(tmp_path: Path) -> None:
    out = tmp_path / "out"
    out.mkdir()
    arguments = ["compare", str(write_scenario(tmp_path)), "--methods", "gossip,local"]
    with lock_file(out / COMPARISON_FILE):
        result = CliRunner().invoke(app, [*arguments, "--out", str(out)])
    assert (result.exit_code, result.stderr[:4]) == (2, "E616")


@pytest.mark.usefixtures("nfs")
def test_run_folder_on_nfs_is_locked_until_it_is_closed(tmp_path: Path) -> None:
    first = RunFolder(tmp_path, "run", force=False)
    with pytest.raises(UsageError, match="E512"):
        RunFolder(tmp_path, "run", force=False, resume=True)
    first.close()
    RunFolder(tmp_path, "run", force=False).close()
    assert not list(tmp_path.iterdir())


@pytest.mark.usefixtures("no_locks")
def test_site_without_locks_releases_nothing(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="E513"):
        release(make_site(tmp_path / "site"), "one", make_cohort(range(6)), epsilon=1)


@pytest.mark.usefixtures("no_locks")
def test_simulation_without_locks_continues_with_one_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    RunFolder(tmp_path, "run", force=False).close()
    with CpuSlots(tmp_path, 1).acquire():
        pass
    assert caplog.text.count("E513") == 1

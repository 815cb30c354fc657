"""Save participant states and checkpoints of the whole run to disk."""

import shutil
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

from p2pftl.core import codes
from p2pftl.core.errors import DISK_FULL_ERRNOS, CheckpointError, describe_os_error
from p2pftl.core.events import EVENT_TYPES, PrivacySpent, restore_event
from p2pftl.core.formats.runs import EVENT_LOG
from p2pftl.core.utils.atomic_write import make_private_folder, sync_folder, write_atomically
from p2pftl.core.utils.state_codec import check_state_file, pack_state, unpack_state
from p2pftl.learning.privacy.ledger import LEDGER_TYPES, LedgerContent, SimulatedLedger
from p2pftl.simulation.participant_state import SavedParticipant, SchedulerState
from p2pftl.twin.io import Output, Peer
from p2pftl.twin.twin import Twin

PRIVATE = 0o600  # permissions: parameters can reveal training data
GENERATION_PREFIX = "checkpoint-"
CONTENTS_FILE = "contents.state"
RELEASES_SUFFIX = ".releases"


@dataclass(frozen=True)
class CheckpointStore:
    """Stores each participant's latest state, so that it can restart after a crash.

    Files are replaced atomically, so a killed process never leaves an incomplete state.

    Attributes:
        every: number of rounds between saved states. The initial state is also saved.
        privacy_folder: folder for what each twin has spent, None to write no such files. A resumed
            run repeats rounds. With seeded noise they are bit-identical and reveal nothing new.
            With secret noise, a twin sends the same statistics again, and pays for new training.
        durable: whether a state must survive a power failure
    """

    folder: Path
    every: int = 1
    privacy_folder: Path | None = None
    durable: bool = False

    def save(self, name: str, state: bytes | memoryview) -> None:
        """Write a participant's state, replacing the previous one.

        Raises:
            CheckpointError: E509, if the file cannot be written
        """
        with translate_disk_errors(f"the state of {name}"):
            make_private_folder(self.folder)
            write_atomically(self._file(name), state, mode=PRIVATE, durable=self.durable)

    def has_state(self, name: str) -> bool:
        """Return whether a state of participant `name` was saved."""
        return self._file(name).exists()

    def load(self, name: str) -> bytes:
        """Return the last state of participant `name`.

        Raises:
            CheckpointError: E501, if there is none or it cannot be read
        """
        return _read_file(self._file(name), f"saved state of {name}")

    def _file(self, name: str) -> Path:
        return self.folder / f"{name}.state"

    def save_ledger(self, name: str, content: LedgerContent) -> None:
        """Write a simulated twin's privacy ledger, which a crash must not roll back.

        Raises:
            CheckpointError: E509, if the file cannot be written
        """
        file = self._file(name).with_suffix(".ledger")
        with translate_disk_errors(f"the ledger of {name}"):
            if content == LedgerContent():
                file.unlink(missing_ok=True)
            else:
                make_private_folder(self.folder)
                write_atomically(file, pack_state(content), mode=PRIVATE)

    def load_ledger(self, name: str) -> LedgerContent:
        """Read a twin's privacy ledger, or return an empty ledger if none was saved.

        Raises:
            CheckpointError: E501, E502, if it cannot be read
        """
        file = self._file(name).with_suffix(".ledger")
        if not file.exists():
            return LedgerContent()
        content: LedgerContent = unpack_state(_read_file(file, "ledger"), LEDGER_TYPES)
        return content

    def save_dp_step_count(self, peer: Peer, outputs: Iterable[Output]) -> None:
        """Save the DP-SGD step count of the last `PrivacySpent` event in `outputs` to disk.

        Raises:
            CheckpointError: E509, if the file cannot be written
        """
        file = self._find_privacy_file(peer)
        spent = [output.steps for output in outputs if isinstance(output, PrivacySpent)]
        if file is not None and spent:
            with translate_disk_errors("the record of the spent privacy budget"):
                make_private_folder(file.parent)
                write_atomically(file, f"{spent[-1]}\n", durable=True)

    def load_dp_step_count(self, peer: Peer) -> None:
        """Restore a newly built twin's DP-SGD step count from disk.

        Raises:
            CheckpointError: E511, if the file is damaged
        """
        file = self._find_privacy_file(peer)
        if file is None or not file.exists():
            return
        try:
            steps = int(file.read_text(encoding="ascii"))
        except OSError, ValueError:
            raise _explain_damaged_budget(file) from None
        cast(Any, peer).privacy.restore(steps, crashes=0)

    def save_releases(self, name: str, ledger: SimulatedLedger) -> None:
        """Write a twin's releases with secret noise, which a resumed run must repeat.

        Raises:
            CheckpointError: E509, if the file cannot be written
        """
        if self.privacy_folder:
            file = self.privacy_folder / f"{name}{RELEASES_SUFFIX}"
            with translate_disk_errors("the record of the spent privacy budget"):
                make_private_folder(file.parent)
                write_atomically(file, pack_state(ledger.releases), mode=PRIVATE, durable=True)

    def load_releases(self, name: str, ledger: SimulatedLedger) -> None:
        """Give a newly built twin's ledger the releases that the run has already made.

        Raises:
            CheckpointError: E511, if the file is damaged
        """
        file = self.privacy_folder and self.privacy_folder / f"{name}{RELEASES_SUFFIX}"
        if file and file.exists():
            try:
                ledger.releases = read_state_file(file)
            except CheckpointError:
                raise _explain_damaged_budget(file) from None

    def _find_privacy_file(self, peer: Peer) -> Path | None:
        budget = peer.privacy if isinstance(peer, Twin) else None
        if not (self.privacy_folder and budget) or budget.mechanism.privacy.randomness == "seed":
            return None
        return self.privacy_folder / f"{peer.name}.steps"


def _explain_damaged_budget(file: Path) -> CheckpointError:
    problem = "the record of the spent privacy budget cannot be read"
    fix = "restore the file, or start a new run"
    return CheckpointError(codes.DAMAGED_PRIVACY_BUDGET, problem, where=str(file), fix=fix)


@dataclass(frozen=True, kw_only=True)
class RunProgress:
    """A run's event-log position and stopping criteria at the time of a checkpoint.

    Attributes:
        event_count: number of recorded events
        events_size: size of these events in the event file, in bytes
        events_checksum: checksum of these bytes
        end: planned rounds, and the settings of early stopping if there are any
        twin_ended: whether a twin has completed its last round, or the run stops early
    """

    event_count: int = 0
    events_size: int = 0
    events_checksum: int = 0
    end: tuple[int, Mapping[str, object] | None] = (0, None)
    twin_ended: bool = False


@dataclass(frozen=True)
class Checkpoint:
    """The state of a whole run at one virtual time.

    Attributes:
        files: name of the file with the state of each participant
    """

    folder: Path
    files: Mapping[str, str]
    scheduler: SchedulerState
    progress: RunProgress = RunProgress()

    @property
    def paths(self) -> dict[str, Path]:
        """The path of each participant's state file."""
        return {name: self.folder / file for name, file in self.files.items()}


@dataclass
class CheckpointHistory:
    """Manages a run's two most recent checkpoints, each in a separate folder.

    A checkpoint becomes valid when its contents file is on disk. A run that is killed while writing
    a checkpoint therefore resumes from the previous one.

    Attributes:
        damaged: names of checkpoints that `load_newest` could not use
    """

    folder: Path
    damaged: list[str] = field(default_factory=list)

    def create_folder(self) -> Path:
        """Create the folder of the next checkpoint.

        Raises:
            CheckpointError: E509, if it cannot be created
        """
        numbers = [int(path.name.removeprefix(GENERATION_PREFIX)) for path in self._list_folders()]
        folder = self.folder / f"{GENERATION_PREFIX}{max(numbers, default=0) + 1:06}"
        with translate_disk_errors("a checkpoint"):
            make_private_folder(self.folder)
            make_private_folder(folder)
        return folder

    def commit(self, checkpoint: Checkpoint, keep: Sequence[Path] = ()) -> None:
        """Finalise a checkpoint by writing its contents file, and delete outdated ones.

        Args:
            keep: folders of older checkpoints to keep, besides the last one

        Raises:
            CheckpointError: E509, if it cannot be written
        """
        content = checkpoint.files, checkpoint.scheduler, checkpoint.progress, EVENT_LOG.number
        write_state_file(checkpoint.folder / CONTENTS_FILE, pack_state(content))
        with translate_disk_errors("a checkpoint"):
            # Older checkpoints may go only once this one would survive a power failure.
            for folder in (checkpoint.folder, self.folder):
                sync_folder(folder)
        valid = [folder for folder in self._list_folders() if (folder / CONTENTS_FILE).exists()]
        self.delete_other_checkpoints([*valid[-2:], *keep])

    def delete_other_checkpoints(self, folders: Collection[Path]) -> None:
        """Delete all checkpoints except those in `folders`."""
        for folder in self._list_folders():
            if folder not in folders:
                shutil.rmtree(folder, ignore_errors=True)

    def discard(self, folder: Path) -> None:
        """Remove a checkpoint that could not be completed."""
        shutil.rmtree(folder, ignore_errors=True)

    def load_newest(
        self,
        is_intact: Callable[[RunProgress], bool] = lambda progress: True,
        is_wanted: Callable[[RunProgress], bool] = lambda progress: True,
    ) -> Checkpoint | None:
        """Return the newest checkpoint that is complete and undamaged, None if there is none.

        Args:
            is_intact: returns whether the events that a checkpoint refers to are undamaged
            is_wanted: returns whether a checkpoint with this progress can be used

        Raises:
            CheckpointError: E505 if another version of p2pftl wrote it
        """
        for folder in reversed(self._list_folders()):
            try:
                saved = _read_contents(folder)
                for file in set(saved.files.values()):
                    check_state_file(memoryview(_read_file(folder / file, "checkpoint")))
            except CheckpointError as error:
                if error.code == codes.INCOMPATIBLE_VERSION:
                    error.where = str(folder)
                    raise
                # A folder without its contents file was never committed, so it is not damaged.
                if error.code != codes.RUN_NOT_FOUND or (folder / CONTENTS_FILE).exists():
                    self.damaged.append(folder.name)
                continue
            if not is_wanted(saved.progress):
                continue
            if is_intact(saved.progress):
                return saved
            self.damaged.append(folder.name)
        return None

    def _list_folders(self) -> list[Path]:
        return sorted(self.folder.glob(f"{GENERATION_PREFIX}[0-9]*"))


def _read_contents(folder: Path) -> Checkpoint:
    """Read a checkpoint's contents. Its last entry is the format of the events that it holds."""
    file = folder / CONTENTS_FILE
    types = RunProgress, SavedParticipant, SchedulerState
    files, scheduler, progress, *stated = unpack_state(
        _read_file(file, "checkpoint"), types, raw=EVENT_TYPES
    )
    found = stated[0] if stated else 0
    held = [(n, restore_event(kind, fields, found)) for n, (kind, fields) in scheduler.held]
    return Checkpoint(folder, files, replace(scheduler, held=held), progress)


def write_state_file(file: Path, pieces: Sequence[bytes | memoryview]) -> None:
    """Write a state serialised by `pack_state`, and sync it to disk.

    Raises:
        CheckpointError: E509, if the file cannot be written
    """
    with translate_disk_errors("a checkpoint"):
        write_atomically(file, pieces, mode=PRIVATE, durable=True)


def read_state_file(
    file: Path, types: Iterable[type] = (), keys: Iterable[str] | None = None
) -> Any:
    """Return the content of a file that `write_state_file` wrote; see `unpack_state`.

    Raises:
        CheckpointError: E501 if it cannot be read, E502 if it is damaged, E505 if it has another
            schema
    """
    return unpack_state(_read_file(file, "checkpoint"), types, keys)


@contextmanager
def translate_disk_errors(what: str) -> Iterator[None]:
    """Convert an OSError in the `with` block to E509, naming `what` as the failed write."""
    try:
        yield
    except OSError as error:
        reason = "the disk is full" if error.errno in DISK_FULL_ERRNOS else describe_os_error(error)
        raise CheckpointError(
            codes.DISK_FULL,
            f"{what} cannot be written ({reason})",
            fix="free some space",
        ) from error


def _read_file(file: Path, what: str) -> bytes:
    try:
        return file.read_bytes()
    except OSError as error:
        raise CheckpointError(
            codes.RUN_NOT_FOUND, f"no {what} could be read ({describe_os_error(error)})"
        ) from None

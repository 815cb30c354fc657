"""Create and manage the output folder of a run.

It is checked before anything is computed, filled once the run is planned, and removed if the run
did not begin.
"""

import os
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, describe_os_error
from p2pftl.core.formats.runs import IDENTITY_FILES
from p2pftl.core.plugins.policy_files import CODE_FOLDER, PolicyFile, copy_policy_files
from p2pftl.core.utils.file_lock import lock_file
from p2pftl.core.utils.log_file import LOG_FILE, OLD_LOG_FILE, LogFile
from p2pftl.core.utils.originals import list_originals
from p2pftl.reporting.report.figures.folder import remove_figures
from p2pftl.reporting.report.pages import run_report
from p2pftl.reporting.results import event_log, summary
from p2pftl.reporting.results.audit import AUDIT_FILE
from p2pftl.reporting.results.finished_run import LOCAL_BASELINE_FOLDER as LOCAL_BASELINE_FOLDER
from p2pftl.reporting.results.finished_run import NO_TRANSFER_FOLDER
from p2pftl.reporting.results.profiles import PROFILES_FILE
from p2pftl.reporting.results.scanners import device_logs
from p2pftl.scanner.state.text_view import STORE_FILE

SCENARIO_FILE = "scenario.yaml"
CASES_FILE = "cases.html"
STATE_FOLDER = "state"
MODELS_FOLDER = "models"
PUBLIC_CHECKS_FOLDER = "local-checks"
PUBLIC_MODEL_FILE = Path("public/consortium.safetensors")  # in MODELS_FOLDER
DETECTIONS_FOLDER = "detections"
PREVIEWS_FOLDER = "previews"
TWINS_FOLDER = device_logs.TWINS_FOLDER
SOURCE_FOLDER = run_report.SOURCE_FOLDER
START_WEIGHTS_FOLDER = "start"
PRIVACY_FOLDER = "privacy"
NODES_FOLDER = "nodes"  # the nodes of a rehearsal
SUPERSEDED_FOLDER = "_superseded"  # no variant of a comparison can have this name
LOCK_FILE = ".lock"
SINKS_FOLDER = "sinks"
KEEP_SUFFIX = ".keep"  # such a file in SINKS_FOLDER stays when the run continues
RUN_FILES = (
    SCENARIO_FILE,
    event_log.EVENTS_FILE,
    summary.SUMMARY_FILE,
    run_report.REPORT_FILE,
    PROFILES_FILE,
    IDENTITY_FILES[0].name,
    LOG_FILE,
    OLD_LOG_FILE,
)
RUN_SUBFOLDERS = (
    STATE_FOLDER,
    MODELS_FOLDER,
    DETECTIONS_FOLDER,
    PREVIEWS_FOLDER,
    LOCAL_BASELINE_FOLDER,
    NO_TRANSFER_FOLDER,
    TWINS_FOLDER,
    SOURCE_FOLDER,
    START_WEIGHTS_FOLDER,
    CODE_FOLDER,
    SINKS_FOLDER,
    PRIVACY_FOLDER,
    NODES_FOLDER,
)


class RunFolder:
    """The folder of a run, created if it does not exist.

    Args:
        path: the folder; None: runs/NAME-TIME
        force: whether an earlier run in the folder may be replaced; other files never are

    Attributes:
        log: the log file, a context manager; nothing is written until this run owns the folder

    Raises:
        UsageError: E601, if the folder holds something else; E510, if it cannot be written; E512,
            if another process runs in it
    """

    def __init__(self, path: Path | None, name: str, *, force: bool, resume: bool = False) -> None:
        self.path = path or choose_run_path(name)
        self.log = LogFile(self.path, enabled=resume)
        self._created_folders: list[Path] = []
        self._lock = ExitStack()
        self._has_run = self._resumed = resume
        if not resume:
            self._check_free(force)
        try:
            self._create_folders()
            self._lock_folder()
        except OSError as error:
            self.remove_unstarted_run()
            raise self._build_access_error("written", error) from error

    def write_scenario(self, scenario: str, files: Iterable[PolicyFile] = ()) -> None:
        """Write the scenario file, first removing any earlier run that is being replaced.

        Raises:
            UsageError: E510, if the folder cannot be written
        """
        with self.explain_write_errors():
            if not self._has_run:
                remove_run(self.path)
            self._has_run = True
            (self.path / SCENARIO_FILE).write_text(scenario, encoding="utf-8")
            copy_policy_files(files, self.path)
            self.log.enable()

    @contextmanager
    def explain_write_errors(self) -> Iterator[None]:
        """Convert an `OSError` within a `with` block to the error E510."""
        try:
            yield
        except OSError as error:
            raise self._build_access_error("written", error) from error

    def keep_copy(self) -> Path:
        """Copy the run, without its checkpoints, into its own folder, and return that copy.

        Raises:
            UsageError: E510, if the folder cannot be written
        """
        copy = choose_superseded_folder(self.path)
        left_out = shutil.ignore_patterns(SUPERSEDED_FOLDER, STATE_FOLDER, LOCK_FILE)
        with self.explain_write_errors():
            shutil.copytree(self.path, copy, symlinks=True, ignore=left_out)
        return copy

    def remove_derived_files(self) -> None:
        """Remove reports, figures and other derived files that are stale once a run resumes."""
        remove_figures(self.path)
        for name in (TWINS_FOLDER, DETECTIONS_FOLDER):
            shutil.rmtree(self.path / name, ignore_errors=True)
        for entry in list((self.path / SINKS_FOLDER).glob("*")):
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry, ignore_errors=True)
            elif entry.suffix != KEEP_SUFFIX:
                entry.unlink()
        for name in (summary.SUMMARY_FILE, run_report.REPORT_FILE, AUDIT_FILE, CASES_FILE):
            (self.path / name).unlink(missing_ok=True)

    def close(self) -> None:
        """Release the lock on the run folder."""
        self._lock.close()

    def remove_unstarted_run(self) -> None:
        """Remove the files of a run that never started, so that --out can be used again.

        The folder of a resumed run is left unchanged.
        """
        self.close()
        if self._resumed:
            return
        self.log.disable()
        if self._has_run:
            remove_run(self.path)
        for folder in reversed(self._created_folders):
            if any(folder.iterdir()):
                return
            folder.rmdir()

    def _check_free(self, force: bool) -> None:
        where = str(self.path)
        fix = "choose another --out"
        try:
            if not self.path.exists():
                return
            if not self.path.is_dir():
                raise UsageError(
                    codes.OUTPUT_EXISTS,
                    "the output path is a file, but a run needs a folder",
                    where=where,
                    fix=fix,
                )
            existing = {entry.name for entry in self.path.iterdir()}
        except OSError as error:
            raise self._build_access_error("read", error) from error
        if existing and not force:
            raise UsageError(
                codes.OUTPUT_EXISTS,
                "the output folder is not empty",
                where=where,
                fix=f"{fix}, --resume to continue the run in it, or --force to write over it",
            )
        if (self.path / TWINS_FOLDER / STORE_FILE).exists():
            raise UsageError(
                codes.OUTPUT_EXISTS,
                f"the output folder holds the records of real scanners (in {TWINS_FOLDER}), which"
                " a run must not overwrite",
                where=where,
                fix=fix,
            )
        has_run = (
            event_log.EVENTS_FILE in existing
            or (self.path / SOURCE_FOLDER / event_log.EVENTS_FILE).exists()
        )
        # Without an event log, a file with one of our names is the user's and must not be deleted.
        conflicts = sorted(existing & {*RUN_FILES, *RUN_SUBFOLDERS})
        if conflicts and not has_run:
            raise UsageError(
                codes.OUTPUT_EXISTS,
                f"the output folder holds {conflicts[0]}, but no run that could be overwritten "
                "(only the files of an earlier run may be replaced)",
                where=where,
                fix=fix,
            )

    def _build_access_error(self, action: str, error: OSError) -> UsageError:
        return UsageError(
            codes.OUTPUT_NOT_WRITABLE,
            f"the run folder cannot be {action} ({describe_os_error(error)})",
            where=str(self.path),
            fix="choose another --out",
        )

    def _create_folders(self) -> None:
        for folder in reversed([self.path, *self.path.parents]):
            if not folder.is_dir():
                folder.mkdir()
                self._created_folders.append(folder)
        with tempfile.TemporaryFile(dir=self.path):
            pass  # the folder is writable

    def _lock_folder(self) -> None:
        """Take an exclusive lock on the folder, which is released even if the process crashes."""
        file = self.path / LOCK_FILE
        try:
            self._lock.enter_context(lock_file(file, wait=False))
        except BlockingIOError:
            raise UsageError(
                codes.FOLDER_LOCKED,
                "another process is using this run folder",
                where=str(self.path),
                fix="wait until it has ended, or choose another --out",
            ) from None
        self._lock.callback(file.unlink, missing_ok=True)


def remove_run(folder: Path) -> None:
    """Delete the files of the run in a folder, and keep all others."""
    remove_figures(folder)
    for name in RUN_SUBFOLDERS:
        shutil.rmtree(folder / name, ignore_errors=True)
    files = [folder / name for name in (*RUN_FILES, AUDIT_FILE, CASES_FILE)]
    for file in (*files, *list_originals(folder / event_log.EVENTS_FILE)):
        file.unlink(missing_ok=True)


def choose_superseded_folder(parent: Path) -> Path:
    """Return PARENT/_superseded/TIME, a folder that does not exist yet."""
    return _find_free_folder(parent / SUPERSEDED_FOLDER / time.strftime("%Y%m%d-%H%M%S"))


def check_outside_scenario(out: Path, scenario: Path, what: str) -> None:
    """Check that `out` is neither a scenario's file nor its folder.

    Raises:
        UsageError: E602
    """
    file = os.path.realpath(scenario)
    if os.path.realpath(out) in (file, os.path.dirname(file)):
        raise UsageError(
            codes.OUTPUT_OVERLAPS_INPUT,
            f"the {what} cannot be written into the folder of the scenario",
            where=str(out),
            fix="choose another --out",
        )


def choose_run_path(name: str) -> Path:
    """Return runs/NAME-TIME, a folder that does not exist yet."""
    return _find_free_folder(Path("runs") / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}")


def _find_free_folder(folder: Path) -> Path:
    """Return the first of FOLDER, FOLDER-2, FOLDER-3 ... that does not exist."""
    number = 1
    candidate = folder
    while candidate.exists():
        number += 1
        candidate = folder.with_name(f"{folder.name}-{number}")
    return candidate

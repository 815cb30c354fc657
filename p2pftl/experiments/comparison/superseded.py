"""Keep aside the runs in a comparison's folder that are no longer the planned ones."""

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, describe_os_error
from p2pftl.core.formats.stored_format import suppress_damage
from p2pftl.core.utils.logs import notices
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.experiments.comparison.run_matrix import RunSpec, list_source_runs
from p2pftl.experiments.runner.code_identity import fingerprint_code, fingerprint_in_new_process
from p2pftl.experiments.runner.run_folder import choose_superseded_folder
from p2pftl.reporting.results.event_log import EVENTS_FILE
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.summary import SUMMARY_FILE, read_summary

_NO_RESULT = "the run cannot be continued, and its summary is missing or damaged"


@dataclass
class SupersededRuns:
    """The folder for the runs that one call of `compare` replaces, with their tables and report.

    Attributes:
        out: the folder of the comparison
        in_process: whether the runs are executed in this process
    """

    out: Path
    in_process: bool
    _folder: Path | None = None

    def keep_aside(self, specs: Sequence[RunSpec]) -> None:
        """Move away each run, or run of a source task, whose identity differs, and say why.

        Raises:
            P2pftlError: E505 if a newer release has written a run, E510 if one cannot be moved
        """
        # The runs of the source tasks go first, because they are part of the others' identity.
        for group in (list_source_runs(specs), specs):
            reasons = self._find_reasons([spec for spec in group if _holds_run(spec.folder)])
            for reason, stale in reasons.items():
                folder = self._move(stale)
                titles = ", ".join(spec.title for spec in stale[:3]) + (
                    ", ..." if stale[3:] else ""
                )
                notices.warning(
                    f"kept {format_count(len(stale), 'earlier run')} ({titles}) in {folder},"
                    f" because {reason}"
                )

    def _find_reasons(self, specs: Sequence[RunSpec]) -> Mapping[str, list[RunSpec]]:
        reasons = [[one.text for one in spec.list_differences()] for spec in specs]
        # This imports the user's code, so it is asked only if nothing else differs.
        fitting = [spec for spec, own in zip(specs, reasons, strict=True) if not own]
        scenarios = [spec.scenario for spec in fitting]
        fingerprints = iter(
            map(fingerprint_code, scenarios)
            if self.in_process
            else fingerprint_in_new_process(scenarios)
        )
        by_reason: dict[str, list[RunSpec]] = {}
        for spec, own in zip(specs, reasons, strict=True):
            if not own:
                own.extend(one.text for one in spec.list_differences(next(fingerprints)))
            if not own and _has_lost_summary(spec):
                own.append(_NO_RESULT)
            if own:
                by_reason.setdefault("; ".join(own[:3]), []).append(spec)
        return by_reason

    def _move(self, specs: Sequence[RunSpec]) -> Path:
        try:
            if self._folder is None:
                self._folder = choose_superseded_folder(self.out)
                self._folder.mkdir(parents=True)
                for file in filter(Path.is_file, self.out.iterdir()):
                    shutil.copy2(file, self._folder)
            for spec in specs:
                target = self._folder / spec.folder.relative_to(self.out)
                target.parent.mkdir(parents=True, exist_ok=True)
                spec.folder.rename(target)
        except OSError as error:
            problem = f"an earlier run cannot be kept aside ({describe_os_error(error)})"
            where = str(self.out)
            fix = "choose another --out"
            raise UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=where, fix=fix) from error
        return self._folder


def _holds_run(folder: Path) -> bool:
    return (folder / EVENTS_FILE).exists() or (folder / SUMMARY_FILE).exists()


def _has_lost_summary(spec: RunSpec) -> bool:
    """Return whether a run has reached its end, and would begin again for lack of a summary."""
    return not read_summary(spec.folder) and not spec.can_resume and _has_ended(spec.folder)


def _has_ended(folder: Path) -> bool:
    with suppress_damage():
        return load_run(folder).state.ran_to_end
    return False

"""Export a finished run to an experiment tracker."""

from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, P2pftlError
from p2pftl.experiments.runner.run_folder import SCENARIO_FILE, SINKS_FOLDER
from p2pftl.experiments.trackers.tracker import Tracker
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from p2pftl.reporting.results.summary import SUMMARY_FILE


def export_run(run: Path, tracker: Tracker) -> str:
    """Log a finished run to an experiment tracker, and return the command to view it.

    Raises:
        P2pftlError: E501 or E505 if the folder holds no ended run, E510 if the tracker fails, E620
            if the tracker is not installed
    """
    tracker.check()
    for name in (SUMMARY_FILE, SCENARIO_FILE, EVENTS_FILE):
        if not (run / name).is_file():
            fix = "give the folder of a run that has ended or was interrupted"
            problem = f"the folder has no {name}"
            raise CheckpointError(codes.RUN_NOT_FOUND, problem, where=str(run), fix=fix)
    folder = run / SINKS_FOLDER
    try:
        folder.mkdir(exist_ok=True)
        with tracker.open(folder) as take_event:
            for _, event in read_events(run / EVENTS_FILE):
                take_event(event)
    except P2pftlError:
        raise
    except Exception as error:  # trackers raise many types, whose messages may hold a password
        raise CheckpointError(
            codes.OUTPUT_NOT_WRITABLE,
            f"the export to {tracker.package} failed ({type(error).__name__})",
            where=str(run),
            fix="check that this folder can be written; for mlflow also that --uri is reachable,"
            " and that the experiment has not been deleted",
        ) from None
    return tracker.format_viewer_command(folder)

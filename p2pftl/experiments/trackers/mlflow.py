"""Log a run to MLflow (sink `mlflow`)."""

import os
import secrets
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.file_lock import lock_file
from p2pftl.experiments.runner.run_folder import KEEP_SUFFIX
from p2pftl.experiments.trackers.curves import CurvePoint
from p2pftl.experiments.trackers.tracker import TrackedRun, Tracker, WritePoints

ENVIRONMENT = {
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_CONFIGURE_LOGGING": "false",  # MLflow's log lines would break the live display
    "MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true",
    "MLFLOW_HTTP_REQUEST_MAX_RETRIES": "2",  # the default would block the run for minutes
}
LOCK_FILE = ".mlflow.lock"
STATUSES = {"done": "FINISHED", "degraded": "FINISHED", "interrupted": "KILLED", "failed": "FAILED"}


@dataclass(frozen=True)
class MLflow(Tracker):
    """Log learning curves and settings to MLflow.

    Attributes:
        uri: tracking URI of an MLflow server or database. If empty, mlflow.db in the working folder
            is used.
        experiment: name of the MLflow experiment. If empty, the scenario's name is used.
    """

    uri: str = ""
    experiment: str = ""

    package = "mlflow"

    @contextmanager
    def start_run(self, run: TrackedRun) -> Iterator[WritePoints]:
        for key, value in ENVIRONMENT.items():
            os.environ.setdefault(key, value)
        from mlflow import MlflowClient
        from mlflow.entities import Metric, Param

        def write_points(points: Sequence[CurvePoint]) -> None:
            now = round(1000 * time.time())
            client.log_batch(run_id, [Metric(name, y, now, step) for name, step, y in points])

        with ExitStack() as stack:
            # Parallel runs must not race to create the database or the experiment.
            with suppress(OSError):  # a server needs no writable working folder
                stack.enter_context(lock_file(Path(LOCK_FILE)))
            client: Any = MlflowClient(self._choose_uri())
            run_id = self._replace_run(client, run)
        try:
            client.log_batch(run_id, params=[Param(k, str(v)) for k, v in run.settings.items()])
            yield write_points
        finally:
            client.set_terminated(run_id, STATUSES[run.status])

    def format_viewer_command(self, folder: Path) -> str:
        if self.uri:  # never print the URI, which may hold a password
            return "the pages of your MLflow"
        return shlex.join(["mlflow", "ui", "--backend-store-uri", self._choose_uri()])

    def _choose_uri(self) -> str:
        return self.uri or f"sqlite:///{Path('mlflow.db').absolute()}"

    def _replace_run(self, client: Any, run: TrackedRun) -> str:
        """Create an MLflow run, deleting any earlier copy of the same run, and return its id.

        The earlier copy cannot be reused, because MLflow cannot retract logged values.
        """
        file = run.folder / f"mlflow{KEEP_SUFFIX}"
        if not file.exists():
            write_atomically(file, secrets.token_hex(16).encode())
        token = file.read_text()
        name = self.experiment or run.scenario
        found = client.get_experiment_by_name(name)
        experiment = found.experiment_id if found else client.create_experiment(name)
        for earlier in client.search_runs([experiment], f"tags.p2pftl_run = '{token}'"):
            client.delete_run(earlier.info.run_id)
        created = client.create_run(experiment, tags={"p2pftl_run": token}, run_name=run.name)
        return str(created.info.run_id)

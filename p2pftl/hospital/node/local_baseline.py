"""Train a local-only baseline for comparison with a twin's model. It never leaves the site."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pftl.core.errors import CheckpointError
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.state_codec import pack_state, unpack_state
from p2pftl.learning.interfaces import OptimizerState, Task, TrainingDiverged
from p2pftl.learning.privacy.ledger import SimulatedLedger
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.learning.torch_setup import use_threads
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.simulation.worker import ModelQuery
from p2pftl.twin.twin import Twin


class LocalBaseline:
    """The model that a twin would get by training on its local data alone.

    The baseline uses the twin's initial weights, settings and number of rounds, but no privacy
    noise.

    Args:
        file: checkpoint that preserves the baseline across cycles and restarts

    Raises:
        CheckpointError: E502 if that file is damaged
    """

    def __init__(self, twin: Twin, file: Path) -> None:
        self._twin = twin
        self._file = file
        self._task = _isolate(twin.task)
        self._optimizer_state: OptimizerState | None = None
        self._rounds = 0
        self._vector = self._task.initial_parameters()
        if file.exists():
            try:
                self._rounds, self._vector, self._optimizer_state = unpack_state(file.read_bytes())
            except CheckpointError as error:
                fix = "delete the file to restart the local baseline"
                raise CheckpointError(
                    error.code, error.problem, where=f"{file.parent.name}/{file.name}", fix=fix
                ) from None

    def train_round(self) -> int:
        """Train one round if the baseline is behind the twin, and return the rounds left."""
        twin = self._twin
        # Catch up by at most one cycle: a twin that joined late also missed the earlier cycles.
        number = max(self._rounds, twin.completed - (twin.settings.cycle or twin.completed))
        if number >= twin.completed:
            return 0
        # After divergence, keep the previous model, as a twin does.
        with suppress(TrainingDiverged), use_threads(twin.settings.threads):
            result = self._task.train_locally(
                self._vector, number, twin.get_data(), self._optimizer_state
            )
            self._vector = result.vector
            self._optimizer_state = result.optimizer_state
        self._rounds = number + 1
        with translate_disk_errors("the local baseline"):
            make_private_folder(self._file.parent)
            state = pack_state((self._rounds, self._vector, self._optimizer_state))
            write_atomically(self._file, b"".join(state), mode=0o600)
        return twin.completed - self._rounds

    def vector(self, name: str) -> Vector:
        return self._vector

    def best_vector(self, name: str) -> None:
        return None

    def query_models[T](self, name: str, query: ModelQuery[T]) -> list[T]:
        return [query.compute(self._task, self._vector, self._twin.get_data())]


def _isolate(task: Task) -> Task:
    """Return a learner for local training, detached from the site's privacy ledger."""
    from p2pftl.learning.tasks.network_learner import NetworkLearner  # it brings torch

    learner = task.without_exchange() if isinstance(task, ExtendedLearner) else task
    if not isinstance(learner, NetworkLearner):
        return learner
    transfer: Any = learner.transfer
    if transfer.is_standardised:
        transfer = replace(transfer, min_patients=1)
    return replace(learner, transfer=transfer, ledger=SimulatedLedger(), preview_path=None)

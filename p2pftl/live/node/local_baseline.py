"""Train a twin's model once more without any exchange. Nothing of it leaves the site."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from p2pftl.core.errors import CheckpointError
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.state_codec import pack_state, unpack_state
from p2pftl.learning.interfaces import OptimizerState, Task, TrainingDiverged, WrappingLearner
from p2pftl.learning.privacy.ledger import SimulatedLedger
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.simulation.worker import ModelQuery
from p2pftl.twin.twin import Twin

T = TypeVar("T")


class LocalBaseline:
    """The model that a twin would have alone: the same start, settings and rounds, and no noise.

    Args:
        file: keeps it from one cycle or start to the next

    Raises:
        CheckpointError: E502 if that file is damaged
    """

    def __init__(self, twin: Twin, file: Path) -> None:
        self._twin, self._file, self._task = twin, file, _isolate(twin.task)
        self._optimizer_state: OptimizerState | None = None
        self._rounds, self._vector = 0, self._task.initial_parameters()
        if file.exists():
            try:
                self._rounds, self._vector, self._optimizer_state = unpack_state(file.read_bytes())
            except CheckpointError as error:
                fix = "delete it, and the baseline starts anew"
                raise CheckpointError(
                    error.code, error.problem, where=f"{file.parent.name}/{file.name}", fix=fix
                ) from None

    def train_round(self) -> int:
        """Train for a round unless it has caught up with the twin; return how many are left."""
        twin = self._twin
        # A site that joins after years has not trained in the earlier cycles either.
        number = max(self._rounds, twin.completed - (twin.settings.cycle or twin.completed))
        if number >= twin.completed:
            return 0
        with suppress(TrainingDiverged):  # like a twin, it then keeps its model
            result = self._task.train_locally(
                self._vector, number, twin.get_data(), self._optimizer_state
            )
            self._vector, self._optimizer_state = result.vector, result.optimizer_state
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

    def query_models(self, name: str, query: ModelQuery[T]) -> list[T]:
        return [query.compute(self._task, self._vector, self._twin.get_data())]


def _isolate(task: Task) -> Task:
    """Return the plain learner of a task, which books nothing in the site's ledger."""
    from p2pftl.learning.tasks.network_learner import NetworkLearner  # it brings torch

    learner = task.base if isinstance(task, WrappingLearner) else task
    if not isinstance(learner, NetworkLearner):
        return learner
    transfer: Any = learner.transfer
    if transfer.is_standardised:
        transfer = replace(transfer, min_patients=1)
    return replace(learner, transfer=transfer, ledger=SimulatedLedger(), preview_path=None)

"""Run a twin's local algorithms at the right points of a round, and keep their state."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import AlgorithmState, CurrentData, LocalTrainingResult
from p2pftl.twin.absence import Role
from p2pftl.twin.checkpoint import ModelDelta

if TYPE_CHECKING:
    from p2pftl.learning.tasks.algorithm_session import AlgorithmSession
    from p2pftl.twin.twin import Twin


class AlgorithmRunner:
    """The part of a twin that runs training algorithms such as SCAFFOLD and keeps their state.

    The state is not a part of the twin's vector, so no exchange can send it.

    The algorithms, if there are any, are those of `ProtocolSettings.algorithms`.
    """

    def __init__(self, twin: Twin) -> None:
        self._twin = twin
        self._algorithms = twin.settings.algorithms
        self._stale_weight = 0.0
        self.state = AlgorithmState()

    def describe_session(
        self, round: int, data: CurrentData, *, is_outdated: bool = False, **facts: object
    ) -> Callable[[], AlgorithmSession] | None:
        """Return a function that opens a session of the algorithms, or None if there are none.

        A session leaves `state` as it is, and returns the next one.
        """
        if not self._algorithms:
            return None
        from p2pftl.learning.tasks.algorithm_session import AlgorithmSession  # imports torch

        twin = self._twin
        return partial(
            AlgorithmSession,
            self._algorithms,
            self.state,
            twin.task,
            twin.vector,
            round,
            data,
            twins=len(twin.settings.everyone),
            skipped_rounds=max(round - twin.completed, int(is_outdated)),
            **facts,
        )

    def record_masked_values(self, values: Vector, round: int) -> None:
        """Note the lasting values that the twin has put into a round's secure sum."""
        self.state = replace(self.state, masked=values, masked_round=round)

    def confirm_masked_values(self, round: int) -> None:
        """Record that the cloud has counted the lasting values that were masked in `round`."""
        if self.state.masked is not None and self.state.masked_round == round:
            self.state = replace(self.state, counted=self.state.masked, masked=None)

    def adopt_training_state(self, result: LocalTrainingResult, t: float) -> None:
        """Keep the algorithm state, such as control variates, from a finished local training.

        `t` is the time at which the training ended.
        """
        if result.algorithm_state:
            times = (*self.state.training_times[-1:], t)
            self.state = replace(result.algorithm_state, training_times=times)

    def record_staleness(self, now: float, merged: Iterable[tuple[float, float]]) -> None:
        """Record the total weight of the stale peer models in an asynchronous aggregation.

        A model is stale if it dates from the twin's previous training.

        Args:
            merged: the weight and the age in seconds of each merged model
        """
        if len(self.state.training_times) == 2:
            half = (now - self.state.training_times[0]) / 2
            self._stale_weight = sum(weight for weight, age in merged if age > half)

    def finish_merge(self, received: int) -> None:
        """Run the algorithms' `after_merge` hooks on the twin's model after aggregation.

        Nothing happens if neither training nor an exchange has changed the model.

        Args:
            received: number of peers whose models were merged
        """
        twin = self._twin
        current = twin.get_round()
        has_merged = received > 0 or current.takes_cloud_model
        has_changed = current.has_trained or has_merged
        if not (has_changed and any(one.overrides("after_merge") for one in self._algorithms)):
            return
        stale_weight = None if twin.settings.pace.lockstep else self._stale_weight
        has_trained_behind = current.has_trained and twin.absence.attendance.is_behind
        open_session = self.describe_session(
            current.number,
            twin.get_data(),
            is_outdated=current.role is Role.CATCHES_UP or has_trained_behind,
            has_merged=has_merged,
            stale_weight=stale_weight,
        )
        assert open_session is not None
        vector, self.state = open_session().finish_merge()
        if vector is not None:
            twin.model.set_vector(vector)

    def apply_personal_weights(self, model: ModelDelta) -> ModelDelta:
        """Return the model with the twin's personal weights, if it has any."""
        if not self.state.personal:
            return model
        layout = self._twin.task.layout
        vector = model.vector.copy()
        for name, (start, stop) in zip(layout.names, layout.spans, strict=True):
            if name in self.state.personal:
                vector[start:stop] = self.state.personal[name].ravel()
        return model.replace_vector(vector, layout)

    def choose_merge_weight(self, samples: int) -> int:
        """Return the number of samples by which peers should weight the twin's model."""
        is_equal = any(algorithm.weights_twins_equally for algorithm in self._algorithms)
        return min(samples, 1) if is_equal else samples

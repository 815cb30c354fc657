"""Compute the weighted mean of the twins' models as a secure sum.

Each twin contributes [weight * parameters | samples | 1], so the total also contains the divisors
of the mean. As in FedAvg, the weight is the number of training samples. Tensors of the kind "sum"
have weight 1.
"""

from dataclasses import replace
from functools import lru_cache
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import (
    ParameterLayout,
    Ranges,
    Vector,
    count_elements,
    gather_ranges,
    scatter_ranges,
)
from p2pftl.learning.interfaces import CurrentData, PostprocessingTask
from p2pftl.twin.absence import Role
from p2pftl.twin.lasting_values import find_lasting_ranges
from p2pftl.twin.secure_aggregation.contributor import SecureSumInput, Total
from p2pftl.twin.secure_aggregation.masking import Roster, Values, fits_fixed_point
from p2pftl.twin.twin import Twin

TAIL = 2  # number of values after the parameters: the sample count and the twin count


class ModelSummand(SecureSumInput):
    """Secure-sum input: the model that a twin has trained in this round."""

    is_cumulative: ClassVar[bool] = False

    def __init__(self, twin: Twin) -> None:
        self.twin = twin

    def get_vector_length(self, round: int) -> int:
        return count_elements(self._find_ranges(round)) + TAIL

    def has_value(self) -> bool:
        current = self.twin.get_round()
        vector = self.twin.shared_model.vector
        # An untrained model may have been in an earlier sum. Comparing the sums could reveal it.
        if not current.role.sends_model or current.is_late or not current.has_trained:
            return False
        # Statistics known to be zero would count towards `k` without hiding other sites' values.
        sums = vector[_find_sums(self.twin.task.layout, self.twin.model.shared_ranges)]
        if isinstance(self.twin.task, PostprocessingTask) and sums.size and not sums.any():
            return False
        extremes = np.array([vector.min(initial=0.0), vector.max(initial=0.0)], np.float64)
        twins = len(self.twin.settings.everyone)
        return fits_fixed_point(extremes * current.training_samples, twins)

    def compute_value(self, roster: Roster, noise_share: float) -> Values:
        twin = self.twin
        twin.absence.forget_late_training()  # a training must not be masked for a second sum
        samples = self.twin.get_round().training_samples
        vector = twin.attack_hooks.forge_outgoing_model(self._subtract_counted_values())
        values = np.concatenate((vector, (samples, 1)), dtype=np.float64)
        values[:-TAIL] *= samples
        values[_find_sums(twin.task.layout, twin.model.shared_ranges)] /= samples
        # Only forged values can exceed the fixed-point range, and an overflow would go unnoticed.
        return values if fits_fixed_point(values, 1) else np.zeros_like(values)

    def confirm_sum(self, round: int) -> None:
        """Record that the cloud has counted the lasting values that were masked in `round`."""
        self.twin.algorithms.confirm_masked_values(round)

    def _subtract_counted_values(self) -> Vector:
        """Note the lasting values, and return the shared parameters with only their change."""
        twin = self.twin
        ranges = find_lasting_ranges(twin.settings, twin.task.layout)
        if not ranges:
            return twin.shared_model.vector
        state = twin.algorithms.state
        values = gather_ranges(twin.vector, ranges)
        twin.algorithms.record_masked_values(values, twin.get_round().number)
        change = values if state.counted is None else values - state.counted
        return gather_ranges(scatter_ranges(twin.vector, ranges, change), twin.model.shared_ranges)

    def record_in_ledger(self, now: float, state: bytes) -> bool:
        self.twin.ledger.write_state(state)
        return True

    def convert_unmasked_sum(self, total: Values, round: int) -> Vector:
        return compute_mean(total, self.twin.task.layout, self._find_ranges(round))

    def apply_sums_to_model(self, now: float, totals: tuple[Total, ...]) -> dict[str, float]:
        twin = self.twin
        current = self.twin.get_round()
        if not totals or totals[0].roster.round != current.number or current.role is Role.SITS_OUT:
            return {}
        names = totals[0].roster.names
        values = totals[0].values
        twin.model.share_ranges(self._find_ranges(current.number))
        twin.set_shared_model(replace(twin.shared_model, vector=values[:-TAIL]))
        own = 0.0
        if twin.name in names:
            own = current.training_samples / max(float(values[-TAIL]), 1.0)
        others = [name for name in names if name != twin.name]
        return dict.fromkeys(others, max(0.0, 1 - own) / len(others))

    def _find_ranges(self, round: int) -> Ranges:
        task = self.twin.task
        return task.layout.ranges(task.workload(round, CurrentData()).shared)


def compute_mean(total: Values, layout: ParameterLayout, ranges: Ranges) -> Vector:
    """Convert a secure sum of models into [mean parameters | sample count | twin count]."""
    samples, twins = np.maximum(total[-TAIL:], 1.0)
    mean = total / samples
    mean[_find_sums(layout, ranges)] *= samples / twins
    mean[-TAIL:] = samples, twins
    return np.asarray(mean, np.float32)


@lru_cache(maxsize=16)
def _find_sums(layout: ParameterLayout, ranges: Ranges) -> npt.NDArray[np.intp]:
    """Return the indices of the shared parameters that hold sums, such as class statistics."""
    sizes = [stop - start for start, stop in layout.spans]
    is_sum = np.repeat([kind == "sum" for kind in layout.kinds], sizes)
    return np.flatnonzero(gather_ranges(is_sum, ranges))

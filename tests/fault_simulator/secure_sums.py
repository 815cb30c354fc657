"""Attacks the secure sum: checks every masked value when it is made, and every total when taken."""

from collections import defaultdict
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from p2pftl.core import events
from p2pftl.core.params import Vector
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.exchanges.tree_parts import rank_root_candidates
from p2pftl.twin import io
from p2pftl.twin.secure_aggregation.cloud import CloudSecureSum
from p2pftl.twin.secure_aggregation.contributor import Contributor, SecureSumInput, Total
from p2pftl.twin.secure_aggregation.masking import Roster, Values, Words
from p2pftl.twin.secure_aggregation.tree import TreeSum
from p2pftl.twin.twin import Twin
from tests.fault_simulator.violation import InvariantViolation

ROUNDS_PER_BATCH = 3
MAX_ROUNDS = 1000  # a sum that still waits then, long after the last fault, will never complete


class CountingSummand(SecureSumInput):
    """Batches as in gossip LDA: one arrives every few rounds, and counts 1 in a place of its own.

    The ledger is the only memory of what was released, as it is for real patients.
    """

    is_cumulative: ClassVar[bool] = True

    def __init__(self, twin: Twin) -> None:
        self.twin, self.ledger = twin, twin.ledger
        self._batches = -(-twin.settings.rounds // ROUNDS_PER_BATCH)
        self._place = twin.settings.everyone.index(twin.name)

    def _find_rows(self) -> Any:
        arrived = np.arange(self._batches) <= self.twin.get_round().number // ROUNDS_PER_BATCH
        return arrived & self.ledger.mask_unreleased_images(self)  # type: ignore[arg-type]

    def get_patients(self) -> Any:
        return np.arange(self._batches)

    def get_vector_length(self, round: int) -> int:
        return len(self.twin.settings.everyone) * self._batches

    def has_value(self) -> bool:
        return bool(self._find_rows().any())

    def compute_value(self, roster: Roster, noise_share: float) -> Values:
        values = np.zeros((len(self.twin.settings.everyone), self._batches))
        values[self._place] = self._find_rows()
        return values.ravel()

    def record_in_ledger(self, now: float, state: bytes) -> bool:
        return self.ledger.charge_privacy_budget(self, self._find_rows(), state)  # type: ignore[arg-type]

    def convert_unmasked_sum(self, total: Values, round: int) -> Vector:
        return total.astype(np.float32)

    def apply_sums_to_model(self, now: float, totals: tuple[Total, ...]) -> dict[str, float]:
        if self.twin.completed > MAX_ROUNDS:
            raise InvariantViolation(f"{self.twin.name} waits for ever")
        counts = sum((total.values for total in totals), np.zeros(self.get_vector_length(0)))
        if not np.isin(counts, (0, 1)).all():
            raise InvariantViolation(f"{self.twin.name} counts a batch twice, or only in part")
        vector = np.zeros(self.twin.task.layout.size, np.float32)
        vector[0] = counts.sum()
        self.twin.model.set_vector(vector)
        return {}


@dataclass(frozen=True)
class BatchSums(SpanningTree):
    """The secure sum of `CountingSummand`."""

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> TreeSum:
        return TreeSum(twin, CountingSummand(twin), rank_root_candidates(twin.topology.graph()))


@dataclass
class SumLog:
    """What twins have masked, in all their incarnations.

    Attributes:
        rosters: the roster of each value, by twin and what names the value: its round or batch
        values: what each twin has masked for each roster, and the result
    """

    rosters: dict[tuple[str, int], Roster] = field(default_factory=dict)
    values: dict[Roster, dict[str, tuple[Values, bytes]]] = field(
        default_factory=lambda: defaultdict(dict)
    )

    def save(self) -> Any:
        """Return what `restore` needs when the whole run, with its ledgers, is set back."""
        return deepcopy((self.rosters, self.values))

    def restore(self, saved: Any) -> None:
        self.rosters, self.values = saved

    def watch(self, twin: Twin) -> None:
        """Watch a twin, or its next incarnation."""
        if not isinstance(twin.exchange, TreeSum | CloudSecureSum):
            return
        contributor, handle = twin.exchange.contributor, twin.handle
        answer, compute, computed = contributor.answer, contributor.summand.compute_value, []

        def keep_value(roster: Roster, noise_share: float) -> Values:
            computed.append(compute(roster, noise_share))
            return computed[-1]

        def check_answer(now: float, roster: Roster) -> Words | None:
            computed.clear()
            if (words := answer(now, roster)) is not None:
                self._check_answer(contributor, roster, words, next(iter(computed), None))
            return words

        def check_totals(now: float, event: io.Input) -> list[io.Output]:
            outputs = handle(now, event)
            if any(isinstance(one, events.Merged) and one.weights for one in outputs):
                self._check_mean(twin)
            return outputs

        contributor.summand.compute_value = keep_value  # type: ignore[method-assign]
        contributor.answer, twin.handle = check_answer, check_totals  # type: ignore[method-assign]

    def _check_answer(
        self, contributor: Contributor, roster: Roster, words: Words, value: Values | None
    ) -> None:
        name = contributor.twin.name
        if len(roster.members) < contributor.k:
            raise InvariantViolation(f"{name} answers a roster of {len(roster.members)} sites")
        if left_out := set(contributor.twin.settings.awaited or ()) - set(roster.names):
            raise InvariantViolation(f"{name} pays for a sum without {sorted(left_out)}")
        if name in self.values[roster]:
            if self.values[roster][name][1] != words.tobytes():
                raise InvariantViolation(f"{name} uses the same masks for two values")
            return
        assert value is not None
        self.values[roster][name] = value, words.tobytes()
        is_cumulative = contributor.summand.is_cumulative
        keys = np.flatnonzero(value).tolist() if is_cumulative else [dict(roster.members)[name]]
        for key in keys:
            if self.rosters.setdefault((name, key), roster) != roster:
                raise InvariantViolation(f"{name} gives one value to two sums")

    def _check_mean(self, twin: Twin) -> None:
        for roster, members in self.values.items():
            if len(members) == len(roster.members):
                total = np.sum([value for value, _ in members.values()], 0)
                if np.allclose(twin.vector, total[:-2] / total[-2], atol=1e-5):
                    return
        raise InvariantViolation(f"the model of {twin.name} is not the mean of a roster")

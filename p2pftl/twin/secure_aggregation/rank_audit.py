"""Rank audit: find the models that an honest-but-curious twin can reconstruct.

The twins' values at the start are the unknowns, and each round multiplies them by its mixing
matrix. Whatever a twin receives is then a linear equation in them, and a value is exposed if its
unit vector lies in the span of these equations (El Mrini, Cyffers, Bellet 2024). The arithmetic is
exact, in the field of the prime 2^31 - 1.

This module imports scipy, which a twin does not need.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt
from scipy import sparse as sp

RoundWeights = Mapping[str, Mapping[str, float]]
"""Weight of each sender, by receiver, in one round; a twin's own model gets the rest."""
Residues = npt.NDArray[np.int64]

PRIME = 2**31 - 1
MAX_DENOMINATOR = 10**7  # a weight is read as the nearest fraction, so 1 / 7 is exact
WORK_LIMIT = 1.5e8
"""Multiplications after which no further observer is audited: about half a second."""
WORK_PER_EQUATION = 30_000  # what the calls of numpy for one equation cost, in multiplications


@dataclass(frozen=True)
class RankAudit:
    """The result of a rank audit.

    Attributes:
        observers: number of twins that were audited as the curious one
        exposed: observer -> twin whose values it can work out -> after how many rounds; without
            observers that find none
    """

    rounds: int
    observers: int
    exposed: Mapping[str, Mapping[str, int]]


def audit_rank(
    names: Sequence[str],
    rounds: Sequence[RoundWeights],
    *,
    sums_only: bool,
    work_limit: float = WORK_LIMIT,
) -> RankAudit:
    """Find the twins whose values each single observer can work out.

    Args:
        rounds: weights of each round; rounds that are alike should be the same object
        sums_only: whether a twin gets only the weighted sum of its senders, not their models
        work_limit: multiplications after which the remaining observers are left out; those with the
            fewest senders come first
    """
    places = {name: place for place, name in enumerate(names)}
    distinct = {id(weights): weights for weights in rounds}
    transposes = {key: _build_transpose(places, weights) for key, weights in distinct.items()}
    steps = [transposes[id(weights)] for weights in rounds]
    exposed, observers, work = {}, 0, 0.0
    for observer in sorted(names, key=lambda name: len(rounds[0].get(name, ()))):
        if work > work_limit:
            break
        observers += 1
        span, found = _RowSpace(len(names), places[observer]), dict[str, int]()
        seen = [_list_seen(places, weights, observer, sums_only) for weights in rounds]
        for number, (equations, cost) in enumerate(_trace_back(seen, steps), 1):
            work += cost + sum(span.add(equation) for equation in equations)
            for place in span.list_unit_vectors():
                found.setdefault(names[place], number)
            if len(found) == len(names):
                break
        del found[observer]
        if found:
            exposed[observer] = dict(sorted(found.items()))
    return RankAudit(len(rounds), observers, dict(sorted(exposed.items())))


def _list_seen(
    places: Mapping[str, int], weights: RoundWeights, observer: str, sums_only: bool
) -> Residues:
    """Return what `observer` gets in one round, as rows of factors on the models of that round."""
    senders = weights.get(observer, {})
    rows = np.zeros((1 if sums_only else len(senders), len(places)), np.int64)
    for row, (sender, weight) in enumerate(senders.items()):
        rows[0 if sums_only else row, places[sender]] = _convert_to_residue(weight)
    return rows


def _trace_back(
    seen: Sequence[Residues], steps: Sequence[sp.csr_array]
) -> Iterator[tuple[Residues, int]]:
    """Yield each round's equations in terms of the values at the start, and the work for them."""
    columns, is_static = seen[0].T, True
    for number, rows in enumerate(seen):
        is_static = is_static and steps[number] is steps[0]
        earlier = steps[:number]
        if is_static:  # powers of one matrix: one more step from the last round
            earlier = earlier[:1]
        else:
            columns = rows.T
        for step in reversed(earlier):
            columns = _multiply(step, columns)
        yield columns.T, sum(2 * step.nnz * len(rows) + WORK_PER_EQUATION for step in earlier)


class _RowSpace:
    """The span of some rows of `size` residues in reduced echelon form; at first one unit row."""

    def __init__(self, size: int, first: int) -> None:
        self.basis: Residues = np.eye(1, size, first, np.int64)
        self.pivots = [first]

    def add(self, row: Residues) -> int:
        """Add a row, and return the work that it took."""
        rest = (row - _multiply(self.basis.T, row[self.pivots])) % PRIME
        if rest.any():
            pivot = int(np.flatnonzero(rest)[0])
            rest = rest * pow(int(rest[pivot]), -1, PRIME) % PRIME
            reduced = (self.basis - np.outer(self.basis[:, pivot], rest)) % PRIME
            self.basis = np.vstack([reduced, rest])
            self.pivots.append(pivot)
        return WORK_PER_EQUATION + 6 * self.basis.size

    def list_unit_vectors(self) -> list[int]:
        """Return the places of the unit vectors in the span: in this form each is a row."""
        alone = np.count_nonzero(self.basis, axis=1) == 1
        return [self.pivots[row] for row in np.flatnonzero(alone)]


def _multiply(matrix: Any, values: Residues) -> Residues:
    """Return matrix @ values modulo the prime; in two halves, so that no sum overflows."""
    product: Residues = ((matrix @ (values >> 16)) % PRIME << 16) + matrix @ (values & 0xFFFF)
    return product % PRIME


def _build_transpose(places: Mapping[str, int], weights: RoundWeights) -> sp.csr_array:
    entries = []
    for receiver, column in places.items():
        given = {
            places[sender]: _convert_to_residue(weight)
            for sender, weight in weights.get(receiver, {}).items()
        }
        given[column] = (1 - sum(given.values())) % PRIME
        entries += [(value, row, column) for row, value in given.items()]
    values, rows, columns = np.array(entries, np.int64).T
    return sp.csr_array((values, (rows, columns)), shape=(len(places), len(places)))


@lru_cache(maxsize=4096)
def _convert_to_residue(weight: float) -> int:
    fraction = Fraction(weight).limit_denominator(MAX_DENOMINATOR)
    return fraction.numerator * pow(fraction.denominator, -1, PRIME) % PRIME

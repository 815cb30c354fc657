"""Combine the costs of a patient's releases into one privacy guarantee.

Noisy class statistics are Gaussian releases, which compose exactly. The epsilon and delta of any
other release, such as DP-SGD, are added to the result (basic composition).
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from p2pftl.hospital.ledger.ledger_file import Transaction
from p2pftl.learning.privacy.gaussian import compose_gaussian_releases

ROUNDING = 1 + 1e-9  # float tolerance, so that three charges of 0.1 fit a budget of 0.3


class ReleaseCost(NamedTuple):
    """The privacy cost (epsilon, delta) that one data release charges to each of its patients."""

    epsilon: float
    delta: float
    is_gaussian: bool


def read_release_costs(ledger: Transaction) -> dict[str, ReleaseCost]:
    """Read the (epsilon, delta) cost of every data release from the privacy ledger.

    Returns:
        The costs by the name of the release.
    """
    rows = ledger.query("SELECT name, epsilon, delta, is_gaussian FROM releases")
    return {name: ReleaseCost(*cost) for name, *cost in rows}


def read_patient_costs(ledger: Transaction, *, without: str = "") -> dict[int, list[ReleaseCost]]:
    """Read the (epsilon, delta) costs charged to each patient from the privacy ledger.

    Returns:
        The costs by patient number, except for those of the release `without`.
    """
    costs = read_release_costs(ledger)
    charged = defaultdict(list)
    sql = "SELECT patient, release FROM charges WHERE release != ?"
    for patient, release in ledger.query(sql, without):
        charged[patient].append(costs[release])
    return dict(charged)


def compose_epsilon(costs: Sequence[ReleaseCost], delta: float) -> float:
    """Compose the privacy costs of several data releases into one epsilon at a given delta.

    The result is inf if there is no guarantee.
    """
    gaussian = sorted((cost.epsilon, cost.delta) for cost in costs if cost.is_gaussian)
    others = [cost for cost in costs if not cost.is_gaussian]
    basic = _add_epsilons(costs, delta)
    delta_left = delta - math.fsum(cost.delta for cost in others)
    if not gaussian or delta_left <= 0:
        return basic
    exact = compose_gaussian_releases(tuple(gaussian), delta_left)
    return min(basic, exact + math.fsum(cost.epsilon for cost in others))


def fits_budget(costs: Sequence[ReleaseCost], epsilon: float, delta: float) -> bool:
    """Return whether several data releases together stay within an (epsilon, delta) budget."""
    limit = epsilon * ROUNDING
    # The plain sum is tried first, because Opacus takes seconds to import.
    return _add_epsilons(costs, delta) <= limit or compose_epsilon(costs, delta) <= limit


def find_reporting_delta(costs: Sequence[ReleaseCost]) -> float:
    """Choose the delta at which to report the total epsilon of several data releases.

    At this delta, the composed epsilon can be compared with its parts.
    """
    gaussian = max((cost.delta for cost in costs if cost.is_gaussian), default=0.0)
    return gaussian + math.fsum(cost.delta for cost in costs if not cost.is_gaussian)


def _add_epsilons(costs: Sequence[ReleaseCost], delta: float) -> float:
    """Sum the epsilons of several data releases (basic composition).

    The result is inf if their deltas exceed `delta`.
    """
    if math.fsum(cost.delta for cost in costs) > delta * ROUNDING:
        return math.inf
    return math.fsum(cost.epsilon for cost in costs)

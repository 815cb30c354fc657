"""Synchronous and asynchronous rounds: deadlines and the discount of stale updates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from annotated_types import Ge, Gt, Le

from p2pftl.twin.interfaces import Pace


@dataclass(frozen=True)
class Synchronous(Pace):
    """Close a round when the messages of all partners have arrived, or at the deadline.

    An edge counts only if the messages of both its ends arrive in time, so the mixing stays
    symmetric; late updates are dropped.

    Attributes:
        deadline: longest wait for the partners after sending, virtual seconds
        catch_up: whether a twin takes the plain mean of its own model and those it received when a
            partner is missing, or when all had closed the round without it; without, its own model
            stands in for those that are missing, which conserves the mean over all twins
        witnesses: number of other twins that must confirm a partner's later round before a twin
            skips to it; so many attackers together cannot make anybody skip rounds
    """

    deadline: Annotated[float, Gt(0), Le(1e9)] = 60.0
    catch_up: bool = True
    witnesses: Annotated[int, Ge(1), Le(32)] = 1

    lockstep: ClassVar[bool] = True

    def closing_time(self, sent_at: float, all_received: bool) -> float:
        return sent_at if all_received else sent_at + self.deadline

    def discount(self, lag: int) -> float:
        return 1.0 if lag == 0 else 0.0


@dataclass(frozen=True)
class Asynchronous(Pace):
    """Merge the updates that have arrived, and never wait.

    An update `lag` rounds behind the receiver has its weight multiplied by (1 + lag)^-power.

    Attributes:
        max_staleness: largest lag in rounds at which an update still counts
        power: how fast the weight falls with the lag; 0: not at all
    """

    max_staleness: Annotated[int, Ge(0)] = 50
    power: Annotated[float, Ge(0)] = 0.5

    lockstep: ClassVar[bool] = False

    def closing_time(self, sent_at: float, all_received: bool) -> float:
        return sent_at

    def discount(self, lag: int) -> float:
        late = max(0, lag)
        return 0.0 if late > self.max_staleness else (1.0 + late) ** -self.power

"""Synchronous and asynchronous rounds: deadlines and the discount of stale updates.

A synchronous twin waits for its partners (see `p2pftl.twin.messaging`). An asynchronous twin trains
without waiting, and gives older updates less weight. By default, an update that is three rounds
behind has its weight multiplied by (1 + 3)^-0.5 = 0.5.

The last exchange of asynchronous twins is the *closing round*. In it, a twin listens until its
partners have finished too, and then merges the newest model of each. If it stopped at once, it
would never hear a slow partner. If it merged every update as it arrives, the only twin that still
trains would overwrite its model.

FedAsync uses the same polynomial discount: Xie et al. 2019, https://arxiv.org/abs/1903.03934
"""

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

from annotated_types import Ge, Gt, Le

from p2pftl.twin.interfaces import DEFAULT_DEADLINE as DEFAULT_DEADLINE
from p2pftl.twin.interfaces import Pace


@dataclass(frozen=True)
class Synchronous(Pace):
    """Close a round when the messages of all partners have arrived, or at the deadline.

    An edge counts only if the messages of both its ends arrive in time, so the mixing stays
    symmetric; late updates are dropped.

    Attributes:
        deadline: maximum time to wait for the partners after sending, in virtual seconds. With
            null, a simulation waits long enough for the slowest twin and link (at least 60 s), and
            a live run waits 60 s.
        catch_up: if true, a twin takes the plain mean of its model and the received models when a
            partner is missing, or when all partners closed the round without it. A twin that has
            missed rounds takes the mean of the received models alone. If false, the
            weight of a missing partner stays with the local model, which conserves the mean over
            all twins.
        witnesses: number of other twins that must confirm a partner's later round before a twin
            skips to that round. Up to this many colluding attackers cannot make a twin skip rounds.
    """

    deadline: Annotated[float, Gt(0), Le(1e9)] | None = None
    catch_up: bool = True
    witnesses: Annotated[int, Ge(1), Le(32)] = 1

    lockstep: ClassVar[bool] = True

    def with_default_deadline(self, seconds: float) -> Synchronous:
        return replace(self, deadline=self.deadline or seconds)

    def closing_time(self, sent_at: float, all_received: bool) -> float:
        return sent_at if all_received else sent_at + (self.deadline or DEFAULT_DEADLINE)

    def discount(self, lag: int) -> float:
        return 1.0 if lag == 0 else 0.0


@dataclass(frozen=True)
class Asynchronous(Pace):
    """Merge the updates that have arrived, and wait for slower partners only in the last round.

    An update `lag` rounds behind the receiver has its weight multiplied by (1 + lag)^-power.

    Attributes:
        max_staleness: maximum number of rounds that an update may lag behind and still be merged
        power: exponent of the staleness discount (1 + lag)^-power. 0 disables the discount.
        deadline: in the last round, the virtual seconds without a message after which a twin stops
            waiting for a partner. With null, a simulation waits long enough for the slowest twin
            and link (at least 60 s), and a live run waits 60 s.
    """

    max_staleness: Annotated[int, Ge(0)] = 50
    power: Annotated[float, Ge(0)] = 0.5
    deadline: Annotated[float, Gt(0), Le(1e9)] | None = None

    lockstep: ClassVar[bool] = False

    @property
    def max_silence(self) -> float:
        return self.deadline or DEFAULT_DEADLINE

    def with_default_deadline(self, seconds: float) -> Asynchronous:
        return replace(self, deadline=self.deadline or seconds)

    def closing_time(self, sent_at: float, all_received: bool) -> float:
        return sent_at

    def discount(self, lag: int) -> float:
        late = max(0, lag)
        return 0.0 if late > self.max_staleness else (1.0 + late) ** -self.power

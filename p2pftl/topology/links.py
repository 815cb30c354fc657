"""Links between two participants: delay, bandwidth and reliability."""

from dataclasses import dataclass, replace
from typing import Annotated

from annotated_types import Ge, Interval, Le

MAX_DELAY = 86_400.0
MIN_LATENCY = 1e-6
"""Smallest latency in seconds, used for links of latency 0.

The simulation needs a lookahead above 0.
"""

RETRANSMISSION_TIMEOUTS = 1.0, 60.0
"""Initial and maximum retransmission timeout in seconds. It doubles on each attempt (RFC 6298)."""


@dataclass(frozen=True)
class Link:
    """The delay, bandwidth and reliability of a simulated network link.

    A message of `size` bytes takes latency + random jitter + size / bandwidth, in virtual time. A
    latency below one microsecond counts as one microsecond. As in TCP, a dropped message is
    retransmitted and arrives late. It is lost only once `timeout` has passed. A message also
    waits for the earlier messages of its sender, see `uplink.py`.

    Attributes:
        latency: one-way delay of a message, seconds
        bandwidth: transfer rate, bytes per second
        jitter: maximum additional delay, seconds. The delay is drawn uniformly for each message.
        loss: probability that a transmission is dropped and must be repeated
        duplication: probability that a message arrives twice
        timeout: how long the sender keeps retransmitting, seconds (TCP's user timeout, RFC 5482).
            With 0, each message is sent only once.
    """

    latency: Annotated[float, Ge(0), Le(MAX_DELAY)] = 0.05
    bandwidth: Annotated[float, Ge(1), Le(1e15)] = 1e7
    jitter: Annotated[float, Ge(0), Le(MAX_DELAY)] = 0.0
    loss: Annotated[float, Interval(ge=0, lt=1)] = 0.0
    duplication: Annotated[float, Interval(ge=0, lt=1)] = 0.0
    timeout: Annotated[float, Ge(0), Le(MAX_DELAY)] = 60.0


@dataclass(frozen=True)
class LinkOverride:
    """Settings of one link that override the scenario's defaults. None keeps the default."""

    latency: float | None = None
    bandwidth: float | None = None
    jitter: float | None = None
    loss: float | None = None
    duplication: float | None = None
    latency_factor: float = 1.0
    bandwidth_factor: float = 1.0

    def apply_to(self, link: Link) -> Link:
        """Return `link` with the values of this override."""
        return replace(
            link,
            latency=_choose_value(self.latency, link.latency) * self.latency_factor,
            bandwidth=_choose_value(self.bandwidth, link.bandwidth) * self.bandwidth_factor,
            jitter=_choose_value(self.jitter, link.jitter),
            loss=_choose_value(self.loss, link.loss),
            duplication=_choose_value(self.duplication, link.duplication),
        )


def _choose_value(own: float | None, common: float) -> float:
    return common if own is None else own

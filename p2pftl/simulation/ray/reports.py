"""Define the reports and routing updates that Ray actors and the driver exchange."""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pftl.core.errors import P2pftlError
from p2pftl.simulation.event_queue import StepResult

MessageId = tuple[str, int]


@dataclass(frozen=True)
class ActorFailure:
    """An error from an actor, stripped of exception text that may contain patient data."""

    error: P2pftlError


@dataclass(frozen=True)
class ActorLocation:
    """Process and machine of an actor.

    Attributes:
        created: creation time of the process, seconds since 1970
        machine: see `identify_machine`
        address: IP address of the machine
        ray_machine: Ray's id of the machine
    """

    pid: int
    created: float
    machine: str
    address: str
    ray_machine: str


@dataclass(frozen=True)
class ActorStep:
    """The result of one simulation step in an actor, without message payloads.

    Attributes:
        actors: for each message the number of the actor that it goes to
    """

    step: StepResult
    actors: tuple[int, ...]


@dataclass(frozen=True)
class StepReports:
    """Steps and deliveries in an actor since its last report.

    Attributes:
        run: number of the executor's `start` call that the report belongs to
        received: (receiver, message id) of the messages that have arrived
        failed: error that ends the run, None without one
    """

    run: int
    steps: tuple[ActorStep, ...] = ()
    received: tuple[tuple[str, MessageId], ...] = ()
    failed: ActorFailure | None = None


@dataclass(frozen=True)
class RoutingUpdate:
    """A versioned update to the table that maps participants to actors."""

    version: int
    actors: Mapping[int, Any]
    actor_numbers: Mapping[str, int]


def identify_machine() -> str:
    """Return an identifier shared by all processes in the same system and PID namespace.

    It names a booted system, and in it a pid namespace.
    """
    with contextlib.suppress(OSError):
        return (
            f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}"
            f" {os.readlink('/proc/self/ns/pid')}"
        )
    return f"{os.uname().nodename}"

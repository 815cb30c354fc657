"""Classify Ray's exceptions. Callers know only the classes of this module and `P2pftlError`."""

from collections.abc import Iterator
from contextlib import contextmanager

from ray import exceptions

from p2pftl.core import codes
from p2pftl.core.errors import (
    CheckpointError,
    P2pftlError,
    ScenarioError,
    UsageError,
    explain_out_of_memory,
)
from p2pftl.simulation.ray.user_objects import explain_unloadable_objects


class ActorLost(Exception):
    """A call gave no result, and a new actor may give one. The text is Ray's name of the cause."""


class ActorSilent(ActorLost):
    """The actor did not answer in time, or cannot be reached for now. It may still be alive."""


class ActorUnplaced(ActorLost):
    """The machine that was chosen for the actor cannot run it."""


class ActorOutOfMemory(ActorLost):
    """Ray has killed the actor, because its machine was about to run out of memory."""


_LOSSES = {
    exceptions.GetTimeoutError: ActorSilent,
    exceptions.ActorUnavailableError: ActorSilent,
    exceptions.ActorUnschedulableError: ActorUnplaced,
    exceptions.OutOfMemoryError: ActorOutOfMemory,
}


@contextmanager
def classify_ray_errors() -> Iterator[None]:
    """Replace Ray's exceptions in the `with` block. Their text may hold patient data.

    Raises:
        ActorLost: if a process, its machine or its result is gone
        P2pftlError: if the call itself has failed, or Ray has no room for an object
    """
    try:
        yield
    except exceptions.RayError as error:
        raise _classify(error) from None


def _classify(error: exceptions.RayError) -> Exception:
    if isinstance(error, exceptions.RayTaskError):  # first, because it also has its cause's class
        return _explain_failed_call(error.cause)
    loss = next((loss for kind, loss in _LOSSES.items() if isinstance(error, kind)), ActorLost)
    return _explain_lack_of_room(error) or loss(type(error).__name__)


def _explain_failed_call(cause: BaseException) -> P2pftlError:
    if unpickling := getattr(cause, "client_exc", None):
        cause = unpickling
    if isinstance(cause, ScenarioError):  # a file of the scenario that the machine cannot import
        return cause
    known = _explain_lack_of_room(cause)
    if unpickling and not known:
        known = explain_unloadable_objects(cause)
    return known or P2pftlError(
        codes.TWIN_FAILED,
        f"a Ray actor stopped: {type(cause).__name__}",
        fix="give every machine the same packages, or run with --executor local to debug",
    )


def _explain_lack_of_room(error: BaseException) -> P2pftlError | None:
    if isinstance(error, exceptions.OutOfDiskError):
        problem = "the messages in transit fit neither Ray's object store nor its temporary folder"
        return CheckpointError(codes.DISK_FULL, problem, fix="free some space in TMPDIR")
    if isinstance(error, exceptions.ObjectStoreFullError):
        fix = "give the run more memory and a larger /dev/shm, or raise twins_per_actor"
        return UsageError(codes.OUT_OF_MEMORY, "Ray's object store is full", fix=fix)
    return explain_out_of_memory(error)

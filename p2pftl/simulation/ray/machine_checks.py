"""Check before the first round that every machine of a cluster can host twins.

A twin needs its images, the pretrained weights and the run folder. Machines that start without a
twin are checked too, because the twins of a lost machine may restart there.
"""

import os
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.core.utils.atomic_write import make_private_folder
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.simulation.ray.actor_pool import ActorRegistry
from p2pftl.simulation.ray.failures import ActorLost
from p2pftl.simulation.ray.placement import WorkerPlacement
from p2pftl.simulation.ray.reports import ActorFailure

_SHARE_IMAGES = (
    "every machine must see all images at the same path (synthetic CT: set P2PFTL_CACHE"
    " to a shared folder); hospitals that each hold their own data use live mode"
    " (docs/tutorials/three-hospitals.md)"
)
_FIXES = {
    codes.DATA_NOT_FOUND: _SHARE_IMAGES,
    codes.PERMISSION_DENIED: _SHARE_IMAGES,
    codes.INVALID_WEIGHTS: (
        "every machine needs the same weights: keep weight files in a shared folder, and set"
        " HF_HOME to one before `ray start`"
    ),
    codes.RUN_FOLDER_NOT_SHARED: "set --out to a folder that all machines share at the same path",
    codes.USER_CODE_NOT_LOADED: "",  # the error's own fix holds
}


def check_machines(
    actors: ActorRegistry, state_folder: Path, build_twin: Callable[[], None] | None
) -> None:
    """Check that every cluster machine can access the run folder, images and weights.

    For images and weights, the idle machines build a twin.

    The other machines reveal missing images or weights when they build their own twins.

    Args:
        build_twin: builds and discards a twin, or None if idle machines cannot build one

    Raises:
        P2pftlError: E623 for the run folder, E301 for images, E127 for weights, each with the
            machine's address; E610 if a machine does not answer
    """
    responsive = sorted(actors.find_responsive_actors(actors.actors))
    hosts = {actors.get_actor_location(number).ray_machine: number for number in responsive}
    with translate_disk_errors("the run folder"):
        make_private_folder(state_folder)
    with tempfile.NamedTemporaryFile(dir=state_folder.absolute(), prefix=".shared-") as marker:
        check_folder = partial(_check_marker, Path(marker.name))
        for number in hosts.values():
            _run_check(actors, number, check_folder)
        if build_twin is None:
            return
        probes = [
            actors.start_actor(["machine check"], WorkerPlacement(machine.id))
            for machine in actors.cluster.machines()
            if machine.cores and machine.id not in hosts
        ]
        for number in probes:
            _run_check(actors, number, check_folder)
            _run_check(actors, number, build_twin)
            actors.kill_actor(number)


def name_machine_in_error(error: P2pftlError, actors: ActorRegistry, number: int) -> P2pftlError:
    """Add the affected cluster machine's address to an error about inaccessible files.

    With a single machine, the error is returned unchanged.
    """
    if error.code not in _FIXES or len(actors.cluster.machines()) == 1:
        return error
    problem = f"{error.problem} on the machine {actors.get_actor_location(number).address}"
    fix = _FIXES[error.code] or error.fix
    return type(error)(error.code, problem, where=error.where, fix=fix, quoted=error.quoted)


def _run_check(actors: ActorRegistry, number: int, check: Callable[[], None]) -> None:
    answer = actors[number].actor.call_in_worker_thread.remote(check)
    try:
        result = actors.cluster.get(answer)
    except ActorLost as error:
        machine = actors[number].placement.machine[:8]
        problem = f"the Ray node {machine} could not be checked ({error})"
        fix = "give every machine the same packages and the scenario's folder; see `ray list nodes`"
        raise UsageError(codes.PROCESS_DIED, problem, fix=fix) from error
    if isinstance(result, ActorFailure):
        raise name_machine_in_error(result.error, actors, number)


def _check_marker(marker: Path) -> None:
    """Check that this cluster machine can read and write the shared run folder.

    `marker` is a file that the driver has just created there.

    Raises:
        UsageError: E623 if the marker cannot be read, or its folder cannot be written
    """
    if not (os.access(marker, os.R_OK) and os.access(marker.parent, os.W_OK)):
        problem = "the run folder is not shared or not writable"
        raise UsageError(codes.RUN_FOLDER_NOT_SHARED, problem, where="--out")

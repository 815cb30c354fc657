"""Leave the process of a Python caller as it was before the call."""

import faulthandler
import gc
import os
import resource
import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

from p2pftl.core.errors import explain_full_disk
from p2pftl.core.utils.random_states import preserve_random_states
from p2pftl.core.utils.resources import GC_THRESHOLD
from p2pftl.learning.torch_setup import preserve_torch_settings
from p2pftl.simulation.reaper import end_new_cleanup_process

_lock = threading.Lock()
_restore = ExitStack()
_calls = 0  # that are under way, in any thread


@contextmanager
def preserve_process() -> Iterator[None]:
    """Restore the environment, the random states, and what torch and Ray are set to, afterwards.

    They belong to the whole process, so of overlapping calls only the last one restores them.

    Raises:
        CheckpointError: E509 in place of any other error that a full disk has caused
    """
    global _calls
    with _lock:
        if not _calls:
            _restore.enter_context(_preserve_environment())
            _restore.enter_context(_undo_changes_of_ray())
            _restore.enter_context(preserve_torch_settings())
            _restore.enter_context(preserve_random_states())
            _restore.enter_context(_preserve_gpu_random_states())
            _restore.enter_context(end_new_cleanup_process())
            _restore.enter_context(_collect_garbage_less_often())
        _calls += 1
    try:
        yield
    except Exception as error:
        if full := explain_full_disk(error):
            raise full from error
        raise
    finally:
        with _lock:
            _calls -= 1
            if not _calls:
                _restore.close()


@contextmanager
def _preserve_environment() -> Iterator[None]:
    before = dict(os.environ)
    try:
        yield
    finally:
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before.items() - os.environ.items())


@contextmanager
def _collect_garbage_less_often() -> Iterator[None]:
    """Spare a run the collections that would each walk all of torch, and all its items."""
    before = gc.get_threshold()
    if 0 < before[0] < GC_THRESHOLD:  # at 0, the caller has switched the collector off
        gc.set_threshold(GC_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*before)


@contextmanager
def _undo_changes_of_ray() -> Iterator[None]:
    hook = sys.excepthook
    handles_faults = faulthandler.is_enabled()
    open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        yield
    finally:
        sys.excepthook = hook
        if not handles_faults:
            faulthandler.disable()
        resource.setrlimit(resource.RLIMIT_NOFILE, open_files)


def _preserve_gpu_random_states() -> AbstractContextManager[object]:
    torch = sys.modules.get("torch")
    if torch is None or not torch.cuda.is_initialized():  # reading a state would open the GPU
        return nullcontext()
    forked: AbstractContextManager[object] = torch.random.fork_rng(range(torch.cuda.device_count()))
    return forked

"""Watch a node from within its processes, and kill it at a chosen moment.

`install` runs as sitecustomize. It imports nothing of p2pftl, so the node starts as it always does.
"""

import functools
import hashlib
import itertools
import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

LEARN = "p2pftl.gossip_lda.learner:LdaLearner.train_locally"
READ = "p2pftl.scenario.participant_factory:ParticipantFactory.read_cohorts"
ENCRYPT = "p2pftl.twin.security.encryption:MessageCipher.encrypt"
KILL_FILE, ARMED_FILE = "kill.json", "armed"


def hash_image(hu: Any) -> str:
    """Return a name for the pixels [H, W] of a slice, HU."""
    return hashlib.sha256(hu.astype("int16").tobytes()).hexdigest()[:16]


class Wrappers:
    """An import hook that puts `wrapper(function, *arguments)` in the place of MODULE:FUNCTION."""

    def __init__(self, wrappers: list[tuple[str, Callable[..., Any]]]) -> None:
        self.wrappers = [(*target.split(":"), wrapper) for target, wrapper in wrappers]

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        own = [(function, wrapper) for module, function, wrapper in self.wrappers if module == name]
        if not own:
            return None
        spec: Any = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_wrap(module: Any) -> None:
            execute(module)
            for function, wrapper in own:
                *owners, last = function.split(".")
                owner = functools.reduce(getattr, owners, module)
                setattr(owner, last, _wrap(getattr(owner, last), wrapper))

        spec.loader.exec_module = execute_and_wrap
        return spec


def _wrap(function: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *given, **named: wrapper(function, *given, **named))


def _make_killer(armed: Path, calls: int, at_return: bool, delay: float) -> Callable[..., Any]:
    """Return a wrapper that kills the process `delay` s after the start or end of a call.

    Args:
        calls: number of that call, counted from when the file `armed` exists
    """
    numbers = itertools.count(1)

    def kill() -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    def wrapper(function: Callable[..., Any], *given: Any, **named: Any) -> Any:
        is_due = armed.exists() and next(numbers) == calls
        if is_due and not at_return:
            threading.Timer(delay, kill).start()
        result = function(*given, **named)
        if is_due and at_return:
            threading.Timer(delay, kill).start() if delay else kill()
        return result

    return wrapper


def install(folder: str) -> None:
    """Write into `folder` which images are learnt and tested on, and messages before encryption."""

    def write(suffix: str, content: bytes) -> None:
        part = Path(folder, f"{os.urandom(8).hex()}.part")
        part.write_bytes(content)
        part.rename(part.with_suffix(suffix))

    def learn(function: Any, task: Any, model: Any, round: int, data: Any, state: Any) -> Any:
        images = task.base.cohort("train", data)
        if len(images):
            write(".learnt", json.dumps([round, [*map(hash_image, images.pixels)]]).encode())
        return function(task, model, round, data, state)

    def read(function: Any, *given: Any) -> Any:
        cohorts = function(*given)
        for part in ("validation", "test"):
            images = getattr(cohorts[part], "pixels", ())
            write(f".{part}", json.dumps([*map(hash_image, images)]).encode())
        return cohorts

    def encrypt(function: Any, cipher: Any, message: Any, receiver: str) -> Any:
        write(".message", message.head + message.signature + bytes(message.payload))
        return function(cipher, message, receiver)

    wrappers = [(LEARN, learn), (READ, read), (ENCRYPT, encrypt)]
    if (file := Path(folder, KILL_FILE)).exists():
        target, *moment = json.loads(file.read_text())
        wrappers.append((target, _make_killer(Path(folder, ARMED_FILE), *moment)))
    sys.meta_path.insert(0, Wrappers(wrappers))

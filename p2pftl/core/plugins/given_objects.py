"""Networks, functions and policy classes that were passed to the Python API as objects.

A scenario refers to such an object as it does to a class in a file:
`python-object:NAME@sha256:FINGERPRINT`. The reference is resolved only within `provide_objects`,
and never from the disk. So it runs no code on the command line or at a live site. A loaded scenario
holds the objects themselves, and Ray serialises them with it. Files hold only the reference.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, NoReturn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

OBJECT_PREFIX = "python-object:"
_provided: ContextVar[tuple[GivenObject, ...]] = ContextVar("provided_objects", default=())


@dataclass(frozen=True)
class GivenObject:
    """A class or other callable, which takes the place of a Python file that defines `name`.

    Attributes:
        sha256: fingerprint of the object, see `compute_fingerprint`
        argument: the key under which the object was passed, such as "training.loss"
    """

    stem: ClassVar[str] = OBJECT_PREFIX.removesuffix(":")

    name: str
    sha256: str
    value: Callable[..., Any] = field(compare=False, repr=False)
    argument: str = field(default="", compare=False, repr=False)

    @property
    def reference(self) -> str:
        """The text that stands for the object in a scenario."""
        return f"{OBJECT_PREFIX}{self.name}@sha256:{self.sha256}"


@contextmanager
def provide_objects(objects: Iterable[GivenObject]) -> Iterator[None]:
    """Let scenarios refer to `objects` within a `with` block, where they are loaded and dumped."""
    token = _provided.set((*_provided.get(), *objects))
    try:
        yield
    finally:
        _provided.reset(token)


def list_given_objects() -> tuple[GivenObject, ...]:
    """Return the objects of the enclosing `provide_objects` blocks."""
    return _provided.get()


def find_given_object(reference: str) -> GivenObject | None:
    """Return the object that `reference` stands for, or None if it refers to something else.

    Raises:
        ScenarioError: E139 if the object has not been passed
    """
    given = next((given for given in _provided.get() if given.reference == reference), None)
    if given is None and reference.startswith(OBJECT_PREFIX):
        _raise_missing(reference)
    return given


def make_placeholders(texts: Iterable[str]) -> list[GivenObject]:
    """Return a function for each reference in `texts` that raises E139 only if it is called."""
    return [
        GivenObject(get_object_name(text), text.rpartition(":")[2], partial(_raise_missing, text))
        for text in texts
        if text.startswith(OBJECT_PREFIX)
    ]


def get_object_name(reference: str) -> str:
    """Return the name of the object that `reference` stands for."""
    return reference.removeprefix(OBJECT_PREFIX).partition("@")[0]


def _raise_missing(reference: str, *arguments: object, **keywords: object) -> NoReturn:
    raise ScenarioError(
        codes.USER_CODE_NOT_LOADED,
        f"{get_object_name(reference)} was passed as a Python object, and objects are not saved",
        fix="pass it again in Python under the same key, as in p2pftl.run(folder, model=...,"
        ' data=..., training={"loss": ...}) or p2pftl.load_model(file, model=...). The command'
        " line and live sites take only FILE:NAME",
    )

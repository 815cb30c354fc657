"""Let Ray send the Python objects of a scenario to the run's actors."""

import copyreg
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from types import ModuleType

from ray import cloudpickle

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.core.plugins.fingerprints import is_library
from p2pftl.core.plugins.given_objects import GivenObject, list_given_objects
from p2pftl.core.plugins.policy_files import MAX_ERROR_LENGTH, get_policy_file


@contextmanager
def send_user_code_by_value() -> Iterator[None]:
    """Make Ray serialise the code of the user's modules within a `with` block, not their names.

    An actor may be unable to import such a module, or may find a newer version than the driver has
    loaded. Nothing changes for a scenario without Python objects.

    Raises:
        UsageError: E613 if an object cannot be serialised
    """
    # Sinks stay in the driver.
    objects = [given for given in list_given_objects() if "sinks" not in given.argument.split(".")]
    modules = _list_user_modules() if objects else []
    with ExitStack() as registered:
        for module in modules:
            cloudpickle.register_pickle_by_value(module)  # type: ignore[no-untyped-call]
            registered.callback(cloudpickle.unregister_pickle_by_value, module)
        # A function that sets `torch.backends.cudnn.benchmark` refers to such a module.
        for kind in _list_backend_types():
            copyreg.pickle(kind, lambda module: (import_module, (module.__name__,)))
            registered.callback(copyreg.dispatch_table.pop, kind)
        for given in objects:
            _check_serialisable(given)
        yield


def explain_unloadable_objects(error: BaseException) -> UsageError | None:
    """Return E139 for an actor's error while it deserialises, or None without Python objects."""
    keys = ", ".join(given.argument for given in list_given_objects())
    if isinstance(error, P2pftlError) or not keys:
        return None
    text = " ".join(str(error).split())[:MAX_ERROR_LENGTH]
    return UsageError(
        codes.USER_CODE_NOT_LOADED,
        f"a Ray actor cannot load one of these Python objects: {type(error).__name__}: {text}",
        where=keys,
        fix='install the same packages on all machines, or use executor="local"',
        quoted=text,
    )


def _list_user_modules() -> list[ModuleType]:
    """List the user's imported Python modules that Ray would serialise by name."""
    by_value = cloudpickle.list_registry_pickle_by_value()  # type: ignore[no-untyped-call]
    return [
        module
        for name, module in list(sys.modules.items())
        if not (is_library(name) or name in by_value or get_policy_file(name))
        if isinstance(module, ModuleType) and module.__name__ == name
        if (vars(module).get("__file__") or ".py").endswith(".py")
    ]


def _list_backend_types() -> set[type]:
    """List the classes of torch's modules for settings, which cloudpickle takes for no modules."""
    modules = [one for name, one in list(sys.modules.items()) if name.startswith("torch.backends")]
    return {*map(type, modules)} - {ModuleType, *copyreg.dispatch_table}


def _check_serialisable(given: GivenObject) -> None:
    try:
        with open(os.devnull, "wb") as nowhere:
            cloudpickle.dump(given.value, nowhere)  # type: ignore[no-untyped-call]
    except Exception as error:
        text = " ".join(str(error).split())[:MAX_ERROR_LENGTH]
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"{given.name} cannot be sent to Ray's actors: {type(error).__name__}: {text}",
            where=given.argument,
            fix='use executor="local", or create open files, locks and connections where they are'
            " used",
            quoted=text,
        ) from None

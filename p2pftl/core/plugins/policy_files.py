"""Policies in a Python file beside the scenario: `use: "my_file:MyClass"`.

The module is made from the content of the file, and its name contains the SHA-256. So a process on
a machine without the file can import the same content under the same name and unpickle its objects.

A file with functions or a network also keeps its *origin*, the place where the user wrote it. It
runs as if it were there, even from a run's copy, so it finds the modules and data beside it.
"""

import dataclasses
import hashlib
import inspect
import json
import re
import sys
import threading
import traceback
from abc import ABCMeta
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from importlib.abc import SourceLoader
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_loader
from pathlib import Path
from types import ModuleType
from typing import Any, Self, cast

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, describe_os_error, suggest_name
from p2pftl.core.formats.runs import ORIGINS
from p2pftl.core.plugins.fingerprints import is_library
from p2pftl.core.plugins.given_objects import GivenObject, find_given_object, list_given_objects
from p2pftl.core.plugins.project_modules import (
    ModuleClashError,
    add_project_folder,
    choose_place,
    list_places,
    record_imports,
)
from p2pftl.core.plugins.trust import check_python_file
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.optional import suggest_install

CODE_FOLDER = "code"
"""Folder beside a resolved scenario with copies of the policy files that it names."""
ORIGINS_FILE = "origins.json"
"""File in `CODE_FOLDER` with the origin of each copy, by the file's stem."""
REFERENCE_PATTERN = r"([\w-]+)(?:\.py)?:([A-Za-z_]\w*)(?:@sha256:([0-9a-f]{64}))?"
"""FILE:CLASS, or FILE:CLASS@sha256:HASH to require a certain content of the file."""
MAX_ERROR_LENGTH = 200  # characters of an exception's text that are shown
_import_lock = threading.RLock()
_uses_origins = ContextVar("uses_origins", default=True)


@dataclass(frozen=True)
class PolicyFile(SourceLoader):
    """Python file that a scenario names, and the loader of its module.

    Unpickling it also imports the module, so that objects of its classes can be unpickled next.
    """

    path: str
    source: bytes

    def __reduce__(self) -> tuple[object, ...]:
        return _import_shipped_file, (self.path, self.source)

    @property
    def stem(self) -> str:
        return Path(self.path).stem

    @property
    def sha256(self) -> str:
        return hashlib.sha256(self.source).hexdigest()

    def get_filename(self, fullname: str) -> str:
        return self.path

    def get_data(self, path: str) -> bytes:
        return self.source

    @property
    def module_name(self) -> str:
        return f"{self.stem}_{self.sha256[:16]}"

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Find the module of this file, as an entry of `sys.meta_path`."""
        return spec_from_loader(name, self) if name == self.module_name else None

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _rename_module_of_members(module, _ModuleName(self))

    def import_module(self) -> ModuleType:
        """Import the file once per process and return its module. Exceptions propagate."""
        with _import_lock:
            sys.meta_path.append(self)  # last, so that no import in another thread skips a finder
            try:
                return import_module(self.module_name)
            finally:
                sys.meta_path.remove(self)


@dataclass(frozen=True)
class NetworkFile(PolicyFile):
    """A user's Python file with torch code, imported only by the processes that need it.

    Unpickling it does not import the module.

    Attributes:
        origin: absolute path of the file that the user wrote, or "" if it is unknown
    """

    origin: str = field(default="", compare=False)

    def __reduce__(self) -> tuple[object, ...]:
        return NetworkFile, (self.path, self.source, self.origin)

    def get_filename(self, fullname: str) -> str:
        return self.origin or self.path

    @property
    def module_name(self) -> str:
        # Equal files in two folders may read different data beside them.
        place = self.origin if b"__file__" in self.source else ""
        suffix = f"_{hashlib.sha256(place.encode()).hexdigest()[:8]}" if place else ""
        return super().module_name + suffix

    def import_module(self) -> ModuleType:
        """Import the file, and let it import its neighbours, but never in place of a package.

        Raises:
            ScenarioError: E139 if another project has imported a module of a neighbour's name
        """
        if self.origin:
            add_project_folder(Path(self.origin).parent)
        with record_imports(self.module_name):
            return super().import_module()


class _ModuleName(str):
    """The name of a file's module. Unpickling it imports the file, and gives the plain name.

    Pickle refers to a class or function by the name of its module. A worker of a `DataLoader` or of
    `multiprocessing` is a new process, and could not find the module by that name alone.
    """

    __slots__ = ("file",)
    file: PolicyFile

    def __new__(cls, file: PolicyFile) -> Self:
        name = super().__new__(cls, file.module_name)
        name.file = file
        return name

    def __reduce__(self) -> tuple[object, ...]:
        return _import_for_pickle, (self.file,)


def _import_for_pickle(file: PolicyFile) -> str:
    if file.module_name not in sys.modules:
        import_policy_file(file)
    return file.module_name


def _rename_module_of_members(owner: ModuleType | type, name: _ModuleName) -> None:
    """Set `__module__` of the classes and functions that the module `name` defines in `owner`."""
    for member in list(vars(owner).values()):
        defined = member.__func__ if isinstance(member, staticmethod) else member
        module = getattr(defined, "__module__", None) if callable(defined) else None
        if module == name and module is not name and hasattr(defined, "__qualname__"):
            with suppress(AttributeError):  # a bound method, which is pickled by its object
                defined.__module__ = name
            if isinstance(defined, type):
                _rename_module_of_members(defined, name)


@dataclass(frozen=True)
class UserFunction:
    """A user's function: in a file next to the scenario and imported on first use, or an object."""

    file: NetworkFile | GivenObject
    name: str

    def __str__(self) -> str:
        return f"{self.file.stem}:{self.name}@sha256:{self.file.sha256}"

    def import_function(self) -> Callable[..., Any]:
        """Import the user's file and return the function.

        Raises:
            ScenarioError: E139 if the file cannot be imported, E126 if it has no such function
        """
        if isinstance(self.file, GivenObject):
            return self.file.value
        module = import_policy_file(self.file)
        function = getattr(module, self.name, None)
        if not callable(function):
            names = [key for key, value in vars(module).items() if callable(value)]
            fix = suggest_name(self.name, names) if names else "define the function in that file"
            raise ScenarioError(
                codes.UNKNOWN_POLICY, f"no function {self.name} in {self.file.path}", fix=fix
            )
        return cast("Callable[..., Any]", function)


def _import_shipped_file(path: str, source: bytes) -> PolicyFile:
    file = PolicyFile(path, source)
    import_policy_file(file)
    return file


def get_policy_file(module_name: str) -> PolicyFile | None:
    """Return the user's policy file that a module was loaded from, or None."""
    module = sys.modules.get(module_name)
    loader = module.__spec__.loader if module and module.__spec__ else None
    return loader if isinstance(loader, PolicyFile) else None


def locate_error(error: BaseException) -> str:
    """Return FILE:LINE of the innermost traceback frame in p2pftl or the user's code."""
    places = [
        f"{Path(frame.f_code.co_filename).name}:{line}"
        for frame, line in traceback.walk_tb(error.__traceback__)
        if "p2pftl" in frame.f_code.co_filename or not is_library(frame.f_globals.get("__name__"))
    ]
    return places[-1] if places else "outside p2pftl"


def locate_user_error(error: BaseException) -> str:
    """Return FILE:LINE of the innermost traceback frame in a user's policy file, or ""."""
    places = [
        f"{Path(frame.f_code.co_filename).name}:{line}"
        for frame, line in traceback.walk_tb(error.__traceback__)
        if get_policy_file(frame.f_globals.get("__name__", ""))
    ]
    return places[-1] if places else ""


def find_policy_files(value: object) -> frozenset[PolicyFile]:
    """Recursively collect the user's policy files that `value` holds or takes classes from."""
    if isinstance(value, PolicyFile):
        return frozenset([value])
    if isinstance(value, GivenObject):
        return frozenset()
    file = get_policy_file(type(value).__module__)
    parts: Iterable[object] = ()
    if isinstance(value, Mapping):
        parts = value.values()
    elif isinstance(value, tuple | list | frozenset):
        parts = value
    elif dataclasses.is_dataclass(value):
        parts = (getattr(value, item.name) for item in dataclasses.fields(value))
    return frozenset([file] if file else []).union(*map(find_policy_files, parts))


def attach_policy_files[T](function: Callable[[], T], value: object) -> Callable[[], T]:
    """Wrap a function so that unpickling it first imports the policy files that `value` needs."""
    return partial(_call_after_import, find_policy_files(value), function)


def _call_after_import[T](files: frozenset[PolicyFile], function: Callable[[], T]) -> T:
    return function()


def format_reference(policy: object) -> str:
    """Return FILE:CLASS@sha256:HASH for a policy from a policy file or a given class, else ""."""
    for given in list_given_objects():
        if given.value is type(policy):
            return given.reference
    file = get_policy_file(type(policy).__module__)
    return f"{file.stem}:{type(policy).__name__}@sha256:{file.sha256}" if file else ""


def copy_policy_files(files: Iterable[PolicyFile], folder: Path) -> None:
    """Copy policy files into `folder`/code, where a scenario in `folder` finds them.

    Raises:
        OSError: if a copy cannot be written
    """
    for file in files:
        copy = folder / CODE_FOLDER / f"{file.stem}.py"
        if copy.is_file() and copy.read_bytes() == file.source:
            continue  # another run may be reading it now
        copy.parent.mkdir(exist_ok=True)
        copy.write_bytes(file.source)


def record_origins(files: Iterable[PolicyFile], folder: Path) -> None:
    """Record where the copies in `folder`/code came from. They then run as if they were there.

    Raises:
        OSError: if the record cannot be written
    """
    code_folder = folder / CODE_FOLDER
    origins = {
        file.stem: list_places(Path(file.origin), code_folder)
        for file in files
        if isinstance(file, NetworkFile) and file.origin
    }
    known = _read_origins(code_folder)
    if known | origins != known:
        content = json.dumps(ORIGINS.stamp({"origins": known | origins}), indent=2).encode()
        write_atomically(code_folder / ORIGINS_FILE, content)


@contextmanager
def ignore_origins() -> Iterator[None]:
    """Within a `with` block, resolve references to files that cannot import their neighbours.

    A live site approves single files by their hashes, and must run no others.
    """
    token = _uses_origins.set(False)
    try:
        yield
    finally:
        _uses_origins.reset(token)


def _read_origins(code_folder: Path) -> dict[str, list[str]]:
    with suppress(OSError, ValueError, AttributeError, KeyError, TypeError):
        origins = ORIGINS.read_json(code_folder / ORIGINS_FILE)["origins"]
        return {stem: [*map(str, places)] for stem, places in origins.items()}
    return {}


def _find_origin(file: PolicyFile, folder: Path) -> str:
    if not _uses_origins.get():
        return ""
    path = Path(file.path)
    if path.parent == folder:
        return str(path.absolute())
    places = _read_origins(path.parent).get(file.stem)
    return str(choose_place(places, path.parent)) if places else ""


def find_policy_file(reference: str, folder: Path) -> tuple[PolicyFile, str]:
    """Resolve a FILE:NAME reference to the policy file and the class or function name.

    Args:
        reference: FILE:NAME, or FILE:NAME@sha256:HASH
        folder: folder of the scenario; the file is there, or in its folder `code`

    Raises:
        ScenarioError: E126 if the reference is malformed, E139 if the file is missing, cannot be
            read or has another hash
        UsageError: E139 if the file needs the user's consent, see `trust`
    """
    parts = re.fullmatch(REFERENCE_PATTERN, reference)
    if parts is None:
        raise ScenarioError(
            codes.UNKNOWN_POLICY,
            "the value must be the name of a policy, or FILE:CLASS",
            fix='for example use: "my_file:MyClass", for MyClass of my_file.py beside the scenario',
        )
    stem, name, sha256 = parts.groups()
    file = _read_policy_file(stem, folder)
    if sha256 not in (None, file.sha256):
        raise ScenarioError(
            codes.USER_CODE_NOT_LOADED,
            f"{file.path} has changed: its SHA-256 is {file.sha256}",
            fix="restore the original file, or remove @sha256:... to use this one",
        )
    return file, name


def find_user_function(reference: str, folder: Path) -> UserFunction:
    """Resolve a reference to a function or network, without importing its file.

    For arguments and errors see `find_policy_file`.
    """
    if given := find_given_object(reference):
        return UserFunction(given, given.name)
    file, name = find_policy_file(reference, folder)
    return UserFunction(NetworkFile(file.path, file.source, _find_origin(file, folder)), name)


def load_policy_class(reference: str, folder: Path, base: type) -> type:
    """Return the policy class that `reference` names.

    Args:
        reference: FILE:CLASS, or FILE:CLASS@sha256:HASH
        folder: folder of the scenario; the file is there, or in its folder `code`
        base: base class of its interface

    Raises:
        ScenarioError: E126 if the class is missing or does not implement `base`, E139 if the
            file is missing, has another hash or cannot be imported
    """
    if given := find_given_object(reference):
        check_policy_class(policy_class := cast("type", given.value), base)
        return policy_class
    file, name = find_policy_file(reference, folder)
    module = import_policy_file(file)
    classes = {
        key: value
        for key, value in vars(module).items()
        if isinstance(value, type) and value.__module__ == module.__name__
    }
    if name not in classes:
        fix = suggest_name(name, classes) if classes else "define the class in that file"
        raise ScenarioError(codes.UNKNOWN_POLICY, f"no class {name} in {file.path}", fix=fix)
    check_policy_class(classes[name], base)
    return classes[name]


def _read_policy_file(stem: str, folder: Path) -> PolicyFile:
    folders = [folder, folder / CODE_FOLDER]
    paths = [path for place in folders if (path := place / f"{stem}.py").is_file()]
    if not paths:
        names = [file.stem for place in folders if place.is_dir() for file in place.glob("*.py")]
        hint = suggest_name(stem, names)
        raise ScenarioError(
            codes.USER_CODE_NOT_LOADED,
            f"no file {stem}.py beside the scenario",
            fix=hint if hint.startswith("did") else f"put it into {folder}",
        )
    check_python_file(str(paths[0]))
    try:
        return PolicyFile(str(paths[0]), paths[0].read_bytes())
    except OSError as error:
        raise ScenarioError(
            codes.USER_CODE_NOT_LOADED,
            f"{paths[0]} cannot be read ({describe_os_error(error)})",
            fix="check its permissions",
        ) from None


def import_policy_file(file: PolicyFile) -> ModuleType:
    """Return the module of a policy file.

    Raises:
        ScenarioError: E139 with the line, if it cannot be imported
    """
    try:
        return file.import_module()
    except ModuleClashError:
        raise
    except (Exception, SystemExit) as error:
        # Find the failing line. A syntax error has no traceback frame in the file.
        name = file.get_filename(file.module_name)
        lines = [
            frame.lineno
            for frame in traceback.extract_tb(error.__traceback__)
            if frame.filename == name
        ]
        if isinstance(error, SyntaxError) and error.filename == name:
            lines.append(error.lineno)
        place = f"{file.path}:{lines[-1]}" if lines else file.path
        text = " ".join(str(error).split())[:MAX_ERROR_LENGTH]
        fix = "correct the error in the file"
        if isinstance(error, ImportError) and (error.name or "").partition(".")[0] == "p2pftl":
            fix = (
                "import from p2pftl.policies; a saved model or run needs its file unchanged, so"
                " use it with the version of p2pftl that wrote it"
            )
        elif isinstance(error, ImportError):
            neighbour = Path(file.path).parent / (error.name or "")
            is_neighbour = neighbour.is_dir() or Path(f"{neighbour}.py").is_file()
            fix = "the file can import installed packages, but not other files beside it"
            if isinstance(file, NetworkFile) and file.origin:
                fix = "install that package, or put the module beside the file"
            fix = fix if is_neighbour else suggest_install(error) or fix
            if isinstance(file, NetworkFile) and not Path(file.origin).parent.is_dir():
                fix = f"the project is no longer at {file.origin}: add its folder to PYTHONPATH"
        raise ScenarioError(
            codes.USER_CODE_NOT_LOADED,
            f"the Python file cannot be imported: {type(error).__name__} at {place}: {text}",
            fix=fix,
            quoted=text,
        ) from None


def check_policy_class(policy_class: type, base: type) -> None:
    """Check that a class is a frozen dataclass that derives from `base` and implements it.

    Raises:
        ScenarioError: E126 if it is not
    """
    if not (inspect.isclass(policy_class) and issubclass(policy_class, base)):
        name = getattr(policy_class, "__name__", type(policy_class).__name__)
        raise ScenarioError(
            codes.UNKNOWN_POLICY,
            f"{name} is not a subclass of {base.__name__}",
            fix=f"write `from p2pftl.policies import {base.__name__}`"
            f" and `class {name}({base.__name__}):`",
        )
    if (
        not dataclasses.is_dataclass(policy_class)
        or policy_class.__setattr__ is object.__setattr__  # not frozen
    ):
        raise ScenarioError(
            codes.UNKNOWN_POLICY,
            f"{policy_class.__name__} is not a frozen dataclass",
            fix="write @dataclass(frozen=True) above the class",
        )
    members = {*dir(policy_class), *(item.name for item in dataclasses.fields(policy_class))}
    missing = inspect.get_annotations(base).keys() - members
    if isinstance(policy_class, ABCMeta):
        missing |= policy_class.__abstractmethods__
    if missing:
        raise ScenarioError(
            codes.UNKNOWN_POLICY,
            f"the policy class {policy_class.__name__} lacks {', '.join(sorted(missing))}",
            fix=f"see p2pftl.policies.{base.__name__}",
        )

"""Fingerprint a user's function, class or object, so that a changed one is noticed.

A fingerprint decides whether a run may be resumed, and whether cached results may be used. So it
must be equal in every session, and must differ if the object computes something else. It covers:

- the bytecode of the user's functions and classes, but only the names of those from libraries;
- the defaults, closures and global variables that this code uses;
- the source of the user's modules that a function imports in its own body;
- the attributes of objects, and all tensors of a `torch.nn.Module`.

Data are not read: a large array or container counts by its size. A callable with a string attribute
`fingerprint` counts by that string alone. Nothing is pickled or copied.
"""

import dis
import hashlib
import inspect
import math
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any

MAX_ITEMS = 10_000  # a larger array or container is taken for data
_PLAIN_TYPES = (str, bytes, int, float, complex, type(None))
_PARTS_BY_TYPE = {
    CodeType: ("co_code", "co_names", "co_consts"),
    MethodType: ("__func__", "__self__"),
    cached_property: ("func",),
    classmethod: ("__func__",),
    partial: ("func", "args", "keywords"),
    property: ("fget", "fset"),
    staticmethod: ("__func__",),
}
_INSTALL_FOLDERS = {"site-packages", "dist-packages"}
# The last three are often installed from their source folders.
_LIBRARIES = sys.stdlib_module_names | {"p2pftl", "ray", "torch"}


def compute_fingerprint(value: object) -> str:
    """Return the SHA-256 of what determines the behaviour of `value`, in hexadecimal."""
    digest = hashlib.sha256()
    for text, _ in _walk(value):
        digest.update(text.encode())
    return digest.hexdigest()


def list_deferred_imports(value: object) -> set[str]:
    """Return the names that the user's functions behind `value` import in their own bodies."""
    names = set()
    for _, part in _walk(value):
        if isinstance(part, FunctionType) and not is_library(part.__globals__.get("__name__")):
            for code in _list_code(part.__code__):
                module = ""
                for step in dis.get_instructions(code):
                    if step.opname == "IMPORT_NAME":
                        module = step.argval
                        names.add(module)
                    elif step.opname == "IMPORT_FROM":
                        names.add(f"{module}.{step.argval}")
    return names


def _walk(value: object) -> Iterator[tuple[str, object]]:
    """Yield each part of `value`, after the text that stands for it in the fingerprint."""
    # Each visited object is kept with its number, so that no other object can get its id.
    visited: dict[int, tuple[int, object]] = {}
    pending = [value]
    while pending:
        part = pending.pop()
        if type(part) in _PLAIN_TYPES:
            yield f"{part!r},", part
        elif id(part) in visited:
            yield f"@{visited[id(part)][0]},", part
        else:
            if not isinstance(part, tuple | frozenset):  # Python may or may not share equal ones
                visited[id(part)] = len(visited), part
            parts = [*_list_parts(part)]
            yield f"{type(part).__name__}[{len(parts)}]", part
            pending += parts


def is_library(module: str | None) -> bool:
    """Return whether a module is installed, as opposed to a user's script, notebook or project."""
    package = (module or "").partition(".")[0]
    spec = None if package == "__main__" else getattr(sys.modules.get(package), "__spec__", None)
    return is_library_spec(package, spec)


def is_library_spec(package: str, spec: ModuleSpec | None) -> bool:
    """Return `is_library` for a top-level module that need not be imported."""
    places = [spec.origin or "", *(spec.submodule_search_locations or ())] if spec else []
    folders = {folder for place in places for folder in Path(place).parts}
    return package in _LIBRARIES or bool(folders & _INSTALL_FOLDERS)


def _list_parts(value: Any) -> Iterable[object]:
    """Return the values that make up `value`."""
    # No value can be an array or a tensor before these slow libraries are imported.
    numpy = sys.modules.get("numpy")
    torch = sys.modules.get("torch")
    if isinstance(value, ModuleType):
        return [value.__name__]
    if callable(value) and isinstance(getattr(value, "fingerprint", None), str):
        return [value.fingerprint]
    if (numpy and isinstance(value, numpy.ndarray)) or (torch and isinstance(value, torch.Tensor)):
        return _describe_array(value, MAX_ITEMS)
    if torch and isinstance(value, torch.nn.Module):
        return _list_layer_parts(value, torch.Tensor)
    if isinstance(value, dict | MappingProxyType | list | tuple | set | frozenset):
        return _list_items(value)
    if isinstance(value, type):
        return _list_class_parts(value)
    if isinstance(value, FunctionType):
        return _list_function_parts(value)
    return _list_object_parts(value)


def _list_object_parts(value: Any) -> Iterable[object]:
    if names := _PARTS_BY_TYPE.get(type(value)):
        return [getattr(value, name) for name in names]
    attributes = object.__getstate__(value)  # also those in slots
    if not is_library(type(value).__module__):
        return type(value), attributes
    # The attributes of a logger or a file differ between sessions, unlike those of a transform.
    return _format_without_address(value), attributes if callable(value) else None


def _format_without_address(value: object) -> str:
    return re.sub(r" at 0x[0-9A-Fa-f]+", "", repr(value))


def _list_items(container: Any) -> Iterable[object]:
    if len(container) > MAX_ITEMS:
        return [len(container)]
    if isinstance(container, set | frozenset):
        return sorted(container, key=_format_without_address)
    if isinstance(container, list | tuple):
        return container
    return container.items()  # type: ignore[no-any-return]


def _describe_array(array: Any, max_items: float) -> Iterator[object]:
    """Yield the type and shape of an array or tensor, and a hash of its values if they are few."""
    if hasattr(array, "materialize"):  # a lazy layer's parameter has no shape yet
        return
    yield f"{array.dtype}{tuple(array.shape)}{getattr(array, 'requires_grad', '')}"
    if math.prod(array.shape) > max_items:
        return
    if hasattr(array, "tobytes"):  # a NumPy array
        yield array.tolist() if array.dtype.hasobject else array.tobytes()
    elif not array.is_meta:
        values = array.detach().cpu().to_dense()
        if values.itemsize < 4:  # NumPy lacks most of these types, and float32 holds them exactly
            values = values.dequantize()
        yield hashlib.sha256(values.numpy().tobytes()).digest()


def _list_layer_parts(layer: Any, tensor_class: type) -> Iterator[object]:
    """Yield the class, attributes, tensors and children of a `torch.nn.Module`."""
    yield type(layer)
    members = dict(vars(layer))
    members |= layer.named_parameters(recurse=False)
    members |= layer.named_buffers(recurse=False)
    members |= layer.named_children()
    members["training"] = None  # a run sets the mode itself
    for name, member in members.items():
        if isinstance(member, tensor_class):
            yield name, *_describe_array(member, math.inf)
        elif "_hooks" in name and isinstance(member, dict):
            yield name, *member.values()  # the keys count all hooks of the session
        else:
            yield name, member


def _list_class_parts(cls: type) -> Iterator[object]:
    yield cls.__name__
    if is_library(cls.__module__):
        yield cls.__module__
        return
    yield cls.__bases__
    for name, member in vars(cls).items():
        if not name.startswith("__") or inspect.isroutine(member):
            yield name, member


def _list_function_parts(function: FunctionType) -> Iterator[object]:
    yield function.__name__, function.__defaults__, function.__kwdefaults__
    used = [*_read_closure(function)]
    module = function.__globals__.get("__name__")
    if is_library(module):
        yield module, function.__qualname__, used
        return
    steps = [step for code in _list_code(function.__code__) for step in dis.get_instructions(code)]
    names = sorted({step.argval for step in steps if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")})
    used += [function.__globals__.get(name) for name in names]
    # Follow expressions such as `helpers.loss` into the user's own modules.
    attributes = sorted({s.argval for s in steps if s.opname in ("LOAD_ATTR", "LOAD_METHOD")})
    modules: list[ModuleType] = []
    for value in used:
        if isinstance(value, ModuleType) and not (is_library(value.__name__) or value in modules):
            modules.append(value)
            used += [vars(value)[name] for name in attributes if name in vars(value)]
    imported = sorted({step.argval for step in steps if step.opname == "IMPORT_NAME"})
    yield function.__code__, [*used, *filter(None, map(_hash_users_module, imported))]


def _hash_users_module(name: str) -> bytes:
    """Hash the source of a module that a function imports itself, or return b"" for a library.

    The module is not imported for this. A package counts with all its files.
    """
    package = name.partition(".")[0]
    spec = None
    with suppress(ImportError, ValueError):
        spec = None if package in _LIBRARIES else find_spec(package)
    if spec is None:
        return b""
    folders = [*map(Path, spec.submodule_search_locations or ())]
    places = folders or [Path(spec.origin or "")]
    if any(_INSTALL_FOLDERS.intersection(place.parts) for place in places):
        return b""
    files = sorted(file for folder in folders for file in folder.rglob("*.py")) or places
    sources = (file.read_bytes() for file in files if file.is_file())
    return hashlib.sha256(b"".join(sources)).digest()


def _read_closure(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # the variable has no value yet
            yield None


def _list_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a function's code, and that of the functions and classes within it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_code(constant)

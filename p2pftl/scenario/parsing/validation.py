"""Validate parsed YAML values with pydantic and convert them to dataclasses.

A dataclass defines a section of a scenario: its fields are the allowed keys, its annotations are
the validation rules, and its docstring is the help text. Validation is strict, so the string "3" is
not a number. A policy is imported only when a scenario names it.
"""

import dataclasses
import errno
import inspect
import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NotRequired,
    TypedDict,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

from pydantic import (
    Field,
    GetCoreSchemaHandler,
    GetJsonSchemaHandler,
    JsonValue,
    PydanticUserError,
    TypeAdapter,
    ValidationError,
    ValidationInfo,
    with_config,
)
from pydantic_core import CoreSchema, PydanticCustomError, core_schema, to_jsonable_python

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, suggest_name
from p2pftl.core.plugins.policy_files import (
    REFERENCE_PATTERN,
    check_policy_class,
    find_user_function,
    load_policy_class,
)
from p2pftl.core.plugins.registry import FunctionOrName, NestedPolicy, find_policy, list_policies
from p2pftl.core.utils.optional import suggest_install

PATH_KEYS = frozenset(
    {"path", "manifest", "boxes", "annotations", "folder", "file", "config_file", "scenario"}
    | {"public"}
)


def make_validation_error(
    code: str,
    problem: str,
    fix: str = "",
    *,
    at: tuple[str | int, ...] = (),
    key: bool = False,
    show_value: bool = True,
) -> ValidationError:
    """Return a pydantic `ValidationError` that carries a p2pftl error code and fix.

    Args:
        code: code of the error, such as E118
        at: key path of the invalid part, relative to the validated value
        key: whether the key is wrong, not its value
    """
    custom = PydanticCustomError(
        "p2pftl",
        "{problem}",
        {"code": code, "problem": problem, "fix": fix, "key": key, "show_value": show_value},
    )
    return ValidationError.from_exception_data(
        "p2pftl", [{"type": custom, "loc": at, "input": None}]
    )


@cache
def build_validator(cls: type, **options: Any) -> TypeAdapter[dict[str, Any]]:
    """Return a pydantic validator for the scenario keys of a dataclass.

    The validator wraps a TypedDict instead of the dataclass, for three reasons: some fields are not
    keys, a policy can share a mapping with its enclosing section, and paths must be absolute before
    `__post_init__` runs. See `_list_key_types` for `options`.
    """
    name = options.get("use") or cls.__name__
    form = cast(Any, TypedDict)(name, _list_key_types(cls, **options))
    form.__doc__ = _summarize_docstring(cls)
    return TypeAdapter(with_config(extra="forbid")(form))


@cache
def _list_key_types(
    cls: type, use: str = "", key: str = "use", holder: type | None = None, slot: str = ""
) -> dict[str, object]:
    """Return the type annotation of each scenario key that a dataclass defines.

    Args:
        use: the policy's name, if `cls` is a policy
        holder: the enclosing dataclass, if its other fields are written in the same mapping as the
            policy's keys
        slot: field of `holder` that contains the policy
    """
    fields: dict[str, object] = {}
    if use:
        fields[key] = Annotated[Literal[use], Field(description=_summarize_docstring(cls))]
    for owner in (holder, cls):
        if owner is None:
            continue
        for item in dataclasses.fields(owner):
            is_slot = owner is holder and item.name == slot
            if item.init and not is_slot and item.metadata.get("key", True):
                fields.setdefault(item.name, _build_field(owner, item))
    return fields


def parse_dataclass(
    cls: type, value: Mapping[str, object], folder: Path | None, **options: Any
) -> Any:
    """Validate a mapping against the fields of a dataclass, and return an instance.

    Args:
        folder: folder for relative paths, None to leave them as they are
        options: further arguments of `build_validator`

    Raises:
        ValidationError: the mapping does not match the fields, or the class rejected the values
    """
    allowed = list_allowed_keys(cls, **options)
    for key in value:
        if key not in allowed:
            fix = suggest_name(key, allowed)
            raise make_validation_error(codes.UNKNOWN_KEY, "unknown key", fix, at=(key,), key=True)
    given = build_validator(cls, **options).validate_json(
        json.dumps(value), strict=True, context={"folder": folder}
    )
    if slot := options.get("slot", ""):
        policy: object = make_instance(cls, _select_fields(cls, given), folder)
        return make_instance(
            options["holder"], {**_select_fields(options["holder"], given), slot: policy}, folder
        )
    return make_instance(cls, _select_fields(cls, given), folder)


def make_instance[T](cls: type[T], given: Mapping[str, object], folder: Path | None) -> T:
    """Create an instance of `cls` from validated values, making paths absolute."""
    values = {name: _resolve_value(name, value, folder) for name, value in given.items()}
    try:
        return cls(**values)
    except P2pftlError as error:
        raise make_validation_error(
            error.code, error.problem, error.fix, show_value=False
        ) from None
    except (ValueError, TypeError) as error:
        raise make_validation_error(
            codes.OUT_OF_RANGE,
            f"{cls.__name__} does not accept these values ({type(error).__name__})",
            "see the documentation of this class",
            show_value=False,
        ) from None


@dataclass(frozen=True)
class DefaultPolicy:
    """A default factory that imports and creates a policy when it is needed."""

    interface: str
    name: str

    def __call__(self) -> Any:
        return find_policy(self.interface, self.name)()


@dataclass(frozen=True)
class PolicyField:
    """Pydantic annotation for a dataclass field that contains a policy.

    In a scenario it is written as `{use: NAME, ...}` or NAME, where NAME is an installed policy, or
    FILE:CLASS for a class in a Python file beside the scenario.

    Attributes:
        interface: kind of policy, such as "codec"
        slot: see `_list_key_types`
        excluded: names that are not allowed here
        default: name of the field's `DefaultPolicy`, whose keys can be given without `use`
    """

    interface: str
    key: str = "use"
    slot: str = ""
    excluded: tuple[str, ...] = ()
    default: str = ""

    @staticmethod
    def from_nested(nested: NestedPolicy) -> PolicyField:
        """Create a `PolicyField` annotation from a `NestedPolicy` marker."""
        return PolicyField(nested.interface, slot=nested.slot, excluded=nested.excluded)

    def __get_pydantic_core_schema__(
        self, source: type, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        holder = {"holder": source, "slot": self.slot} if self.slot else {}
        base = get_type_hints(source)[self.slot] if self.slot else source
        return core_schema.with_info_plain_validator_function(
            partial(self._read_policy, holder, base), metadata={"holder": holder}
        )

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, object]:
        holder = _get_schema_metadata(schema)["holder"]
        forms = {
            name: build_validator(
                find_policy(self.interface, name), use=name, key=self.key, **holder
            )
            for name in self._list_allowed()
        }
        choices = [handler(form.core_schema) for form in forms.values()]
        # Policies whose only required key is their name can be written as the name alone.
        without_settings = [
            name
            for name, choice in zip(forms, choices, strict=True)
            if choice["required"] == [self.key]
        ]
        for name, choice in zip(forms, choices, strict=True):
            if name == self.default and len(choice["properties"]) > 1:
                choice["required"].remove(self.key)
        reference = {
            "type": "string",
            "pattern": f"^{REFERENCE_PATTERN}$",
            "description": "FILE:CLASS, a class in a Python file beside the scenario",
        }
        choices.append(
            {"type": "object", "properties": {self.key: reference}, "required": [self.key]}
        )
        if self.key == "use":
            names = [{"enum": without_settings}] if without_settings else []
            choices = [*names, reference, *choices]
        return {"oneOf": choices}

    def _read_policy(
        self, holder: dict[str, object], base: type, value: object, info: ValidationInfo
    ) -> object:
        """Look up the policy class that `value` names, and instantiate it with the other keys."""
        known = self._list_allowed() or ["my_file:MyClass"]
        if isinstance(value, str):
            value = {self.key: value}
        if not isinstance(value, dict):
            raise make_validation_error(
                codes.WRONG_TYPE,
                f"the policy must be a name or a mapping like {{{self.key}: {known[0]}}}",
                "allowed: " + ", ".join(known),
            )
        if self._has_only_keys_of_default(value):
            value = {self.key: self.default, **value}
        name = value.get(self.key)
        if name is None:
            raise make_validation_error(
                codes.WRONG_TYPE,
                f"the key `{self.key}` is missing",
                "allowed: " + ", ".join(known),
                show_value=False,
            )
        if not isinstance(name, str):
            raise make_validation_error(
                codes.AMBIGUOUS_TEXT,
                "the policy name must be a string",
                f'quote it: "{name}"',
                at=(self.key,),
            )
        folder = get_base_folder(info)
        if ":" in name:
            cls = _load_policy_class(name, folder or Path(), base, self.key)
        elif name in known:
            cls = _import_policy(self.interface, name, base, self.key)
        else:
            raise make_validation_error(
                codes.UNKNOWN_POLICY,
                f"no such {self.interface}",
                suggest_name(name, known),
                at=(self.key,),
            )
        self._check_field_names(cls, holder.get("holder"))
        return parse_dataclass(cls, value, folder, use=name, key=self.key, **holder)

    def _has_only_keys_of_default(self, value: Mapping[str, object]) -> bool:
        """Return whether a mapping configures the default policy, as `{deadline: 2}` does."""
        if not (self.default and value):
            return False
        return value.keys() <= set(list_allowed_keys(find_policy(self.interface, self.default)))

    def _check_field_names(self, cls: type, holder: object) -> None:
        """Reject a policy whose field has the same name as a key of the enclosing section."""
        section_keys = list_allowed_keys(holder) if isinstance(holder, type) else []
        reserved = {self.key, *section_keys} - {self.slot}
        if taken := sorted(reserved.intersection(list_allowed_keys(cls))):
            raise make_validation_error(
                codes.UNKNOWN_POLICY,
                f"{cls.__name__} has the field {taken[0]}, which is already a key of this section",
                "rename the field; taken: " + ", ".join(sorted(reserved)),
                at=(self.key,),
                show_value=False,
            )

    def _list_allowed(self) -> list[str]:
        return sorted(list_policies(self.interface).keys() - set(self.excluded))


@dataclass(frozen=True)
class FunctionField:
    """Pydantic annotation for a function given by a built-in name or as FILE:FUNCTION.

    The file is read but not imported, because importing it would load torch.
    """

    names: tuple[str, ...] = ()

    def __get_pydantic_core_schema__(
        self, source: type, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        return core_schema.with_info_plain_validator_function(self._read_function)

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, object]:
        names = [{"enum": [*self.names]}] if self.names else [{"type": "null"}]
        return {"anyOf": [*names, {"type": "string", "pattern": f"^{REFERENCE_PATTERN}$"}]}

    def _read_function(self, value: object, info: ValidationInfo) -> object:
        if value in self.names or (value is None and not self.names):
            return value
        if not isinstance(value, str) or ":" not in value:
            choices = ", ".join([*self.names, 'FILE:FUNCTION such as "my_file:my_function"'])
            fix = suggest_name(str(value), self.names) if self.names else ""
            raise make_validation_error(codes.AMBIGUOUS_TEXT, f"the value must be {choices}", fix)
        try:
            return find_user_function(value, get_base_folder(info) or Path())
        except P2pftlError as error:
            raise make_validation_error(error.code, error.problem, error.fix) from None


@dataclass(frozen=True)
class SectionField:
    """Pydantic annotation for a field that contains a dataclass, written as a mapping."""

    def __get_pydantic_core_schema__(
        self, source: type, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        return core_schema.with_info_plain_validator_function(
            partial(parse_section, source), metadata={"section": source}
        )

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, object]:
        return handler(build_validator(_get_schema_metadata(schema)["section"]).core_schema)


def parse_section(cls: type, value: object, info: ValidationInfo) -> Any:
    """Validate a scenario section and return it as an instance of the dataclass `cls`."""
    if not isinstance(value, dict):
        raise make_validation_error(
            codes.WRONG_TYPE,
            "the section must be a mapping (key: value)",
            "allowed: " + ", ".join(list_allowed_keys(cls)),
        )
    return parse_dataclass(cls, value, get_base_folder(info))


def _get_schema_metadata(schema: CoreSchema) -> dict[str, Any]:
    metadata: dict[str, Any] = schema.get("metadata", {})
    return metadata


def list_allowed_keys(cls: type, **options: Any) -> list[str]:
    """Return the scenario keys that a dataclass accepts. See `build_validator` for `options`."""
    return list(_list_key_types(cls, **options))


def find_registered_name(interface: str, policy: object) -> str:
    """Return the name of an installed policy, "" if its class is not registered."""
    cls = type(policy)
    for name, target in list_policies(interface).items():
        module, _, class_name = target.partition(":")
        if class_name == cls.__qualname__ and (
            module == cls.__module__ or find_policy(interface, name) is cls
        ):
            return name
    return ""


def get_base_folder(info: ValidationInfo) -> Path | None:
    """Return the base folder for relative paths from pydantic's validation context."""
    folder: Path | None = (info.context or {}).get("folder")
    return folder


def resolve_path(path: Path, folder: Path | None) -> Path:
    """Make a path absolute.

    A relative path is resolved against the scenario's `folder`, or against the working folder if
    the file exists only there.
    """
    path = Path(os.path.expanduser(path))
    if not path.is_absolute() and folder is not None:
        in_folder, in_working_folder = map(os.path.realpath, (folder / path, path))
        only_there = os.path.exists(in_working_folder) and not os.path.exists(in_folder)
        return Path(in_working_folder if only_there else in_folder)
    return path


def refers_to_file_or_folder(key: str, text: str) -> bool:
    """Return whether the value of a key names a file or folder."""
    return key in PATH_KEYS or text.endswith(".safetensors")


def _resolve_value(name: str, value: object, folder: Path | None) -> object:
    if not (
        isinstance(value, Path)
        or (isinstance(value, str) and refers_to_file_or_folder(name, value))
    ):
        return value
    path = resolve_path(Path(value), folder)
    try:
        path.lstat()
    except OSError as error:
        if error.errno == errno.ENAMETOOLONG:
            raise make_validation_error(
                codes.FILE_NOT_ACCESSIBLE,
                "this path is too long",
                "shorten it",
                at=(name,),
                show_value=False,
            ) from None
    return path if isinstance(value, Path) else str(path)


def _import_policy(interface: str, name: str, base: type, key: str) -> type:
    try:
        cls = find_policy(interface, name)
        check_policy_class(cls, base)
    except P2pftlError as error:
        raise make_validation_error(error.code, error.problem, error.fix, at=(key,)) from None
    except (ImportError, AttributeError) as error:
        problem = (
            f"{name} is registered as {list_policies(interface)[name]}, which cannot be imported"
            f" ({type(error).__name__})"
        )
        raise make_validation_error(
            codes.UNKNOWN_POLICY,
            problem,
            suggest_install(error) or "repair or reinstall the package that contains it",
            at=(key,),
            show_value=False,
        ) from None
    return cls


def _load_policy_class(reference: str, folder: Path, base: type, key: str) -> type:
    try:
        cls = load_policy_class(reference, folder, base)
        build_validator(cls)
    except P2pftlError as error:
        raise make_validation_error(error.code, error.problem, error.fix, at=(key,)) from None
    except (PydanticUserError, NameError) as error:
        raise make_validation_error(
            codes.UNKNOWN_POLICY,
            f"the fields of this class cannot be keys of a scenario ({type(error).__name__})",
            "annotate them with int, float, bool, str, tuples of these, or dataclasses",
            at=(key,),
        ) from None
    return cls


def _select_fields(cls: type, given: Mapping[str, object]) -> dict[str, object]:
    return {
        item.name: given[item.name]
        for item in dataclasses.fields(cls)
        if item.init and item.name in given
    }


def _build_field(owner: type, item: dataclasses.Field[object]) -> object:
    """Return the pydantic annotation of a scenario key, with its description.

    The default only appears in the JSON Schema. The dataclass is what applies it.
    """
    factory = item.default_factory
    default = factory.name if isinstance(factory, DefaultPolicy) else item.default

    def show_default(schema: dict[str, JsonValue]) -> None:
        if default is not dataclasses.MISSING:
            schema["default"] = to_jsonable_python(default)

    field = Field(
        description=_describe_fields(owner).get(item.name), json_schema_extra=show_default
    )
    hint: object = _read_type_hints(owner)[item.name]
    if isinstance(factory, DefaultPolicy):
        base, policy_field = get_args(hint)
        hint = Annotated[base, dataclasses.replace(policy_field, default=factory.name)]
    hint = Annotated[hint, field]
    return hint if default is factory is dataclasses.MISSING else NotRequired[hint]


@cache
def _read_type_hints(cls: type) -> dict[str, object]:
    return {
        name: _wrap_hint(hint) for name, hint in get_type_hints(cls, include_extras=True).items()
    }


def _wrap_hint(hint: Any) -> Any:
    """Annotate a type hint so that nested dataclasses and policies use p2pftl's validation.

    Without `SectionField`, pydantic would read the dataclass itself, without our error messages.
    """
    origin = get_origin(hint)
    args = get_args(hint)
    if origin is dict:
        return dict[args[0], _wrap_hint(args[1])]  # type: ignore[valid-type,misc]
    if origin is UnionType and args[1:] == (NoneType,):
        return _wrap_hint(args[0]) | None
    if origin is Annotated:
        return Annotated[args[0], *map(_wrap_annotation, args[1:])]
    if isinstance(hint, type) and dataclasses.is_dataclass(hint):
        return Annotated[hint, SectionField()]
    return hint


def _wrap_annotation(annotation: object) -> object:
    if isinstance(annotation, NestedPolicy):
        return PolicyField.from_nested(annotation)
    return FunctionField(annotation.names) if isinstance(annotation, FunctionOrName) else annotation


def _summarize_docstring(cls: type) -> str:
    """Return the first paragraph of a class docstring, or "" if it is auto-generated."""
    text = cls.__doc__ or ""
    if text.startswith(f"{cls.__name__}("):
        return ""
    return text.strip().split("\n\n")[0].replace("\n", " ").strip()


@cache
def _describe_fields(cls: type) -> dict[str, str]:
    """Return each field's description from the docstrings of a class and its bases."""
    descriptions: dict[str, str] = {}
    for base in reversed(cls.__mro__):
        _, _, section = inspect.cleandoc(base.__doc__ or "").partition("\nAttributes:\n")
        for item in re.split(r"\n(?=    \w)", "\n" + section.partition("\n\n")[0])[1:]:
            names, _, meaning = " ".join(item.split()).partition(": ")
            descriptions |= dict.fromkeys(names.split(", "), meaning)
    return descriptions

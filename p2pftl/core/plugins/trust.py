"""One rule for the code that scenarios, model files and federations name as `module:name`.

- Built-in policies and the networks of known packages always run.
- A Python file beside a scenario runs, because the user has chosen to run that scenario.
- Anything else needs the user's consent: another installed package, and a Python file beside a
  model file or in a finished run.

The user consents with `--trust`, and a site with `limits.code`. Consent is never stored beside the
input, whose author could forge it. It lasts for a `with grant_trust()` block.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar

from p2pftl.core import codes
from p2pftl.core.errors import UsageError

NETWORK_PACKAGES = ("torchvision.models", "torchvision.models.video", "monai.networks.nets")
"""Modules that only build networks."""

_NETWORKS_THAT_FETCH = ("Transchex", "MultiModal", "get_model")
_ADD_TRUST = "if you trust its author, add --trust (in Python: trust=True)"
# None while a scenario is run without consent, which allows only the Python files beside it.
_is_trusted: ContextVar[bool | None] = ContextVar("is_trusted", default=None)


def grant_trust(has_consent: bool = True) -> AbstractContextManager[None]:
    """Allow any code within a `with` block, if the user has consented."""
    return _decide(is_trusted=True) if has_consent else nullcontext()


def withhold_trust() -> AbstractContextManager[None]:
    """Refuse Python files within a `with` block, unless an outer block has granted trust."""
    return _decide(is_trusted=False)


@contextmanager
def _decide(*, is_trusted: bool) -> Iterator[None]:
    # The outermost block decides, because it is the closest to the user.
    earlier = _is_trusted.get()
    token = _is_trusted.set(is_trusted if earlier is None else earlier)
    try:
        yield
    finally:
        _is_trusted.reset(token)


def is_trust_granted() -> bool:
    """Return whether the user has consented to any code."""
    return bool(_is_trusted.get())


def check_python_file(path: str) -> None:
    """Raise E139 if a Python file belongs to a model or run that the user has not trusted."""
    if _is_trusted.get() is False:
        problem = f"loading it would run the Python file {path}"
        raise UsageError(codes.USER_CODE_NOT_LOADED, problem, fix=_ADD_TRUST)


def check_installed_network(reference: str, arguments: Mapping[str, object]) -> None:
    """Raise E139 unless the network MODULE:NAME is known, or the user has consented."""
    if not (is_known_network(reference, arguments) or is_trust_granted()):
        problem = (
            f"the file would call {reference} with arguments of its choice, which can run any code"
        )
        raise UsageError(codes.USER_CODE_NOT_LOADED, problem, fix=_ADD_TRUST)


def is_known_network(reference: str, arguments: Mapping[str, object]) -> bool:
    """Return whether MODULE:NAME only builds a network, and gets no path or address."""
    module, _, name = reference.partition(":")
    is_known = module in NETWORK_PACKAGES and name not in _NETWORKS_THAT_FETCH
    return is_known and not _contains_path(arguments)


def _contains_path(value: object) -> bool:
    if isinstance(value, Mapping):
        return _contains_path([*value.values()])
    if isinstance(value, list):
        return any(map(_contains_path, value))
    return isinstance(value, str) and bool(re.search(r"[/:.\\]", value))

"""User-facing errors, each with a code, a location and a suggested fix."""

import difflib
import errno
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

from p2pftl.core import codes

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_FAILED_ALLOCATION = re.compile("DefaultCPUAllocator|std::bad_alloc")


OUTPUT_IS_LOG_VARIABLE = "P2PFTL_OUTPUT_IS_LOG"
"""Set by a comparison for its runs, whose output it keeps in files."""


class P2pftlError(Exception):
    """Base class of all errors that a user sees; printed as one line, with exit code 2.

    Never put a raw DICOM value or patient text into an argument. Another exception's message is
    allowed only if its code got no data from p2pftl, and must then be given as `quoted` too.

    Args:
        code: a constant of `p2pftl.core.codes`
        where: place of the error, such as "quickstart.yaml:12:3", or ""
        fix: how to fix it, or ""
        quoted: the part of `problem` that is another exception's message. It is for the terminal
            only, see `format_for_files`.

    Attributes:
        answers: for a question, a line with the options of each answer. They may hold paths, so
            only the terminal shows them.
    """

    answers: Sequence[str] = ()

    def __init__(
        self, code: str, problem: str, *, where: str = "", fix: str = "", quoted: str = ""
    ) -> None:
        super().__init__(code, problem)
        self.code = code
        self.problem = problem
        self.where = where
        self.fix = fix
        self.quoted = quoted

    def __str__(self) -> str:
        place = f"{self.where}: " if self.where else ""
        message = f"{self.code} {place}{self.problem}"
        if not self.fix:
            return message
        if self.problem.endswith("?"):
            return f"{message} {self.fix[0].upper()}{self.fix[1:]}"
        return f"{message}; {self.fix}"

    def format_for_files(self) -> str:
        """Return the message for logs and reports, which never hold another exception's text."""
        return str(self).replace(f": {self.quoted}", "") if self.quoted else str(self)

    def __reduce__(self) -> tuple[object, ...]:
        arguments = self.code, self.problem, self.where, self.fix, self.quoted
        return _rebuild_error, (type(self), *arguments)


def _rebuild_error(
    kind: type[P2pftlError], code: str, problem: str, where: str, fix: str, quoted: str
) -> P2pftlError:
    return kind(code, problem, where=where, fix=fix, quoted=quoted)


@contextmanager
def relocate_errors(relocate: Callable[[str], str]) -> Iterator[None]:
    """Replace the place `where` of a `P2pftlError` in this context by `relocate(where)`."""
    try:
        yield
    except P2pftlError as error:
        error.where = relocate(error.where)
        raise


class ScenarioError(P2pftlError):
    """The scenario cannot be run as written (E1xx)."""


class TopologyError(P2pftlError):
    """The topology does not fit the scenario (E2xx)."""


class DataError(P2pftlError):
    """A study, image or manifest cannot be used (E3xx)."""


class MessageError(P2pftlError):
    """A message is refused (E4xx); counted per sender, never fatal."""


class CheckpointError(P2pftlError):
    """A checkpoint or model file is missing, damaged or incompatible (E5xx)."""


class UsageError(P2pftlError):
    """The command cannot run with these options or in this environment (E6xx)."""


def suggest_name(found: str, allowed: Iterable[str]) -> str:
    """Return a hint for the unknown name `found`: "did you mean rounds?" or "allowed: a, b, c"."""
    options = sorted(set(allowed))
    matches = difflib.get_close_matches(found, options, n=1, cutoff=0.6)
    return f"did you mean {matches[0]}?" if matches else "allowed: " + ", ".join(options)


def describe_os_error(error: OSError) -> str:
    """Return the operating system's description of an error, such as "Permission denied".

    Unlike `str(error)`, the result never contains a path, which could name a patient.
    """
    return os.strerror(error.errno) if error.errno else type(error).__name__


def explain_full_disk(error: BaseException) -> CheckpointError | None:
    """Return E509 if a write has failed for lack of space, and None for any other exception."""
    if isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS:
        problem = f"cannot write: {os.strerror(error.errno)}"
        return CheckpointError(codes.DISK_FULL, problem, fix="free some space")
    if isinstance(error, P2pftlError) and error.code == codes.OUTPUT_NOT_WRITABLE:
        full = explain_full_disk(error.__context__) if error.__context__ else None
        if full:
            return CheckpointError(full.code, error.problem, where=error.where, fix=full.fix)
    return None


def explain_out_of_memory(error: BaseException) -> P2pftlError | None:
    """Return E622 if an allocation has failed, and None for any other exception."""
    torch = sys.modules.get("torch")  # only a process that has imported torch can raise its error
    fix = "lower training.batch, --workers or the size of the images or patches"
    if torch and isinstance(error, torch.OutOfMemoryError):
        problem = "the GPU ran out of memory"
        return P2pftlError(codes.OUT_OF_MEMORY, problem, fix=f"{fix}, or use the device cpu")
    # On a CPU, torch has no error type for this.
    is_refused = isinstance(error, RuntimeError) and _FAILED_ALLOCATION.search(str(error))
    is_unmapped = isinstance(error, OSError) and error.errno == errno.ENOMEM
    if is_refused or is_unmapped or isinstance(error, MemoryError):
        problem = "the process ran out of memory"
        return P2pftlError(codes.OUT_OF_MEMORY, problem, fix=f"give it more memory, or {fix}")
    return None

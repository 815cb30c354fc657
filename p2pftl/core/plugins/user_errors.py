"""Report an exception from a user's function as one error, with the user's file and line."""

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, ScenarioError, explain_out_of_memory
from p2pftl.core.plugins.fingerprints import is_library
from p2pftl.core.utils.optional import suggest_install

# The text of any exception may quote data, as pandas quotes cells in a TypeError.
_SHOW_ERROR = (
    "its text may hold patient data, and is only in the traceback of a single run: use the local"
    " executor, and on the command line set P2PFTL_DEBUG=1"
)


@contextmanager
def explain_user_errors(where: str) -> Iterator[None]:
    """Convert any exception in the `with` block to the error E140, which names the key `where`."""
    try:
        yield
    except P2pftlError:
        raise
    except (Exception, SystemExit) as error:
        if out_of_memory := explain_out_of_memory(error):
            raise out_of_memory from error
        problem = f"{type(error).__name__}{_find_line(error)}"
        fix = suggest_install(error) or _SHOW_ERROR
        raise ScenarioError(codes.USER_CODE_FAILED, problem, where=where, fix=fix) from error


def _find_line(error: BaseException) -> str:
    """Return " at FILE:LINE" of the innermost line in the user's code, or ""."""
    for frame, line in reversed([*traceback.walk_tb(error.__traceback__)]):
        if not is_library(frame.f_globals.get("__name__")):
            return f" at {Path(frame.f_code.co_filename).name}:{line}"
    return ""

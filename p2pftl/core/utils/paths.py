"""Look up a path without mistaking an error for a missing file."""

import stat
from pathlib import Path


def is_regular_file(path: Path) -> bool:
    """Return whether a regular file exists at `path`, following symbolic links.

    Since Python 3.14, `Path.is_file` and `Path.exists` return False after any error. Use this
    function where an unreachable file must not count as missing.

    Raises:
        OSError: if the answer is unknown, for example without permission to enter the folder
    """
    try:
        return stat.S_ISREG(path.stat().st_mode)
    except FileNotFoundError, NotADirectoryError:
        return False

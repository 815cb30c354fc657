"""Refuse Windows, before an import of a module that only POSIX systems have fails."""

import platform

from p2pftl.core import codes
from p2pftl.core.errors import UsageError


def check_operating_system() -> None:
    """Raise E609 on Windows."""
    if platform.system() == "Windows":
        problem = "p2pftl does not run on Windows itself, so install it in WSL 2"
        raise UsageError(codes.UNSUPPORTED_SYSTEM, f"{problem} (wsl --install)")

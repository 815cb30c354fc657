"""Define the `keys` command."""

import hashlib
import os
from pathlib import Path
from typing import Annotated

import typer

from p2pftl import codes
from p2pftl.cli.options import argument
from p2pftl.errors import UsageError
from p2pftl.utils.terminal_text import print_text


def keys(
    names: Annotated[
        list[str], argument(metavar="NAME...", help="Names of twins, or cloud for the cloud.")
    ],
    out: Annotated[Path, typer.Option(metavar="DIR", help="Folder of the keys.")] = Path("keys"),
) -> int:
    """Generate key pairs for signing and encrypting messages."""
    from p2pftl.protocol.security.key_files import PRIVATE_SUFFIX, PUBLIC_SUFFIX, write_key_files
    from p2pftl.protocol.security.keys import PrivateKeys
    from p2pftl.scenario.schema import NAME_PATTERN

    for name in names:
        if not NAME_PATTERN.fullmatch(name):
            fix = "use the name of a twin in the scenario, such as ct-01, or cloud"
            raise UsageError(
                codes.INVALID_OPTIONS, f"{name[:80]!r} is no name of a participant", fix=fix
            )
        for file in (out / f"{name}{PRIVATE_SUFFIX}", out / f"{name}{PUBLIC_SUFFIX}"):
            if os.path.lexists(file):
                fix = "keys are never written over: remove it, or choose another --out"
                raise UsageError(codes.OUTPUT_EXISTS, "exists", where=str(file), fix=fix)
    for name in dict.fromkeys(names):
        try:
            write_key_files(out, name, PrivateKeys())
        except OSError as error:
            problem = f"cannot be written (errno {error.errno})"
            raise UsageError(
                codes.OUTPUT_NOT_WRITABLE, problem, where=str(out), fix="choose another --out"
            ) from None
        public = out / f"{name}{PUBLIC_SUFFIX}"
        print_text(f"{public} SHA-256 {hashlib.sha256(public.read_bytes()).hexdigest()}")
    print_text(
        f"share the {PUBLIC_SUFFIX} files; a {PRIVATE_SUFFIX} file stays with its participant"
    )
    return 0

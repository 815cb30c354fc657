"""Keep a file of an older format before it is rewritten in the current one."""

from pathlib import Path

from p2pftl.core.utils.atomic_write import write_atomically


def keep_original(file: Path, found: int) -> Path:
    """Copy a file of the format `found` before it is rewritten, and return the path of the copy.

    An existing copy stays, so a conversion can be repeated after a crash.

    Raises:
        OSError: if the copy cannot be written
    """
    copy = file.with_name(f"{file.name}.format-{found}")
    if not copy.exists():
        write_atomically(copy, file.read_bytes(), mode=file.stat().st_mode & 0o777, durable=True)
    return copy


def list_originals(file: Path) -> list[Path]:
    """Return the copies that `keep_original` has made of a file."""
    return sorted(file.parent.glob(f"{file.name}.format-*"))

"""Hold back all releases of a restored site, until its operator confirms what happened since.

    SITE/keys/site/original    the time at which the file system last changed the site's key file
    SITE/privacy/restored      exists while releases are held, and gives the reason

No copying tool can set that time (ctime), so a copied folder is recognised even if the ledger's
copy was restored with it. `ledger_file` also starts a hold if the copy is newer or lost.
"""

from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.hospital.ledger.site_files import SiteFiles

_HOLD_FILE = "privacy/restored"
COPIED = "the site folder was restored, copied or moved, or its key got other permissions"


def hold_releases(site: SiteFiles, reason: str) -> None:
    """Forbid all releases until `mark_as_original` is called."""
    file = site.folder / _HOLD_FILE
    make_private_folder(file.parent)
    write_atomically(file, reason, durable=True)


def mark_as_original(site: SiteFiles) -> None:
    """Record that this folder is the site's current one, which ends any hold."""
    write_atomically(_find_stamp(site), _read_change_time(site), durable=True)
    (site.folder / _HOLD_FILE).unlink(missing_ok=True)


def read_hold_reason(site: SiteFiles) -> str:
    """Return why releases are held, or "". Open the ledger first, which may start a hold."""
    file = site.folder / _HOLD_FILE
    if file.exists():
        return file.read_text(errors="replace") or COPIED
    stamp = _find_stamp(site)
    return "" if stamp.exists() and stamp.read_bytes() == _read_change_time(site) else COPIED


def make_hold_error(site: SiteFiles, reason: str) -> UsageError:
    """Return the E655 error that tells the operator how to end a hold."""
    problem = f"nothing is released, because {reason}"
    fix = "run p2pftl site confirm-restore"
    return UsageError(codes.SITE_RESTORED, problem, where=str(site.folder), fix=fix)


def _find_stamp(site: SiteFiles) -> Path:
    return site.secret_file.with_name("original")


def _read_change_time(site: SiteFiles) -> bytes:
    return str(site.secret_file.stat().st_ctime_ns).encode()

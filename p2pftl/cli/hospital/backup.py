"""Define `site backup` and `site confirm-restore`."""

from pathlib import Path
from typing import Annotated

import typer

from p2pftl.cli.hospital import prompts
from p2pftl.cli.hospital.site import DEFAULT_FOLDER, SiteFolder, find_federation
from p2pftl.cli.options import argument, option
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import print_text

_CHECKLIST = """\
Enter whatever is missing above, before you confirm:
  a withdrawal       p2pftl site withdraw --in-advance
  a decline          p2pftl site decline --experiment NAME
  a stop or a pin    see p2pftl site models; choose with site pin, or remove pacs.answers
  a removed member   add --federation FILE, with the organiser's newest file
  a release          add --released NAME; the other members can tell you"""


@track_activity("writing the backup")
def backup(
    target: Annotated[Path, argument(metavar="FOLDER", help="A new folder, on another disk.")],
    folder: SiteFolder = DEFAULT_FOLDER,
) -> int:
    """Write a consistent copy of this site, without identified data.

    Safe while the node is running.
    """
    from p2pftl.hospital.backup import write_backup
    from p2pftl.hospital.membership.site import open_site

    site = open_site(folder)
    write_backup(site, target)
    print_text(f"wrote {target}; protect it, as it holds private keys and pseudonymised data")
    print_text("keep separately: the federation file, and your own files that site.yaml names")
    if site.config.pacs and site.config.pacs.labels:
        print_text(f"note {site.config.pacs.labels} names patients, so it is not in the backup")
    print_text("to restore: copy it to the site folder's place; then p2pftl site confirm-restore")
    return 0


@track_activity("reading the ledger")
def confirm_restore(
    folder: SiteFolder = DEFAULT_FOLDER,
    released: Annotated[
        list[str] | None,
        option(
            "--released",
            metavar="NAME",
            help="An experiment with a release that the ledger lacks. Repeatable.",
        ),
    ] = None,
    federation: Annotated[
        Path | None,
        option("--federation", metavar="FILE", help="Take newer members from this file."),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm without a prompt.")] = False,
) -> int:
    """After a restore or a move, confirm what happened since, so that the node may run again."""
    from p2pftl.hospital.consortium.experiments import find_experiment
    from p2pftl.hospital.consortium.restore import describe_ledger, end_hold, enter_lost_release
    from p2pftl.hospital.ledger.ledger_file import detect_restore
    from p2pftl.hospital.membership.site import open_site
    from p2pftl.hospital.withdrawal import delete_restored_images

    site = find_federation(folder, federation)[0] if federation else open_site(folder)
    experiments = [find_experiment(site, name) for name in released or ()]
    delete_restored_images(site)
    reason = detect_restore(site)
    for line in (reason or "no restore awaits confirmation", *describe_ledger(site)):
        print_text(line)
    if not (reason or experiments):
        return 0
    if not yes:
        for line in _CHECKLIST.splitlines():
            print_text(line)
        action = "confirm that nothing else has happened, and that the old node is off"
        prompts.require_confirmation(action, "the restore was not confirmed")
    for experiment in experiments:
        for line in enter_lost_release(experiment):
            print_text(line)
    if experiments:
        print_text("if released patients are missing here, bring them back and repeat this command")
    if reason:
        end_hold(site)
        print_text("confirmed; next: start the node, and let the PACS resend what it sent since")
    return 0

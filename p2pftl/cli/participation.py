"""Define `site seal` and `site decline`, by which an operator decides to take part in a sum."""

import sys
from typing import Annotated

import typer

from p2pftl.cli.site import DEFAULT_FOLDER, ExperimentName, SiteFolder, print_table
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import print_text, status_line


@track_activity("listing the cohort")
def seal(
    folder: SiteFolder = DEFAULT_FOLDER,
    experiment: ExperimentName = None,
    continuous: Annotated[
        bool, typer.Option("--continuous", help="Also release later patients, in batches.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Seal without a prompt.")] = False,
) -> int:
    """Show the cohort and its privacy cost, and freeze it for a private release."""
    from p2pftl.live.consortium.experiments import find_experiment
    from p2pftl.live.consortium.sealing import preview_seal
    from p2pftl.live.membership.decisions import DecisionStore
    from p2pftl.live.membership.site import open_site

    target = find_experiment(open_site(folder), experiment)
    name = target.terms.name
    preview = preview_seal(target, is_continuous=continuous)
    print_table(preview.classes)
    print_text("")
    print_table(preview.costs)
    for note in preview.notes:
        print_text(f"note {note}")
    if not (yes or _confirm(f"To release these patients for {name}, type yes:")):
        fix = "type yes at the prompt, or give --yes"
        raise UsageError(codes.NO_CONSENT, "the cohort was not sealed", fix=fix)
    DecisionStore(target.site.folder, target.site.experiment).record_seal(preview.seal)
    later = "follow in batches, at the same cost" if continuous else "stay out until the next seal"
    print_text(f"sealed the cohort of {name}; later patients {later}")
    print_text("while the node runs, p2pftl site status shows who is awaited")
    return 0


@track_activity("telling the members")
def decline(folder: SiteFolder = DEFAULT_FOLDER, experiment: ExperimentName = None) -> int:
    """Take no further part in an experiment, so that the others go on. This is final."""
    from p2pftl.live.consortium.experiments import find_experiment
    from p2pftl.live.consortium.roster import decline_experiment
    from p2pftl.live.membership.site import open_site

    target = find_experiment(open_site(folder), experiment)
    told = decline_experiment(target)
    print_text(f"declined {target.terms.name}; no further patient is released or charged for it")
    if told:
        print_text(f"told {', '.join(told)}, who will pass it on")
    else:
        print_text("no member has been told yet; keep this site's node running, and it tells them")
    if target.terms.outline.has_private_sum and not target.proposal:
        print_text("keep the node running: it passes messages on, and completes a sum that is open")
    return 0


def _confirm(question: str) -> bool:
    if not (sys.stdin and sys.stdin.isatty()):
        return False
    print_text(question, sys.stderr)
    with status_line.suspend():
        return sys.stdin.readline().strip().lower() == "yes"

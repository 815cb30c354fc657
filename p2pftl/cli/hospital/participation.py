"""Define `site seal` and `site decline`, by which an operator decides to take part in a sum."""

from typing import TYPE_CHECKING, Annotated

import typer

from p2pftl.cli.hospital import prompts
from p2pftl.cli.hospital.site import DEFAULT_FOLDER, ExperimentName, SiteFolder, print_table
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import print_text

if TYPE_CHECKING:
    from p2pftl.hospital.consortium.experiments import SiteExperiment
    from p2pftl.hospital.consortium.sealing import CohortSealPreview


@track_activity("listing the cohort")
def seal(
    folder: SiteFolder = DEFAULT_FOLDER,
    experiment: ExperimentName = None,
    continuous: Annotated[
        bool, typer.Option("--continuous", help="Also release later patients, in batches.")
    ] = False,
    same_patients: Annotated[
        bool,
        typer.Option(
            "--same-patients", help="Count IDs that share an image as one person, for good."
        ),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Seal without a prompt.")] = False,
) -> int:
    """Show this site's patients and their privacy cost, and fix them as the cohort to share."""
    from p2pftl.hospital.consortium.experiments import find_experiment
    from p2pftl.hospital.consortium.sealing import list_cohorts
    from p2pftl.hospital.membership.site import open_site
    from p2pftl.hospital.privacy.cohort_checks import confirm_aliases

    target = find_experiment(open_site(folder), experiment)
    shown = _show_cohort(target, continuous=continuous, same_patients=same_patients)
    if not yes:
        action = f"release these patients for {target.terms.name}"
        prompts.require_confirmation(action, "the cohort was not sealed")
    if same_patients:
        confirm_aliases(target.site, shown.protected)
        list_cohorts(target, "seal")  # refuses a twin with two IDs that now share one budget
    _record_seal(target, shown)
    return 0


def offer_seal(target: SiteExperiment) -> None:
    """Show a cohort that can be sealed now, and seal it if the operator types yes."""
    try:
        shown = _show_cohort(target, continuous=False, same_patients=False)
    except UsageError as error:
        if error.code != codes.INVALID_OPTIONS:
            raise
        print_text(f"note {error.problem}")
        return
    print_text("If the cohort is not complete yet, press Enter to start without a seal.")
    if prompts.confirm(f"release these patients for {target.terms.name}"):
        _record_seal(target, shown)


def _show_cohort(
    target: SiteExperiment, *, continuous: bool, same_patients: bool
) -> CohortSealPreview:
    """Print a cohort and its cost, and return the seal for exactly these patients."""
    from p2pftl.hospital.consortium.sealing import preview_cohort_to_seal

    preview = preview_cohort_to_seal(target, is_continuous=continuous, same_patients=same_patients)
    print_table(preview.classes)
    print_text("")
    print_table(preview.costs)
    for note in preview.notes:
        print_text(f"note {note}")
    return preview


def _record_seal(target: SiteExperiment, shown: CohortSealPreview) -> None:
    from p2pftl.hospital.membership.decisions import DecisionStore

    name = target.terms.name
    continuous = shown.seal.is_continuous
    decisions = DecisionStore(target.site.folder, target.site.experiment)
    decisions.record_sealed_files(shown.files)
    decisions.record_cohort_seal(shown.seal)
    later = "follow in batches, at the same cost" if continuous else "stay out until the next seal"
    print_text(f"sealed the cohort of {name}; later patients {later}")
    if (pacs := target.site.config.pacs) and not continuous:
        days = f"{pacs.expiry_days:g} days (pacs.unused_days)"
        print_text(f"their images expire unless they are sealed within {days}")
    print_text("while the node runs, p2pftl site status shows who is awaited")


@track_activity("declining")
def decline(
    folder: SiteFolder = DEFAULT_FOLDER,
    experiment: ExperimentName = None,
    yes: Annotated[bool, typer.Option("--yes", help="Decline without a prompt.")] = False,
) -> int:
    """Take no further part in an experiment, so that the others go on. This is final.

    If a prolongation of the experiment is proposed, only the prolongation is refused.
    """
    from p2pftl.hospital.consortium.experiments import find_experiment
    from p2pftl.hospital.consortium.prolongation import (
        find_pending_end_date_proposal,
        refuse_later_end_date,
    )
    from p2pftl.hospital.consortium.roster import decline_experiment
    from p2pftl.hospital.membership.decisions import read_end_date
    from p2pftl.hospital.membership.site import open_site

    target = find_experiment(open_site(folder), experiment)
    name = target.terms.name
    is_confirmed = yes or (experiment is not None and not prompts.has_terminal())
    if not target.proposal and (later := find_pending_end_date_proposal(target.site, target.terms)):
        subject = f"the prolongation of {name} until {later.ends}"
        if not is_confirmed:
            prompts.require_confirmation(f"refuse only {subject}", f"{subject} was not refused")
        refuse_later_end_date(target.site, target.terms, later)
        ends = read_end_date(target.site.folder, target.terms)
        print_text(f"refused only {subject}; this site keeps the end date {ends}")
        print_text(f"this site is still a member of {name}, and the others still count on it")
        print_text(f"to leave {name} itself, run this command again")
        return 0
    if not is_confirmed:
        action = f"decline the experiment {name}, which cannot be undone"
        prompts.require_confirmation(action, f"{name} was not declined")
    told = decline_experiment(target)
    print_text(f"declined {name}; no further patient is released or charged for it")
    if told:
        print_text(f"told {', '.join(told)}, who will pass it on")
    else:
        print_text("no member has been told yet; keep this site's node running, and it tells them")
    if target.terms.outline.has_private_sum and not target.proposal:
        print_text("keep the node running, or start it now: it relays, and completes an open sum")
    return 0

"""Define the commands of live mode: `site ...`, `federate`, and `run` for a federation file."""

import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pftl.cli.hospital import prompts
from p2pftl.cli.options import Trust, argument, option
from p2pftl.core import codes
from p2pftl.core.errors import UsageError, suggest_name
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import (
    escape_control_characters,
    format_count,
    print_text,
    status_line,
)

if TYPE_CHECKING:
    from p2pftl.hospital.admission import AdmittedSite
    from p2pftl.hospital.membership.consent import ConsentStore
    from p2pftl.hospital.membership.site import Site
    from p2pftl.hospital.node.view import NetworkView
    from p2pftl.reporting.results.table import Table

PANEL = "Live mode: real hospitals"
DEFAULT_FOLDER = Path("site")
TABLE_NAME = "manifest.csv"
APPROVE_NEXT = (
    "next: this site's node distributes the proposal; then every site, including this one,"
    " runs p2pftl site approve"
)
DEFAULT_PACS = {"listen": "127.0.0.1:11112", "labels": "labels.csv", "answers": None}

app = typer.Typer(no_args_is_help=True, help="Set up, check and watch this hospital's node.")


SiteFolder = Annotated[
    Path, typer.Option("--site", metavar="DIR", help="Folder of this site.", rich_help_panel=PANEL)
]
Accept = Annotated[
    str | None,
    option(
        metavar="FINGERPRINT",
        help="Consent to this fingerprint without a prompt.",
        rich_help_panel=PANEL,
    ),
]
FederationArgument = Annotated[Path, argument(metavar="FILE", help="The .federation file.")]
Which = Annotated[
    Path | None,
    option("--federation", metavar="FILE", help="The federation to use. Default: the newest."),
]
ExperimentName = Annotated[
    str | None,
    option(
        "--experiment",
        metavar="NAME",
        help="Name of a joined or proposed experiment. Default: the one joined last.",
    ),
]


@app.command()
def init(
    name: Annotated[str, argument(metavar="NAME", help="Name of the site.")],
    twins: Annotated[
        list[str] | None,
        option(
            "--twin", metavar="NAME=DATA", help="A twin and its folder or CSV table. Repeatable."
        ),
    ] = None,
    scanners: Annotated[
        list[str] | None,
        option(
            "--scanner",
            metavar="NAME=STATION",
            help="A twin that receives the studies with this StationName. Repeatable.",
        ),
    ] = None,
    callers: Annotated[
        list[str] | None,
        option(
            "--caller",
            metavar="AE",
            help="With --scanner: an AE title that may send studies. Repeatable.",
        ),
    ] = None,
    url: Annotated[
        str | None, option("--url", metavar="URL", help="URL at which other sites reach this site.")
    ] = None,
    via: Annotated[
        str | None,
        option("--via", metavar="SITE,...", help="Relay sites that hold messages for this site."),
    ] = None,
    proxy: Annotated[
        str | None, option("--proxy", metavar="URL", help="HTTP proxy for outgoing connections.")
    ] = None,
    listen: Annotated[
        str | None,
        option("--listen", metavar="HOST:PORT", help="Address to bind, if not the port of --url."),
    ] = None,
    cloud: Annotated[bool, typer.Option("--cloud", help="Run the scenario's cloud here.")] = False,
    share_scores: Annotated[
        bool, typer.Option("--share-scores", help="Show the other sites this site's test scores.")
    ] = False,
    share_profile: Annotated[
        bool,
        typer.Option("--share-profile", help="Show the other sites approximate patient counts."),
    ] = False,
    allow_non_private: Annotated[
        bool,
        typer.Option("--allow-non-private", help="Allow federations without differential privacy."),
    ] = False,
    files_per_patient: Annotated[
        int | None,
        option(
            min=1,
            metavar="N",
            help="Without patient IDs and privacy: treat N consecutive files as one patient.",
        ),
    ] = None,
    folder: SiteFolder = DEFAULT_FOLDER,
) -> int:
    """Create this site's folder and keys, and write its site card for the organiser."""
    from p2pftl.hospital.membership.site import create_site

    settings: dict[str, object] = {
        "name": name,
        "url": url and url.rstrip("/"),
        "via": [site.strip() for site in via.split(",")] if via else [],
        "twins": _parse_twins(twins or (), scanners or (), files_per_patient),
        "cloud": cloud,
        "listen": listen,
        "proxy": proxy,
    }
    if bool(scanners) != bool(callers):
        fix = "for example --scanner ct-01=CT01 --caller PACS"
        problem = "--scanner and --caller must be used together"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    if share_profile and not allow_non_private:
        problem = (
            "a shared data profile has no differential privacy, so it could leak information "
            "about patients"
        )
        fix = "sharing it needs --allow-non-private"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="--share-profile", fix=fix)
    if callers:
        settings["pacs"] = {"callers": callers, **DEFAULT_PACS}
    site = create_site(
        folder,
        settings,
        share_scores=share_scores,
        share_profile=share_profile,
        allow_non_private=allow_non_private,
    )
    # Summarise the configuration and the next steps for the operator.
    print_text(f"wrote {folder}: the private keys, and site.yaml with this site's limits")
    if site.config.twins and not allow_non_private:
        budget = site.config.limits.epsilon_budget
        print_text(f"federations need differential privacy; each patient has epsilon {budget:g}")
    for twin, files in site.config.twins.items():
        if files.scanner:
            print_text(f"{twin} receives the studies of the station {files.scanner.station}")
        else:
            print_text(f"{twin} reads {files.manifest or files.path}")
    if pacs := site.config.pacs:
        print_text(f"DICOM: {pacs.title} on {pacs.listen}; labels from {pacs.labels}")
        print_text("to receive from other machines, or to send results, edit pacs in site.yaml")
    _write_card(site)
    if address := site.config.bind_address:
        print_text(f"firewall: let the other sites reach TCP port {address[1]} of this machine")
    return 0


@app.command()
def renew(
    folder: SiteFolder = DEFAULT_FOLDER,
    keep_keys: Annotated[
        bool,
        typer.Option("--keep-keys", help="Write only the card, after a change of site.yaml."),
    ] = False,
) -> int:
    """Replace this site's keys and certificate, and write a new site card."""
    from p2pftl.hospital.membership.site import open_site

    site = open_site(folder)
    if keep_keys:
        site.add_missing_keys()
        _write_card(site)
        return 0
    site.renew_keys()
    print_text("renewed the keys; the split, the privacy ledger and the pseudonyms stay")
    _write_card(site)
    print_text(f"next, the organiser: p2pftl federate --update FILE --add {site.config.name}.card")
    return 0


@app.command()
@track_activity("checking this site")
def check(
    file: FederationArgument, folder: SiteFolder = DEFAULT_FOLDER, accept: Accept = None
) -> int:
    """Check keys, data, disk, training time and links, without sending a model."""
    from p2pftl.hospital.preflight import check_site

    failed = []
    admission = admit_site(file, folder, accept)
    for finding in check_site(admission):
        print_text(str(finding))
        for table in finding.tables:
            print_table(table)
        if finding.verdict == "FAILED":
            failed.append(finding.subject)
    if failed:
        problem = f"{format_count(len(failed), 'check')} failed: {', '.join(failed)}"
        raise UsageError(codes.SITE_CHECK_FAILED, problem, fix="see the lines above")
    seal = "p2pftl site seal when the cohort is complete, and " if needs_seal(admission) else ""
    print_text(f"next: {seal}p2pftl run {file}")
    return 0


@app.command()
def status(
    folder: SiteFolder = DEFAULT_FOLDER,
    federation: Which = None,
) -> int:
    """Show the last known status of every site in the federation."""
    from p2pftl.hospital.admission import find_run_folder
    from p2pftl.hospital.ledger.ledger_file import check_not_restored
    from p2pftl.hospital.membership.decisions import read_end_date
    from p2pftl.hospital.membership.proposals import ProposalStore
    from p2pftl.hospital.membership.records import format_fingerprint
    from p2pftl.hospital.node.view import read_view
    from p2pftl.hospital.privacy.budget import describe_budget
    from p2pftl.hospital.site_page import format_alerts, format_overview
    from p2pftl.reporting.results.profiles import tabulate_profiles_for_terminal

    site, consent = find_federation(folder, federation)
    check_not_restored(site)  # the saved view is that of the backup
    terms = consent.terms
    view = read_view(find_run_folder(site, terms))
    ends = read_end_date(site.folder, terms)
    print_text(f"{terms.name}, fingerprint {format_fingerprint(terms.fingerprint)}, until {ends}")
    _print_network(
        view, site.config.name, 0 if terms.outline.rounds_per_cycle else terms.outline.rounds
    )
    if len(view.profiles) > 1:
        for table in tabulate_profiles_for_terminal(view.profiles):
            print_table(table)
    # Mention a pending proposal, unless the node's status above has already done so.
    proposal = ProposalStore(site.folder, terms).describe_pending()
    if proposal and not (view.is_current and proposal in view.waiting):
        print_text(proposal)
    if site.config.twins:
        print_text(f"privacy budget: {describe_budget(site)}")
    for line in (*format_overview(site), *format_alerts(site)):
        print_text(line)
    if site.config.name not in {card.site for card in consent.load_members().listed.cards}:
        print_text(f"the organiser has removed {site.config.name} from this federation")
    return 0


@app.command()
def confirm(
    name: Annotated[str, argument(metavar="SITE", help="Name of the site with a new site card.")],
    folder: SiteFolder = DEFAULT_FOLDER,
    federation: Which = None,
    accept: Accept = None,
) -> int:
    """Accept a site card that the organiser has added or replaced.

    A running node applies the change immediately.
    """
    from p2pftl.hospital.membership.cards import check_cards
    from p2pftl.hospital.membership.consent import check_fingerprint

    _, consent = find_federation(folder, federation)
    members = consent.load_members()
    if known := members.cards.get(name):
        fix = "for a newer card, get the organiser's file and give it with --federation FILE"
        if accept is not None:
            check_fingerprint(accept, known.fingerprint, f"the card of {name} known here", fix)
        print_text(f"{name} is a member already: {known.describe()}; {fix}")
        return 0
    if name not in members.pending:
        fix = (
            suggest_name(name, members.pending)
            if members.pending
            else "get the new member list by running the node, or with --federation FILE"
        )
        problem = f"the organiser has not added {name} to the federation"
        raise UsageError(codes.NOT_A_MEMBER, problem, fix=fix)
    new = members.pending[name]
    check_cards(members.listed.cards, consent.terms.outline.receivers)
    rows = [
        ("new card", f"{name}: {new.describe()}"),
        ("gets", "models and statuses, as specified in the federation terms"),
    ]
    check_fingerprint(
        _ask_for_consent(rows, accept, f"{name}'s card"), new.fingerprint, f"the card of {name}"
    )
    consent.update_confirmed_cards([new.fingerprint])
    print_text(f"{name} is a member now")
    return 0


@app.command()
def approve(
    folder: SiteFolder = DEFAULT_FOLDER, federation: Which = None, accept: Accept = None
) -> int:
    """Review the changes in a proposed experiment or prolongation, and approve it.

    A running node switches to the experiment immediately.
    """
    from p2pftl.hospital.consortium.approval import approve_proposal
    from p2pftl.hospital.membership.cards import format_new_card_notice
    from p2pftl.hospital.membership.consent import ConsentStore, find_current_federation_file
    from p2pftl.hospital.membership.federation_file import read_federation

    site, present = find_federation(folder, federation)
    if federation:
        present = ConsentStore(
            site, find_current_federation_file(site, read_federation(federation)).terms
        )
    admission = approve_proposal(
        site, present, lambda rows: _ask_for_consent(rows, accept, "the proposal")
    )
    name = admission.file.terms.name
    if admission.file.terms == present.terms:
        print_text(f"approved {name} until {admission.ends}")
    else:
        print_text(f"approved {name}; the node changes to it now, or when p2pftl run starts it")
    if needs_seal(admission):
        print_text("next: p2pftl site seal when the cohort is complete")
    for pending in admission.members.pending:
        print_text(format_new_card_notice(pending))
    return 0


@app.command()
@track_activity("reusing the cohort")
def reuse(
    earlier: Annotated[
        str, argument(metavar="EARLIER", help="Name of the experiment that has the cohort.")
    ],
    folder: SiteFolder = DEFAULT_FOLDER,
    experiment: ExperimentName = None,
) -> int:
    """Give an experiment the data and labels of an earlier one. Its patients are charged again."""
    from p2pftl.hospital.consortium.cohort_reuse import reuse_cohort
    from p2pftl.hospital.consortium.experiments import find_experiment
    from p2pftl.hospital.membership.site import open_site

    target = find_experiment(open_site(folder), experiment)
    for note in reuse_cohort(earlier, target):
        print_text(f"note {note}")
    for line in target.describe_cohort():
        print_text(line)
    return 0


@app.command()
def service(
    file: FederationArgument, folder: SiteFolder = DEFAULT_FOLDER, accept: Accept = None
) -> int:
    """Print a systemd unit that keeps this site's node running."""
    from p2pftl.hospital.service import format_systemd_unit

    admission = admit_site(file, folder, accept)
    print_text(format_systemd_unit(admission).rstrip())
    if admission.site.folder.stat().st_uid == 0:
        print_text(f"warning the node would run as root, who owns {folder}; chown it", sys.stderr)
    return 0


@track_activity("preparing the federation")
def federate(
    files: Annotated[
        list[Path] | None,
        argument(metavar="SCENARIO CARD...", help="A scenario, followed by all site cards."),
    ] = None,
    out: Annotated[
        Path | None, option("--out", metavar="FILE", help="Output file. Default: NAME.federation.")
    ] = None,
    settings: Annotated[
        list[str] | None,
        option("--set", metavar="KEY=VALUE", help="Override a scenario key. Repeatable."),
    ] = None,
    days: Annotated[
        int, typer.Option(min=0, max=3650, metavar="N", help="Days until the federation expires.")
    ] = 90,
    force: Annotated[bool, typer.Option("--force", help="Overwrite FILE.")] = False,
    after: Annotated[
        Path | None,
        option("--after", metavar="FILE", help="Propose SCENARIO to this federation's members."),
    ] = None,
    update: Annotated[
        Path | None,
        option("--update", metavar="FILE", help="Change the members of this federation."),
    ] = None,
    add: Annotated[
        list[Path] | None,
        option("--add", metavar="CARD", help="With --update: add or replace a site card."),
    ] = None,
    remove: Annotated[
        list[str] | None, option("--remove", metavar="SITE", help="With --update: remove a site.")
    ] = None,
    close_roster: Annotated[
        bool,
        typer.Option("--close-roster", help="With --update: sum without the awaited sites."),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Close the roster without a prompt.")] = False,
    prolong: Annotated[
        Path | None,
        option("--prolong", metavar="FILE", help="Propose to run it until --days from today."),
    ] = None,
    folder: SiteFolder = DEFAULT_FOLDER,
    trust: Trust = False,
) -> int:
    """As the organiser, write the federation file that all sites run."""
    from p2pftl.hospital.ledger.ledger_file import check_not_restored
    from p2pftl.hospital.membership.site import open_site

    # The command has four forms: create a federation, propose a follow-up, update, or prolong.
    creates = bool(files or out or settings or after)
    updates = bool(update or add or remove or close_roster)
    if prolong:
        is_valid = not (creates or updates)
    elif updates:
        is_valid = update is not None and not creates and bool(add or remove) != close_roster
    else:
        is_valid = len(files or ()) == 1 if after else len(files or ()) > 1
    if not is_valid:
        fix = (
            "p2pftl federate SCENARIO CARD..., SCENARIO --after FILE, --prolong FILE, or --update"
            " FILE with --add CARD, --remove SITE or --close-roster"
        )
        raise UsageError(
            codes.INVALID_OPTIONS,
            "p2pftl federate does not accept this combination of arguments",
            fix=fix,
        )
    site = open_site(folder)
    check_not_restored(site)  # an old member list would bring removed members back
    if prolong:
        _prolong(site, prolong, days)
    elif update and close_roster:
        _close_roster(site, update, asks=prompts.has_terminal() and not yes)
    elif update:
        _update_members(site, update, add or (), remove or ())
    else:
        assert files is not None
        _write_federation(site, files, settings or (), days, out=out, after=after, force=force)
    return 0


def _write_federation(
    site: Site,
    files: Sequence[Path],
    settings: Sequence[str],
    days: int,
    *,
    out: Path | None,
    after: Path | None,
    force: bool,
) -> None:
    """Write a new federation file, or a proposal to the members of the federation `after`.

    Args:
        files: the scenario, followed by the site cards of a new federation
    """
    from p2pftl.hospital.membership.cards import read_card
    from p2pftl.hospital.membership.consent import find_current_federation_file
    from p2pftl.hospital.membership.federation_file import FEDERATION_SUFFIX, read_federation
    from p2pftl.hospital.membership.records import format_fingerprint
    from p2pftl.hospital.organiser import (
        create_federation,
        load_scenario_without_data,
        propose_experiment,
    )

    path, *cards = files
    scenario = load_scenario_without_data(path, settings)
    out = out or Path(f"{scenario.name}{FEDERATION_SUFFIX}")
    _check_federation_output(out, after, force)
    if after:
        present = find_current_federation_file(site, read_federation(after))
        file, notes = propose_experiment(scenario, path, present, site, out, days)
    else:
        file, notes = create_federation(scenario, path, [*map(read_card, cards)], site, out, days)
    listed = file.list_members().listed.cards
    # Point out participants of the scenario that no site hosts yet.
    hosted = {name for card in listed for name in card.seats}
    if vacant := file.terms.outline.receivers.keys() - hosted:
        notes.append(f"no card has {', '.join(sorted(vacant))}; add one later with --update")
    _print_rows([(card.site, f"{card.describe()}; card {card.fingerprint}") for card in listed])
    for note in notes:
        print_text(f"note {note}")
    print_text(f"wrote {out}, valid until {file.terms.ends}")
    print_text(f"fingerprint {format_fingerprint(file.terms.fingerprint)}")
    if after:
        print_text(APPROVE_NEXT)
    else:
        print_text(
            f"next: send each site the file and tell it the fingerprint; then p2pftl run {out}"
        )


def _check_federation_output(out: Path, after: Path | None, force: bool) -> None:
    """Raise a `UsageError` if a new federation file must not be written to `out`."""
    from p2pftl.hospital.membership.federation_file import FEDERATION_SUFFIX

    if not is_federation_file(out):
        problem = f"the output file name must end with {FEDERATION_SUFFIX}"
        raise UsageError(codes.INVALID_OPTIONS, problem, where=str(out), fix="change --out")
    if after and out.resolve() == after.resolve():
        fix = "give the scenario another name, or choose another file with --out"
        problem = "the output file would overwrite the current federation file"
        raise UsageError(codes.OUTPUT_EXISTS, problem, where=str(out), fix=fix)
    if os.path.lexists(out) and not force:
        fix = "--force makes a new federation; --update changes its members"
        raise UsageError(
            codes.OUTPUT_EXISTS, "the output file already exists", where=str(out), fix=fix
        )


def _update_members(site: Site, path: Path, add: Sequence[Path], remove: Sequence[str]) -> None:
    """Add or remove site cards in a federation file, and print the next steps."""
    from p2pftl.hospital.membership.cards import read_card
    from p2pftl.hospital.membership.consent import find_current_federation_file
    from p2pftl.hospital.membership.federation_file import read_federation
    from p2pftl.hospital.organiser import change_members

    file = find_current_federation_file(site, read_federation(path))
    added = [*map(read_card, add)]
    before = {card.site: card for card in file.list_members().listed.cards}
    listed = change_members(file, site, added, remove).listed
    _print_rows([(c.site, f"{c.describe()}; card {c.fingerprint}") for c in listed.cards])
    print_text(f"wrote {file.path}, member list {listed.version}")
    changed = [before[card.site] for card in added if before.get(card.site, card) != card]
    if unreachable := [card.site for card in changed if card.url]:
        print_text(
            f"next: send ALL sites the file, as they cannot reach {', '.join(unreachable)} by the"
            f" old card; they run p2pftl site confirm SITE --federation {file.path.name}"
        )
    elif added:
        print_text(
            f"next: send the file to {', '.join(card.site for card in added)}; this site's node"
            " tells the others, who run p2pftl site confirm SITE"
        )
    else:
        print_text("this site's node distributes the new member list")


def _close_roster(site: Site, path: Path, *, asks: bool) -> None:
    from p2pftl.hospital.consortium.roster import close_roster, preview_roster_closing
    from p2pftl.hospital.membership.consent import find_current_federation_file
    from p2pftl.hospital.membership.federation_file import read_federation
    from p2pftl.hospital.node.sum_waiting import format_awaited_sites

    file = find_current_federation_file(site, read_federation(path))
    late = preview_roster_closing(file, site)
    print_text(f"closing the roster leaves out {format_awaited_sites(late)}")
    if asks:
        action = f"let the sums of {file.terms.name} go on without {', '.join(late)}"
        prompts.require_confirmation(action, "the roster was not closed")
    close_roster(file, site, late)
    print_text(f"{file.terms.name} no longer waits for {', '.join(late)}")
    print_text("this site's node tells the others")


def _prolong(site: Site, path: Path, days: int) -> None:
    from p2pftl.hospital.consortium.prolongation import propose_later_end_date
    from p2pftl.hospital.membership.federation_file import read_federation

    file = read_federation(path)
    ends = propose_later_end_date(file, site, days)
    print_text(f"proposed to prolong {file.terms.name} until {ends}")
    print_text(f"fingerprint {file.terms.experiment_key}")
    print_text(APPROVE_NEXT)


def needs_seal(admission: AdmittedSite) -> bool:
    """Return whether a site's twins wait for the operator to seal their cohort."""
    is_private = admission.file.terms.outline.has_private_statistics
    has_twins = bool(admission.site.config.twins)
    return is_private and has_twins and admission.consent.decisions.read_cohort_seal() is None


def is_federation_file(file: Path) -> bool:
    """Return whether `p2pftl run` was given a federation file."""
    return file.suffix == ".federation"


def admit_site(file: Path, folder: Path, accept: str | None) -> AdmittedSite:
    """Admit a site to a federation, or to the latest follow-up experiment that it approved."""
    from p2pftl.hospital.admission import validate_and_ask_consent
    from p2pftl.hospital.membership.consent import check_fingerprint, find_current_federation_file
    from p2pftl.hospital.membership.federation_file import read_federation
    from p2pftl.hospital.membership.records import format_fingerprint
    from p2pftl.hospital.membership.site import open_site

    site = open_site(folder)
    named = read_federation(file)
    path = find_current_federation_file(site, named).path
    admission = validate_and_ask_consent(
        site, path, lambda rows: _ask_for_consent(rows, accept, path.name)
    )
    if accept:  # also if consent was given before: a script must not run another federation
        check_fingerprint(accept, format_fingerprint(named.terms.fingerprint), file.name)
    return admission


def _ask_for_consent(rows: Sequence[tuple[str, str]], accept: str | None, subject: str) -> str:
    """Show the terms to the operator, and return the fingerprint entered as consent.

    The correct fingerprint is not shown, so the operator must get it from the sender through
    another channel. Proposals are the exception, because a known key has signed them. Typing a
    proposal's fingerprint ties the approval to the terms that were shown.
    """
    _print_rows(rows, stderr=True)
    if accept is not None or not prompts.has_terminal():
        return accept or ""
    print_text(f"To agree, type the fingerprint of {subject}:", sys.stderr)
    with status_line.suspend():
        return sys.stdin.readline().strip()


def _parse_twins(
    options: Sequence[str], scanners: Sequence[str], files_per_patient: int | None
) -> dict[str, dict[str, object]]:
    """Convert the --twin and --scanner options to the `twins` section of site.yaml."""
    twins: dict[str, dict[str, object]] = {}
    for given in scanners:
        name, _, station = given.partition("=")
        if not station or name in twins:
            problem = f"--scanner {given} {'is given twice' if station else 'names no station'}"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="for example --scanner ct-01=CT01")
        twins[name] = {"scanner": {"station": station}}
    for given in options:
        name, _, text = given.partition("=")
        path = Path(os.path.abspath(os.path.expanduser(text)))
        if not text or name in twins:
            problem = f"--twin {given} {'is given twice' if text else 'names no data'}"
            raise UsageError(
                codes.INVALID_OPTIONS, problem, fix="for example --twin ct-01=/data/ct"
            )
        if not os.path.exists(path):
            raise UsageError(
                codes.DATA_NOT_FOUND,
                "the data folder or file given with --twin does not exist",
                where=text,
            )
        twins[name] = {"manifest" if path.suffix.lower() == ".csv" else "path": str(path)}
        if os.path.isfile(path / TABLE_NAME):
            twins[name]["manifest"] = str(path / TABLE_NAME)
        if files_per_patient:
            twins[name]["files_per_patient"] = files_per_patient
    return twins


def _write_card(site: Site) -> None:
    from p2pftl.core.utils.atomic_write import write_atomically
    from p2pftl.hospital.membership.cards import CARD_SUFFIX

    made = site.make_card()
    file = Path(f"{site.config.name}{CARD_SUFFIX}")
    try:
        write_atomically(file, made.model_dump_json(indent=2))
    except OSError:
        fix = "run p2pftl site renew --keep-keys in a folder that you can write to"
        raise UsageError(
            codes.OUTPUT_NOT_WRITABLE, "the site card cannot be written", where=str(file), fix=fix
        ) from None
    print_text(f"wrote {file}: public keys only; send it to the organiser")
    print_text(f"card {made.fingerprint}")


def find_federation(folder: Path, file: Path | None) -> tuple[Site, ConsentStore]:
    """Open a site and its consent record for the federation in `file`, or the newest one."""
    from p2pftl.hospital.membership.consent import ConsentStore, list_consents
    from p2pftl.hospital.membership.federation_file import read_federation
    from p2pftl.hospital.membership.site import open_site

    site = open_site(folder)
    named = read_federation(file) if file else None
    consents = [ConsentStore(site, named.terms)] if named else list_consents(site)
    if not (consents and consents[-1].is_given):
        problem = f"{site.config.name} has not joined {file or 'a federation'}"
        fix = "p2pftl site check NAME.federation joins one"
        raise UsageError(codes.NO_CONSENT, problem, fix=fix)
    if named:
        consents[-1].reload_members(named.list_members())
    return replace(site, experiment=consents[-1].terms.experiment_key), consents[-1]


def _print_network(view: NetworkView, own: str, rounds: int) -> None:
    """Print a status table with one row per twin, followed by any problems and notices."""
    from p2pftl.hospital.membership.cards import format_new_card_notice
    from p2pftl.reporting.results.formatting import format_bytes, format_seconds
    from p2pftl.twin.quarantine import OUT_OF_SERVICE

    if not view.is_current:
        print_text(f"the node is not running; this was its view at {view.taken_at:%F %T} UTC")
    rows = [("site", "heard", "twin", "state", "round", "time/round", "sent", "refused")]
    notes = []
    for name, site in view.sites.items():
        heard = "never" if site.age is None else f"{format_seconds(site.age)} ago"
        place = (name, "this site" if name == own else heard)
        for twin, status in site.twins.items():
            state: str = status.state if site.present or status.state == "done" else "absent"
            if status.scanner in OUT_OF_SERVICE:
                state += f", scanner {status.scanner}"
            progress = (
                f"{status.round}/{max(rounds, status.round)}" if rounds else f"{status.round}"
            )
            busy = format_seconds(status.busy_seconds) if status.busy_seconds else "-"
            sent = format_bytes(status.bytes_sent)
            refused = ", ".join(f"{count} {code}" for code, count in status.refused.items())
            rows.append((*place, twin, state, progress, busy, sent, refused or "0"))
        if not site.twins:
            rows.append((*place, "", "relay" if site.present else "absent", "", "", "", ""))
        if site.problem:
            notes.append(f"{name}: {site.problem}")
    _print_rows(rows, has_header=True)
    notes += map(format_new_card_notice, view.pending)
    notes += view.describe_sites_no_longer_awaited()
    notes.append(view.describe_completed_sums())
    if view.is_current:
        notes += view.sum_wait.format_lines(own)
        notes += [view.waiting, *(f"{title} {url}" for title, url in view.links.items())]
    for note in filter(None, notes):
        print_text(note)


def _print_rows(
    rows: Sequence[Sequence[str]], *, has_header: bool = False, stderr: bool = False
) -> None:
    from p2pftl.reporting.results.table import Cell, Table

    cells = [[escape_control_characters(" ".join(cell.split())) for cell in row] for row in rows]
    headings = cells[0] if has_header else [""] * len(cells[0])
    lines = [[Cell(name, style="strong"), *rest] for name, *rest in cells[has_header:]]
    print_table(Table(headings, lines), stderr=stderr)


def print_table(table: Table, *, stderr: bool = False) -> None:
    from p2pftl.reporting.report.terminal.console import TerminalConsole, format_table

    console = TerminalConsole(stderr=stderr)
    console.file.write(format_table(table, console))
    console.file.flush()  # in a pipe, a later error must not overtake the table

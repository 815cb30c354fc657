"""Define `p2pftl site pull`."""

from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from p2pftl.cli.hospital.site import DEFAULT_FOLDER, ExperimentName, SiteFolder
from p2pftl.cli.options import argument, option
from p2pftl.cli.outcomes import DEGRADED_EXIT_CODE
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import format_count, print_text

if TYPE_CHECKING:
    from p2pftl.data.dicom.folder import DicomSource
    from p2pftl.hospital.consortium.experiments import SiteExperiment
    from p2pftl.hospital.membership.site import Site
    from p2pftl.hospital.pacs.pull.cohort import CohortTableRow
    from p2pftl.hospital.pacs.settings import PacsSettings


def pull(
    cohort: Annotated[
        Path,
        argument(
            metavar="COHORT", help="CSV table with AccessionNumber or StudyInstanceUID, and label."
        ),
    ],
    folder: SiteFolder = DEFAULT_FOLDER,
    rate: Annotated[
        float, option("--rate", metavar="N", help="Maximum number of studies to fetch per minute.")
    ] = 30,
    twin: Annotated[
        str | None,
        option(
            "--twin",
            metavar="NAME",
            help="The twin that receives studies from scanners without a twin.",
        ),
    ] = None,
    experiment: ExperimentName = None,
) -> int:
    """Fetch an experiment's studies from the PACS archive. Safe while the node is running."""
    from p2pftl.hospital.consortium.experiments import find_experiment, list_joined_experiments
    from p2pftl.hospital.membership.site import open_site
    from p2pftl.hospital.pacs.intake.service import check_writable
    from p2pftl.hospital.pacs.pull.cohort import read_cohort
    from p2pftl.hospital.pacs.pull.feeder import InboxFeeder
    from p2pftl.hospital.pacs.pull.puller import PROBLEMS, StudyPuller
    from p2pftl.hospital.pacs.pull_problems import record_pull_problems

    if not rate > 0:
        raise UsageError(codes.INVALID_OPTIONS, "--rate must be above 0", fix="for example 30")
    target = find_experiment(open_site(folder), experiment)
    site = target.site
    settings = _get_pull_settings(site)
    source = _load_dicom_source(target, settings)
    twin = _choose_twin(site, twin)
    lines = read_cohort(cohort, source)
    report = cohort.with_name(f"{cohort.stem}.missing.csv")
    check_writable(cohort.absolute().parent)
    # Studies that are sent to the node meanwhile belong to the present experiment.
    present = list_joined_experiments(site)[-1]
    present_source = _load_dicom_source(present, settings)
    feeder = InboxFeeder(
        settings, site.config.scanners, present.site.open_store, present_source, _print_unless_info
    )
    with feeder, closing(site.open_store()) as store, track_activity("pulling") as activity:
        report.unlink(missing_ok=True)
        puller = StudyPuller(settings, source, store, feeder, twin, rate, _print_unless_info)
        problems = puller.pull(lines, lambda done: activity.update(done, len(lines)))
        record_pull_problems(store, cohort.name, (PROBLEMS[key] for key in problems.values()))
    here = f"{len(lines) - len(problems)} of {format_count(len(lines), 'line')} of the cohort"
    print_text(f"{here} complete; studies fetched in this run: {puller.fetched}")
    for line in target.describe_cohort():
        print_text(line)
    if problems:
        _report_problems(report, problems, twin)
    return DEGRADED_EXIT_CODE if problems else 0


def _load_dicom_source(experiment: SiteExperiment, settings: PacsSettings) -> DicomSource:
    from p2pftl.data.dicom.folder import DicomSource
    from p2pftl.hospital.pacs.intake.service import check_intake

    source = experiment.load_source()
    check_intake(settings, source)
    assert isinstance(source, DicomSource)
    return source


def _get_pull_settings(site: Site) -> PacsSettings:
    """Return the PACS settings of a site, or raise E640 if they name no archive."""
    settings = site.config.pacs
    if settings is None or settings.archive is None:
        problem = "this site has no archive configured to pull studies from"
        fix = "add to pacs: archive: {at: AE@HOST:PORT}"
        raise UsageError(codes.INVALID_SITE, problem, where=str(site.folder / "site.yaml"), fix=fix)
    # Only the node reads pacs.labels. Here, a missing table would look like a cohort error.
    return replace(settings, labels=None)


def _choose_twin(site: Site, named: str | None) -> str:
    twins = [*site.config.scanners]
    if named is not None and named not in twins:
        problem = f"{named} has no scanner in site.yaml"
        fix = f"allowed: {', '.join(twins)}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    return named or (twins[0] if len(twins) == 1 else "")


def _report_problems(report: Path, problems: Mapping[CohortTableRow, str], twin: str) -> None:
    from p2pftl.hospital.pacs.pull.cohort import write_failed_rows
    from p2pftl.hospital.pacs.pull.puller import PROBLEMS

    for problem, count in Counter(problems.values()).most_common():
        print_text(f"{count:>6}  {PROBLEMS[problem]}")
    write_failed_rows(report, {line: PROBLEMS[problem] for line, problem in problems.items()})
    print_text(f"{report} lists them; the same command tries them again")
    if not twin and "unusable" in problems.values():
        print_text("studies of other scanners are dropped unless --twin assigns them to a twin")


def _print_unless_info(line: str, tone: str) -> None:
    if tone != "info":
        print_text(line)

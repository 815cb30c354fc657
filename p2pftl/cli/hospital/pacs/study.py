"""Define `p2pftl site study`."""

from contextlib import closing
from typing import Annotated

from p2pftl.cli.hospital.pacs.models import open_pacs_site
from p2pftl.cli.hospital.pacs.withdraw import prompt_for_identifier
from p2pftl.cli.hospital.site import DEFAULT_FOLDER, ExperimentName, SiteFolder
from p2pftl.cli.options import option
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import print_text


def study(
    folder: SiteFolder = DEFAULT_FOLDER,
    resend: Annotated[
        bool, option("--resend", help="Send the study's PACS results again.")
    ] = False,
    experiment: ExperimentName = None,
) -> int:
    """Prompt for an accession number or study UID, and show how that study was processed."""
    from p2pftl.hospital.pacs.study_history import (
        describe_study,
        find_study_keys,
        resend_pacs_results,
    )

    site = open_pacs_site(folder, experiment)
    are_answers_on = bool(site.config.pacs and site.config.pacs.answers)
    if resend and not are_answers_on:
        problem = "this site is not configured to send PACS results"
        fix = "set pacs.answers.to in site.yaml"
        raise UsageError(codes.INVALID_SITE, problem, where=str(folder), fix=fix)
    if not (name := prompt_for_identifier("AccessionNumber or StudyInstanceUID").strip()):
        problem = "no study was named"
        fix = "type its accession number or UID, or pipe it in"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    with closing(site.open_store()) as store:
        studies = find_study_keys(store, name)
        for number, key in enumerate(studies, 1):
            lines = []
            if len(studies) > 1:
                lines.append(f"study {number} of {len(studies)} with this number")
            lines += describe_study(store, key, are_answers_on=are_answers_on)
            if resend:
                lines += resend_pacs_results(store, key) or [
                    "no series qualifies for a PACS result"
                ]
            for line in lines:
                print_text(line)
    return 0

"""Define the `audit` command: membership inference against a run."""

from pathlib import Path
from typing import Annotated, Any

import typer

from p2pftl.cli.options import Trust
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import print_text

CLAIM_BROKEN = 3  # exit code


@track_activity("auditing the run")
def audit(
    run: Annotated[Path, typer.Argument(metavar="RUN", help="The folder of a run.")],
    shadows: Annotated[
        int,
        typer.Option(
            min=0,
            max=256,
            metavar="N",
            help="Number of shadow models; each takes half as long as the run. With 0, models are"
            " attacked by their loss only.",
        ),
    ] = 8,
    trust: Trust = False,
) -> int:
    """Run membership inference attacks against a run's models and shared statistics."""
    if shadows % 2 or shadows == 2:
        problem = f"--shadows is {shadows}, but each patient must be in half of 4 or more models"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="use an even number from 4, or 0")
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from p2pftl.experiments.audit.run_audit import audit_run
    from p2pftl.reporting.results.audit import AUDIT_FILE, violates_privacy_claim

    found = audit_run(
        run, shadows, lambda number: print_text(f"shadow model {number} of {shadows}")
    )
    _print_findings(found)
    print_text(f"audit {run / AUDIT_FILE}")
    return CLAIM_BROKEN if violates_privacy_claim(found) else 0


def _print_findings(found: dict[str, Any]) -> None:
    from p2pftl.reporting.results import audit as wording
    from p2pftl.reporting.results.formatting import format_sentence

    for sentence in (*wording.describe_audit_verdict(found), wording.describe_audit(found)):
        print_text(format_sentence(sentence))
    rows = wording.tabulate_attacks(found)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print_text("  " + "  ".join(map(str.ljust, row, widths, strict=True)).rstrip())
    for term, line in wording.explain_audit_table(found).items():
        print_text(f"{term}: {line}")
    for note in found["notes"]:
        print_text(f"note {note}")

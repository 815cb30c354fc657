"""Run `p2pftl new` on the folder `data`, and follow the options that its question prints."""

import shlex
from pathlib import Path

from typer.testing import CliRunner

from tests.support.cli.app import app
from tests.support.data.imports import read_rows


def new(*options):
    """Return the output, and the rows of the study's table or None after an error."""
    Path("s.csv").unlink(missing_ok=True)
    result = CliRunner().invoke(app, ["new", "s", "--force", "--data", "data", *options])
    assert result.exit_code in (0, 2), result.output
    assert Path("s.csv").exists() == (result.exit_code == 0)
    return result.output, read_rows("s.csv") if result.exit_code == 0 else None


def list_answers(output):
    """Return the options of each answer to a question, by what the answer promises."""
    assert "E335" in output
    lines = (line.partition("  # ") for line in output.splitlines() if line.startswith("  --"))
    return [(promise, shlex.split(options)) for options, _, promise in lines]


def ask(*options):
    """Return the question of `new`, and the rows that each of its answers gives."""
    output, rows = new(*options)
    assert rows is None, output
    return output, [new(*answer)[1] for _, answer in list_answers(output)]

"""Run the privacy audit."""

from pathlib import Path

from typer.testing import CliRunner, Result

from tests.support.cli.app import app


def audit(run: Path, *options: str) -> Result:
    return CliRunner().invoke(app, ["audit", str(run), "--trust", *options])

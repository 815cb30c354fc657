"""Run the `p2pftl twin` commands."""

from typer.testing import CliRunner

from tests.support.cli.app import app
from tests.support.cli.output import plain


def run_twin_command(*arguments: object) -> tuple[int, str, str]:
    result = CliRunner().invoke(app, ["twin", *map(str, arguments)])
    return result.exit_code, result.stdout, plain(result.stderr)

"""The command line for `CliRunner`, built only once.

`CliRunner.invoke` builds all commands of the app that it is given, which takes longer than most
tests. This `app` has a single command, which passes each call on to p2pftl's.
"""

from typing import Any

import typer
from typer.core import TyperCommand
from typer.main import get_command

from p2pftl.cli import main

_BUILT = get_command(main.app)


class _Forwarder(TyperCommand):
    def main(self, *arguments: Any, **options: Any) -> Any:
        return _BUILT.main(*arguments, **options)


app = typer.Typer(add_completion=False)
app.command("p2pftl", cls=_Forwarder)(lambda: None)

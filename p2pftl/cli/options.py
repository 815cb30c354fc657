"""Options and arguments that several commands share."""

from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from p2pftl.core.plugins.trust import grant_trust
from p2pftl.core.utils.bundled_scenarios import resolve_scenario_name
from p2pftl.core.utils.terminal_text import status_line

# For parameters that have no default, or whose help text describes the default.
option = partial(typer.Option, show_default=False)
argument = partial(typer.Argument, show_default=False)


ADVANCED = "Advanced options"


class Executor(StrEnum):
    """Backend that computes the twins of a run."""

    ray = "ray"
    local = "local"


def _hide_progress(ctx: typer.Context, quiet: bool) -> bool:
    if quiet:
        ctx.with_resource(status_line.suspend())
    return quiet


Quiet = Annotated[
    bool, typer.Option("--quiet", "-q", callback=_hide_progress, help="Print the result only.")
]


def _grant_trust(ctx: typer.Context, trust: bool) -> bool:
    ctx.with_resource(grant_trust(trust))
    return trust


Trust = Annotated[
    bool,
    typer.Option(
        "--trust",
        callback=_grant_trust,
        help="Allow a network from any installed package, and the Python files of a model or a"
        " finished run. They can run any code.",
    ),
]
"""The option takes effect by its callback, and lasts until the command ends."""


ScenarioFile = Annotated[
    Path,
    argument(
        metavar="FILE",
        callback=resolve_scenario_name,
        help="A scenario file (YAML), or the name of a bundled scenario such as quickstart.",
    ),
]
RunFolderArgument = Annotated[Path, argument(metavar="RUN", help="The folder of a run.")]
Settings = Annotated[
    list[str] | None,
    option(
        "--set",
        metavar="KEY=VALUE",
        help="Override a scenario key, such as training.lr=0.01. Repeatable.",
    ),
]
Variant = Annotated[str | None, option(metavar="NAME", help="Use this variant of the scenario.")]
Method = Annotated[
    str | None,
    option(
        metavar="NAME",
        help="The same as --set method=NAME: gossip, fedavg, local, pooled and others.",
    ),
]
Seed = Annotated[int | None, option(min=0, metavar="N", help="Override the scenario's seed.")]

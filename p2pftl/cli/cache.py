"""Define the `cache` command: list and clear the decoded images and their features."""

import os
import time
from pathlib import Path
from typing import Annotated, get_args

import typer

from p2pftl.cli.options import argument, option
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.cache_folder import SITE_CACHE, Part, get_cache_folder
from p2pftl.core.utils.terminal_text import print_text

CONTENTS = {
    "decoded": "images and headers",
    "features": "outputs of frozen backbones",
    "synthetic": "synthetic CT",
}

app = typer.Typer(help="List or clear the cache of decoded images and features (patient data).")

SiteOption = Annotated[
    Path | None, option("--site", metavar="DIR", help="Use the cache of this site.")
]


@app.callback(invoke_without_command=True)
def _list_by_default(context: typer.Context, site: SiteOption = None) -> None:
    context.obj = site
    if context.invoked_subcommand is None:
        show_cache(context, site)


@app.command("list")
def show_cache(context: typer.Context, site: SiteOption = None) -> None:
    """Show the location and contents of the cache. This is the default command."""
    from p2pftl.data.cache.inventory import list_cache
    from p2pftl.reporting.results.formatting import format_bytes

    folder = _locate_cache(site or context.obj)
    items = list_cache(folder)
    total = format_bytes(sum(item.size for item in items)) if items else "empty"
    print_text(f"{get_cache_folder(folder)}: {total}")
    for item in items:
        day = time.strftime("%Y-%m-%d", time.localtime(item.written))
        content = item.origin or CONTENTS[item.part]
        if item.origin and not os.path.exists(item.origin):
            content += " (no longer there)"
        print_text(f"  {item.part:<9}  {format_bytes(item.size):>7}  {day}  {content}")
    if any(item.part != "synthetic" for item in items):
        print_text("This is patient data, readable by you only. `p2pftl cache clear` deletes it.")


@app.command()
def clear(
    context: typer.Context,
    what: Annotated[
        str | None,
        argument(
            metavar="[PART|DATA]",
            help=f"Delete only one part ({', '.join(CONTENTS)}), or only the decoded files of the"
            " data set at this path.",
        ),
    ] = None,
    site: SiteOption = None,
) -> None:
    """Delete the cache, or a part of it. Your own files are not touched."""
    from p2pftl.data.cache.inventory import delete_item, list_cache
    from p2pftl.reporting.results.formatting import format_bytes

    folder = _locate_cache(site or context.obj)
    items = everything = list_cache(folder)
    if what in get_args(Part):
        items = [item for item in items if item.part == what]
    elif what is not None:
        place = os.path.realpath(os.path.expanduser(what))
        items = [item for item in items if item.origin and os.path.realpath(item.origin) == place]
        if not items:
            problem = "the argument is neither a part of the cache nor a cached data set"
            fix = "see p2pftl cache"
            raise UsageError(codes.INVALID_OPTIONS, problem, where=what, fix=fix)
    for item in items:
        delete_item(item, folder)
    size = format_bytes(sum(item.size for item in items))
    print_text(f"deleted {size} from {get_cache_folder(folder)}")
    if any(item.part == "features" for item in everything if item not in items):
        print_text("features are patient data too; `p2pftl cache clear features` deletes them")


def _locate_cache(site: Path | None) -> str:
    if site is not None and not site.is_dir():
        raise UsageError(codes.INVALID_SITE, "no such folder", where=str(site), fix="check --site")
    return str(site / SITE_CACHE) if site else ""

"""The commands `new` and `import`, which guess how a data folder is laid out."""

import glob
import os
import shutil
import sys
import textwrap
from collections.abc import Iterable
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from p2pftl.cli.options import argument, option
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import format_count, join_names, print_text

if TYPE_CHECKING:
    from p2pftl.importing.options import ImportOptions

_PANEL = "Say what you mean"
_TOPIC_WIDTH = 13

Task = Annotated[
    Literal["classification", "multilabel", "regression", "detection", "segmentation"] | None,
    option(
        metavar="NAME",
        rich_help_panel=_PANEL,
        help="classification, multilabel, regression, detection or segmentation.",
    ),
]
Labels = Annotated[
    Path | None,
    option(
        metavar="PATH",
        rich_help_panel=_PANEL,
        help="The table, data list, COCO file or folder of boxes or masks to use.",
    ),
]
Files = Annotated[
    str | None,
    option(
        metavar="TEMPLATE",
        rich_help_panel=_PANEL,
        help="Paths of the inputs, with {id}, {label}, {patient}, {site}, {split} and *, such as"
        " '{split}/{label}/{patient}_{id}.png'.",
    ),
]
Masks = Annotated[
    str | None,
    option(
        metavar="TEMPLATE",
        rich_help_panel=_PANEL,
        help="Paths of the masks, with the fields of --files, such as 'masks/{id}.png'.",
    ),
]
FileColumn = Annotated[
    str | None, option(metavar="NAME", rich_help_panel=_PANEL, help="Column that names the files.")
]
LabelColumn = Annotated[
    str | None,
    option(
        metavar="NAMES",
        rich_help_panel=_PANEL,
        help="Column of the classes, values or masks. Commas separate several labels.",
    ),
]
PatientColumn = Annotated[
    str | None,
    option(
        metavar="NAMES",
        rich_help_panel=_PANEL,
        help="Column of the patients. With 'site,patient', each site counts its own.",
    ),
]
SiteColumn = Annotated[
    str | None, option(metavar="NAME", rich_help_panel=_PANEL, help="Column of the sites.")
]
CopyColumns = Annotated[
    str | None,
    option(
        metavar="NAMES",
        rich_help_panel=_PANEL,
        help="Further columns to copy from your table, for covariates and subgroups.",
    ),
]
Undrawn = Annotated[
    str | None,
    option(
        metavar="VALUE",
        rich_help_panel=_PANEL,
        help="Voxels that nobody has drawn: their value in the masks, 'skipped' slices, or 'none'.",
    ),
]
Accept = Annotated[
    str | None,
    option(
        metavar="LOSSES",
        rich_help_panel=_PANEL,
        help="Accept 'left-out' files, 'joined' masks or 'unused' tables, separated by commas.",
    ),
]


@track_activity("examining the data")
def new(
    context: typer.Context,
    name: Annotated[str, argument(metavar="NAME", help="Name of the scenario; writes NAME.yaml.")],
    data: Annotated[
        Path | None,
        option(
            metavar="FOLDER",
            help="Folder of your images, DICOM or NIfTI files. Default: synthetic CT.",
        ),
    ] = None,
    task: Task = None,
    labels: Labels = None,
    files: Files = None,
    masks: Masks = None,
    file_column: FileColumn = None,
    label_column: LabelColumn = None,
    patient_column: PatientColumn = None,
    site_column: SiteColumn = None,
    copy_columns: CopyColumns = None,
    undrawn: Undrawn = None,
    accept: Accept = None,
    classes: Annotated[
        str | None,
        option(
            metavar="NAMES",
            rich_help_panel=_PANEL,
            help="The classes or structures to use, separated by commas, or 'all'.",
        ),
    ] = None,
    minutes: Annotated[
        float | None,
        option(
            metavar="N",
            help="For masks: training time of each twin on one CPU core. Default: grows with the"
            " data, up to 10.",
        ),
    ] = None,
    previews: Annotated[
        bool, typer.Option("--previews", help="Also draw a few patients' images with their labels.")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Overwrite NAME.yaml and its table.")
    ] = False,
) -> int:
    """Write a starter scenario, for synthetic CT or for a folder of your images."""
    from p2pftl.importing.starter.template import write_starter_scenario

    options = _read_options(context)
    starter = write_starter_scenario(
        name, data, options, minutes=minutes, previews=previews, force=force
    )
    path = starter.path
    if starter.found:
        print_text(f"found {starter.found}")
    for topic, text in starter.layout:  # unbroken, so that an option can be copied
        print_text(f"  {topic}".ljust(_TOPIC_WIDTH) + text)
    _print_details(starter.details)
    print_fault_list(starter.fault_list)
    print_text(f"wrote {join_names(filter(None, (path, starter.table, starter.contact_sheet)))}")
    if starter.table:
        advice = "" if previews else "; --previews draws some cases with their labels"
        print_text(f"check {starter.table}, which you can correct{advice}")
    if starter.todo:
        print_text(f"to do: {starter.todo}")
    if starter.install:
        print_text(f"to do: {starter.install}")
        print_text(f"       for the pretrained model; or train from scratch, as {path} shows")
    print_text(f"next: p2pftl plan {path}, then p2pftl run {path}")
    print_text(f"or:   p2pftl compare {path} --methods {starter.method},fedavg,local,pooled")
    return 0


@track_activity("examining the data")
def import_files(
    context: typer.Context,
    file: Annotated[Path, argument(metavar="FILE", help="A scenario, or a site's site.yaml.")],
    task: Task = None,
    labels: Labels = None,
    files: Files = None,
    masks: Masks = None,
    file_column: FileColumn = None,
    label_column: LabelColumn = None,
    patient_column: PatientColumn = None,
    site_column: SiteColumn = None,
    copy_columns: CopyColumns = None,
    undrawn: Undrawn = None,
    accept: Accept = None,
    keep: Annotated[
        bool | None,
        typer.Option(
            "--keep/--replace",
            help="If you have edited the table and its sources have changed: keep your rows, or"
            " write the table anew. Excluded cases stay excluded.",
            show_default=False,
        ),
    ] = None,
    patients: Annotated[
        Literal["stated", "guessed"] | None,
        option(
            metavar="stated|guessed",
            help="Whether the patients that only the table names are right, or are guesses that"
            " belong in the column split_group.",
        ),
    ] = None,
) -> int:
    """Bring the table of a scenario's cases up to date with its data, or write that table."""
    from p2pftl.importing.starter.summary import describe_update
    from p2pftl.importing.update import import_data

    options = _read_options(context)
    choices: dict[bool | None, Literal["keep", "replace"]] = {True: "keep", False: "replace"}
    for update in import_data(file, options, choices.get(keep), patients):
        change = update.change
        print_text(f"added {format_count(len(change.added), 'case')} to {update.case_file}")
        _print_details(describe_update(update.data, change.added))
        for verb, count in (("changed", change.changed), ("removed", change.removed)):
            if count:
                print_text(f"{verb} {format_count(count, 'row')} of {update.case_file}")
        if change.excluded:
            print_text(f"kept your exclusion of {format_count(change.excluded, 'case')}")
        if change.unnamed:
            print_text(
                f"removed the guessed patient of {format_count(change.unnamed, 'case')}; to name"
                " patients, fill the column patient or give --files with {patient}"
            )
        if change.original:
            print_text(f"kept the earlier table as {change.original}")
        if update.changed_keys:
            print_text(f"changed {join_names(update.changed_keys)} in {file}")
    return 0


def print_fault_list(path: Path | None) -> None:
    """Tell the user where the faulty files are named, if there are any."""
    if path:
        print_text(f"the faulty files are named in {path}")


def _read_options(context: typer.Context) -> ImportOptions:
    """Collect the options of the panel "Say what you mean" by their names."""
    from p2pftl.importing.options import ImportOptions

    given = context.params
    stated = {one.name: given[one.name] for one in fields(ImportOptions) if one.name in given}
    stated["labels"] = _find_file(given["labels"]) if given["labels"] else None
    stated["label_columns"] = _split_names(given["label_column"])
    stated |= {key: _split_names(given.get(key)) for key in ("classes", "copy_columns", "accept")}
    return ImportOptions(**stated)


def _find_file(text: str) -> Path:
    """Return a path, or the only file that fits a pattern such as data/*.csv."""
    found = [] if os.path.lexists(text) else glob.glob(os.path.expanduser(text))
    return Path(found[0] if len(found) == 1 else text)


def _split_names(text: str | None) -> tuple[str, ...]:
    return tuple(filter(None, map(str.strip, (text or "").split(","))))


def _print_details(lines: Iterable[tuple[str, str]]) -> None:
    """Print topics and their texts in two columns. Only a terminal gets line breaks."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
    for topic, text in lines:
        first = f"  {topic}".ljust(_TOPIC_WIDTH)
        for line in textwrap.wrap(
            text,
            width,
            initial_indent=first,
            subsequent_indent=" " * _TOPIC_WIDTH,
            break_on_hyphens=False,
        ):
            print_text(line)

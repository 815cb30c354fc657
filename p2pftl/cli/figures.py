"""Define the `figures` command."""

import time
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from p2pftl.cli.options import argument, option
from p2pftl.core import codes
from p2pftl.core.errors import UsageError, suggest_name
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import print_text

if TYPE_CHECKING:
    from p2pftl.reporting.report.figures import Figure


@track_activity("drawing the figures")
def figures(
    folder: Annotated[
        Path,
        argument(
            metavar="RUN", help="The folder of a run, of a comparison or of watched scanners."
        ),
    ],
    out: Annotated[
        Path | None, option(metavar="DIR", help="Output folder. Default: RUN/figures.")
    ] = None,
    formats: Annotated[
        list[str] | None,
        option("--format", metavar="LIST", help="Formats to write. Default: pdf,svg,png,csv."),
    ] = None,
    only: Annotated[
        list[str] | None,
        option(
            metavar="NAMES",
            help="Figures to write, such as accuracy,timeline. 'ct-01/*' selects one twin's"
            " figures, and '*' selects all. Default: the figures about the whole run.",
        ),
    ] = None,
    width: Annotated[
        float | None,
        option(metavar="MM", help="Width in millimetres. Default: 85, or 175 for timelines."),
    ] = None,
) -> int:
    """Write the charts of a run or comparison as PDF, SVG, PNG and CSV."""
    from p2pftl.reporting.report.figures.figure import FORMATS, make_file_name
    from p2pftl.reporting.report.figures.folder import FIGURES_FOLDER, record_figure
    from p2pftl.reporting.results.formatting import format_count

    kinds = [kind.lower().removeprefix(".") for kind in _split_lists(formats)] or FORMATS
    for kind in kinds:
        if kind not in FORMATS:
            fix = f"allowed: {', '.join(FORMATS)}"
            raise UsageError(codes.INVALID_OPTIONS, f"--format {kind}: no such format", fix=fix)
    available = _list_figures(folder)
    names = _select_names(list(available), _split_lists(only))
    out = out or folder / FIGURES_FOLDER
    for name in names:
        for kind in kinds:
            file = available[name].save(out / f"{make_file_name(name)}.{kind}", width)
            if out.resolve() == (folder / FIGURES_FOLDER).resolve():
                record_figure(file)
        print_text(f"{name:<{max(map(len, names))}}  {available[name].title}")
    print_text(f"wrote {format_count(len(names), 'figure')} as {', '.join(kinds)} to {out}")
    if not only and (others := [name for name in available if name not in names]):
        example = others[0].partition("/")[0]
        print_text(f"{len(others)} more show single twins: --only '{example}/*', or '*' for all")
    return 0


def _list_figures(folder: Path) -> dict[str, Figure]:
    """Return the figures of a run, a comparison or a folder of twins."""
    from p2pftl.cli.hospital.scanner.monitor import load_scanner_records
    from p2pftl.reporting.report.figures import list_figures
    from p2pftl.reporting.report.figures.devices import list_monitoring_figures
    from p2pftl.reporting.results.event_log import EVENTS_FILE
    from p2pftl.reporting.results.scanners.record import CHART_DAYS
    from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX

    if (folder / EVENTS_FILE).exists():
        return list_figures(folder)
    if logs := sorted(folder.glob(f"*{DEVICE_LOG_SUFFIX}")):
        names = [log.name.removesuffix(DEVICE_LOG_SUFFIX) for log in logs]
        run = folder.resolve().parent  # for RUN/twins, the run's plan has the scanners' limits
        planned = run if (run / EVENTS_FILE).exists() else None
        records = load_scanner_records(folder, names, planned, time.time(), CHART_DAYS)
        return list_monitoring_figures(records)
    from p2pftl.experiments.comparison.output.figures import list_comparison_figures
    from p2pftl.reporting.results.finished_run import COMPARISON_FILE

    is_comparison = (folder / COMPARISON_FILE).exists()
    return list_comparison_figures(folder) if is_comparison else list_figures(folder)


def _split_lists(values: Sequence[str] | None) -> list[str]:
    """Flatten the values of a repeatable, comma-separated option into one list."""
    return [item.strip() for value in values or () for item in value.split(",")]


def _select_names(names: Sequence[str], patterns: Sequence[str]) -> list[str]:
    """Return the figure names that match any pattern, by default all run-level figures."""
    of_run = [name for name in names if "/" not in name]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            twin = pattern.partition("/")[0]
            near = [name for name in names if name.startswith(f"{twin}/")] or of_run
            raise UsageError(
                codes.INVALID_OPTIONS,
                f"--only {pattern}: no such figure",
                fix=suggest_name(pattern, near),
            )
    return [name for name in names if any(fnmatchcase(name, each) for each in patterns)] or of_run

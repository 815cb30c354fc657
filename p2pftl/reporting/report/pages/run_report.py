"""Write the self-contained HTML report of a run, and one page per scanner."""

from collections.abc import Collection
from importlib.resources import files
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.findings import sort_findings
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.reporting.report import narrative
from p2pftl.reporting.report.figures.catalog import list_run_figures, name_training_figure
from p2pftl.reporting.report.figures.curves import CurveChart
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.reporting.report.figures.measurements import list_measured_charts
from p2pftl.reporting.report.headline_text import describe_scope
from p2pftl.reporting.report.page import allow_script, render_page
from p2pftl.reporting.report.pages import (
    benefit,
    detection,
    performance,
    protocol,
    structures,
    twins,
)
from p2pftl.reporting.report.pages.replay import build_replay
from p2pftl.reporting.report.pages.story import tell_story, tell_unscripted_events
from p2pftl.reporting.report.pages.verdict import assess_run
from p2pftl.reporting.report.scanner.run_section import build_scanner_sections, write_scanner_pages
from p2pftl.reporting.results import privacy
from p2pftl.reporting.results.evaluation.predictions import MAX_SUBGROUPS
from p2pftl.reporting.results.finished_run import RunRecord, load_run
from p2pftl.reporting.results.formatting import format_test_sets
from p2pftl.reporting.results.profiles import tabulate_profiles
from p2pftl.reporting.results.suspicion import ROUNDS_FOR_SUSPICION

REPORT_FILE = "report.html"
SOURCE_FOLDER = "source"  # folder of the run of a source task
REPLAY_SCRIPT = (files("p2pftl.reporting.report") / "templates/run/replay.js").read_text("utf-8")
MAX_CHART_ROWS = 24  # with more twins, charts with a row per twin are omitted


def write_run_report(folder: Path, full_scanners: Collection[str] = ()) -> Path:
    """Write report.html into a run folder, and twins/<twin>.html for twins with a scanner.

    The report uses the files read by `load_run` and, if they exist, audit.json and the images in
    `previews`.

    Args:
        full_scanners: scanners whose pages get all their charts, or "all"

    Returns:
        The path of report.html.

    Raises:
        CheckpointError: E501 or E505 when the events cannot be read, E510 when the report cannot be
            written
    """
    return _write_pages(load_run(folder), full_scanners, has_charts=True)


def write_missing_pages(run: RunRecord) -> None:
    """Give a run without a report its pages, without the charts, which take seconds to draw."""
    if not (run.folder / REPORT_FILE).exists():
        _write_pages(run, (), has_charts=False)


def _write_pages(run: RunRecord, full_scanners: Collection[str], *, has_charts: bool) -> Path:
    target = run.folder / REPORT_FILE
    write_scanner_pages(run, full_scanners, has_charts=has_charts)
    try:
        write_atomically(target, render_run_report(run, has_charts=has_charts), mode=0o600)
    except OSError as error:
        raise CheckpointError(
            codes.OUTPUT_NOT_WRITABLE,
            "the report cannot be written",
            where=str(target),
            fix="check that the folder is writable and that the disk is not full",
        ) from error
    return target


def render_run_report(run: RunRecord, *, has_charts: bool = True) -> str:
    """Render the report of a run as HTML."""
    # A curve with a single point is not worth showing.
    figures = {
        name: figure
        for name, figure in (list_run_figures(run) if has_charts else {}).items()
        if not isinstance(figure.chart, CurveChart) or len(figure.chart.bands) > 1
    }

    def take_figure(*names: str) -> Figure | None:
        """Return the first of the named figures that exists and has not been shown yet."""
        return next((figures.pop(name) for name in names if name in figures), None)

    audit = protocol.load_audit(run)
    has_few_twins = len(run.state.rows) <= MAX_CHART_ROWS
    federation = f", federation {run.state.fingerprint}" if run.site else ""
    return render_page(
        "run/report.html",
        f"{run.title}: p2pftl report{federation}",
        run=run,
        verdict=assess_run(run),
        findings=sort_findings([*run.findings, audit.finding]) if audit else run.findings,
        story=tell_story(run),
        unscripted=tell_unscripted_events(run),
        replay=build_replay(run),
        script=REPLAY_SCRIPT,
        policy=allow_script(REPLAY_SCRIPT),
        audit=audit,
        has_charts=has_charts,
        has_few_twins=has_few_twins,
        has_models=any(run.folder.glob("models/*.safetensors")),
        scanners=build_scanner_sections(run, has_charts=has_charts),
        take_figure=take_figure,
        training_figures=[*map(name_training_figure, run.history.training_metrics)],
        measured_figures=[name for name, *_ in list_measured_charts(run)],
        scope=describe_scope(run.headline, run.state),
        cloud_result=narrative.describe_cloud_result(run.summary, run.incident_spans),
        test_sets=format_test_sets(run.facts.data),
        profiles=tabulate_profiles(run.profiles, with_histograms=False),
        max_subgroups=MAX_SUBGROUPS,
        rounds_for_suspicion=ROUNDS_FOR_SUSPICION,
        benefit=benefit,
        detection=detection,
        narrative=narrative,
        performance=performance,
        privacy=privacy,
        protocol=protocol,
        structures=structures,
        twins=twins,
    )

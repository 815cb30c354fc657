"""Write the self-contained HTML report of a run, and one page per scanner."""

from __future__ import annotations

import re
from importlib.resources import files
from pathlib import Path

from p2pftl import codes
from p2pftl.atomic_write import make_private_folder, write_atomically
from p2pftl.errors import CheckpointError
from p2pftl.report.html import escape_text, make_tag
from p2pftl.report.pages import (
    breakdown,
    confusion,
    exchange_gains_section,
    pooled_head,
    privacy_section,
    recovery_section,
    scanner_and_model,
    scanners,
    sections,
    sites,
    suspicion_section,
    traffic,
    twin_page,
)
from p2pftl.report.pages.secure_aggregation_section import (
    render_secure_aggregation_lead,
    render_secure_aggregation_section,
)
from p2pftl.report.pages.twin_page import TwinReport
from p2pftl.results.run_record import RunRecord, load_run
from p2pftl.results.scanners import device_logs
from p2pftl.scanner.simulator.faults import FAULT_KINDS

REPORT_FILE = "report.html"
SOURCE_FOLDER = "source"  # folder of the run of a source task
# The report loads nothing from elsewhere. The browser enforces it, whatever names a run contains.
CONTENT_SECURITY_POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"


def write_run_report(run: Path) -> Path:
    """Write report.html of a run folder, and twins/<twin>.html for twins that have a device.

    Reads events.msgpack and, if they exist, summary.json (otherwise computed from the events),
    previews/<twin>.png, previews/<twin>-<incident>.png and local_baseline/events.msgpack.

    Returns:
        The path of report.html.

    Raises:
        CheckpointError: E501 or E505 when the events cannot be read, E510 when the report cannot be
            written
    """
    report = load_run(run)
    scanner_names = scanners.select_scanners(report)
    privacy_lead, privacy_details = privacy_section.render_privacy(report.summary, run)
    parts = (
        sections.render_run_headline(
            report, render_secure_aggregation_lead(report.raw_facts) + privacy_lead
        ),
        *([sites.render_sites(report)] if report.site else []),
        suspicion_section.render_suspicion_section(report.history.last_state.suspicion),
        render_secure_aggregation_section(report.raw_facts, report.history.last_state.secure_sums),
        pooled_head.render_records_section(report.history.last_state.records),
        pooled_head.render_own_prior_section(report.history.last_state, report.local_baseline),
        privacy_details,
        recovery_section.render_recovery_sections(report.history),
        sections.render_data_notes(report),
        sections.render_learning_curves(report),
        sections.render_topology_section(report),
        exchange_gains_section.render_exchange_gains(report),
        sections.render_incident_timeline(report),
        scanners.render_scanners_section(report, scanner_names),
        scanner_and_model.render_scanner_model_table(report, scanner_names),
        traffic.render_traffic_section(report),
        breakdown.render_breakdowns(report),
        confusion.render_confusion_matrices(report),
        sections.render_twin_tables(report),
        sections.render_sample_slices(report),
        sections.render_rerun_instructions(report),
    )
    target, twins_folder = run / REPORT_FILE, run / device_logs.TWINS_FOLDER
    title = f"{report.title}: p2pftl report"
    if report.site:
        title += f", federation {report.history.last_state.fingerprint}"
    try:
        if scanner_names:
            make_private_folder(twins_folder)
        for name in scanner_names:
            pictures = _list_twin_pictures(run, report, name)
            page = twin_page.render_twin_page(TwinReport(report, name), pictures)
            write_atomically(
                twins_folder / f"{name}.html", render_html_page(f"{name}, {title}", page)
            )
        write_atomically(target, render_html_page(title, "\n".join(parts)), mode=0o600)
    except OSError as error:
        raise CheckpointError(
            codes.OUTPUT_NOT_WRITABLE,
            "the report cannot be written",
            where=str(target),
            fix="is the folder yours and the disk not full?",
        ) from error
    return target


def _list_twin_pictures(run: Path, report: RunRecord, name: str) -> list[tuple[str, Path]]:
    """Return (caption, file) of a twin's sample slices: at the start, at incidents, at the end."""
    previews = run / "previews"
    files = [("at the start, one slice of each class", previews / f"{name}.png")]
    pattern = re.compile(rf"{re.escape(name)}-({'|'.join(sorted(FAULT_KINDS))})(-\d+)?\.png")
    for file in sorted(previews.glob(f"{name}-*.png")):
        match = pattern.fullmatch(file.name)
        # a file of this form can also belong to a twin whose name begins with this one's
        if match and file.stem not in report.history.last_state.rows:
            incident = f"{match[1].replace('_', ' ')}{match[2] or ''}"
            files.append((f"{incident}: before and after, and what changed", file))
    results = "what its model makes of test images"
    if report.has_detections:
        results = "findings in green, as many surest detections in orange"
    files.append((f"at the end: {results}", previews / f"{name}-found.png"))
    return [(caption, file) for caption, file in files if file.is_file()]


def render_html_page(
    title: str, body: str, more_head: str = "", policy: str = CONTENT_SECURITY_POLICY
) -> str:
    """Render a whole page with the style of the report.

    Args:
        title: text for the tab of the browser
        body: content as HTML
        more_head: further elements of the head as HTML
        policy: content security policy
    """
    style = files("p2pftl.report").joinpath("templates/report.css").read_text(encoding="utf-8")
    head = (
        make_tag("meta", charset="utf-8"),
        f'<meta http-equiv="Content-Security-Policy" content="{policy}">',
        make_tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        make_tag("title", escape_text(title)),
        more_head,
        make_tag("style", style),
    )
    return (
        "<!doctype html>\n"
        + make_tag(
            "html", make_tag("head", *head), make_tag("body", make_tag("main", body)), lang="en"
        )
        + "\n"
    )

"""The commands of `p2pftl twin`: state, log and quality assurance of a scanner."""

import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pftl.cli.hospital.scanner import monitor as twin_monitor
from p2pftl.cli.hospital.scanner.phantom_tables import (
    print_history_import,
    print_phantom_checks,
    print_unused_limits,
)
from p2pftl.cli.options import argument, option
from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError, suggest_name
from p2pftl.core.utils.terminal_text import print_text
from p2pftl.reporting.results.formatting import format_count

if TYPE_CHECKING:
    from p2pftl.hospital.readers.headers import SitePhantomRule
    from p2pftl.scanner.qa.verdicts import QaPolicy

_UNMEASURED_REASONS = {
    codes.NOT_DICOM: "not DICOM",
    codes.MALFORMED_HEADER: "header cut short or damaged",
    codes.DAMAGED_PIXEL_DATA: "pixels cut short or damaged",
    codes.NOT_A_CT_SLICE: "another kind of file, such as a scout or a dose report",
    codes.UNKNOWN_PHANTOM: "no round phantom of at least 120 mm",
}
PHANTOM_FAILED = 1  # exit code
DEFAULT_HISTORY_KINDS = (
    "created",
    "lifecycle",
    "maintained",
    "happened",
    "quarantine",
    "past_service",
    "baseline",
)

app = typer.Typer(
    no_args_is_help=True,
    rich_markup_mode="rich",
    help=(
        "Inspect the state, log and quality assurance of scanners. Start with [bold]p2pftl"
        " twin simulate --out DIR[/bold]."
    ),
)


Place = Annotated[
    Path, argument(metavar="RUN_OR_DIR", help="A run folder, a folder of device logs, or one log.")
]
Name = Annotated[str, argument(metavar="NAME", help="Name of the twin.")]
AnyName = Annotated[
    str | None, argument(metavar="[NAME]", help="Name of the twin; all twins by default.")
]
Local = Annotated[
    bool,
    typer.Option(
        "--local",
        help="Include private values: the hashed serial number and hardware dates.",
    ),
]
Out = Annotated[Path, typer.Option(metavar="DIR", help="Output folder for the twins' logs.")]
PollInterval = Annotated[
    float, typer.Option(min=0.05, max=3600, metavar="S", help="Seconds between checks for files.")
]
SeriesTimeout = Annotated[
    float,
    typer.Option(
        min=0, metavar="S", help="Seconds without a new image after which a series is complete."
    ),
]
ReportTimeout = Annotated[
    float, typer.Option(min=0, metavar="S", help="Seconds to wait for a dose report.")
]


PatientRule = Annotated[
    str,
    option(
        "--phantom-patient",
        metavar="PATTERN",
        help='Treat scans whose patient ID matches this pattern as phantoms, such as "QA*".',
    ),
]
ProtocolRule = Annotated[
    str,
    option(
        "--phantom-protocol",
        metavar="PATTERN",
        help="Treat scans whose protocol name matches this pattern as phantoms.",
    ),
]
LimitsFile = Annotated[
    Path | None,
    option(
        "--limits",
        metavar="FILE",
        help="YAML file with limits for phantoms, per scanner and protocol.",
    ),
]
KernelsFile = Annotated[
    Path | None,
    option(
        "--kernels",
        metavar="FILE",
        help="YAML file that defines custom reconstruction kernels under `kernels`.",
    ),
]
ShownProtocols = Annotated[
    list[str] | None,
    option(
        "--show-protocol",
        metavar="PATTERN",
        help="Keep matching protocol names unredacted. They must hold no patient data. Repeatable.",
    ),
]


@app.command()
def show(place: Place, name: AnyName = None, local: Local = False) -> int:
    """Show the current state of a scanner, with the time and source of each value.

    A table gives the median and quartiles of its dose (DLP and CTDIvol) per protocol.
    Without NAME, print one line per twin.
    """
    from p2pftl.scanner.header_text import describe_model
    from p2pftl.scanner.state import text_view

    day_s = _get_device_day(place)
    for twin in _list_twin_names(place, name):
        log = text_view.load_twin_log(place, twin)
        state = log.state
        if name or place.is_file():
            calendar = text_view.LogCalendar.from_log(log, day_s)
            print_text(
                text_view.format_device_state(state, calendar=calendar, include_private=local)
            )
            if doses := text_view.format_protocol_doses(log):
                print_text(f"\n{doses}")
            continue
        model = describe_model(state.get("attributes.vendor"), state.get("attributes.model"))
        details = " ".join(filter(None, (model, state.get("config.kernel_group"))))
        line = f"{twin}: {state.lifecycle}, {len(log)} entries"
        if state.get("qa.status") == "stale":
            line += ", phantom overdue"
        print_text(f"{line} ({details})" if details else line)
    return 0


@app.command()
def history(
    place: Place,
    name: Name,
    kind: Annotated[
        list[str] | None, option(metavar="KIND", help="Show only this kind of entry. Repeatable.")
    ] = None,
    everything: Annotated[
        bool, typer.Option("--all", help="Show readings, exposures and phantoms as well.")
    ] = False,
    last: Annotated[
        int | None, option(min=1, metavar="N", help="Show only the last N entries.")
    ] = None,
) -> int:
    """Show the log of a scanner, oldest first: incidents, alarms, services, lifecycle states."""
    from p2pftl.scanner.state import text_view
    from p2pftl.scanner.state.device_state import FACT_HANDLERS

    unknown = [name for name in kind or () if name not in FACT_HANDLERS]
    if unknown:
        fix = suggest_name(unknown[0], FACT_HANDLERS)
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"cannot filter the scanner log: no such kind of entry: {unknown[0]}",
            fix=fix,
        )
    log = text_view.load_twin_log(place, name)
    kinds = () if everything else tuple(kind or DEFAULT_HISTORY_KINDS)
    calendar = text_view.LogCalendar.from_log(log, _get_device_day(place))
    print_text(text_view.format_device_history(log, calendar=calendar, kinds=kinds, last=last or 0))
    hidden = sum(entry.fact.kind not in kinds for entry in log.entries)
    if hidden and not kind and not everything:
        print_text(f"and {hidden} readings, phantoms and exposures: --all shows them")
    return 0


@app.command()
def page(
    place: Place,
    out: Annotated[
        Path | None, option(metavar="DIR", help="Folder to write to; RUN_OR_DIR/pages by default.")
    ] = None,
    days: Annotated[
        int, typer.Option(min=1, metavar="N", help="Number of past days to show in the charts.")
    ] = 180,
) -> int:
    """Write a web page for each scanner, an overview, and CSV of phantoms, doses and incidents."""
    if out is None and place.is_file():
        raise UsageError(
            codes.INVALID_OPTIONS,
            "--out is required, because a single log file has no default output folder",
            fix="give --out DIR",
        )
    names = _list_twin_names(place, None)
    run = _find_run_folder(place)
    print_text(f"page: {twin_monitor.write_pages(place, names, run, out, days)}")
    return 0


@app.command()
def verify(
    place: Place,
    name: AnyName = None,
    head: Annotated[
        str,
        option(metavar="HASH", help="Expected hash of the last entry, to detect truncation."),
    ] = "",
) -> int:
    """Verify that no entry of a scanner's log was changed, removed or reordered."""
    from p2pftl.scanner.state import text_view

    names = _list_twin_names(place, name)
    if head and len(names) > 1:
        raise UsageError(
            codes.INVALID_OPTIONS,
            "--head requires a single twin, because it is the last hash of one log",
            fix="give its NAME",
        )
    for twin in names:
        print_text(text_view.verify_device_log(place, twin, expected=head.lower()))
    return 0


@app.command()
def simulate(
    out: Annotated[Path, option(metavar="DIR", help="Folder to write the logs to.")],
    scanners: Annotated[int, typer.Option(min=1, max=99, help="Number of scanners.")] = 3,
    days: Annotated[int, typer.Option(min=1, max=3650, help="Days to simulate.")] = 180,
    seed: Annotated[int, typer.Option(min=0, help="The same seed gives the same files.")] = 1,
    incident: Annotated[
        list[str] | None,
        option(
            metavar="TEXT",
            help='A fault to inject, such as "hu_drift twin=ct-02 at=60 rate=0.5" (day 60, HU per'
            " day). Repeatable.",
        ),
    ] = None,
    phantoms: Annotated[
        int,
        typer.Option(
            min=0, max=100, help="Number of final days whose phantom scans are saved as DICOM."
        ),
    ] = 0,
) -> int:
    """Simulate a few scanners over months and write their logs."""
    from p2pftl.hospital.simulator.fleet import parse_incident, simulate_fleet

    incidents = [parse_incident(text) for text in incident or ()]
    simulate_fleet(
        out,
        scanners=scanners,
        days=days,
        seed=seed,
        incidents=incidents,
        phantom_days=phantoms,
        say=print_text,
    )
    return 0


@app.command()
def qa(
    places: Annotated[list[Path], argument(metavar="FILES_OR_DIR", help="DICOM phantom scans.")],
    limits: LimitsFile = None,
    kernels: KernelsFile = None,
    scanner: Annotated[str, option(metavar="NAME", help="Name of the scanner in --limits.")] = "",
    list_files: Annotated[
        bool,
        typer.Option(
            "--list-files", help="Print the paths of skipped files. Paths may identify patients."
        ),
    ] = False,
) -> int:
    """Measure water, CatPhan and ACR phantoms, and check the limits per protocol and day.

    Exits with code 1 if any check fails.
    """
    from p2pftl.hospital.monitor.external_phantoms import check_phantom_files

    for place in places:
        _require_path(place, "give files, or the folder that holds them")
    if scanner and not limits:
        problem = "--scanner selects an entry of the limits file, so it requires --limits"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave it out")
    policy = _load_limits(limits)
    report = check_phantom_files(places, policy, scanner, _load_site_rule(kernels))
    print_phantom_checks(report, policy)
    _print_refused_files(report.refused, list_files)
    statuses = {check.status for checks in report.checks.values() for check in checks}
    return PHANTOM_FAILED if "fail" in statuses else 0


def _print_refused_files(refused: Mapping[str, Sequence[Path]], list_files: bool) -> None:
    """Print how many files could not be measured, grouped by reason.

    Paths are printed only with `list_files`, because they may identify patients.
    """
    for code, paths in sorted(refused.items()):
        reason = _UNMEASURED_REASONS.get(code, "see docs/reference/errors.md")
        line = f"not measured: {code}, {format_count(len(paths), 'file')}: {reason}"
        if list_files:
            print_text(line)
            for path in paths:
                print_text(f"  {path}")
        else:
            print_text(f"{line}; --list-files shows the paths")


@app.command()
def watch(
    folder: Annotated[Path, argument(metavar="DIR", help="Folder that DICOM files arrive in.")],
    out: Out = Path("twins"),
    once: Annotated[
        bool, typer.Option("--once", help="Process the existing files, then exit.")
    ] = False,
    every: PollInterval = 1.0,
    series_timeout: SeriesTimeout = 5.0,
    report_timeout: ReportTimeout = 600.0,
    patient: PatientRule = "",
    protocol: ProtocolRule = "",
    shown: ShownProtocols = None,
    limits: LimitsFile = None,
    kernels: KernelsFile = None,
    on_alarm: twin_monitor.AlarmCommand = "",
    alarm_file: twin_monitor.AlarmFile = None,
    alarm_webhook: twin_monitor.AlarmWebhook = "",
    alarm_timeout: twin_monitor.AlarmTimeout = 30.0,
) -> int:
    """Watch a folder and update one twin per scanner with its DICOM files, until Ctrl-C.

    Alarms are printed and can be forwarded. Exits with code 1 if a scanner is in quarantine.
    """
    from p2pftl.hospital.monitor.watch import watch_folder

    _refuse_file(out)
    _require_path(folder, "give the folder that DICOM files arrive in")
    policy = _load_limits(limits)
    site = _load_site_rule(kernels, patient, protocol, shown)
    with twin_monitor.ScannerMonitor(
        out, on_alarm, alarm_file, alarm_webhook, alarm_timeout, once
    ) as monitor:
        watch_folder(
            folder,
            out,
            every=every,
            series_timeout=series_timeout,
            report_timeout=report_timeout,
            once=once,
            site=site,
            policy=policy,
            say=print_text,
            on_update=monitor.update_alarms_and_pages,
        )
    print_unused_limits(policy, out)
    return PHANTOM_FAILED if monitor.has_quarantined_scanner else 0


@app.command()
def service(
    place: Annotated[Path, argument(metavar="DIR", help="Folder of the watched twins.")],
    name: Name,
    kind: Annotated[
        str,
        argument(
            metavar="KIND",
            help="Kind of service: air_cal, water_cal, tube_replace, detector, software,"
            " inspection or baseline.",
        ),
    ],
    by: Annotated[str, option(metavar="ROLE", help="Role of the person who did the service.")],
    part: Annotated[str, option(metavar="TEXT", help="Part that was serviced.")] = "",
    note: Annotated[str, option(metavar="TEXT", help="Free text for the log.")] = "",
    hours: Annotated[
        float, typer.Option(min=0, metavar="H", help="Hours the scanner was out of use.")
    ] = 0.0,
    at: Annotated[
        datetime | None,
        option(
            formats=["%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M%z"],
            metavar="TIME",
            help="Time of the service, such as 2025-03-01T14:30, in local time or with an offset"
            " like +0100. Default: now.",
        ),
    ] = None,
) -> int:
    """Record maintenance on a watched scanner.

    A scanner that was out of service must then pass new phantom scans.
    """
    from p2pftl.hospital.monitor.service import record_service

    t = at.timestamp() if at else time.time()
    if at and t > time.time():
        fix = "report a service when it is done"
        raise UsageError(
            codes.INVALID_OPTIONS, "the service time given with --at is in the future", fix=fix
        )
    state = record_service(place, name, kind, t, by=by, part=part, note=note, downtime_h=hours)
    result = f"recorded, now {state.lifecycle}" if state else "handed to the running watch"
    print_text(f"{name}: {kind.replace('_', ' ')} {result}")
    return 0


@app.command("import")
def import_table(
    table: Annotated[
        Path,
        argument(
            metavar="TABLE", help="CSV with the columns date, water_hu, noise_hu and service."
        ),
    ],
    out: Out = Path("twins"),
    phantom: Annotated[
        Path | None,
        option(
            metavar="FILE_OR_DIR",
            help="A recent DICOM scan of the water phantom. It identifies the scanner and the"
            " protocol, and is required for a new twin.",
        ),
    ] = None,
    scanner: Annotated[str, option(metavar="NAME", help="Name of the twin.")] = "",
    limits: LimitsFile = None,
    kernels: KernelsFile = None,
) -> int:
    """Import earlier QA values and services, so that the control charts start with a baseline."""
    from p2pftl.hospital.monitor.history_import import import_history
    from p2pftl.reporting.results.scanners.record import CHART_DAYS
    from p2pftl.topology.graph import check_names

    _refuse_file(out)
    _require_path(table, "give a CSV table of earlier QA values")
    if scanner:
        check_names([scanner], where="--scanner")
    policy = _load_limits(limits)
    site = _load_site_rule(kernels)
    result = import_history(
        table, out, time.time(), name=scanner, phantom=phantom, policy=policy, site=site
    )
    print_history_import(result)
    names = _list_twin_names(out, None)
    print_text(f"page: {twin_monitor.write_pages(out, names, None, None, CHART_DAYS)}")
    return 0


@app.command()
def fit(
    places: Annotated[
        list[Path],
        argument(
            metavar="FILES_OR_DIR", help="DICOM scan of a water phantom, or two series for --pair."
        ),
    ],
    pair: Annotated[
        bool,
        typer.Option("--pair", help="Measure two kernels on one scan reconstructed with both."),
    ] = False,
    scanner: Annotated[
        str, typer.Option(metavar="NAME", help="Name of the twin in the scenario.")
    ] = "ct-01",
    out: Annotated[
        Path | None, option(metavar="FILE", help="Also write the result to this new YAML file.")
    ] = None,
) -> int:
    """Fit the simulated scanner to a real water phantom, and print its entry for a scenario.

    Exits with code 1 if the simulated noise or MTF50 is more than 10 % off. With --pair, it fits
    the filters between two kernels instead, for rescanning stored images.
    """
    from p2pftl.cli.hospital.scanner.fit_output import (
        format_kernel_pair_fit,
        format_scanner_fit,
        name_fitted_kernel,
        save_scanner_fit,
    )
    from p2pftl.hospital.simulator.fit import fit_scanner
    from p2pftl.hospital.simulator.kernel_pair import fit_kernel_pair
    from p2pftl.topology.graph import check_names

    check_names([scanner], where="--scanner")
    matches = True
    if pair:
        text = format_kernel_pair_fit(fit_kernel_pair(places))
    else:
        result = fit_scanner(places, name_fitted_kernel(scanner))
        text = format_scanner_fit(result, scanner)
        matches = result.matches
    if out:
        save_scanner_fit(text, out)
    print_text(text.rstrip())
    return 0 if matches else PHANTOM_FAILED


def _load_limits(file: Path | None) -> QaPolicy | None:
    if file is None:
        return None
    from p2pftl.hospital.qa.limits_file import load_limits

    return load_limits(file)


def _load_site_rule(
    file: Path | None, patient: str = "", protocol: str = "", shown: Sequence[str] | None = None
) -> SitePhantomRule:
    """Build the site's rules for recognising phantoms, with custom kernels from `file`."""
    from p2pftl.hospital.readers.headers import SitePhantomRule

    kernels = {}
    if file is not None:
        from p2pftl.scenario.load import load_kernels

        kernels = load_kernels(file)
    groups = {name: kernel.group for name, kernel in kernels.items()}
    return SitePhantomRule(patient, protocol, tuple(shown or ()), groups)


def _list_twin_names(place: Path, name: str | None) -> list[str]:
    """Return the names of all twins that have a log, or only `name` if it is given."""
    from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX

    if name is not None:
        return [name]
    if place.is_file():
        return [place.name.removesuffix(DEVICE_LOG_SUFFIX)]
    names = {
        file.name.removesuffix(DEVICE_LOG_SUFFIX)
        for folder in (place, place / "twins")
        for file in folder.glob(f"*{DEVICE_LOG_SUFFIX}")
    }
    return sorted(names) or [""]  # opening the log "" raises the right error


def _get_device_day(place: Path) -> float:
    """Return the seconds per scanner day, taken from the scenario for a simulated run."""
    from p2pftl.scanner.state.tube import SECONDS_PER_DAY

    run = _find_run_folder(place)
    if run is None:
        return SECONDS_PER_DAY
    from p2pftl.scenario.load import load_device_section

    device = load_device_section(run / "scenario.yaml")
    return SECONDS_PER_DAY if device is None else device.day_s


def _find_run_folder(place: Path) -> Path | None:
    """Return the run folder that is or contains `place`, None if there is none."""
    for folder in (place, *place.absolute().parents[:2]):
        is_run = folder == place or (folder / "twins").is_dir()
        if is_run and (folder / "scenario.yaml").is_file():
            return folder
    return None


def _require_path(place: Path, fix: str) -> None:
    if not place.exists():
        raise DataError(codes.DATA_NOT_FOUND, "no such file or folder", where=place.name, fix=fix)


def _refuse_file(out: Path) -> None:
    if out.is_file():
        raise UsageError(
            codes.OUTPUT_NOT_WRITABLE,
            "the output path is a file, not a folder",
            where=out.name,
            fix="choose another --out",
        )

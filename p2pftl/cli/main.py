"""Define the `p2pftl` command line and its error handling.

Each command reads its options, calls one function and returns the exit code: 0 done, 2 invalid
input, 3 done but degraded, 130 interrupted, 1 any other error. Slow imports are inside the
commands that need them.
"""

import logging
import os
import re
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pftl import __version__
from p2pftl.cli import audit, cache, compare, doctor, figures, importing, models
from p2pftl.cli.errors import ErrorHandlingGroup, close_stdout, flush_stdout
from p2pftl.cli.hospital import node, participation, site
from p2pftl.cli.hospital.backup import backup, confirm_restore
from p2pftl.cli.hospital.pacs import models as pacs_models
from p2pftl.cli.hospital.pacs.pull import pull
from p2pftl.cli.hospital.pacs.study import study
from p2pftl.cli.hospital.pacs.withdraw import withdraw
from p2pftl.cli.hospital.scanner import commands as twin
from p2pftl.cli.importing import print_fault_list
from p2pftl.cli.options import (
    ADVANCED,
    Executor,
    Method,
    Quiet,
    RunFolderArgument,
    ScenarioFile,
    Seed,
    Settings,
    Trust,
    Variant,
    argument,
    option,
)
from p2pftl.cli.outcomes import report_outcome
from p2pftl.cli.verbosity import Verbose
from p2pftl.core import codes
from p2pftl.core.errors import UsageError, describe_os_error
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.bundled_scenarios import resolve_scenario_name
from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.core.utils.terminal_text import format_count, print_text

if TYPE_CHECKING:
    from p2pftl.scenario.schema import Scenario

logger = logging.getLogger(__name__)

_DURATION = re.compile(r"(?:(\d+)d)?(?:(\d+)h)?(?:(\d+)m)?(?:(\d+(?:\.\d+)?)s?)?")


def _parse_duration(text: str) -> float:
    """Convert a duration such as 3h50m, 90m or 45 to seconds."""
    match = _DURATION.fullmatch(text.strip())
    parts = [float(part or 0) for part in match.groups()] if match else []
    seconds = sum(part * unit for part, unit in zip(parts, (86400, 3600, 60, 1), strict=False))
    if seconds <= 0:
        raise typer.BadParameter(f"{text} is not a duration; for example 3h50m, 90m or 45s")
    return seconds


app = typer.Typer(
    cls=ErrorHandlingGroup,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    context_settings={"help_option_names": ["-h", "--help"]},
    help=(
        "Decentralised federated transfer learning between digital twins of CT scanners, simulated"
        " or live. Start with [bold]p2pftl new NAME --data FOLDER[/bold]."
    ),
)


def run(
    context: typer.Context,
    file: Annotated[
        Path,
        argument(
            metavar="FILE",
            help="A scenario file (YAML), the name of a bundled scenario such as quickstart,"
            " a .federation file, or with --resume a run folder.",
        ),
    ],
    settings: Settings = None,
    method: Method = None,
    variant: Variant = None,
    seed: Seed = None,
    out: Annotated[
        Path | None, option(metavar="DIR", help="Run folder. Default: runs/NAME-TIME.")
    ] = None,
    executor: Annotated[
        Executor,
        typer.Option(
            help="Compute the twins in Ray actors, or all in this process.",
            rich_help_panel=ADVANCED,
        ),
    ] = Executor.ray,
    address: Annotated[
        str | None,
        option(
            metavar="HOST:PORT",
            envvar="RAY_ADDRESS",
            help="Use this Ray cluster.",
            rich_help_panel=ADVANCED,
        ),
    ] = None,
    workers: Annotated[
        int | None,
        option(
            min=1, metavar="N", help="Number of Ray actors for all twins.", rich_help_panel=ADVANCED
        ),
    ] = None,
    quiet: Quiet = False,
    trust: Trust = False,
    force: Annotated[
        bool, typer.Option("--force", help="Overwrite an earlier run in DIR.")
    ] = False,
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            help="Continue a stopped run, or extend a finished run with more rounds:"
            " p2pftl run --resume RUN --set rounds=80.",
        ),
    ] = False,
    no_report: Annotated[
        bool,
        typer.Option(
            "--no-report",
            help="Do not write the report; p2pftl report RUN writes it later.",
            rich_help_panel=ADVANCED,
        ),
    ] = False,
    time_limit: Annotated[
        float | None,
        option(
            metavar="TIME",
            parser=_parse_duration,
            help="Save a checkpoint and exit with code 124 after this time, such as 3h50m.",
            rich_help_panel=ADVANCED,
        ),
    ] = None,
    live: Annotated[
        bool,
        typer.Option(
            "--live",
            help="Rehearse a live run on this machine: one node per twin, over TLS, in real time.",
            rich_help_panel=site.PANEL,
        ),
    ] = False,
    site_folder: site.SiteFolder = site.DEFAULT_FOLDER,
    accept: site.Accept = None,
    stay: Annotated[
        bool,
        typer.Option(
            "--stay",
            help="Keep the node running after the experiment ends, to wait for the next one.",
            rich_help_panel=site.PANEL,
        ),
    ] = False,
) -> int:
    """Simulate a scenario or run this site's federation node, and write a report."""
    # Reject options that do not apply to the chosen mode. An address that comes from the
    # environment does not count as an option.
    simulator_only: dict[str, object] = {"--address": address != os.environ.get("RAY_ADDRESS")}
    simulator_only |= {
        "--workers": workers,
        "--resume": resume,
        "--no-report": no_report,
    }
    if site.is_federation_file(file):
        changes = {"--set": settings, "--method": method, "--variant": variant, "--seed": seed}
        local = {"--out": out, "--force": force, "--trust": trust}
        _refuse_options(simulator_only | changes | local, "a federation")
        return node.run_node(file, site_folder, accept, executor.value, quiet, time_limit, stay)
    _refuse_options(
        {"--accept": accept, "--stay": stay, "--site": site_folder != site.DEFAULT_FOLDER},
        "a scenario",
    )
    if live:
        _refuse_options(simulator_only, "--live")
    if not (resume and file.is_dir()):  # a run folder may be named like a bundled scenario
        file = resolve_scenario_name(file)
    # With an empty --out folder, --resume starts a new run.
    if resume and not (out and file.is_file() and _is_unused(out)):
        file, out, seed = _find_run_to_resume(file, out, seed)
    else:
        resume = False
    if executor is Executor.ray and (live or address in (None, "local")):
        from p2pftl.simulation.ray.forking.control import warm_up_fork_server

        context.with_resource(warm_up_fork_server())
    scenario = _load_scenario(file, settings, method, variant, seed, can_stop=not live)
    from p2pftl.experiments.runner import run as runner
    from p2pftl.reporting.report.terminal.live import choose_display

    if workers is not None:
        scenario = _set_twins_per_actor(scenario, workers)
    from p2pftl.experiments.runner.run_folder import check_outside_scenario

    if out is not None and not resume:
        check_outside_scenario(out, file, "run")
    if scenario.seed_chosen and not quiet:
        print_text(f"seed {scenario.seed} (chosen; repeat this run with --seed {scenario.seed})")
    if not quiet:
        _print_policy_files(scenario)
    if live:
        from p2pftl.hospital.rehearsal import run_live_rehearsal

        view = choose_display(quiet)
        outcome = run_live_rehearsal(
            scenario, file, out, executor.value, view=view, force=force, time_limit=time_limit
        )
        return report_outcome(outcome)
    outcome = runner.run_scenario(
        scenario,
        out=out,
        executor=executor.value,
        address=address,
        make_display=lambda: choose_display(quiet),
        force=force,
        resume=resume,
        time_limit=time_limit,
        report=not no_report,
    )
    return report_outcome(outcome)


def validate(
    file: ScenarioFile,
    settings: Settings = None,
    method: Method = None,
    variant: Variant = None,
    seed: Seed = None,
    trust: Trust = False,
) -> int:
    """Check a scenario without running it."""
    from p2pftl.experiments.runner.setting_findings import assess_settings

    scenario = _load_scenario(file, settings, method, variant, seed)
    if scenario.privacy and scenario.privacy.public:
        from p2pftl.scenario.public_images import check_public_path

        check_public_path(scenario.privacy.public)
    graph = scenario.build_topology()
    size = f"{format_count(len(graph.names), 'twin')}, {format_count(scenario.rounds, 'round')}"
    text = f"{scenario.name}, {size}, seed {scenario.seed}"
    if scenario.seed_chosen:
        text += " (chosen: the file has none)"
    if scenario.variants:
        text += f", {format_count(len(scenario.variants), 'variant')}"
    print_text(f"{file} is valid: {text}")
    for finding in assess_settings(scenario, graph):
        print_text(str(finding))
    _print_policy_files(scenario)
    return 0


@track_activity("planning the run")
def plan(
    file: ScenarioFile,
    settings: Settings = None,
    method: Method = None,
    variant: Variant = None,
    seed: Seed = None,
    partition: Annotated[
        Path | None,
        option(metavar="FILE", help="Also write the twin and split of every image as a CSV table."),
    ] = None,
    trust: Trust = False,
) -> int:
    """Show method, data split, graph, predicted traffic, and estimated wall time and memory."""
    if partition and os.path.lexists(partition):
        problem = "the output file already exists"
        fix = "delete it, or choose another --partition"
        raise UsageError(codes.OUTPUT_EXISTS, problem, where=str(partition), fix=fix)
    scenario = _load_scenario(file, settings, method, variant, seed)
    _print_policy_files(scenario)
    from p2pftl.experiments.runner.preview import preview_plan
    from p2pftl.reporting.report.terminal.plan_view import print_plan

    preview = preview_plan(scenario)
    print_plan(
        preview.planned,
        packing=preview.packing,
        security=preview.security,
        profiles=preview.profiles,
        wall_time=preview.wall_time,
        memory=preview.memory,
    )
    print_fault_list(preview.federation.catalogue.fault_list)
    if preview.cache:
        print_text(preview.cache)
    if partition:
        _write_partition(partition, preview.federation.tabulate_partition())
        print_text(f"wrote {partition} (data seed {scenario.data_seed}); it names your image files")
    return 0


def _write_partition(file: Path, table: str) -> None:
    try:
        # File names may identify patients, so only the owner can read the table.
        write_atomically(file, table.encode(errors="surrogateescape"), mode=0o600)
    except OSError as error:
        problem = f"the table cannot be written ({describe_os_error(error)})"
        fix = "choose another --partition"
        raise UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=str(file), fix=fix) from None


def schema() -> int:
    """Print the JSON schema of a scenario, for editors."""
    import json

    from p2pftl.scenario.schema import build_json_schema

    print_text(json.dumps(build_json_schema(), indent=2))
    return 0


@track_activity("writing the report")
def report(
    folder: RunFolderArgument,
    scanner: Annotated[
        list[str] | None,
        option(
            metavar="NAME",
            help="Draw every chart on the page of this scanner, or of 'all'. Repeatable.",
        ),
    ] = None,
    images: Annotated[
        bool,
        typer.Option("--images", help="Also write cases.html: images with saliency maps or boxes."),
    ] = False,
    trust: Trust = False,
) -> int:
    """Regenerate the report of a run from its event log."""
    from p2pftl.reporting.report.pages.run_report import write_run_report

    if images:
        from p2pftl.experiments.inference.cases import write_example_predictions
        from p2pftl.hospital.site_plan import reload_twin_data

        print_text(
            f"page {write_example_predictions(folder, reload_twin_data)}"
            " (it shows patients' images)"
        )
    print_text(f"report {write_run_report(folder, scanner or ())}")
    return 0


@app.callback(invoke_without_command=True)
def _read_global_options(
    version: Annotated[bool, typer.Option("--version", help="Print the version.")] = False,
    verbose: Verbose = 0,
) -> None:
    if version:
        print_text(f"p2pftl {__version__}")
        raise typer.Exit


for panel, commands in {
    "Get started": (importing.new, plan, run, doctor.doctor),
    "Compare methods": (compare.compare,),
    "Use the results": (
        models.predict,
        models.evaluate,
        models.what_if,
        models.export,
        report,
        figures.figures,
    ),
    "Check a scenario": (validate, schema),
    "Privacy and security": (audit.audit,),
    site.PANEL: (site.federate,),
}.items():
    for command in commands:
        app.command(rich_help_panel=panel)(command)
app.command("import", rich_help_panel="Get started")(importing.import_files)
for site_command in (
    pull,
    participation.seal,
    participation.decline,
    study,
    withdraw,
    backup,
    confirm_restore,
    *pacs_models.COMMANDS,
):
    site.app.command()(site_command)
app.add_typer(cache.app, name="cache", rich_help_panel="Privacy and security")
app.add_typer(site.app, name="site", rich_help_panel=site.PANEL)
app.add_typer(twin.app, name="twin", rich_help_panel="Monitor scanners")


def main() -> None:
    """Run the command line and exit the process."""
    # The thread pools of numpy and torch give no speed-up here, and would intercept signals.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    tune_own_process()
    code: int | str | None = 1
    try:
        app(prog_name="p2pftl")
    except SystemExit as end:
        code = end.code
    except KeyboardInterrupt:  # typer handles it only once it has built the commands
        code = 130
    except OSError:  # the help text could not be printed
        close_stdout()
    try:
        flush_stdout()
    except OSError, ValueError:
        close_stdout()
        code = code or 1
    if code in (129, 130, 143):
        # a second Ctrl-C must not change the exit code
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    sys.exit(code)


@track_activity("loading the scenario")
def _load_scenario(
    file: Path,
    settings: list[str] | None,
    method: str | None,
    variant: str | None,
    seed: int | None,
    *,
    can_stop: bool = True,
) -> Scenario:
    """Load a scenario. Unless `can_stop`, a method adds no early stopping."""
    from p2pftl.scenario.load import load_scenario

    logger.info("loading %s", file)
    changes = [*(settings or ())]
    if seed is not None:
        changes.append(f"seed={seed}")
    scenario = load_scenario(file, changes, variant=variant, method=method)
    if "stop.metric" in scenario.head_presets and not can_stop:
        scenario = load_scenario(file, ["stop=null", *changes], variant=variant, method=method)
    return scenario


def _refuse_options(options: dict[str, object], subject: str) -> None:
    """Raise E613 if any of the options is set, because it does not apply to `subject`."""
    for name, value in options.items():
        if value is not None and value is not False:
            raise UsageError(
                codes.INVALID_OPTIONS, f"{name} does not apply to {subject}", fix="leave it out"
            )


def _is_unused(folder: Path) -> bool:
    """Return whether `folder` is empty or does not exist.

    In such a folder, `--resume` starts a new run. A batch script can therefore use the same command
    for its first job and all later jobs.
    """
    return not folder.exists() or (folder.is_dir() and not any(folder.iterdir()))


def _find_run_to_resume(
    file: Path, out: Path | None, seed: int | None
) -> tuple[Path, Path, int | None]:
    """Return scenario, folder and seed of the run that `--resume` continues.

    Args:
        file: folder of the run, or a scenario that was run with --out
    """
    from p2pftl.experiments.runner.checkpoints import read_seed
    from p2pftl.experiments.runner.run_folder import SCENARIO_FILE

    if file.is_dir() or not (out or file.exists()):
        read_seed(file)
        if out is not None and out.resolve() != file.resolve():
            raise UsageError(
                codes.INVALID_OPTIONS,
                "--out cannot be changed when a run is resumed",
                fix="copy the run folder first, and resume the copy",
            )
        return file / SCENARIO_FILE, file, seed
    if out is None:
        raise UsageError(
            codes.INVALID_OPTIONS,
            "--resume needs the folder of the run",
            fix="p2pftl run --resume RUN, or with a scenario --out RUN",
        )
    return file, out, read_seed(out) if seed is None else seed


def _print_policy_files(scenario: Scenario) -> None:
    """Print the Python files that the scenario and its source task run."""
    from p2pftl.scenario.load import load_source_task

    source = load_source_task(scenario).files if scenario.source else frozenset()
    for path, sha256 in sorted({(file.path, file.sha256) for file in scenario.files | source}):
        print_text(f"this scenario runs code from {path} (SHA-256 {sha256[:12]}...)")


def _set_twins_per_actor(scenario: Scenario, workers: int) -> Scenario:
    twins = len(scenario.build_topology().names)
    return replace(scenario, twins_per_actor=-(-twins // workers))

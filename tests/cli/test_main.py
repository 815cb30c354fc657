"""Test the command line: output, exit codes, error messages and lazy imports."""

import errno
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from p2pftl import __version__
from p2pftl.cli.errors import ErrorHandlingGroup
from p2pftl.cli.main import app
from p2pftl.core.errors import ScenarioError, UsageError
from tests.support.cases import slow
from tests.support.cli.output import plain

GOOD = (
    "rounds: 5\nseed: 7\ntopology: {use: ring, twins: 8}\ndata: {use: synthetic_ct}\nvariants:"
    " {alone:"
    " {partners: none}}\n"
)
ROOT = Path(__file__).parents[2]
COMMAND = [sys.executable, str(ROOT / "cli.py")]
QUIET = {"PATH": os.environ["PATH"], "HOME": os.environ.get("HOME", "/tmp"), "OMP_NUM_THREADS": "1"}


@pytest.fixture
def scenario(tmp_path: Path) -> Path:
    path = tmp_path / "night.yaml"
    path.write_text(GOOD)
    return path


def run_command(*arguments: object) -> tuple[int, str, str]:
    """Exit code, stdout and stderr without boxes and line ends."""
    result = CliRunner().invoke(app, [str(argument) for argument in arguments])
    return result.exit_code, plain(result.stdout), plain(result.stderr)


def run_in_new_process(*arguments: object, **options: object) -> subprocess.CompletedProcess[str]:
    """Run the command in a process of its own."""
    given = {"env": QUIET, "capture_output": True, "text": True, "timeout": 60, **options}
    return subprocess.run([*COMMAND, *map(str, arguments)], **given)  # type: ignore[call-overload, no-any-return]


def test_validate_command_prints_scenario_summary(scenario: Path) -> None:
    code, out, err = run_command("validate", scenario)
    assert (code, err) == (0, "")
    assert out == f"{scenario} is valid: night, 8 twins, 5 rounds, seed 7, 1 variant"


def test_validate_command_applies_overrides_seed_and_variant(scenario: Path) -> None:
    code, out, _ = run_command(
        "validate",
        scenario,
        "--set",
        "rounds=9",
        "--set",
        "topology.twins=3",
        "--seed",
        4,
        "--variant",
        "alone",
    )
    assert code == 0
    assert "night-alone, 3 twins, 9 rounds, seed 4" in out


def test_validate_command_reports_generated_seed(scenario: Path) -> None:
    scenario.write_text(GOOD.replace("seed: 7\n", ""))
    assert "(chosen" in run_command("validate", scenario)[1]


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["validate", "nowhere.yaml"], "E101 nowhere.yaml: no such scenario"),
        (
            ["validate", "FILE", "--set", "rouds=3"],
            "E109 --set rouds=3: rouds: unknown key; did you mean rounds?",
        ),
        (
            ["validate", "FILE", "--set", "rounds"],
            "E105 --set rounds: an override must be KEY=VALUE",
        ),
        (["validate", "FILE", "--variant", "alon"], "did you mean alone?"),
        (["validate", "FILE", "--sed", "3"], "No such option"),
        (["validate", "FILE", "--seed", "abc"], "Invalid value for '--seed'"),
        (["validate", "FILE", "--seed", "-1"], "Invalid value for '--seed'"),
        (["validate"], "Missing argument 'FILE'"),
        (["validat", "FILE"], "Did you mean 'validate'"),
        (["run", "FILE", "--exectuor", "local"], "executor"),
        (["run", "FILE", "--executor", "spark"], "Invalid value for '--executor'"),
        (["run", "FILE", "--workers", "0"], "Invalid value for '--workers'"),
        (["run", "FILE", "--out", "FILE"], "E602"),
        (["run", "FILE", "--out", "FOLDER"], "E602"),
        (["run", "nowhere.yaml"], "E101"),
        (["plan", "nowhere.yaml"], "E101"),
        (["report", "FOLDER"], "E5"),
        (["new", "a/b/c"], "E601 a/b/c.yaml: the file cannot be written"),
        (["new", ".."], "E613"),
        (
            ["twin", "show", "a" * 300],
            "E102 " + "a" * 60 + ": the path cannot be used: file name too long",
        ),
        (["report", "PIPE"], "E501"),
        (["run", "FILE", "--out", "LOOP"], "E510"),
        (["validate", "a\x1b[2J.yaml"], r"E101 a\x1b[2J.yaml"),
        (["validate", "FILE", "a\x1b[2J.yaml"], r"a\x1b[2J.yaml"),
        (["validate", "FILE", "--set", "rou\x1b[2Jnds=3"], r"rou\x1b[2Jnds"),
    ],
)
def test_cli_exits_2_without_traceback_on_invalid_input(
    scenario: Path, arguments: list[str], says: str
) -> None:
    places = {"FILE": scenario, "FOLDER": scenario.parent}
    odd = scenario.parent / "odd"
    odd.mkdir()
    places |= {name: odd / name for name in ("PIPE", "LOOP")}
    os.mkfifo(places["PIPE"])
    places["LOOP"].symlink_to(places["LOOP"])
    given = [str(places.get(argument, argument)) for argument in arguments]
    code, out, err = run_command(*given)
    assert code == 2, err
    assert out == ""
    assert says in err
    assert "Traceback" not in err


def test_cli_without_arguments_shows_help_and_exits_2() -> None:
    code, out, err = run_command()
    assert code == 2
    assert all(
        name in out + err
        for name in (
            "run",
            "validate",
            "plan",
            "schema",
            "new",
            "report",
        )
    )


@pytest.mark.parametrize(
    "command",
    ["run", "validate", "plan", "schema", "new", "report"],
)
def test_every_command_has_help(command: str) -> None:
    code, out, _ = run_command(command, "--help")
    assert code == 0
    assert f"p2pftl {command}" in out or f"{command} [OPTIONS]" in out


def test_version_option_prints_package_version() -> None:
    assert run_command("--version")[:2] == (0, f"p2pftl {__version__}")


@pytest.mark.parametrize("command", ["", "run", "compare", "twin", "twin watch"])
def test_short_help_option_prints_help_without_bool_type_labels(command: str) -> None:
    code, out, _ = run_command(*command.split(), "-h")
    assert code == 0
    assert "--help" in out
    assert "bool" not in out


def test_help_lists_basic_commands_first_and_groups_advanced_options() -> None:
    commands = re.findall(r"^│ ([a-z]+) ", CliRunner().invoke(app, ["-h"]).stdout, re.MULTILINE)
    assert commands[:3] == ["new", "plan", "run"]
    usual, _, advanced = run_command("run", "--help")[1].partition("Advanced options")
    assert "--out" in usual
    assert "--workers" in advanced


@pytest.mark.slow
def test_schema_command_prints_json() -> None:
    code, out, _ = run_command("schema")
    assert code == 0
    assert json.loads(out)["title"] == "p2pftl scenario"


def test_new_command_writes_valid_scenario_and_overwrites_only_with_force(tmp_path: Path) -> None:
    target = tmp_path / "mine"
    code, out, _ = run_command("new", target)
    assert (code, "next: p2pftl plan" in out) == (0, True)
    assert run_command("validate", f"{target}.yaml")[0] == 0
    code, _, err = run_command("new", target)
    assert (code, "E601" in err) == (2, True)
    assert run_command("new", target, "--force")[0] == 0


fails = typer.Typer(cls=ErrorHandlingGroup, pretty_exceptions_enable=False, add_completion=False)


@fails.command()
def fail(how: str) -> int:
    """Fail in a chosen way."""
    if how.isdecimal():
        return int(how)
    if how == "circle":
        error = ValueError("PATIENT NAME")
        raise error from error
    raise {
        "scenario": ScenarioError(
            "E109", "rouds: unknown\nkey", where="a.yaml:1:1", fix="did you mean rounds?"
        ),
        "usage": UsageError("E604", "Ray is not reachable"),
        "interrupt": KeyboardInterrupt(),
        "pipe": BrokenPipeError(errno.EPIPE, "x"),
        "patient": ValueError("PATIENT NAME"),
        "import": ModuleNotFoundError(name="sklearn"),
    }[how]


@fails.command()
def other() -> None:
    """A second one, so that names are needed."""


@pytest.mark.parametrize(
    ("how", "code", "says"),
    [
        ("0", 0, ""),
        ("3", 3, ""),
        ("scenario", 2, "E109 a.yaml:1:1: rouds: unknown key; did you mean rounds?"),
        ("usage", 2, "E604 Ray is not reachable"),
        ("interrupt", 130, "interrupted"),
    ],
)
def test_cli_maps_errors_and_interrupt_to_exit_code_and_one_line_message(
    how: str, code: int, says: str
) -> None:
    result = CliRunner().invoke(fails, ["fail", how])
    assert (result.exit_code, result.stderr.strip()) == (code, says)


@pytest.mark.parametrize("how", ["patient", "circle"])
def test_cli_logs_unexpected_exception_type_but_not_its_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    result = CliRunner().invoke(fails, ["fail", how])
    assert result.exit_code == 1
    assert re.fullmatch(r"unexpected ValueError: log at \S+\.log; .*\n", result.stderr)
    (log,) = tmp_path.glob("*.log")
    assert "builtins.ValueError" in log.read_text()
    assert "PATIENT" not in log.read_text() + result.stderr
    assert log.stat().st_mode & 0o077 == 0


def test_a_missing_package_is_reported_with_its_install_command() -> None:
    result = CliRunner().invoke(fails, ["fail", "import"])
    assert result.exit_code == 2
    assert result.stderr.startswith("E139")
    assert "pip install scikit-learn" in result.stderr


def test_debug_env_var_shows_full_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFTL_DEBUG", "1")
    result = CliRunner().invoke(fails, ["fail", "patient"])
    assert result.exit_code == 1
    assert "Traceback" in result.stderr
    assert "PATIENT NAME" in result.stderr


@pytest.mark.slow
def test_launcher_script_runs_from_another_directory(tmp_path: Path) -> None:
    launched = subprocess.run(
        [sys.executable, ROOT / "cli.py", "--version"],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        check=False,
    )
    assert (launched.returncode, launched.stdout, launched.stderr) == (
        0,
        f"p2pftl {__version__}\n",
        "",
    )


def test_interrupt_during_imports_exits_with_130_and_no_traceback(tmp_path: Path) -> None:
    (tmp_path / "typer.py").write_text("import signal\nsignal.raise_signal(signal.SIGINT)\n")
    result = run_in_new_process("--version", env=QUIET | {"PYTHONPATH": str(tmp_path)})
    assert (result.returncode, result.stderr) == (130, "")


def test_help_and_validate_load_neither_torch_nor_ray(scenario: Path) -> None:
    script = (
        "import sys; from typer.testing import CliRunner; from p2pftl.cli.main import app; run ="
        " CliRunner().invoke;codes = [run(app, a).exit_code for a in (['--help'], ['validate',"
        f" {str(scenario)!r}], ['new', {str(scenario.parent / 'n')!r}])];print(codes,"
        " sorted({'torch', 'ray', 'torchvision'} & set(sys.modules)))"
    )
    found = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False
    )
    assert found.stdout == "[0, 0, 0] []\n", found.stderr


@pytest.mark.slow
def test_help_imports_no_slow_library() -> None:
    command = [sys.executable, "-X", "importtime", "-m", "p2pftl", "--help"]
    log = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    imported = {line.rpartition("|")[2].strip() for line in log.splitlines()}
    assert "typer" in imported
    assert not imported & {"numpy", "pydantic", "pydicom", "networkx", "matplotlib", "aiohttp"}


@pytest.mark.slow
def test_cli_exits_silently_after_loading_torchvision() -> None:
    """Triton, which torchvision imports, lists leaked objects if the exit skips their cleanup."""
    code = (
        "from p2pftl.cli.main import app, main;"
        " app.command('load')(lambda: not __import__('torchvision')); main()"
    )
    found = subprocess.run(
        [sys.executable, "-c", code, "load"], capture_output=True, text=True, env=QUIET, check=False
    )
    assert (found.returncode, found.stderr) == (0, "")


@pytest.mark.slow
def test_cli_prints_no_traceback_on_broken_pipe() -> None:
    """`p2pftl schema | head -1`: the rest does not fit into the pipe."""
    with subprocess.Popen(
        [*COMMAND, "schema"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=QUIET
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline() == b"{\n"
        process.stdout.close()
        assert process.stderr.read() == b""
    assert process.returncode == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", ["--version", slow("validate nowhere.yaml"), slow("--help"), slow("nonsense")]
)
@pytest.mark.parametrize("streams", [">&-", slow("2>&-"), slow(">&- 2>&-"), slow(">/dev/full")])
def test_cli_prints_no_traceback_when_output_stream_is_closed_or_full(
    arguments: str, streams: str
) -> None:
    line = f"{COMMAND[0]} {COMMAND[1]} {arguments} {streams}"
    found = subprocess.run(
        ["bash", "-c", line], capture_output=True, text=True, env=QUIET, check=False
    )
    assert "Traceback" not in found.stderr
    assert "Exception ignored" not in found.stderr
    assert "unexpected" not in found.stderr
    assert found.returncode in (0, 1, 2)


@pytest.mark.slow
def test_cli_reports_full_disk_in_one_line_error() -> None:
    line = f"{COMMAND[0]} {COMMAND[1]} --version >/dev/full"
    found = subprocess.run(
        ["bash", "-c", line], capture_output=True, text=True, env=QUIET, check=False
    )
    assert (found.returncode, found.stderr.split()[0], found.stderr.count("\n")) == (2, "E509", 1)


@pytest.mark.slow
def test_cli_emits_no_color_codes_when_output_is_piped() -> None:
    environment = {**QUIET, "LC_ALL": "C", "NO_COLOR": "1", "FORCE_COLOR": "", "TERM": "dumb"}
    found = run_in_new_process("validate", "nowhere.yaml", env=environment)
    assert found.returncode == 2
    assert "\x1b" not in found.stderr + found.stdout
    assert found.stderr.count("\n") == 1
    assert "\x1b" not in run_in_new_process("validate", "nowhere.yaml").stderr


@pytest.mark.parametrize("choice", ["--methods=gossip,local", "--variants=alone"])
def test_grid_with_methods_or_variants_is_refused(scenario: Path, choice: str) -> None:
    code, _, error = run_command("compare", scenario, "--grid", "rounds=1,2", choice)
    assert (code, error.split()[0]) == (2, "E613")

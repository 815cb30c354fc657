"""Libraries do not change the logging of commands, nor p2pftl that of a user's program."""

import subprocess
import sys
from pathlib import Path

import pytest

COMMAND = """
import logging
from p2pftl.cli.main import app, main
from p2pftl.core.utils.logs import notices

@app.command()
def warn():
    {configuration}
    notices.warning("our warning")
    logging.getLogger("library").warning("their warning")
    logging.getLogger("library").info("their detail")

main()
"""
PROGRAM = """
import logging
logging.disable(logging.DEBUG)

def describe_logging():
    loggers = logging.getLogger(), logging.getLogger("application")
    states = [(one.level, one.handlers[:], one.disabled) for one in loggers]
    return states, logging.root.manager.disable, logging.getLoggerClass()

before = describe_logging()
import p2pftl
p2pftl.run(
    out="run", rounds=1, seed=1, report=False, topology=dict(use="line", twins=2),
    data=dict(use="synthetic_ct", patients=16, slices=1), model=dict(backbone="compact"),
    privacy=dict(epsilon=8),
)
p2pftl.load_model("run/models/ct-01.safetensors").export("onnx", "model.onnx")
assert describe_logging() == before
assert logging.getLogger("p2pftl").propagate
"""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "configuration",
    ["logging.basicConfig(level=10)", "logging.root.addHandler(logging.StreamHandler())"],
)
def test_command_prints_warnings_once_after_library_configures_logging(configuration: str) -> None:
    command = [sys.executable, "-c", COMMAND.format(configuration=configuration), "warn"]
    output = subprocess.check_output(command, text=True, stderr=subprocess.STDOUT)
    assert output.splitlines() == ["our warning", "their warning"]


@pytest.mark.slow
def test_dp_run_and_model_export_leave_callers_logging_configuration_unchanged(
    tmp_path: Path,
) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, check=True)

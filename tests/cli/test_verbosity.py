"""The option -v, and the log of a run."""

import logging
import re

import pytest
from typer.testing import CliRunner

from p2pftl.core.utils.log_file import LOG_FILE
from tests.support.cli.app import app
from tests.support.runs import ROOT, run_locally

SCENARIO = ROOT / "examples" / "own_source.yaml"


@pytest.mark.parametrize(
    ("before", "after", "lines"),
    [([], [], 0), (["-v"], [], 1), ([], ["-v"], 1), (["-v"], ["-v"], 1)],
)
def test_verbose_option_works_before_or_after_subcommand(before, after, lines):
    result = CliRunner().invoke(app, [*before, "validate", str(SCENARIO), *after])
    assert (result.exit_code, result.stderr.count(" INFO ")) == (0, lines)


@pytest.mark.slow
def test_run_log_is_continued_by_resume_and_replaced_by_force(tmp_path):
    def run(rounds, *options):
        settings = "--set", f"rounds={rounds}", "--set", "local_baseline=false"
        ran = run_locally(SCENARIO, *settings, "--no-report", "-q", *options, out=tmp_path)
        log = (tmp_path / LOG_FILE).read_text()
        assert ran.digest in log
        assert "DEBUG" not in log + ran.err
        return [re.findall(r"(?:INFO|logger:) round (\d/\d)", text) for text in (log, ran.err)]

    assert run(2) == [["1/2", "2/2"], []]
    logged, shown = run(3, "--resume", "-v")
    assert logged == ["1/2", "2/2", *shown]
    assert shown[-1] == "3/3"
    assert "1/3" not in shown
    assert run(1, "--force") == [["1/1"], []]


def test_verbose_option_restores_logger_settings_on_exit() -> None:
    logger = logging.getLogger("p2pftl")
    CliRunner().invoke(app, ["validate", "missing.yaml", "-v"])
    assert (logger.level, logger.propagate) == (logging.NOTSET, True)

"""Test DP-SGD on Ray: the same digest, and a privacy budget that survives a kill."""

import signal
from pathlib import Path

import pytest
from typer.testing import CliRunner

from p2pftl.core.events import PrivacySpent
from tests.support.cli.app import app
from tests.support.private_data import write_private_scenario
from tests.support.runs import Watched, finished, run_locally

pytestmark = [pytest.mark.ray, pytest.mark.slow]
ROUNDS, STEPS = 60, 2


def test_dp_sgd_run_on_ray_matches_local_executor(tmp_path: Path, short: Path) -> None:
    file = write_private_scenario(tmp_path)
    on_ray = finished(file, out=tmp_path / "ray", temporary=short)
    local = run_locally(file, out=tmp_path / "local")
    assert (on_ray.code, on_ray.digest) == (0, local.digest)
    assert on_ray.summary["privacy"] == local.summary["privacy"]


def test_privacy_budget_counts_steps_repeated_after_sigkill_and_resume(
    tmp_path: Path, short: Path
) -> None:
    privacy, out = {"noise": 2, "randomness": "system"}, tmp_path / "run"
    file = write_private_scenario(tmp_path, privacy=privacy, rounds=ROUNDS)
    (short / "k").mkdir()  # leaving `Watched` ends the process that would clean up here
    (short / "r").mkdir()
    with Watched(file, out=out, temporary=short / "k") as run:
        run.until(rf"round ([5-9]|\d\d)/{ROUNDS}")
        run.signal(signal.SIGKILL)
        assert run.ended() == -signal.SIGKILL
    paid = int((out / "privacy" / "ct-01.steps").read_text())
    ran = finished("--resume", out, out=out, temporary=short / "r")
    # The noise is truly random, and may leave the models at chance.
    assert ran.code in (0, 3), ran.out
    assert all("runs-that-learn-nothing" in reason for reason in ran.summary["reasons"])
    spent = [event.steps for event in ran.of(PrivacySpent, "ct-01")]
    kept = sum(steps <= paid for steps in spent)  # fits that the checkpoint holds
    assert paid > STEPS * kept  # else no round was repeated, and this test shows nothing
    assert spent[kept:] == [paid + STEPS * fits for fits in range(1, ROUNDS - kept + 1)]
    assert ran.summary["privacy"]["twins"]["ct-01"]["steps"] == spent[-1]
    audit = CliRunner().invoke(app, ["audit", str(out), "--shadows", "0", "--trust"])
    assert audit.exit_code == 0, audit.stderr
    assert f"{ran.summary['privacy']['epsilon']:g} per patient" in audit.stdout

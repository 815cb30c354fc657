"""Attack the token of real runs on Ray, and kill or suspend Ray's own processes."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from p2pftl.simulation import processes
from p2pftl.simulation.ray.environment import LOOPBACK_ONLY
from tests.support.dashboard import read_login, request_jobs
from tests.support.hospital.nodes import (
    SCENARIO,
    federate,
    init_sites,
    read_fingerprint,
    write_pictures,
)
from tests.support.own_cluster import start_own_cluster
from tests.support.runs import Watched, finished, run_locally, strays, write_scenario
from tests.support.waiting import NEVER, PATIENCE, wait_for

pytestmark = [pytest.mark.ray, pytest.mark.slow]

ROUNDS = 60  # enough for a kill to come before the end
OPTIONS = ("--workers=1", "--no-report")


@pytest.fixture
def scenario(tmp_path: Path) -> Path:
    write_pictures(tmp_path / "ct", 1, learnable=True)
    data = SCENARIO["data"] | {"path": "ct"}
    return write_scenario(tmp_path, SCENARIO, rounds=ROUNDS, data=data, local_baseline=True)


def find_ray_process(temporary: Path, name: str) -> psutil.Process:
    """Wait for a process of the cluster whose files are in `temporary`."""

    def find() -> list[psutil.Process]:
        return processes.find_matching_processes(
            lambda one: one.name() == name and str(temporary) in " ".join(one.cmdline())
        )

    wait_for(find)
    return find()[0]


def check_own_error(output: str) -> str:
    """Return the last line, which must be our error, after none of Ray's."""
    assert not re.search(r"Traceback|\(raylet\)|\.(cc|h):\d+", output), output
    last = output.splitlines()[-1]
    assert last.startswith("E624"), output
    return last


def test_token_of_an_earlier_run_or_of_the_user_does_not_open_the_jobs_api(
    scenario: Path, tmp_path: Path, short: Path
) -> None:
    home = tmp_path / "home"
    (home / ".ray").mkdir(parents=True)
    (home / ".ray" / "auth_token").write_text("a" * 64)
    users_settings = {"RAY_AUTH_TOKEN": "b" * 64, "RAY_AUTH_MODE": "disabled"}
    old_tokens = ["", "a" * 64, "b" * 64]
    for name, settings in {"first": {}, "second": users_settings}.items():
        out = tmp_path / name
        options = "--workers=1", "-vv", "--set=rounds=9000"
        with Watched(
            scenario, *options, out=out, temporary=short, HOME=str(home), **settings
        ) as run:
            run.until("round 2/")
            url, token = read_login(run.said)
            assert request_jobs(url, token) == 200
            assert {request_jobs(url, old) for old in old_tokens} == {401, 403}
            run.signal(signal.SIGTERM)
            run.ended()
        written = [file.read_bytes() for file in out.rglob("*") if file.is_file()]
        assert token.encode() not in b"".join([run.text, *written])
        assert strays(short) == []
        old_tokens.append(token)
    assert [file.read_text() for file in (home / ".ray").iterdir()] == ["a" * 64]


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGALRM, 124)]
)
def test_stop_signal_ends_a_start_that_hangs_without_another_attempt(
    number: int, code: int, scenario: Path, tmp_path: Path, short: Path
) -> None:
    limits = {"RAY_gcs_server_port_wait_time_s": str(int(NEVER)), "HOME": str(tmp_path)}
    options = [*OPTIONS, f"--time-limit={NEVER:.0f}s"]
    with Watched(scenario, *options, out=tmp_path / "out", temporary=short, **limits) as run:
        server = find_ray_process(short, "gcs_server")
        server.suspend()
        run.signal(number)
        assert run.ended() == code, run.said
        assert "attempt" not in run.said
        assert not processes.is_process_alive(server)
        assert run.living() == strays(short) == []
    assert not (tmp_path / ".ray").exists()


@pytest.mark.parametrize("victim", ["raylet", "gcs_server"])
def test_run_succeeds_in_second_attempt_if_a_process_of_ray_dies_during_the_start(
    victim: str, scenario: Path, tmp_path: Path, short: Path
) -> None:
    with Watched(scenario, *OPTIONS, out=tmp_path / "out", temporary=short) as run:
        find_ray_process(short, victim).kill()
        assert run.ended() == 0, run.said
        assert "attempt 2" in run.said
        assert run.living() == strays(short) == []


@pytest.mark.slow_cases(2)
@pytest.mark.parametrize(
    ("victim", "moment"),
    [
        ("raylet", "round 2/"),
        ("gcs_server", "round 2/"),
        ("raylet", "running the local-only baseline"),
        ("gcs_server", "running the local-only baseline"),
    ],
)
def test_dead_ray_gives_e624_and_the_resumed_run_equals_an_undisturbed_one(
    victim: str, moment: str, scenario: Path, tmp_path: Path, short: Path
) -> None:
    out = tmp_path / "out"
    with Watched(scenario, *OPTIONS, out=out, temporary=short) as run:
        run.until("dashboard")
        process = find_ray_process(short, victim)
        run.until(moment)
        process.kill()
        assert run.ended() == 1, run.said
        assert f"--resume {out}" in check_own_error(run.said)
        assert run.living() == strays(short) == []
    resumed = finished(scenario, *OPTIONS, "--resume", out=out, temporary=short)
    undisturbed = run_locally(scenario, *OPTIONS, out=tmp_path / "undisturbed")
    assert (resumed.code, resumed.digest) == (0, undisturbed.digest)
    assert resumed.summary["local_baseline"] == undisturbed.summary["local_baseline"]


def test_gcs_server_that_stops_answering_before_it_dies_gives_e624(
    scenario: Path, tmp_path: Path, short: Path
) -> None:
    # A dying server still passes the check that Ray is alive. Suspending it prolongs that moment.
    with Watched(scenario, *OPTIONS, out=tmp_path / "out", temporary=short) as run:
        run.until("dashboard")
        server = find_ray_process(short, "gcs_server")
        run.until(f"round {ROUNDS - 5}/")
        server.suspend()
        log = run.out / "p2pftl.log"
        run.until(lambda: "round 1/" in log.read_text().partition("local-only baseline, seed")[2])
        server.kill()
        assert run.ended() == 1, run.said
        assert "--resume" in check_own_error(run.said)


@pytest.mark.parametrize("victim", ["raylet", "gcs_server"])
def test_dead_ray_before_the_first_round_gives_e624_and_leaves_no_folder(
    victim: str, scenario: Path, tmp_path: Path, short: Path
) -> None:
    with Watched(scenario, *OPTIONS, out=tmp_path / "out", temporary=short) as run:
        process = find_ray_process(short, victim)
        run.until("dashboard")
        process.kill()
        assert run.ended() == 1, run.said
        assert "--resume" not in check_own_error(run.said)
        assert run.living() == strays(short) == []
    assert not run.out.exists()


@pytest.mark.parametrize("victim", ["raylet", "gcs_server"])
def test_waiting_node_ends_with_e624_and_an_exit_code_after_which_systemd_restarts_it(
    victim: str, tmp_path: Path, short: Path
) -> None:
    init_sites(tmp_path)
    accept = "--accept", read_fingerprint(federate(tmp_path))
    log = tmp_path / "north.log"
    with (
        log.open("w") as output,
        subprocess.Popen(
            [sys.executable, "-m", "p2pftl", "run", "../lung.federation", *accept],
            cwd=tmp_path / "north",
            env=os.environ | {"TMPDIR": str(short), "PYTHONUNBUFFERED": "1"},
            stdout=output,
            stderr=output,
        ) as node,
    ):
        try:
            wait_for(lambda: "waiting for" in log.read_text() or node.poll() is not None)
            find_ray_process(short, victim).kill()
            assert node.wait(PATIENCE) == 1
        finally:
            node.kill()
    check_own_error(log.read_text())
    assert strays(short) == []


def test_run_on_the_users_cluster_uses_its_token_and_reports_its_dead_raylet(
    scenario: Path, tmp_path: Path, short: Path
) -> None:
    settings = LOOPBACK_ONLY | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "c" * 64}
    with start_own_cluster(short, settings["RAY_AUTH_TOKEN"]) as address:
        settings["RAY_ADDRESS"] = address
        with Watched(scenario, *OPTIONS, out=tmp_path / "out", temporary=short, **settings) as run:
            run.until("round 2/")
            find_ray_process(short, "raylet").kill()
            assert run.ended() == 1, run.said
    assert re.search("^E624 .*--resume", run.said, re.M), run.said


TWO_RUNS = """
import os, sys
import p2pftl
from p2pftl.core.errors import P2pftlError

try:
    p2pftl.run(sys.argv[1], out=sys.argv[2], executor="ray", report=False)
except P2pftlError as error:
    print("caught", error.code)
p2pftl.run(sys.argv[2], executor="ray", report=False)
print("resumed", [name for name in os.environ if name.startswith("RAY_AUTH")])
"""


def test_python_process_survives_a_dead_raylet_and_resumes_on_a_new_cluster(
    scenario: Path, tmp_path: Path, short: Path
) -> None:
    out = tmp_path / "out"
    command = [sys.executable, "-c", TWO_RUNS, scenario, out]
    environment = os.environ | {"TMPDIR": str(short)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as script:
        try:
            wait_for(lambda: any(out.glob("state/checkpoint-*")) or script.poll() is not None)
            find_ray_process(short, "raylet").kill()
            output, _ = script.communicate(timeout=PATIENCE)
        finally:
            script.kill()
    assert "caught E624" in output
    assert "resumed []" in output
    assert strays(short) == []

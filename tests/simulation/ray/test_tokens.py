"""Test Ray's token when one process uses several clusters.

Ray keeps its token and its mode for a whole process, so each sequence runs in a new one.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pftl.core.errors import UsageError
from p2pftl.simulation.ray import environment
from tests.support.own_cluster import start_own_cluster
from tests.support.runs import ROOT
from tests.support.waiting import PATIENCE

USERS_TOKEN = "c" * 64
RunScript = Callable[..., list[str]]

PREAMBLE = """
import os
from pathlib import Path
from p2pftl.core.errors import UsageError
from p2pftl.simulation.ray.address import check_address
from p2pftl.simulation.ray.environment import LOOPBACK_ONLY, create_ray_home, import_ray
from p2pftl.simulation.ray.environment import set_environment
from tests.support.dashboard import read_login, request_jobs

def list_settings():
    return {name: value for name, value in os.environ.items() if name.startswith("RAY_AUTH")}

def run_task():
    import ray
    # The worker asks the driver for the object, so that calls go in both directions.
    assert ray.get(ray.remote(lambda refs: ray.get(refs[0])).remote([ray.put(7)])) == 7

def run(address=None, visit=lambda cluster: None):
    before = list_settings()
    with set_environment(**LOOPBACK_ONLY):
        import_ray(needs_token=address is None or check_address(address))
    from p2pftl.simulation.ray.cluster import RayCluster
    cluster = RayCluster(address, "tokens")
    try:
        cluster.connect()
    except UsageError as error:
        print(error.code)
    else:
        run_task()
        visit(cluster)
        cluster.stop()
        print("ran")
    assert list_settings() == before

def start_own_ray():
    import ray
    with set_environment(**create_ray_home(Path(os.environ["TMPDIR"]))):
        ray.init("local", include_dashboard=False, num_cpus=1)
    run_task()
    return ray
"""


@pytest.fixture
def run_script(tmp_path: Path, short: Path) -> RunScript:
    """Return a function that runs code after PREAMBLE, and returns the words that it prints."""

    def run(code: str, **settings: str) -> list[str]:
        variables = os.environ | {"HOME": str(tmp_path), "TMPDIR": str(short), **settings}
        command = [sys.executable, "-c", PREAMBLE + code]
        output = subprocess.check_output(command, cwd=ROOT, env=variables, timeout=PATIENCE)
        return output.decode().split()

    return run


TWO_RUNS = """
logins = []

def try_tokens(cluster):
    logins.append(read_login(cluster.dashboard))
    url, _ = logins[-1]
    print(*[request_jobs(url, token) for _, token in logins])

run(visit=try_tokens)
run(visit=try_tokens)
print(any(token in value for _, token in logins for value in os.environ.values()))
"""


@pytest.mark.ray
@pytest.mark.slow
def test_second_run_of_a_process_refuses_the_token_of_the_first(run_script: RunScript) -> None:
    assert run_script(TWO_RUNS) == ["200", "ran", "403", "200", "ran", "False"]


@pytest.mark.ray
@pytest.mark.slow
def test_private_cluster_and_users_cluster_with_a_token_work_in_either_order(
    run_script: RunScript, short: Path
) -> None:
    with start_own_cluster(short, USERS_TOKEN) as address:
        code = f"run({address!r}); run(); run({address!r})"
        assert run_script(code, RAY_AUTH_TOKEN=USERS_TOKEN) == ["ran"] * 3


@pytest.mark.ray
@pytest.mark.slow
def test_private_cluster_is_refused_after_an_open_one_which_still_works(
    run_script: RunScript, short: Path
) -> None:
    expected = ["ran", "E606", "ran"]
    with start_own_cluster(short, "") as address:
        assert run_script(f"run({address!r}); run(); run({address!r})") == expected


@pytest.mark.ray
@pytest.mark.slow
def test_users_own_ray_works_before_and_after_a_run_and_is_not_ended_by_one(
    run_script: RunScript,
) -> None:
    code = "ray = start_own_ray(); run(); run_task(); ray.shutdown(); run(); start_own_ray()"
    settings = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": USERS_TOKEN}
    assert run_script(code, **settings, **environment.LOOPBACK_ONLY) == ["E604", "ran"]


@pytest.mark.ray
@pytest.mark.slow
def test_users_own_ray_starts_after_a_run_without_a_token_of_the_user(
    run_script: RunScript,
) -> None:
    settings = {"RAY_AUTH_MODE": "token"}
    assert run_script("run(); start_own_ray()", **settings) == ["ran"]


def test_private_cluster_demands_a_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "_is_in_token_mode", True)
    with environment.use_private_token(tmp_path):
        assert os.environ["RAY_AUTH_MODE"] == "token"


def test_private_cluster_is_refused_after_users_own_import_of_ray_without_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environment, "_is_in_token_mode", None)
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    with pytest.raises(UsageError, match="E606"), environment.use_private_token(tmp_path):
        pass


def test_users_own_import_of_ray_gets_a_cluster_and_its_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environment, "_is_in_token_mode", None)
    monkeypatch.delenv("RAY_AUTH_MODE", raising=False)
    with environment.use_private_token(tmp_path):
        assert str(tmp_path) in environment.find_token_command()


@pytest.mark.parametrize("needs_token", [True, False])
def test_users_cluster_is_refused_if_ray_is_in_the_other_mode(
    needs_token: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environment, "_is_in_token_mode", not needs_token)
    with pytest.raises(UsageError, match="E606"):
        environment.use_own_token(needs_token)

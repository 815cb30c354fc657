"""examples/slurm.sh, with stand-ins for the commands of Slurm."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.runs import ROOT, run_locally

SCRIPT = ROOT / "examples" / "slurm.sh"
SCENARIO = ROOT / "examples" / "own_source.yaml"
SLURM = {
    "squeue": '[ "$3" = --format=%h ] && exec echo "${SHARED:-NO}";'
    ' [ "$LEFT" = NONE ] && echo NONE || echo $(($(date +%s) + LEFT))',
    "scontrol": '[ "$1" = show ] && printf "10.9.0.1\\n10.9.0.2\\n" || echo "$@" >>requeued',
    "srun": 'while [[ $1 == --* ]]; do shift; done; SLURM_NODEID=0 exec "$@"',
    "getent": 'echo "127.0.1.1 STREAM"; echo "$2 STREAM"',
}
RUN_ENTRY_POINT = 'while [ "$1" != -- ]; do shift; done; shift; "$@"'  # stands for `ray`
# Two nodes that share only files: each has its own network, processes and folder for Ray.
TWO_NODES = """
while [[ $1 == --* ]]; do shift; done
exec unshare --map-root-user --net --pid --fork --kill-child --mount-proc bash -ec '
mount --bind /dev/null /etc/resolv.conf  # no name server is in reach, so none is waited for
mount -t tmpfs none /run
ip netns add second
ip link add first type veth peer name second netns second
join() {
    ip $1 link set lo up; ip $1 link set $2 up
    ip $1 address add 10.9.0.$3/24 dev $2; ip $1 route add default dev $2
}
join "" first 1; join "-n second" second 2
node="unshare --pid --fork --mount-proc"
SLURM_NODEID=1 RAY_TMPDIR=$TMPDIR/2 ip netns exec second $node "$@" &
SLURM_NODEID=0 RAY_TMPDIR=$TMPDIR/1 $node "$@"' - "$@"
"""


def run_job(
    folder: Path, *arguments: object, commands: dict[str, str], **environment: object
) -> subprocess.CompletedProcess[str]:
    """Run the script as sbatch would, with `commands` (name -> shell code) first on the PATH."""
    (folder / "bin").mkdir(exist_ok=True)
    for name, code in {**SLURM, **commands}.items():
        (folder / "bin" / name).write_text(f"#!/bin/bash\n{code}\n")
        (folder / "bin" / name).chmod(0o755)
    given = {
        **os.environ,
        "PATH": f"{folder / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "SLURM_JOB_ID": 7,
        "SLURM_JOB_NUM_NODES": 1,
        "SLURM_JOB_NODELIST": "node[1-2]",
        "SLURM_CPUS_PER_TASK": 1,
        "LEFT": 3600,
        **environment,
    }
    return subprocess.run(
        [SCRIPT, *map(str, arguments)],
        cwd=folder,
        env={key: str(value) for key, value in given.items()},
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize(
    ("code", "restarts", "requeued"),
    [(0, 0, False), (2, 0, False), (3, 0, False), (124, 18, True), (124, 19, False)],
)
def test_slurm_job_returns_run_exit_code_and_requeues_only_on_time_limit(
    tmp_path: Path, nodes: int, code: int, restarts: int, requeued: bool
) -> None:
    commands = {
        "p2pftl": f'printf "%s|" "$@"; exit {code}',
        "ray": RUN_ENTRY_POINT,
    }
    job = run_job(
        tmp_path, "a b.yaml", "my run", "--set", "training={lr: 1}", commands=commands,
        SLURM_JOB_NUM_NODES=nodes, SLURM_RESTART_COUNT=restarts,
    )  # fmt: skip
    assert job.returncode == code
    assert (tmp_path / "requeued").exists() == requeued
    before, seconds, after = re.split(r"(\d+)s\|", job.stdout)
    assert before == "run|a b.yaml|--out|my run|--resume|--set|training={lr: 1}|--time-limit|"
    assert 3290 <= int(seconds) <= 3300
    assert after == ("--address|10.9.0.1:6379|" if nodes == 2 else "")


@pytest.mark.parametrize(
    ("environment", "code", "said"),
    [
        ({"LEFT": "NONE"}, 0, "--resume\n"),
        ({"LEFT": 200}, 2, "raise --time"),
        ({"SLURM_JOB_ID": ""}, 2, "start it with sbatch"),
        ({"SLURM_JOB_NUM_NODES": 2}, 1, "Ray did not start"),
        ({"SLURM_JOB_NUM_NODES": 2, "SHARED": "OK"}, 2, "add --exclusive"),
    ],
)
def test_slurm_script_handles_time_limit_edge_cases_and_startup_failures(
    tmp_path: Path, environment: dict[str, object], code: int, said: str
) -> None:
    commands = {"p2pftl": 'echo "$@"', "ray": "exit 0"}
    job = run_job(tmp_path, "a.yaml", "run", commands=commands, **environment)
    assert job.returncode == code
    assert said in job.stdout + job.stderr


def test_slurm_job_gives_ray_a_home_that_prevents_requests_and_the_run_the_users_home(
    tmp_path: Path,
) -> None:
    settings = "$RAY_USAGE_STATS_ENABLED,${RAY_USAGE_STATS_REPORT_URL-unset},$P2PFTL_ACTOR_HOME"
    commands = {
        "ray": f'cat ~/ray_bootstrap_config.yaml; echo "{settings}"; {RUN_ENTRY_POINT}',
        "p2pftl": "echo ~",
    }
    job = run_job(tmp_path, "a.yaml", "run", commands=commands, SLURM_JOB_NUM_NODES=2, HOME="/me")
    assert job.stdout.split() == ["{}", "0,,/me", "/me"]


@pytest.mark.slow
@pytest.mark.ray
@pytest.mark.parametrize("nodes", [1, 2])
def test_requeued_slurm_job_on_ray_matches_uninterrupted_run(
    tmp_path: Path, short: Path, nodes: int
) -> None:
    # `ray stop` would end every Ray of this user, so two nodes are never tried without namespaces
    probe = f"set -- true; {TWO_NODES}"
    if nodes == 2 and subprocess.run(["bash", "-c", probe], check=False).returncode:
        pytest.skip("two nodes need unshare, ip and the right to create namespaces")
    # The time limit comes in round 2 on a machine of any speed: this sink rings its alarm.
    (tmp_path / "alarm.py").write_text(ALARM)
    (tmp_path / "own_source.py").write_text(SCENARIO.with_suffix(".py").read_text())
    (tmp_path / "job.yaml").write_text(SCENARIO.read_text() + 'sinks: ["alarm:Alarm"]\n')
    commands = {"srun": TWO_NODES}
    for restarts, (code, status) in enumerate([(124, "interrupted"), (0, "done")]):
        job = run_job(
            tmp_path, "job.yaml", "run", commands=commands, TMPDIR=short,
            SLURM_JOB_NUM_NODES=nodes, SLURM_RESTART_COUNT=restarts,
        )  # fmt: skip
        assert job.returncode == code, job.stdout + job.stderr
        summary = json.loads((tmp_path / "run" / "summary.json").read_text())
        assert (summary["status"], summary["executor"]) == (status, "ray")
        assert (tmp_path / "requeued").read_text() == "requeue 7\n"
    assert "continuing after round" in job.stdout
    assert ("On worker node" in job.stdout) == (nodes == 2)
    assert summary["digest"] == run_locally(SCENARIO, out=tmp_path / "undisturbed").digest


ALARM = """
import os, signal
from contextlib import contextmanager
from dataclasses import dataclass
from p2pftl.core.events import RoundDone, SinkPolicy

@dataclass(frozen=True)
class Alarm(SinkPolicy):
    @contextmanager
    def open(self, folder):
        def ring(event):
            if isinstance(event, RoundDone) and (event.twin, event.round) == ("ct-01", 1):
                assert signal.getitimer(signal.ITIMER_REAL)[0] > 0
                signal.setitimer(signal.ITIMER_REAL, 0.001)

        yield ring if os.environ["SLURM_RESTART_COUNT"] == "0" else lambda event: None
"""

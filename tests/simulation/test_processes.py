"""Test finding and ending child processes."""

import os
import subprocess
import sys

from p2pftl.simulation import processes
from tests.support.waiting import wait_for

# pgrep searches the whole machine, where other tests have sleeping processes too
MARKER = f"child-of-test-{os.getpid()}-"
FORKING = (
    "import subprocess, sys, time\nwhile True:\n    subprocess.Popen([sys.executable, '-S', '-c',"
    f" 'import time; time.sleep(60)', '{MARKER}'])\n"
)


def test_kill_process_tree_kills_all_children_of_continuously_forking_process() -> None:
    with subprocess.Popen([sys.executable, "-S", "-c", FORKING]) as restless:
        wait_for(lambda: len(processes.find_descendants(restless.pid)) >= 3)
        (process,) = [
            one
            for one in processes.find_processes_by_command("while True")
            if one.pid == restless.pid
        ]
        known = processes.find_descendants(restless.pid)
        processes.kill_process_tree(process)
    assert len(known) >= 3
    assert not processes.find_processes_by_command(MARKER)
    assert not any(processes.is_process_alive(one) for one in known)
    left = subprocess.run(["pgrep", "-f", MARKER], capture_output=True, text=True, check=False)
    assert left.stdout == ""

"""Test the fork server without Ray: what a fork inherits, who may ask for one, and when it ends."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest

import p2pftl
from p2pftl.core.errors import DataError
from p2pftl.scenario.actor_modules import list_actor_modules
from p2pftl.scenario.load import load_scenario
from p2pftl.simulation.processes import is_process_alive
from p2pftl.simulation.ray.forking.control import ForkServer, take_fork_server
from tests.support.textbook import write_textbook_scenario
from tests.support.waiting import wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="actors are forked only on Linux")

SCENARIOS = Path(__file__).parents[3] / "scenarios"
WORKER = """
import os, sys
print(os.getpid(), flush=True)
for line in sys.stdin:
    print(eval(line), flush=True)
"""
DRIVER = """
import select, signal
from p2pftl.simulation.ray.forking.control import ForkServer
signal.signal(signal.SIGINT, signal.default_int_handler)
server = ForkServer()
try:
    print(server.process.pid, server.address, flush=True)
    # Python would not notice a signal that comes just before a read that blocks.
    while not select.select([0], [], [], 0.05)[0]:
        pass
finally:
    server.stop()
"""
NOBODY = 65534


class Client:
    """A client whose script evaluates expressions."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.worker = psutil.Process(int(process.stdout.readline()))
        self.is_forked = self.worker.pid != process.pid

    def evaluate(self, expression: str) -> str:
        print(expression, file=self.process.stdin, flush=True)
        return self.process.stdout.readline().strip()


@pytest.fixture
def server() -> Iterator[ForkServer]:
    started = ForkServer()
    yield started
    started.stop()
    assert not started.address.parent.exists()


@contextmanager
def start_client(server: ForkServer, **variables: str) -> Iterator[Client]:
    script = server.address.with_name("worker.py")
    script.write_text(WORKER)
    with subprocess.Popen(
        [*shlex.split(server.command), script, "argument"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=script.parent,
        env=os.environ | variables,
        text=True,
    ) as process:
        yield Client(process)


def test_fork_has_preloaded_modules_and_the_state_of_its_client(server: ForkServer) -> None:
    server.preload(["not_installed", "colorsys"])
    with start_client(server, SITE="north") as client:
        assert client.worker.ppid() == server.process.pid
        assert client.evaluate("'colorsys' in sys.modules") == "True"
        assert client.evaluate("os.environ['SITE'], sys.argv[1:]") == "('north', ['argument'])"
        assert client.evaluate("os.getcwd()") == str(server.address.parent)


def test_suspended_fork_ends_when_its_client_is_killed(server: ForkServer) -> None:
    with start_client(server) as client:
        assert client.is_forked
        client.worker.suspend()
        client.process.kill()
        wait_for(lambda: not is_process_alive(client.worker))


def test_killed_server_leaves_its_forks_and_later_clients_start_anew(
    server: ForkServer, caplog: pytest.LogCaptureFixture
) -> None:
    with start_client(server) as earlier:
        server.process.kill()
        wait_for(lambda: "fork server ended" in caplog.text)
        with start_client(server) as later:
            assert (earlier.is_forked, later.is_forked) == (True, False)
            assert earlier.evaluate("1 + 1") == later.evaluate("1 + 1") == "2"


def test_client_with_another_environment_starts_anew_and_is_logged(
    server: ForkServer, caplog: pytest.LogCaptureFixture
) -> None:
    with start_client(server), start_client(server, SITE="south") as other:
        assert not other.is_forked
    wait_for(lambda: "environment" in caplog.text)


def test_server_with_a_second_thread_does_not_fork(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    (tmp_path / "threaded.py").write_text("import threading; threading.Timer(9999, int).start()")
    monkeypatch.syspath_prepend(tmp_path)
    server = request.getfixturevalue("server")
    server.preload(["threaded"])
    with start_client(server) as client:
        assert not client.is_forked


def test_other_system_gets_no_fork_server_and_a_line_in_the_log(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("platform.system", lambda: "Darwin")
    assert take_fork_server() is None
    assert "no fork server" in caplog.text


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_other_user_is_refused_even_if_the_socket_is_opened_to_all(
    server: ForkServer, caplog: pytest.LogCaptureFixture
) -> None:
    attack = (
        f"import os, socket; os.setuid({NOBODY});"
        "s = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET);"
        f"s.connect({str(server.address)!r}); print(s.recv(1))"
    )
    command = [sys.executable, "-c", attack]
    assert "PermissionError" in subprocess.run(command, capture_output=True, text=True).stderr
    server.address.parent.chmod(0o777)
    server.address.chmod(0o777)
    assert subprocess.check_output(command, text=True) == "b''\n"
    wait_for(lambda: "another user" in caplog.text)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_server_and_its_folder_end_with_the_driver(number: int) -> None:
    command = [sys.executable, "-c", DRIVER]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as driver:
        pid, address = driver.stdout.readline().split()
        process = psutil.Process(int(pid))
        driver.send_signal(number)
        driver.wait()
    wait_for(lambda: not is_process_alive(process) and not Path(address).parent.exists())


def test_preloaded_modules_exist_and_include_no_code_of_the_user() -> None:
    for name in ("quickstart", "detection", "segmentation", "attack"):
        scenario = load_scenario(SCENARIOS / f"{name}.yaml")
        for module in list_actor_modules(scenario):
            assert not Path(find_spec(module).origin).is_relative_to(SCENARIOS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("training", "is_shared"),
    [
        ({"function": "loop:train"}, True),
        pytest.param({"optimizer": "rmsprop"}, True, marks=pytest.mark.slow),
        pytest.param({"optimizer": "adam"}, False, marks=pytest.mark.slow),
    ],
)
def test_forks_share_the_imports_of_an_optimizer_class_only_if_training_uses_one(
    server: ForkServer, tmp_path: Path, training: dict[str, str], is_shared: bool
) -> None:
    (tmp_path / "loop.py").write_text("def train(network, loader, round): pass")
    scenario = load_scenario(write_textbook_scenario(tmp_path, training=training))
    server.preload(["torch", *list_actor_modules(scenario)])
    with start_client(server) as client:
        assert client.is_forked
        before = int(client.evaluate("len(sys.modules)"))
        client.evaluate("type((t := sys.modules['torch']).optim.SGD([t.zeros(1)]))")
        imported = int(client.evaluate("len(sys.modules)")) - before
    assert (imported < 20) == is_shared


def test_python_api_starts_the_server_before_it_reads_the_data_and_stops_it_on_an_error() -> None:
    def find_servers() -> set[psutil.Process]:
        children = filter(is_process_alive, psutil.Process().children())
        return {one for one in children if "p2pftl.simulation.ray.forking.server" in one.cmdline()}

    earlier = find_servers()
    started = set[psutil.Process]()

    class Unreadable:
        def __len__(self) -> int:
            return 1

        def __getitem__(self, index: int) -> int:
            started.update(find_servers() - earlier)
            raise OSError

    with pytest.raises(DataError):
        p2pftl.run(data=Unreadable(), executor="ray", quiet=True)
    [server] = started
    assert not is_process_alive(server)

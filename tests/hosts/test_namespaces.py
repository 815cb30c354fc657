"""Test the virtual hosts (Linux namespaces) that the multi-host tests run on."""

import signal
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from p2pftl.simulation.processes import is_process_alive
from tests.support.hosts.namespaces import Host, Network
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.live

SERVER = """
import socket, sys
server = socket.create_server((sys.argv[1], int(sys.argv[2])))
while True:
    with server.accept()[0] as connection:
        try:
            while connection.recv(65536):
                print("received")
        except ConnectionResetError:
            print("reset")
"""
CLIENT = """
import socket, sys
connection = socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=0.5)
connection.settimeout(20)
connection.sendall(bytes(int(sys.argv[3])))
if "hold" not in sys.argv:
    connection.shutdown(socket.SHUT_WR)
connection.recv(1)
"""


def wait_until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def serve(host: Host, port: int = 80) -> None:
    host.start(["python", "-c", SERVER, host.address, port], log=host.home / "log")
    wait_until(lambda: f"{host.address}:{port}" in host.listening_sockets())


def send(sender: Host, receiver: Host, port: int = 80, size: int = 1) -> bool:
    command: list[str | int] = ["python", "-c", CLIENT, receiver.address, port, size]
    return sender.run(command, check=False).returncode == 0


@pytest.fixture
def north(net: Network) -> Host:
    host = net.add_host("north")
    serve(host)
    return host


@pytest.fixture
def south(net: Network) -> Host:
    host = net.add_host("south")
    serve(host)
    return host


def test_virtual_hosts_have_isolated_sockets_and_folders(north: Host, south: Host) -> None:
    assert north.listening_sockets() == [f"{north.address}:80"]
    north.run(["sh", "-c", 'touch ~/mine "$TMPDIR/mine"'])
    show = ["sh", "-c", 'find ~ "$TMPDIR" -name mine | wc -l']
    assert (north.run(show).stdout, south.run(show).stdout) == ("2\n", "0\n")


def test_virtual_networks_are_isolated_from_each_other(north: Host) -> None:
    with Network() as other:
        assert not send(other.add_host("north", "10.0.0.9"), north)


def test_virtual_host_can_hide_folder_from_single_command(north: Host, tmp_path: Path) -> None:
    (tmp_path / "key").touch()
    assert north.run(["ls", tmp_path], hide=[tmp_path]).stdout == ""
    assert north.run(["ls"], hide=[tmp_path], cwd=tmp_path).stdout == ""
    assert north.run(["ls", tmp_path]).stdout == "key\n"


def test_signal_is_delivered_to_command_on_virtual_host(north: Host, tmp_path: Path) -> None:
    script = "trap 'exit 7' TERM; echo ready; sleep 60 & wait"
    process = north.start(["sh", "-c", script], log=tmp_path / "log", hide=[north.home])
    wait_until(lambda: "ready" in (tmp_path / "log").read_text())
    process.send_signal(signal.SIGTERM)
    assert process.wait(10) == 7


def test_virtual_network_cleans_up_processes_and_files_after_exception() -> None:
    net = Network().__enter__()
    host = net.add_host("north")
    started = host.start(["sleep", 60], log=host.home / "log")
    host.run(["sh", "-c", "setsid sleep 60 >/dev/null 2>&1 &"])
    inside = psutil.Process(host.pid).children(recursive=True)
    assert len(inside) == 2  # the first process, and the daemon that it has adopted
    with pytest.raises(KeyError), net.pop_all():
        raise KeyError
    assert started.returncode == -signal.SIGKILL
    assert not any(map(is_process_alive, inside))
    assert not any(map(psutil.pid_exists, [host.pid, net.switch.pid]))
    assert not net.folder.exists()


def test_virtual_host_firewall_blocks_inbound_but_allows_outbound_connections(
    north: Host, south: Host
) -> None:
    north.drop_inbound()
    assert (send(north, south), send(south, north)) == (True, False)


def test_virtual_host_firewall_restricts_outbound_to_one_port(north: Host, south: Host) -> None:
    serve(south, 81)
    north.allow_outbound_only_to(south.address, 81)
    assert (send(north, south, 81), send(north, south), send(south, north)) == (True, False, True)


def test_virtual_host_can_be_disconnected_and_reconnected(north: Host, south: Host) -> None:
    assert send(north, south)
    north.cut()
    assert (send(north, south), send(south, north)) == (False, False)
    north.restore()
    assert send(north, south)


def test_virtual_host_throttles_uplink_and_counts_bytes_sent(north: Host, south: Host) -> None:
    north.limit_uplink(2e6)
    before, began = north.bytes_sent, time.monotonic()
    assert send(north, south, size=250_000)
    assert time.monotonic() - began > 1
    assert 250_000 < north.bytes_sent - before < 350_000


def test_virtual_host_connection_reset_hits_client_and_server(north: Host, south: Host) -> None:
    log = south.home / "log"
    # In the server's log, the client's traceback could split the line that the test awaits.
    command: list[str | int] = ["python", "-c", CLIENT, south.address, 80, 1, "hold"]
    client = north.start(command, log=north.home / "client.log")
    wait_until(lambda: "received" in log.read_text())
    north.reset_connections(80)
    assert client.wait(10) == 1
    wait_until(lambda: "reset\n" in log.read_text())
    assert send(north, south)

"""Hosts on one bridge, made of Linux namespaces; needs root, iproute2 and nftables.

The namespaces have no names, so sessions cannot collide. Each is held by a process that ends when
its input closes, so nothing is left even if pytest is killed. No link leads out of the network.
"""

import ctypes
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[3]
Arguments = Sequence[str | Path | int]


class Network(ExitStack):
    """The network 10.0.0.0/24; leaving its `with` block ends all processes of its hosts."""

    def __enter__(self) -> Network:
        with ExitStack() as stack:
            # short, because Ray's sockets lie below it
            self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory("", "n", "/tmp")))
            (self.folder / "tmp").mkdir()
            self.hosts: dict[str, Host] = {}
            self.switch = stack.enter_context(_Namespaces())
            self.switch.configure("ip link add name bridge0 up type bridge")
            self.push(stack.pop_all())
        return self

    def add_host(self, name: str, address: str | None = None) -> Host:
        """Add a host; without `address` they get 10.0.0.101, 10.0.0.102 and so on."""
        number = len(self.hosts) + 1
        host = self.enter_context(Host(self, name, address or f"10.0.0.{100 + number}"))
        self.hosts[name] = host
        host.connect(f"port{number}")
        return host


class _Namespaces(ExitStack):
    """Namespaces for network, mounts, process ids and host name, and the processes in them."""

    def __init__(self) -> None:
        super().__init__()
        self.environment = dict(os.environ)
        unshare = "unshare --net --uts --pid --fork --kill-child --mount-proc"
        holder = subprocess.Popen(
            [*unshare.split(), "bash", "-c", "echo ready; read"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        # closes its input and waits; the kernel then kills all other processes of the namespace
        self.enter_context(holder)
        self.pid = holder.pid
        if holder.stdout is None or not holder.stdout.readline():
            self.close()
            raise PermissionError("cannot create namespaces; this needs root")

    def run(
        self, args: Arguments, *, timeout: float = 120, check: bool = True, **options: Any
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, and return its output; `options` are those of `start`."""
        process = self._spawn(args, subprocess.PIPE, subprocess.PIPE, **options)
        out, err = process.communicate(timeout=timeout)
        assert not (check and process.returncode), f"{args}: {process.returncode}\n{out}{err}"
        return subprocess.CompletedProcess(process.args, process.returncode, out, err)

    def start(
        self,
        args: Arguments,
        *,
        log: Path,
        hide: Iterable[Path] = (),
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
    ) -> subprocess.Popen[str]:
        """Start a command, and return its own process, which can be sent signals.

        Args:
            log: file to which its output and errors are appended
            hide: folders that are empty for it and its children
            env: further environment variables
            cwd: its working folder; None: the home folder
        """
        with log.open("a") as file:
            return self._spawn(args, file, file, hide, env, cwd)

    def configure(self, *lines: str) -> None:
        """Run lines of shell code, all of which must succeed."""
        self.run(["sh", "-ec", "\n".join(lines)], cwd=Path("/"))

    def _spawn(
        self,
        args: Arguments,
        stdout: Any,
        stderr: Any,
        hide: Iterable[Path] = (),
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
    ) -> subprocess.Popen[str]:
        mounts = [f"mount -t tmpfs -o ro none {shlex.quote(str(one.resolve()))}" for one in hide]
        folder = shlex.quote(str(cwd.resolve())) if cwd else ""
        command = ["nsenter", f"--target={self.pid}", "--net", "--uts", "--mount"]
        command += ["unshare", "--mount"] if mounts else []
        command += ["sh", "-ec", "\n".join([*mounts, f"cd {folder}", 'exec "$@"']), "sh"]

        def spawn() -> subprocess.Popen[str]:
            # `nsenter --pid` would fork, and signals would reach nsenter instead of the command
            with open(f"/proc/{self.pid}/ns/pid_for_children", "rb") as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                    raise OSError(ctypes.get_errno(), "setns failed")
            return subprocess.Popen(
                [*command, *map(str, args)],
                env={**self.environment, **(env or {})},
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                text=True,
            )

        with ThreadPoolExecutor(1) as thread:  # setns changes only the thread that calls it
            process = self.enter_context(thread.submit(spawn).result())
        self.callback(process.kill)
        return process


class Host(_Namespaces):
    """A machine with its own address, processes, HOME and TMPDIR; other files are shared.

    Its commands find this Python and import this checkout.

    Attributes:
        address: its IPv4 address
        home: its HOME
    """

    def __init__(self, network: Network, name: str, address: str) -> None:
        self.name, self.address, self.home = name, address, network.folder / "home" / name
        self.home.mkdir(parents=True)
        super().__init__()
        self._switch = network.switch
        self.environment = {
            "HOME": str(self.home),
            "TMPDIR": str(network.folder / "tmp"),  # one path, but a file system for each host
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "PYTHONUNBUFFERED": "1",
            "OMP_NUM_THREADS": "1",
            "LANG": "C.UTF-8",
        }

    def connect(self, port: str) -> None:
        """Set the host up, and plug it into a new port of the bridge."""
        self._port = port
        # not through `configure`: the pid of the host is unknown in the switch's pid namespace
        link = f"ip link add {port} up master bridge0 type veth peer name eth0 netns {self.pid}"
        subprocess.run(["nsenter", f"-t{self._switch.pid}", "--net", *link.split()], check=True)
        self.configure(
            f"echo {shlex.quote(self.name)} >/proc/sys/kernel/hostname",
            'mount -t tmpfs none "$TMPDIR"',
            "mount --bind /dev/null /etc/resolv.conf",  # so that no name server is waited for
            "ip link set lo up",
            f"ip address add {self.address}/24 dev eth0",
            "ip link set eth0 up",
            "ip route add default dev eth0",  # Ray finds its own address by this route
        )

    def drop_inbound(self) -> None:
        """Drop all packets from other hosts, except those of established connections."""
        self._filter("input", "iif lo accept", "ct state established,related accept")

    def allow_outbound_only_to(self, address: str, port: int) -> None:
        """Drop new connections to other hosts, except to this TCP port; a second call adds one."""
        allowed = f"ip daddr {address} tcp dport {port} accept"
        self._filter("output", "oif lo accept", "ct state established,related accept", allowed)

    def cut(self) -> None:
        """Lose all packets from and to this host; its own link stays up."""
        self._switch.configure(f"ip link set {self._port} nomaster")

    def restore(self) -> None:
        """Undo `cut`."""
        self._switch.configure(f"ip link set {self._port} master bridge0")

    def limit_uplink(self, bits_per_second: float) -> None:
        """Limit the rate at which this host sends."""
        rate = int(bits_per_second)
        burst = max(4096, rate // 8 // 100)  # bytes of 10 ms
        self.configure(f"tc qdisc replace dev eth0 root tbf rate {rate} burst {burst} latency 1s")

    def reset_connections(self, port: int) -> None:
        """Abort this host's TCP connections from or to `port`; the other ends get a reset."""
        self.configure(f"ss --kill --tcp state connected '( sport = {port} or dport = {port} )'")

    def listening_sockets(self) -> list[str]:
        """Return ADDRESS:PORT of all listening TCP and UDP sockets, sorted."""
        lines = self.run(["ss", "--no-header", "-lntu"]).stdout.splitlines()
        return sorted(line.split()[4] for line in lines)

    @property
    def bytes_sent(self) -> int:
        """Number of bytes that it has sent to the bridge, with all headers."""
        (link,) = json.loads(self.run(["ip", "-json", "-stats", "link", "show", "eth0"]).stdout)
        return int(link["stats64"]["tx"]["bytes"])

    def _filter(self, hook: str, *rules: str) -> None:
        chain = f"chain {hook} {{ type filter hook {hook} priority 0; policy drop;"
        self.run(["nft", f"table inet host {{ {chain} {'; '.join(rules)}; }}; }}"])

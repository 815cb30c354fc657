"""Hospitals on hosts of their own, which run the commands of live mode as an operator would."""

import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from PIL import Image

from p2pftl.core import events
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from p2pftl.twin.transport.messages import DISHONEST_CODES
from tests.support.hosts.namespaces import Arguments, Network
from tests.support.runs import write_scenario

PORT = 8443
PATIENCE = 300.0  # s, for whatever has no limit of its own; the machine may be busy
DEADLINE = 6
COLUMNS = "file,label,patient,scanner,split"
SCENARIO = {
    "name": "lung",
    "seed": 1,
    "rounds": 12,
    "topology": {"use": "complete", "twins": 3},
    "data": {"use": "images", "classes": ["a", "b"], "size": 32},
    "training": {"batch": 4, "steps": 1},
    "pace": {"use": "synchronous", "deadline": DEADLINE},
    "live": {"round_seconds": 2},
}


def wait_until[T](find: Callable[[], T | None], seconds: float = PATIENCE) -> T:
    """Return the first true result of `find`."""
    end = time.monotonic() + seconds
    while not (found := find()):
        assert time.monotonic() < end, f"not within {seconds:g} s"
        time.sleep(0.25)
    return found


class Hospital:
    """A host whose commands see no other host's data and keys.

    Args:
        twin: name of its twin; "" for none
        via: value of --via; "" for a site that listens

    Attributes:
        rows: those of its manifest, with COLUMNS
        prefix: command that its own commands are given to
    """

    def __init__(self, net: Network, name: str, twin: str = "", via: str = "") -> None:
        self.net, self.name, self.twin, self.host = net, name, twin, net.add_host(name)
        self.host.environment["RAY_DASHBOARD_STARTUP_TIMEOUT_S"] = str(int(PATIENCE))
        self.home = self.host.home
        self.data, self.site, self.log = (self.home / one for one in ("data", "site", "node.log"))
        self.options = ["--via", via] if via else ["--url", f"https://{self.host.address}:{PORT}"]
        self.options += ["--twin", f"{twin}={self.data}"] if twin else []
        self.rows = self._write_images() if twin else []
        self.prefix: list[str] = []
        self.fingerprint = self.card = ""

    def type(self, *arguments: str | Path) -> str:
        """Run `p2pftl` to its end, and return its output."""
        return self.host.run(self._command(arguments), hide=self._hidden, timeout=PATIENCE).stdout

    def init(self) -> Path:
        """Create the site, and return its card."""
        output = self.type("site", "init", self.name, *self.options, "--allow-non-private")
        (self.card,) = re.findall(r"^card (\S+)$", output, re.MULTILINE)
        return self.home / f"{self.name}.card"

    def receive(self, organiser: Hospital) -> None:
        """Get the federation file and its fingerprint."""
        shutil.copy(organiser.home / "lung.federation", self.home)
        self.fingerprint = organiser.fingerprint

    def start(self, executor: str | None = "local") -> None:
        """Start the node; None for the default executor."""
        arguments = ["run", "lung.federation", "--accept", self.fingerprint]
        arguments += ["--executor", executor] if executor else []
        self.node: subprocess.Popen[str] = self.host.start(
            self._command(arguments), log=self.log, hide=self._hidden
        )

    def finish(self, code: int = 0, seconds: float = PATIENCE) -> None:
        """Wait for the node's end, and check its results and that it accused nobody."""
        assert self.node.wait(seconds) == code, self.name
        assert not {one.code for one in self.find(events.MessageRefused)} & DISHONEST_CODES
        if self.twin:
            assert (self.folder / "models" / f"{self.twin}.safetensors").exists()
            assert (self.folder / "report.html").exists()
            assert self.round == self.find(events.RunPlanned, "")[0].rounds
        wait_until(lambda: not self.list_processes(), 30)

    @property
    def folder(self) -> Path:
        return self.site / f"lung-{self.fingerprint.replace('-', '')[:8]}"

    def find[E: events.Event](self, kind: type[E], twin: str | None = None) -> list[E]:
        """Return the recorded events of one kind, by default those of its own twin."""
        file, twin = self.folder / EVENTS_FILE, self.twin if twin is None else twin
        found = (event for _, event in read_events(file)) if file.exists() else ()
        return [event for event in found if isinstance(event, kind) and event.twin == twin]

    @property
    def round(self) -> int:
        """Number of rounds that its twin has completed."""
        return max((done.round + 1 for done in self.find(events.RoundDone)), default=0)

    def reach(self, round: int) -> None:
        """Wait until its twin has completed so many rounds."""
        wait_until(lambda: self.node.poll() is not None or self.round >= round)
        assert self.round >= round, f"{self.name} has ended"

    def list_merges(self, other: Hospital) -> list[int]:
        """Return the rounds in which its twin merged the other's update."""
        return [one.round for one in self.find(events.Merged) if one.weights.get(other.twin)]

    def read_view(self) -> Any:
        """Return the network as its node saw it last."""
        return json.loads((self.folder / "status.json").read_bytes())

    def grep(self, pattern: str) -> list[str]:
        """Return the matching lines of what its operator has read."""
        return [line for line in self.log.read_text().splitlines() if re.search(pattern, line)]

    def list_processes(self) -> list[psutil.Process]:
        """Return the living processes of its host, without the one that holds the host."""
        own, found = os.readlink(f"/proc/{self.host.pid}/ns/pid_for_children"), []
        for process in psutil.process_iter():
            with suppress(OSError, psutil.Error):
                is_here = os.readlink(f"/proc/{process.pid}/ns/pid") == own
                if is_here and process.ppid() != self.host.pid and process.status() != "zombie":
                    found.append(process)
        return found

    @property
    def _hidden(self) -> list[Path]:
        return [other.home for other in self.net.hosts.values() if other is not self.host]

    def _command(self, arguments: Arguments) -> Arguments:
        # A shell's background job would inherit that Ctrl-C is ignored.
        return ["env", "--default-signal=INT", *self.prefix, "python", "-m", "p2pftl", *arguments]

    def _write_images(self) -> list[str]:
        self.data.mkdir()
        random, rows = np.random.default_rng([*self.twin.encode()]), []
        for number, part in enumerate(["train"] * 12 + ["val"] * 4 + ["test"] * 4):
            patient, image = f"{self.twin}-{number:02}", random.integers(0, 200, (32, 32), np.uint8)
            image[8:24, 8:24] += 50 * (number % 2)
            Image.fromarray(image).save(self.data / f"{patient}.png")
            rows.append(f"{patient}.png,{'ab'[number % 2]},{patient},{self.twin},{part}")
        (self.data / "manifest.csv").write_text("\n".join([COLUMNS, *rows, ""]))
        return rows


def add_three(net: Network, via: str = "north") -> list[Hospital]:
    """Return north, which listens, and south and west, which dial out."""
    places = ("north", "ct-01", ""), ("south", "ct-02", via), ("west", "ct-03", via)
    return [Hospital(net, *place) for place in places]


def federate(sites: Sequence[Hospital], **changes: Any) -> None:
    """Create the sites, and let the first give all a federation of SCENARIO with `changes`."""
    organiser = sites[0]
    cards = [shutil.copy(site.init(), organiser.net.folder) for site in sites]
    output = organiser.type("federate", write_scenario(organiser.home, SCENARIO, **changes), *cards)
    (organiser.fingerprint,) = re.findall(r"^fingerprint (\S+)$", output, re.MULTILINE)
    for site in sites[1:]:
        site.receive(organiser)


def launch(sites: Sequence[Hospital], **changes: Any) -> None:
    """Federate the sites, and start their nodes without Ray."""
    federate(sites, **changes)
    for site in sites:
        site.start()

"""Nodes and gateways on loopback, all in this process, and sites with a few tiny pictures."""

import asyncio
import os
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, chdir, suppress
from dataclasses import dataclass, field, replace
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import yaml
from PIL import Image
from typer.testing import CliRunner, Result

from examples.hospital import network
from p2pftl.core import events
from p2pftl.core.errors import P2pftlError
from p2pftl.hospital.membership.cards import MemberList, Members, SiteCard
from p2pftl.hospital.membership.federation_file import ScenarioSummary
from p2pftl.hospital.membership.records import Signed
from p2pftl.hospital.membership.site import Site, create_site
from p2pftl.hospital.network.peer_server import PeerServer
from p2pftl.hospital.network.remote import SiteHttpClient
from p2pftl.hospital.network.spool import MessageId, MessageSpool
from p2pftl.hospital.network.status import StatusBoard
from p2pftl.hospital.network.transport_state import TransportState
from p2pftl.hospital.node.driver import HostedParticipant, RunClock
from p2pftl.hospital.node.host import ThreadHost
from p2pftl.hospital.node.node import Node
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.security.key_files import KeyFolder
from p2pftl.twin.transport.wire_format import MESSAGE_PREFIX
from tests.support.cli.app import app
from tests.support.toys import LARGE, Toy
from tests.support.waiting import PATIENCE

FINGERPRINT = bytes(range(32))
MESSAGE_BYTES = 1 << 20


# Below the ports that the system hands out, so that nobody gets one before its node listens.
# Each worker of pytest-xdist has a range of its own.
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 12
_PORTS = cycle(range(20_000 + 1000 * _WORKER, 21_000 + 1000 * _WORKER))
network._PORTS = _PORTS  # the example's ranges overlap for workers with close process IDs


def find_free_port() -> int:
    for port in islice(_PORTS, 1000):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise OSError("no free port")


@dataclass
class Sites:
    """Sites named after their one participant; the first is the organiser."""

    by_name: dict[str, Site]

    @classmethod
    def create(cls, folder: Path, names: Sequence[str], via: Mapping[str, str] = {}) -> Sites:
        sites = {}
        for name in names:
            settings: dict[str, Any] = {"cloud": True} if name == CLOUD else {"twins": {name: {}}}
            if name in via:
                settings["via"] = via[name].split(",")
            else:
                settings["url"] = f"https://127.0.0.1:{find_free_port()}"
            sites[name] = create_site(folder / name, {"name": name, **settings})
        return cls(sites)

    def get_card(self, name: str) -> SiteCard:
        return self.by_name[name].make_card()

    def sign(self, names: Sequence[str], version: int = 1, terms: bytes = FINGERPRINT) -> Signed:
        listed = MemberList(version=version, cards=tuple(map(self.get_card, names)))
        return Signed.sign(listed, next(iter(self.by_name.values())).keys.signing, terms)

    def list_members(self, names: Sequence[str] | None = None) -> Members:
        """Return a list of `names`, by default of all, with every site's card confirmed."""
        cards = [*map(self.get_card, self.by_name)]
        confirmed = [card.fingerprint for card in cards]
        return Members(FINGERPRINT, cards[0].key, self.sign(names or [*self.by_name]), confirmed)

    def make_transport(self, name: str, members: Members | None = None) -> TransportState:
        site, members = self.by_name[name], members or self.list_members()
        board = StatusBoard(name, site.keys.signing, members, PATIENCE, dict)
        inbox = MessageSpool(site.folder / "inbox", MESSAGE_BYTES)
        return TransportState(name, site.identity_file, members, board, inbox, lambda message: None)

    @asynccontextmanager
    async def serve(
        self, name: str, members: Members | None = None
    ) -> AsyncIterator[TransportState]:
        """Run the gateway of a site."""
        transport_state, address = (
            self.make_transport(name, members),
            self.by_name[name].config.bind_address,
        )
        assert address is not None
        peer_server = PeerServer(transport_state)
        await peer_server.start(*address)
        try:
            yield transport_state
        finally:
            await peer_server.stop()

    @asynccontextmanager
    async def dial(
        self, caller: str, name: str, terms: bytes = FINGERPRINT
    ) -> AsyncIterator[SiteHttpClient]:
        remote = SiteHttpClient(
            self.get_card(name), self.by_name[caller].identity_file, terms, None
        )
        try:
            yield remote
        finally:
            await remote.close()


def make_id(receiver: str, sender: str, number: int = 1, round: int = 0) -> MessageId:
    return MessageId(receiver, sender, number, round)


def read_header(head: bytes) -> dict[str, Any]:
    """Return the fields of the header of a message that is not encrypted yet."""
    return dict(msgpack.unpackb(head[MESSAGE_PREFIX.size :]))


async def wait_until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE):
        while not holds():
            await asyncio.sleep(0.01)


@dataclass
class LiveToy:
    """A toy run on one node per participant, with real TLS; training runs in parallel."""

    run: Toy
    sites: Sites
    clocks: Mapping[str, float] = field(default_factory=dict)
    log: list[events.Event] = field(default_factory=list)
    nodes: dict[str, Node] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)

    def make_node(self, name: str, pool: ThreadPoolExecutor, training: ThreadPoolExecutor) -> Node:
        run, site, members = self.run, self.sites.by_name[name], self.sites.list_members()
        outline = ScenarioSummary(
            rounds=run.settings.rounds,
            receivers={
                one: tuple(other for other in run.names if other != one) for one in run.names
            },
            shared=LARGE.size,
            deadline=run.settings.pace.closing_time(0.0, all_received=False) or 60.0,
            start_with=None,
        )
        keys = KeyFolder(members.make_key_ring(), folder=site.keys_folder)
        factory = replace(run, settings=replace(run.settings, encrypt=True), keys=keys)
        hosted = {name: HostedParticipant(ThreadHost(name, pool, training), factory)}
        clock = RunClock(self.clocks.get(name, 0.0))
        return Node(site, outline, members, site.folder, hosted, clock, self.log.append)

    def play(
        self, script: Callable[[], Awaitable[None]] | None = None, expendable: str = ""
    ) -> dict[str, str]:
        """Run to the end, with `script` beside it, and return the hash of each final model.

        The node `expendable` need not finish; its error code goes to `errors`.
        """

        async def watch(node: Node) -> None:
            await wait_until(
                lambda: all(one.is_done or n in self.errors for n, one in self.nodes.items())
            )

        async def run_node(name: str) -> None:
            try:
                await self.nodes[name].run(watch)
            except P2pftlError as error:
                if name != expendable:
                    raise
                self.errors[name] = error.code

        async def play_all() -> None:
            self.nodes = {name: self.make_node(name, pool, training) for name in self.run.names}
            await asyncio.gather(*map(run_node, self.nodes), *([script()] if script else []))

        with ThreadPoolExecutor(1) as pool, ThreadPoolExecutor(len(self.run.names)) as training:
            asyncio.run(play_all())
        return {event.twin: event.model for event in self.of(events.TwinDone)}

    def of(self, kind: type[events.Event]) -> list[Any]:
        return [event for event in self.log if type(event) is kind]


SCENARIO: dict[str, Any] = {
    "name": "lung",
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 3},
    "data": {"use": "images", "classes": ["healthy", "ill"], "size": 16},
    "model": {"backbone": "compact"},
    "training": {"steps": 1, "batch": 4},
}


def write_pictures(
    folder: Path,
    seed: int,
    classes: Sequence[str] = ("healthy", "ill"),
    *,
    learnable: bool = False,
    count: int = 6,
) -> None:
    generator = np.random.default_rng(seed)
    for label, name in enumerate(classes):
        (folder / name).mkdir(parents=True)
        for number in range(count):
            pixels = generator.integers(0, 256, (16, 16), np.uint8)
            if learnable:
                pixels = pixels // 8 + 100 * label
            Image.fromarray(pixels).save(folder / name / f"{number}.png")


def name_patients(folder: Path) -> Path:
    """Write the table that `site init` finds, in which each picture is one patient."""
    files = sorted(file.relative_to(folder) for file in folder.glob("*/*.png"))
    lines = [f"{file},{file.parent},{folder.name}-{file.parent}-{file.stem}\n" for file in files]
    table = folder / "manifest.csv"
    table.write_text("file,label,patient\n" + "".join(lines))
    return table


def p2pftl(folder: Path, *arguments: object, typed: str | None = None) -> Result:
    """Run the command line in `folder`, in this process, with `typed` as its input."""
    with chdir(folder):
        return CliRunner().invoke(app, [*map(str, arguments)], input=typed)


def init_sites(folder: Path, *options: str, named: bool = False) -> None:
    """Make the folders north, south and west, each with pictures and a site; north listens."""
    options = "--allow-non-private", *options
    for number, name in enumerate(("north", "south", "west"), 1):
        write_pictures(folder / name / "ct", number)
        if named:
            name_patients(folder / name / "ct")
        place = (
            ["--via", "north"] if number > 1 else ["--url", f"https://127.0.0.1:{find_free_port()}"]
        )
        result = p2pftl(
            folder / name, "site", "init", name, f"--twin=ct-0{number}=ct", *place, *options
        )
        assert result.exit_code == 0, result.output


def federate(
    folder: Path, *options: object, sites: str = "north south west", **changes: Any
) -> Result:
    """Write folder/lung.federation as the organiser north."""
    (folder / "lung.yaml").write_text(yaml.safe_dump(SCENARIO | changes))
    cards = [f"{name}/{name}.card" for name in sites.split()]
    return p2pftl(folder, "federate", "lung.yaml", *cards, "--site=north/site", "--force", *options)


def approve(site: Path, *code: str) -> None:
    """Set `limits.code` of a site."""
    settings = yaml.safe_load((site / "site.yaml").read_text())
    settings["limits"]["code"] = [*code]
    (site / "site.yaml").write_text(yaml.safe_dump(settings))


def read_fingerprint(result: Result, title: str = "fingerprint") -> str:
    found = re.search(rf"^{title} (\S+)$", result.output, re.MULTILINE)
    assert found, result.output
    return found[1]


def read_error(result: Result) -> str:
    """Return the last line of a command that refused its input."""
    assert result.exit_code == 2, result.output
    assert "Traceback" not in result.output
    return result.output.splitlines()[-1]

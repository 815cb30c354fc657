"""Three hospitals with the default limits, whose nodes run as `watched`."""

import itertools
import pickle
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import yaml

from examples.hospital.network import Address, send_until_stored, wait_until
from examples.hospital.pacs import TITLE
from examples.hospital.scanners import SimulatedCt, Study
from examples.hospital.sites import Federation, federate
from p2pftl.core import events
from p2pftl.hospital.membership.site import SITE_FILE
from p2pftl.hospital.node.view import VIEW_FILE, NetworkView
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from tests.support.hospital.nodes import p2pftl, write_pictures
from tests.support.hospital.pacs_sites import WatchedSite, get_labels
from tests.support.hospital.watched import SEEN_FOLDER
from tests.support.waiting import PATIENCE


@dataclass
class PrivateSite(WatchedSite):
    """A site with the default budget, and the studies that it was sent."""

    studies: list[Study] = field(default_factory=list)
    numbers: Iterator[int] = field(default_factory=itertools.count)  # of its patients
    running: ExitStack = field(default_factory=ExitStack)

    def create(self, answers: Address | None, **pacs: Any) -> None:
        super().create(answers, quiet_seconds=0.5, **pacs)
        settings = yaml.safe_load((self.folder / SITE_FILE).read_text())
        settings["limits"] = {"batch_patients": 10}
        (self.folder / SITE_FILE).write_text(yaml.safe_dump(settings))

    def start(self, federation: Federation) -> None:
        self.running.close()
        self.running.enter_context(self.run_node(federation))

    def run(self, *arguments: object) -> str:
        """Run a command at the site, in this process, and return its output."""
        result = p2pftl(self.home, *arguments)
        assert result.exit_code == 0, result.output
        return result.output

    def wait_for_status(self, *parts: str) -> None:
        def is_shown() -> bool:
            time.sleep(0.5)  # the command takes time from the nodes
            output = p2pftl(self.home, "site", "status").output
            return all(part in output for part in parts)

        self.wait(f"the status {parts}", is_shown)

    def wait_for_exit(self) -> int:
        assert self.process is not None
        return self.process.wait(PATIENCE)

    def add_patients(self, count: int) -> None:
        """Send so many studies; `label_and_learn` makes them usable."""
        scanner = SimulatedCt(self.station, size=32, slices=1)
        new = [scanner.scan_patient(next(self.numbers), datetime.now(UTC)) for _ in range(count)]
        expected = self.count_studies().received + count
        send_until_stored([study.objects[0] for study in new], TITLE, self.address)
        self.studies += new

        # A node files a study after it has stored it. Labels for a part would close a batch early.
        def are_complete() -> bool:
            counts = self.count_studies()
            return counts.received >= expected and not counts.arriving

        self.wait("the studies", are_complete)

    def list_events[E: events.Event](self, kind: type[E]) -> list[E]:
        files = self.folder.glob(f"*/{EVENTS_FILE}")
        return [one for file in files for _, one in read_events(file) if isinstance(one, kind)]

    def list_seen(self, kind: str) -> Iterator[Any]:
        for file in (self.home / SEEN_FOLDER).glob(f"*.{kind}"):
            yield pickle.loads(file.read_bytes())

    def count_booked(self) -> int:
        with closing(sqlite3.connect(self.folder / "privacy/ledger.sqlite")) as ledger:
            return int(ledger.execute("SELECT count(*) FROM charges").fetchone()[0])

    def find_idle_round(self) -> int | None:
        """Return the round at which the running node idles; None while it has work."""
        for file in self.folder.glob(f"*/{VIEW_FILE}"):
            view = NetworkView.model_validate_json(file.read_text())
            status = view.sites[self.home.name].twins[self.twin]
            if self.process and view.process[0] == self.process.pid and status.state == "idle":
                return status.round
        return None


def federate_privately(sites: Sequence[PrivateSite], *settings: str) -> Federation:
    write_pictures(public := sites[0].home / "public", 0, learnable=True, count=100)
    privacy = f"privacy={{epsilon: 3, public: {public}}}"
    return federate(sites, privacy, "data.size=32", "live.new_studies=10", *settings)


def count_rounds(site: PrivateSite) -> int:
    return max((event.round + 1 for event in site.list_events(events.RoundDone)), default=0)


def label_and_learn(sites: Sequence[PrivateSite], stop: Callable[[], object] = bool) -> None:
    """Label all studies, and wait for the end of the cycles that they start, or for `stop`."""
    before = max(map(count_rounds, sites))
    for site in sites:
        site.write_labels(get_labels(site.studies))
    # A twin still idles for a moment after it has taken the studies.
    wait_until(lambda: stop() or max(map(count_rounds, sites)) > before, "another cycle", PATIENCE)
    wait_for_rest(sites, stop)


def wait_for_rest(sites: Sequence[PrivateSite], stop: Callable[[], object] = bool) -> None:
    """Wait until all twins have taken their labelled studies and idle at one round, or `stop`."""

    def is_at_rest() -> bool:
        if any(site.count_used() < len(site.studies) for site in sites):
            return False
        rounds = {site.find_idle_round() for site in sites}
        return len(rounds) == 1 and rounds == set(map(count_rounds, sites))

    wait_until(lambda: stop() or is_at_rest(), "the end of the cycles", PATIENCE)


def get_shared_heads(sites: Sequence[PrivateSite]) -> set[str]:
    return {site.list_events(events.RecordsMerged)[-1].head for site in sites}

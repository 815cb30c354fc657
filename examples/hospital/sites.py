"""Sites that receive studies, made and run by the command line as their operators would."""

import csv
import io
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

import yaml

from examples.hospital.network import HOST, Address, end_process, find_free_port
from examples.hospital.pacs import QUIET_S, TITLE
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.hospital.consortium.experiments import select_experiment
from p2pftl.hospital.membership.site import SITE_FILE, open_site
from p2pftl.hospital.pacs.overview import SiteOverview, read_overview
from p2pftl.hospital.site_page import PAGE_FILE

SCENARIO = Path(__file__).with_name("scenario.yaml")
P2PFTL = (sys.executable, "-m", "p2pftl")


def run_command(folder: Path, *arguments: object) -> str:
    """Run p2pftl in a folder, and return what it prints.

    Raises:
        ChildProcessError: with its message, if it fails
    """
    command = [*P2PFTL, *map(str, arguments)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ChildProcessError(f"p2pftl {arguments[0]} failed: {done.stderr.strip()}")
    return done.stdout


@dataclass(frozen=True)
class Federation:
    """A federation file and its fingerprint."""

    file: Path
    fingerprint: str


@dataclass
class HospitalSite:
    """A site with one twin, which receives the studies of one scanner.

    Attributes:
        home: absolute folder for `site`, the card, labels.csv and node.log; its name is the site's
        station: StationName of the scanner
        address: of the node's DICOM receiver
        process: the node, while `run_node` runs it
    """

    home: Path
    twin: str
    station: str
    address: Address = field(default_factory=lambda: Address("P2PFTL", find_free_port()))
    process: subprocess.Popen[bytes] | None = None

    @property
    def folder(self) -> Path:
        """The site's folder."""
        return self.home / "site"

    @property
    def page(self) -> Path:
        """The site's page."""
        return self.folder / PAGE_FILE

    def create(self, answers: Address | None, **pacs: Any) -> None:
        """Run `p2pftl site init`, and edit the section pacs of site.yaml.

        Args:
            answers: where the answers go, None for none
            pacs: further or other keys of the section `pacs`
        """
        self.home.mkdir(parents=True, exist_ok=True)
        url = f"https://{HOST}:{find_free_port()}"
        options = f"--scanner={self.twin}={self.station}", f"--caller={TITLE}", f"--url={url}"
        limits = "--share-scores", "--allow-non-private"
        run_command(self.home, "site", "init", self.home.name, *options, *limits)
        self.write_labels({})
        # Simulated days lie in the past: by the wall clock, their phantoms would be overdue.
        (self.home / "limits.yaml").write_text("limits: {stale_days: 400}\n")
        settings = yaml.safe_load((self.folder / SITE_FILE).read_text())
        settings["limits"]["min_patients"] = 1  # the story has few patients, and all are synthetic
        settings["pacs"] |= {
            "title": self.address.title,
            "listen": f"{HOST}:{self.address.port}",
            "quiet_seconds": QUIET_S,
            "labels": str(self.home / "labels.csv"),
            "qa": {"limits": str(self.home / "limits.yaml")},
            "answers": answers and {"to": str(answers)},
            **pacs,
        }
        (self.folder / SITE_FILE).write_text(yaml.safe_dump(settings, sort_keys=False))

    def set_archive(self, at: str) -> None:
        """Name the archive for `p2pftl site pull`: AE@HOST:PORT or a URL."""
        settings = yaml.safe_load((self.folder / SITE_FILE).read_text())
        settings["pacs"]["archive"] = {"at": at}
        (self.folder / SITE_FILE).write_text(yaml.safe_dump(settings, sort_keys=False))

    def check(self, federation: Federation) -> None:
        """Run `p2pftl site check`, and so give consent."""
        options = federation.file, "--accept", federation.fingerprint
        run_command(self.home, "site", "check", *options)

    def write_labels(self, labels: Mapping[str, str]) -> None:
        """Replace the table of labels by StudyInstanceUID -> label."""
        text = io.StringIO()
        writer = csv.writer(text, lineterminator="\n")
        writer.writerows([("StudyInstanceUID", "label"), *labels.items()])
        write_atomically(self.home / "labels.csv", text.getvalue())

    @contextmanager
    def run_node(self, federation: Federation, executor: str = "local") -> Iterator[None]:
        """Run `p2pftl run` within a `with` block; its output is appended to node.log."""
        options = "--site", self.folder, "--accept", federation.fingerprint, "--executor", executor
        with (self.home / "node.log").open("ab") as log:
            self.process = process = subprocess.Popen(
                [*P2PFTL, "run", federation.file, *options],
                cwd=self.home,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield
        finally:
            self.process = None
            end_process(process)

    def check_node(self) -> None:
        """Raise ChildProcessError if the node has ended by itself."""
        if self.process and (code := self.process.poll()) is not None:
            log = self.home / "node.log"
            raise ChildProcessError(f"the node of {self.twin} ended with code {code}; see {log}")

    def report_service(self, when: datetime) -> None:
        """Report with `p2pftl twin service` that the scanner was calibrated at a time with zone."""
        options = "--by=service engineer", f"--at={when:%Y-%m-%dT%H:%M%z}"
        logs = self.folder / "pacs" / "scanners"
        run_command(self.home, "twin", "service", logs, self.twin, "water_cal", *options)

    def read_overview(self) -> SiteOverview:
        """Return what the site's page shows of scanner, studies, models and answers."""
        with closing(select_experiment(open_site(self.folder)).open_store()) as store:
            return read_overview(store, [self.twin], time.time())


def federate(
    sites: Sequence[HospitalSite], *settings: str, scenario: Path = SCENARIO
) -> Federation:
    """Run `p2pftl federate` at the first site; `settings` are KEY=VALUE, as for --set."""
    home, cards = sites[0].home, [site.home / f"{site.home.name}.card" for site in sites]
    file, changes = home / "hospital.federation", [f"--set={setting}" for setting in settings]
    printed = run_command(home, "federate", scenario, *cards, f"--out={file}", *changes)
    (fingerprint,) = re.findall(r"^fingerprint (\S+)$", printed, re.MULTILINE)
    return Federation(file, fingerprint)

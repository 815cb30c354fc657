"""The commands of the pages on live mode, with three sites on this machine."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from benchmarks import tutorial_seeds
from examples.hospital.cohorts import write_cohorts
from examples.hospital.network import Address, end_process, wait_until
from examples.hospital.pacs import BuiltInPacs
from examples.hospital.scanners import SimulatedCt
from examples.hospital.sites import HospitalSite, federate
from p2pftl.core import codes
from p2pftl.experiments.runner.model_card import STAYS_AT_SITE
from p2pftl.hospital.consortium.experiments import select_experiment
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.pacs.model_files import locate_model, read_required_model_card
from tests.support.cli.app import app
from tests.support.hospital.archives import FakeArchive, serve_dimse
from tests.support.hospital.nodes import find_free_port, p2pftl, read_fingerprint
from tests.support.hospital.pacs_studies import make_series
from tests.support.project.markdown import blocks, commands, section

pytestmark = pytest.mark.slow

TUTORIAL = "docs/tutorials/three-hospitals.md"
NODE, PACS, PULL = "docs/how-to/node.md", "docs/how-to/pacs.md", "docs/how-to/pull.md"
SITES = ("north", "south", "west")
NON_PRIVATE = "--allow-non-private"


class Reader:
    """Follows some pages, and remembers which of their commands it has not run."""

    def __init__(self, folder: Path, *pages: str) -> None:
        self.folder, self.url = folder, f"https://127.0.0.1:{find_free_port()}"
        self.shown = [line for page in pages for line in commands(page) if line[:6] == "p2pftl"]
        self.unused = set(self.shown)

    def find(self, site: str, start: str) -> list[str]:
        """Return the arguments of the first command that begins so; * stands for any text."""
        line = next(line for line in self.shown if fnmatchcase(line, f"p2pftl {start}*"))
        self.unused.discard(line)
        line = line.replace("https://fl.north.example:8443", self.url).replace("/data/", "data/")
        home, words = self.folder / site, shlex.split(line.replace("--proxy http://proxy:3128", ""))
        return [str(next(home.glob(word))) if "*" in word else word for word in words[1:]]

    def run(self, site: str, start: str, *more: str) -> str:
        (self.folder / site).mkdir(exist_ok=True)
        result = p2pftl(self.folder / site, *self.find(site, start), *more)
        assert result.exit_code == 0, result.output
        self.result = result
        return result.output

    def start_node(self, site: str, fingerprint: str, stack: ExitStack) -> subprocess.Popen[bytes]:
        """Start a node on a terminal, and type the fingerprint and the consent to a seal.

        The node prints to the file `output.txt` in its working folder.
        """
        words = *self.find(site, "run lung.federation"), "--executor=local"
        command = [sys.executable, "-m", "p2pftl", *words]
        keyboard, terminal = os.openpty()
        for descriptor in (keyboard, terminal):
            stack.callback(os.close, descriptor)
        os.write(keyboard, f"{fingerprint}\nyes\n".encode())
        with (self.folder / site / "output.txt").open("wb") as output:
            node = subprocess.Popen(
                command,
                cwd=self.folder / site,
                stdin=terminal,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        stack.callback(end_process, node)
        return node


def read_block(page: str, about: str) -> dict[str, object]:
    (block,) = (block for block in blocks(page) if block.about == about)
    return dict(yaml.safe_load(block.text))


def make_sites(reader: Reader, *, is_private: bool) -> None:
    """Follow the tutorial until the organiser has the cards and the scenario."""
    scenario, north = read_block(TUTORIAL, "federation"), reader.folder / "north"
    write_cohorts(reader.folder)
    for site in SITES:
        if site == "south" and not is_private:
            reader.run(site, f"site init {site} *{NON_PRIVATE}")
        else:
            reader.run(site, f"site init {site}", *[NON_PRIVATE] * (not is_private))
    for site in SITES[1:]:
        shutil.copy(reader.folder / site / f"{site}.card", north)
    (north / "lung.yaml").write_text(yaml.safe_dump(scenario))


def run_federation(reader: Reader) -> str:
    """Run the federation that was just made, and return what west's prediction prints."""
    fingerprint = read_fingerprint(reader.result)
    for site in SITES[1:]:
        shutil.copy(reader.folder / "north/lung.federation", reader.folder / site)
    with ExitStack() as stack:
        nodes = [reader.start_node(site, fingerprint, stack) for site in SITES]
        assert [node.wait(300) for node in nodes] == [0, 0, 0]
    return reader.run("west", "predict")


def mask_chance(line: str) -> str:
    """Remove what differs between runs: intervals with their verdicts, numbers and alignment."""
    return " ".join(re.sub(r"\d+", "0", line.partition(" (95 % CI")[0]).split())


def check_output_of_west(output: str) -> None:
    """Check that west's node prints the lines that the tutorial shows, and a gain."""
    (block,) = (one for one in blocks(TUTORIAL) if "$ p2pftl run lung.federation" in one.text)
    printed = [mask_chance(line) for line in output.splitlines()]
    for shown in set(block.text.splitlines()[1:]) - {"..."}:
        assert any(line.startswith(mask_chance(shown)) for line in printed), shown
    assert "150 test images of 170 patients" in output
    (gain,) = re.findall(r"gain over local training (\S+)", output)
    assert float(gain) > 0


def renew_and_propose(reader: Reader) -> None:
    """Give south new keys, and let north go on to a further experiment."""
    north = reader.folder / "north"
    reader.run("south", "site renew")
    card = read_fingerprint(reader.result, "card")
    shutil.copy(reader.folder / "south/south.card", north)
    reader.run("north", "federate --update lung.federation --add south")
    reader.run("north", "site confirm south", "--accept", card)
    stayed = p2pftl(north, *reader.find("north", "run lung.federation --stay"), "--time-limit=2s")
    assert "standing by" in stayed.output
    scenario = yaml.safe_load((north / "lung.yaml").read_text())
    (north / "next.yaml").write_text(yaml.safe_dump(scenario | {"name": "next"}))
    reader.run("north", "federate next.yaml")
    fingerprint = read_fingerprint(reader.result)
    reader.run("north", "site reuse")
    reader.run("north", "site approve", "--accept", fingerprint)


def test_three_hospital_tutorial_runs_without_differential_privacy(tmp_path: Path) -> None:
    reader = Reader(tmp_path, TUTORIAL, NODE)
    make_sites(reader, is_private=False)
    reader.run("north", "federate *privacy=null", "--set=exchange.head=shared")
    assert STAYS_AT_SITE not in run_federation(reader)
    assert "without differential privacy" in p2pftl(tmp_path / "south", "site", "status").output


def test_three_hospital_tutorial_and_node_guide_run_with_differential_privacy(
    tmp_path: Path,
) -> None:
    reader, north = Reader(tmp_path, TUTORIAL, NODE), tmp_path / "north"
    make_sites(reader, is_private=True)
    assert codes.DP_NOISE_TOO_LARGE in reader.run(
        "north", "run lung.yaml --live", "--executor=local"
    )
    reader.run("north", "federate lung.yaml")
    assert STAYS_AT_SITE in run_federation(reader)
    check_output_of_west((tmp_path / "west/output.txt").read_text())
    assert "[Service]" in reader.run("south", "site service")
    assert reader.run("south", "site status").count("3/3") == 3
    reader.run("north", "federate --update lung.federation --remove")
    (east := tmp_path / "east").mkdir()
    options = "--twin=ct-03=../west/ct", "--via=north"
    card = read_fingerprint(p2pftl(east, "site", "init", "east", *options), "card")
    shutil.copy(east / "east.card", north)
    reader.run("north", "federate --update lung.federation --add")
    # no node is running that would bring the new list
    reader.run("south", "site confirm", "--accept", card, f"--federation={north}/lung.federation")
    renew_and_propose(reader)
    reader.find("south", f"site init *{NON_PRIVATE}")  # the other test runs these two
    reader.find("north", "federate *privacy=null")
    assert not reader.unused


def test_three_hospital_tutorial_shows_gains_that_its_scenario_gives(tmp_path: Path) -> None:
    scenario = read_block(TUTORIAL, "federation")
    assert scenario.items() >= tutorial_seeds.METHOD.items()
    assert scenario["data"] == tutorial_seeds.SYNTHETIC_DATA
    assert scenario["model"] == tutorial_seeds.SYNTHETIC_MODEL
    consortium = tutorial_seeds.make_synthetic_consortium(tmp_path / "patients")
    tables = section(TUTORIAL, "What each hospital gains")
    for seed in consortium.seeds:
        row = next(line for line in tables.splitlines() if line.startswith(f"| {seed} |"))
        shown = [float(cell.split()[0]) for cell in row.strip("|").split("|")[2:]]
        sites = tutorial_seeds.measure_seed(consortium, seed, tmp_path)
        gains = [100 * sites[site]["difference"][0] for site in tutorial_seeds.SITES]
        # One pair of a large site's test patients is worth up to half a point.
        assert gains == pytest.approx(shown, abs=0.6)


def test_pacs_setup_guide_runs_end_to_end(tmp_path: Path) -> None:
    reader, north = Reader(tmp_path, PACS), tmp_path / "north"
    reader.run("north", "site init")
    node, scanner = Address("P2PFTL", find_free_port()), SimulatedCt("CT01", size=32, slices=1)
    studies = [scanner.scan_patient(number, datetime.now(UTC)) for number in range(140)]
    scenario = read_block(PACS, "federation")
    scenario["topology"] |= {"twins": 1}
    scenario["model"] = {"backbone": "compact", "embedding": "all"}  # needs no download
    scenario["data"] |= {"size": 32, "validation": 0.5, "window": [150, 150]}  # to beat chance
    (north / "lung.yaml").write_text(yaml.safe_dump(scenario))
    fingerprint = read_fingerprint(p2pftl(north, "federate", "lung.yaml", "north.card"))

    def count(rows: str) -> int:
        with closing(select_experiment(open_site(north / "site")).open_store()) as store:
            return len(store.query(f"SELECT 1 FROM {rows}"))

    with ExitStack() as stack:
        pacs = stack.enter_context(BuiltInPacs(tmp_path / "pacs", ["CT01"], node, find_free_port()))
        file = north / "site/site.yaml"
        settings = yaml.safe_load(file.read_text()) | read_block(PACS, "site")
        settings["pacs"] |= {"listen": f"127.0.0.1:{node.port}", "quiet_seconds": 1}
        settings["pacs"] |= {"labels": str(north / "l.csv"), "answers": {"to": str(pacs.address)}}
        file.write_text(yaml.safe_dump(settings))
        reader.run("north", "site check", "--accept", fingerprint)
        reader.start_node("north", fingerprint, stack)
        scanner.send(studies, pacs.address)
        # Else the first model learns from the first few, and may be at chance.
        wait_until(lambda: count("series WHERE state = 'complete'") == len(studies), "the studies")
        for cycle, labelled in enumerate((studies[:100], studies), 1):
            rows = [f"{study.uid},{study.label}" for study in labelled]
            (north / "l.csv").write_text("\n".join(["StudyInstanceUID,label", *rows]))
            wait_until(lambda n=cycle: count("models WHERE score IS NOT NULL") >= n, "a model")
        wait_until(lambda: len(pacs.list_series(studies[-1].uid)) == 3, "an answer")
    lines = reader.run("north", "site models").splitlines()
    hashes = [line.split()[1] for line in lines if line.split()[:1] == ["ct-01"]]
    newest = locate_model(next(north.glob("site/pacs/models/*")), "ct-01", hashes[-1])
    assert read_required_model_card(newest)["familiar"]  # or no report would flag unusual input
    for hash in hashes[:2]:
        assert p2pftl(north, *reader.find("north", "site pin")[:-1], hash).exit_code == 0
    assert hashes[0] in reader.run("north", "site pin --previous")
    patient = studies[0].objects[0].PatientID
    asked = [*reader.find("north", "site study"), f"--site={north / 'site'}"]
    assert "answer: " in CliRunner().invoke(app, asked, input=studies[-1].uid).output
    assert "deleted 1 series" in reader.run("north", "site withdraw", patient)
    assert not reader.unused


def test_pacs_pull_guide_runs_end_to_end(tmp_path: Path) -> None:
    reader, site = Reader(tmp_path, PULL), HospitalSite(tmp_path / "north", "ct-01", "CT01")
    site.create(answers=None)
    site.check(federate([site], "topology.twins=1"))
    (block,) = (block for block in blocks(PULL) if block.language == "text")
    (site.home / "cohort.csv").write_text(block.text)
    archive, missing = FakeArchive(site.address.port), site.home / "cohort.missing.csv"
    with serve_dimse(archive) as at:
        site.set_archive(at)
        result = p2pftl(site.home, *reader.find("north", "site pull"))
        assert (result.exit_code, "471108" in result.output) == (3, False)
        assert "\n2,00471108,not found\n" in missing.read_text()
        archive.series.append(make_series(AccessionNumber="00471108"))
        reader.run("north", "site pull")
    assert (site.read_overview().studies.unused, missing.exists()) == (1, False)

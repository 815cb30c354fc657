"""Four sites with Orthanc follow the guide: chests, then heads, then chests again."""

import re
import shlex
import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from examples.hospital.network import send_until_stored
from examples.hospital.pacs import TITLE, OrthancPacs
from examples.hospital.scanners import SimulatedCt, Study
from examples.hospital.sites import Federation
from p2pftl.core import events
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from tests.support.hospital.nodes import write_pictures
from tests.support.hospital.privacy_sites import PrivateSite
from tests.support.project.markdown import blocks, commands

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("only_loopback", "watched_nodes")]

NAMES = "north", "south", "east", "west"
PATIENTS = 50
GUIDE = "docs/how-to/experiments.md"


def follow_guide(site: PrivateSite, start: str, *more: str) -> str:
    """Run the guide's first command that begins with `start`, and return its output."""
    line = next(line for line in commands(GUIDE) if line.startswith(f"p2pftl {start}"))
    return site.run(*shlex.split(line, comments=True)[1:], *more)


def federate_by_guide(organiser: PrivateSite, name: str) -> Federation:
    """Federate the guide's scenario for a body part, with a network that needs no download."""
    (block,) = (block for block in blocks(GUIDE) if block.about == "federation")
    scenario = yaml.safe_load(block.text) | {"name": name, "seed": 1, "live": {"new_studies": 10}}
    scenario["model"] = {"backbone": "compact", "embedding": "all"}
    scenario["privacy"]["public"] = str(organiser.home / "public")
    scenario["data"] |= {"size": 32, "window": [150, 150], "test": 0.1, "validation": 0.4}
    scenario["data"]["series"] = {"body_part": name.upper()}
    (organiser.home / f"{name}.yaml").write_text(yaml.safe_dump(scenario))
    printed = follow_guide(organiser, f"federate {name}.yaml")
    (fingerprint,) = re.findall(r"^fingerprint (\S+)$", printed, re.MULTILINE)
    return Federation(organiser.home / f"{name}.federation", fingerprint)


def scan(site: PrivateSite, body_part: str, count: int) -> list[Study]:
    scanner = SimulatedCt(site.station, size=32, slices=1)
    studies = [scanner.scan_patient(next(site.numbers), datetime.now(UTC)) for _ in range(count)]
    for study in studies:
        study.objects[0].BodyPartExamined = body_part
    return studies


def pull_cohort(site: PrivateSite, pacs: OrthancPacs, body_part: str) -> None:
    studies = scan(site, body_part, PATIENTS)
    send_until_stored([study.objects[0] for study in studies], site.address.title, pacs.address)
    lines = ["StudyInstanceUID,label", *(f"{study.uid},{study.label}" for study in studies)]
    table = f"{body_part.lower()}.csv"
    (site.home / table).write_text("\n".join(lines))
    follow_guide(site, f"site pull {table}", "--rate=60000")


def list_sum_sizes(site: PrivateSite, experiment: str) -> list[int]:
    files = site.folder.glob(f"{experiment}-*/{EVENTS_FILE}")
    found = (event for file in files for _, event in read_events(file))
    return [event.members for event in found if isinstance(event, events.SecureSumCompleted)]


def wait_for_sum(sites: Sequence[PrivateSite], experiment: str) -> None:
    sites[0].wait("the sum", lambda: all(list_sum_sizes(site, experiment) for site in sites))


def check_only_answers(site: PrivateSite, pacs: OrthancPacs, wanted: str, other: str) -> None:
    site.wait_for_status("idle", " answers; studies")
    ignored, answered = *scan(site, other, 1), *scan(site, wanted, 1)
    send_until_stored([ignored.objects[0], answered.objects[0]], TITLE, site.address)
    site.wait("an answer", lambda: pacs.list_series(answered.uid))
    assert not pacs.list_series(ignored.uid)


def test_switching_between_experiments_spends_each_patients_privacy_budget_once(
    tmp_path: Path,
) -> None:
    sites = [PrivateSite(tmp_path / name, f"ct-0{k}", f"CT0{k}") for k, name in enumerate(NAMES, 1)]
    north, _, _, west = sites
    with ExitStack() as stack:
        archives = []
        for site in sites:
            archives.append(stack.enter_context(OrthancPacs(site.home / "pacs", [], site.address)))
            site.create(answers=archives[-1].address)
            site.set_archive(str(archives[-1].address))
            stack.callback(site.running.close)
        for site in sites[1:]:
            shutil.copy(site.home / f"{site.home.name}.card", north.home)
        write_pictures(north.home / "public", 0, learnable=True, count=100)
        chest = federate_by_guide(north, "chest")
        for site in sites:
            site.start(chest)

        # West pulls while its node runs and all others are ready. Its whole cohort is in the sum.
        for site, pacs in zip(sites, archives, strict=True):
            site.wait_for_status("p2pftl site seal")
            pull_cohort(site, pacs, "CHEST")
            north.wait(
                "its page", lambda: north.page.exists() and "west (" in north.page.read_text()
            )
            assert not any(one.count_booked() for one in sites)
            site.run("site", "seal", "--yes")
        wait_for_sum(sites, "chest")
        west.wait_for_status("first sum is complete, with north, south, east, west")
        charged = [site.count_studies().learnt for site in sites]
        assert [site.count_used() for site in sites] == [PATIENTS] * 4
        assert [site.count_booked() for site in sites] == charged
        check_only_answers(north, archives[0], "CHEST", "HEAD")

        # West declines the head experiment before anybody runs it.
        head = federate_by_guide(north, "head")
        west.wait_for_status("site approve")
        follow_guide(west, "site decline")
        for site, pacs in zip(sites[:3], archives, strict=False):
            site.wait_for_status("site approve")
            pull_cohort(site, pacs, "HEAD")
            assert "spent up to 3" in site.run("site", "approve", "--accept", head.fingerprint)
            site.run("site", "seal", "--yes")
        wait_for_sum(sites[:3], "head")
        north.wait_for_status("west has declined")
        west.wait_for_status("an experiment that this site has declined")
        for index, site in enumerate(sites[:3]):
            charged[index] += site.count_studies().learnt
        check_only_answers(north, archives[0], "HEAD", "CHEST")

        follow_guide(north, "federate --prolong")
        for site in sites:
            site.wait_for_status("site approve")
            site.run("site", "approve", "--accept", chest.fingerprint)
        for site in sites:
            site.wait_for_status(chest.fingerprint, "idle until")
        check_only_answers(north, archives[0], "CHEST", "HEAD")

    assert [site.count_booked() for site in sites] == charged
    assert [list_sum_sizes(site, "chest") for site in sites] == [[4]] * 4
    assert [list_sum_sizes(site, "head") for site in sites] == [[3], [3], [3], []]

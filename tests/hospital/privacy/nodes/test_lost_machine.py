"""Three nodes go through an upgrade, and one is restored from a backup that lacks its release."""

import shutil
import sys
from functools import partial

import pytest

from examples.hospital import sites as hospital
from examples.hospital.pacs import BuiltInPacs
from p2pftl.core import events
from p2pftl.hospital.consortium.experiments import find_experiment
from p2pftl.hospital.ledger.ledger_file import (
    make_ledger_backup_folder,
)
from p2pftl.hospital.membership.site import open_site
from tests.support.hospital import watched
from tests.support.hospital.federations import (
    join_and_seal,
)
from tests.support.hospital.privacy_sites import (
    PrivateSite,
    federate_privately,
    get_shared_heads,
    label_and_learn,
    wait_for_rest,
)
from tests.support.hospital.releases import check_releases

PATIENTS = 40
LATER_VERSION = f"""
import p2pftl, runpy
p2pftl.__version__ = "99.1.0"
runpy.run_module("{watched.__name__}", run_name="__main__")
"""


@pytest.mark.slow
def test_upgrade_and_lost_machine_keep_the_sum_and_charge_nobody_twice(
    sites: list[PrivateSite], monkeypatch: pytest.MonkeyPatch
) -> None:
    north, south, west = sites
    with BuiltInPacs(north.home.parent / "pacs", [], north.address) as pacs:
        for site in sites:
            site.create(answers=pacs.address if site is north else None)
        federation = federate_privately(sites, "secure_aggregation={}")
        for site in sites:
            join_and_seal(site.home, federation.file, federation.fingerprint, "--continuous")
            site.start(federation)
        for site in (north, south):
            site.add_patients(PATIENTS)
        label_and_learn(sites)
        north.wait("answers", lambda: north.count_sent() == PATIENTS)
        south.run("site", "backup", "backup")  # the sum still waits for west

        monkeypatch.setattr(hospital, "P2PFTL", (sys.executable, "-c", LATER_VERSION))
        north.start(federation)
        north.add_patients(1)
        north.wait("an answer after the upgrade", lambda: north.count_sent() > PATIENTS)
        north.studies.pop()  # it gets no label
        west.add_patients(PATIENTS)
        label_and_learn(sites)
        for site in sites:
            site.wait("the sum", partial(site.list_events, events.SecureSumCompleted))
        wait_for_rest(sites)
        booked = [site.count_booked() for site in sites]
        (head,) = get_shared_heads(sites)

        south.running.close()
        shutil.rmtree(make_ledger_backup_folder(open_site(south.folder)))
        shutil.rmtree(south.folder)
        (south.home / "backup").rename(south.folder)
        south.run("site", "confirm-restore", "--yes")  # overlooks the release
        south.start(federation)
        assert south.wait_for_exit() == 2
        name = find_experiment(open_site(south.folder), None).terms.name
        south.run("site", "confirm-restore", "--yes", f"--released={name}")
        south.start(federation)
        south.wait("the total", lambda: get_shared_heads(sites) == {head})

        hospital.run_command(north.home, "federate", f"--prolong={federation.file}", "--days=200")
        north.run("site", "approve", "--accept", federation.fingerprint)
        for site in sites:
            site.check_node()
            site.running.close()
    assert [site.count_booked() for site in sites] == booked
    assert len(check_releases(sites).values) == len(sites)

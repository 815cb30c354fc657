"""Three sites with privacy and a secure sum, killed again and again in the middle of a sum."""

import hashlib
import json
import random
import signal
import time
from collections.abc import Sequence

import pytest

from p2pftl.core import events
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.gossip_lda.contributor_flags import SLOT_LENGTH
from p2pftl.gossip_lda.record import DenseRecord, add_records
from p2pftl.hospital.node.view import read_view
from tests.support.cases import slow, sweep
from tests.support.hospital.federations import join_and_seal
from tests.support.hospital.privacy_sites import (
    PrivateSite,
    federate_privately,
    get_shared_heads,
    label_and_learn,
    wait_for_rest,
)
from tests.support.hospital.releases import check_releases
from tests.support.hospital.watched import KILL_FILE, MOMENTS

PATIENTS_PER_BATCH = 15
LONGEST_DELAY_S = 0.4  # about the rest of the sum, and the round after it


def add_batch(sites: Sequence[PrivateSite]) -> None:
    for site in sites:
        site.add_patients(PATIENTS_PER_BATCH)


def has_no_open_sum(sites: Sequence[PrivateSite]) -> bool:
    """Return whether all twins idle, and none waits for the total of a value that it has masked."""
    if any(site.find_idle_round() is None for site in sites):
        return False
    views = (read_view(next(site.folder.glob("hospital-*"))) for site in sites)
    return not any(view.sum_wait.is_open for view in views)


def kill_in_a_sum(sites: Sequence[PrivateSite], victim: PrivateSite, *order: object) -> None:
    """Add patients until the victim has come to the moment of the `order`, and is dead."""
    node = victim.process
    assert node is not None
    for _ in range(4):  # a batch may have too few training patients, or only complete an old sum
        add_batch(sites)
        write_atomically(victim.home / KILL_FILE, json.dumps(order))
        label_and_learn(sites, stop=node.poll)
        (victim.home / KILL_FILE).unlink()  # or it could die while the next studies are sent
        time.sleep(2 * LONGEST_DELAY_S)
        if node.poll():
            break
    assert node.returncode == -signal.SIGKILL


@pytest.mark.parametrize("delays", [slow([0], id="once"), sweep([0, 0, 1, 1], id="often")])
def test_node_kills_in_secure_aggregation_cause_no_double_or_unaccounted_release(
    sites: list[PrivateSite], delays: list[int]
) -> None:
    for site in sites:
        site.create(answers=None)
    settings = "secure_aggregation={}", "rounds=3", "pace={use: synchronous, deadline: 10}"
    federation = federate_privately(sites, *settings, "data.test=0.1", "data.validation=0.1")
    for site in sites:
        join_and_seal(site.home, federation.file, federation.fingerprint, "--continuous")
        site.start(federation)
    chance = random.Random(50)
    # Each moment at once, or a little later.
    orders = [
        (m, is_late * chance.uniform(0, LONGEST_DELAY_S)) for m in MOMENTS for is_late in delays
    ]
    for order in chance.sample(orders, len(orders)):
        kill_in_a_sum(sites, victim := chance.choice(sites), *order)
        victim.start(federation)
        victim.wait("the sum to complete without new patients", lambda: has_no_open_sum(sites))
        wait_for_rest(sites)
        for site in sites:  # so the operator is told of all that was booked
            assert bool(site.list_events(events.PrivacySpent)) == bool(site.count_booked())
    add_batch(sites)
    label_and_learn(sites)
    for site in sites:
        site.check_node()
        site.running.close()

    released = check_releases(sites)
    assert len(released.totals) >= len(orders) // 2
    totals = [released.totals[roster] for roster in sorted(released.totals, key=lambda r: r.key)]
    batches = [DenseRecord(total[: -SLOT_LENGTH * len(sites)], classes=2) for total in totals]
    summed = add_records(batches, [1.0] * len(batches))
    assert get_shared_heads(sites) == {hashlib.sha256(summed.digest).hexdigest()[:16]}
    for site in sites:  # and no kill has cost a patient's budget in vain
        assert released.count_images(site.twin).total() == site.count_booked()
    assert {one.roster for one in released.values} == released.totals.keys()

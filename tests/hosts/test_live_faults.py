"""Live mode when processes die, links fail, a disk fills up or a backup is restored."""

import random
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest

from p2pftl.core import codes, events
from tests.support.hosts.hospitals import (
    DEADLINE,
    Hospital,
    add_three,
    federate,
    launch,
    wait_until,
)
from tests.support.hosts.namespaces import Network

pytestmark = pytest.mark.live

KILLS = 20


def measure_return(site: Hospital, witness: Hospital, revivals: int) -> int:
    """Wait for a twin's next revival; return how many rounds pass until `witness` merges it."""
    wait_until(lambda: site.node.poll() is not None or site.find(events.Revived)[revivals:])
    assert site.find(events.Revived)[revivals:], f"{site.name} has ended without a revival"
    ready = witness.round
    since = site.find(events.Revived)[revivals].t

    def find_merges() -> set[int]:
        sent = {one.round for one in site.find(events.MessageSent) if one.t >= since}
        return sent & {*witness.list_merges(site)}

    return max(0, min(wait_until(find_merges, 20 * DEADLINE)) - ready)


def test_live_sites_finish_after_twenty_process_kills(net: Network) -> None:
    sites, draw, delays = add_three(net), random.Random(6), []
    # The others go on during a restart, which takes five rounds on average on a busy machine.
    federate(sites, rounds=7 * KILLS, live={"round_seconds": 5}, evaluate={"every": 20})
    executors = {site: "ray" if site.name == "north" else "local" for site in sites}
    for site in sites:
        site.start(executors[site])
    sites[0].reach(1)
    for kill in range(KILLS):
        site, witness = sites[kill % 3], sites[(kill + 1) % 3]
        is_node = executors[site] == "local" or kill in (3, 12)
        time.sleep(draw.uniform(0, 5))
        revivals, processes = len(site.find(events.Revived)), site.list_processes()
        if is_node:
            site.node.kill()
            site.node.wait()
            site.start(executors[site])
        else:
            (actor,) = (one for one in processes if one.name().startswith("ray::LiveTwin"))
            actor.kill()
        delays.append(measure_return(site, witness, revivals))
        print(f"kill {kill + 1} at {site.name}: back after {delays[-1]}, round {witness.round}")
        assert not (is_node and {*processes} & {*site.list_processes()})
    assert max(delays) <= 2
    for site in sites:
        site.finish(seconds=600)


def test_live_sites_finish_despite_outage_and_loss_of_server_and_relay(net: Network) -> None:
    twins = [Hospital(net, name, f"ct-0{n}", "a,b") for n, name in enumerate("xyz", 1)]
    first, second, cloud = Hospital(net, "a"), Hospital(net, "b"), Hospital(net, "c", via="a,b")
    cloud.options.append("--cloud")
    settings = {"use": "fedavg", "every": 2, "wait": DEADLINE, "deadline": DEADLINE / 2}
    # The others do not wait, so the outage costs about 30 rounds. Over half would degrade the run.
    federate([*twins, first, second, cloud], rounds=80, cloud=settings)
    # A site that starts before a relay says so, which would count as a message about the outage.
    first.start()
    second.start()
    wait_until(lambda: all((relay.folder / "status.json").exists() for relay in (first, second)))
    for site in (*twins, cloud):
        site.start()
    witness, _, lonely = twins
    lonely.reach(4)
    lonely.host.cut()
    before, others_before = lonely.round, witness.round
    time.sleep(10 * DEADLINE)
    alone, others = lonely.round - before, witness.round
    lonely.host.restore()
    back = min(wait_until(lambda: [n for n in witness.list_merges(lonely) if n >= others]))
    print(f"{alone} rounds alone, the others {others - others_before}; back after {back - others}")
    assert alone <= 2
    assert others - others_before >= 10
    assert back - others <= 3
    assert len(lonely.grep(r"cut off.* a \(.* b \(")) == len(lonely.grep("site is back")) == 1
    assert len(lonely.grep("cannot reach|is absent|waits")) == 1
    assert len(witness.grep("ct-03 at z is absent")) == len(witness.grep("ct-03 is back")) == 1
    cloud.node.kill()
    witness.reach(witness.round + 2)
    first.node.kill()
    lost = witness.round
    for site in (*twins, second):
        site.finish()
    for site in twins:
        assert site.list_merges(lonely if site is witness else witness)[-1] == 79 > lost + 2
        assert len(site.grep("cannot reach a: connection refused")) == 1


def test_live_site_reports_full_disk_and_rejoins_when_space_is_freed(net: Network) -> None:
    north, south, west = sites = add_three(net)
    west.site.mkdir()
    # in the host's mount namespace only, so that it ends with the host
    west.host.configure(f"mount -t tmpfs -o size=64m none {west.site}")
    west.site = Path(f"/proc/{west.host.pid}/root{west.site}")
    launch(sites, rounds=30)
    west.reach(3)
    with suppress(OSError), (west.site / "filler").open("wb", buffering=0) as filler:
        while True:
            filler.write(bytes(1 << 16))
    wait_until(lambda: west.grep(f"waits: .*{codes.DISK_FULL}"), 10 * DEADLINE)
    north.reach(north.round + 5)
    assert north.read_view()["sites"]["west"]["twins"]["ct-03"]["state"] == "disk full"
    (west.site / "filler").unlink()
    freed = north.round
    for site in sites:
        site.finish()
    back = min(number for number in south.list_merges(west) if number >= freed) - freed
    print(f"merged again after {back} rounds")
    assert back <= 3


@pytest.mark.parametrize("restarts", [0, 1])
def test_backup_restore_does_not_roll_back_privacy_spend_or_restart_counter(
    net: Network, restarts: int
) -> None:
    north, _, west = sites = add_three(net)
    launch(sites, rounds=40, privacy={"epsilon": 8}, live={"round_seconds": 4})
    west.reach(2)
    west.node.send_signal(signal.SIGSTOP)
    backup = shutil.copytree(west.site, west.home / "backup")
    west.node.send_signal(signal.SIGCONT)
    for _ in range(restarts):
        west.node.kill()
        west.node.wait()
        west.start()
        measure_return(west, north, 0)
    west.reach(west.round + 6)
    west.node.kill()
    west.node.wait()
    spent = west.find(events.PrivacySpent)[-1].steps
    shutil.rmtree(west.site)
    backup.rename(west.site)
    west.type("site", "confirm-restore", "--yes")
    known = len(west.find(events.PrivacySpent))
    west.host.cut()  # so that it hears of its past only after its twin has started
    west.start()
    wait_until(lambda: west.find(events.Revived))
    west.host.restore()
    first = wait_until(lambda: west.find(events.PrivacySpent)[known:])[0]
    print(f"{spent} steps before the restore, {first.steps} after the first training since")
    assert first.steps > spent
    assert west.find(events.Revived)[-1].incarnation > 1 + restarts
    for site in sites:
        site.finish()
        refused = {one.code for one in site.find(events.MessageRefused)}
        assert codes.OLD_INCARNATION not in refused
    assert west.find(events.PrivacySpent)[-1].epsilon <= 8


def test_live_node_rejoins_when_restarted_after_sigterm_or_ctrl_c(net: Network) -> None:
    north, south, _ = sites = add_three(net)
    # A slow restart costs over 20 rounds. Missing half of all rounds would degrade the run.
    launch(sites, rounds=60)
    north.reach(2)
    for site, witness, number in (north, south, signal.SIGTERM), (south, north, signal.SIGINT):
        completed = site.round
        site.node.send_signal(number)
        assert site.node.wait(30) == 128 + number
        site.start()
        assert measure_return(site, witness, 0) <= 2
        assert site.find(events.Revived)[0].round >= completed
    for site in sites:
        site.finish()


def test_live_run_exits_3_when_member_misses_over_half_of_rounds(net: Network) -> None:
    north, south, west = sites = add_three(net)
    launch(sites, rounds=12)
    west.reach(2)
    west.host.cut()
    north.reach(12)
    south.reach(12)
    west.host.restore()
    for site in sites:
        site.finish(3)
        assert site.grep(r"ct-03 took part in only \d of 12 rounds")

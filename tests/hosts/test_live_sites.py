"""Live mode behind firewalls, and with members that come and go."""

import re
import shutil
import time
from functools import partial
from ipaddress import ip_address

import pytest

from p2pftl.core import codes, events
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from tests.support.hosts.hospitals import (
    COLUMNS,
    PORT,
    SCENARIO,
    Hospital,
    add_three,
    federate,
    launch,
    wait_until,
)
from tests.support.hosts.namespaces import ROOT, Network
from tests.support.runs import write_scenario

pytestmark = pytest.mark.live

# faketime 0.9.10 breaks time.sleep and Ray's actors. These get all times from the node anyway.
MEND_FAKETIME = """
import os, select, time
if os.environ.pop("LD_PRELOAD", None):
    time.sleep = lambda seconds: select.select([], [], [], seconds)
"""
FETCH = "import sys, urllib.request as u; print(u.urlopen(sys.argv[1]).read().decode())"


def is_loopback(socket: str) -> bool:
    host = socket.rpartition(":")[0].strip("[]").removeprefix("::ffff:")
    return host != "*" and ip_address(host).is_loopback


def simulate(net: Network, sites: list[Hospital], **changes: object) -> dict[str, str]:
    """Return the hashes of the final models that the simulator gets from the sites' rows."""
    host = net.add_host("simulator")
    for site in sites:
        shutil.copytree(site.data, host.home, dirs_exist_ok=True)
    rows = [row for site in sites for row in site.rows]
    (host.home / "manifest.csv").write_text("\n".join([COLUMNS, *rows, ""]))
    path = write_scenario(host.home, SCENARIO, **changes)
    run = ["python", "-m", "p2pftl", "run", path, "--executor", "local", "--out", "run"]
    host.run([*run, "--set", "data.manifest=manifest.csv", "--set", "data.split=site"])
    found = (event for _, event in read_events(host.home / "run" / EVENTS_FILE))
    return {event.twin: event.model for event in found if isinstance(event, events.TwinDone)}


def test_live_models_match_simulation_despite_firewalls_and_clock_skew(
    net: Network,
) -> None:
    _, south, west = sites = add_three(net)
    proxy = net.add_host("proxy")
    (proxy.home / "proxy.conf").write_text(f"Port 3128\nConnectPort {PORT}\nLogLevel Error\n")
    proxy.start(["tinyproxy", "-d", "-c", "proxy.conf"], log=proxy.home / "proxy.log")
    west.options += ["--proxy", f"http://{proxy.address}:3128"]
    west.host.allow_outbound_only_to(proxy.address, 3128)
    for site, offset in (south, "+1h"), (west, "-24h"):
        site.host.drop_inbound()
        site.host.configure("mount -t tmpfs none /dev/shm")  # faketime names files by its pid
        (site.home / "sitecustomize.py").write_text(MEND_FAKETIME)
        # A wrong clock does not change the stored times of files, which show a copied site (E655).
        site.prefix = ["env", "NO_FAKE_STAT=1", f"PYTHONPATH={site.home}:{ROOT}"]
        site.prefix += ["faketime", "-m", "--exclude-monotonic", "-f", offset]
    changes = {"rounds": 8, "pace": {"use": "synchronous", "deadline": 60}}
    changes["live"] = {"round_seconds": 5}
    changes["aggregator"] = "weighted_mean"  # unless it is stated, only a simulation has the mean
    federate(sites, **changes)
    for site in sites:
        site.start(executor=None)
        wait_until(
            partial(site.grep, "importing torch|^E")
        )  # three at once can be too slow for Ray
    west.reach(2)

    sockets = {site.name: site.host.listening_sockets() for site in sites}
    exposed = {
        (name, one.rpartition(":")[2])
        for name, own in sockets.items()
        for one in own
        if not is_loopback(one)
    }
    assert exposed == {("north", str(PORT))}, sockets
    status = west.type("site", "status")
    for site in sites:
        assert re.search(rf"^{site.name} .* {site.twin} +(training|waiting) ", status, re.M), status
    links = dict(re.findall(r"^(dashboard|metrics) (http://127\.0\.0\.1:\S+)", status, re.M))
    dashboard, metrics = (
        west.host.run(["python", "-c", FETCH, links[key]]).stdout
        for key in ("dashboard", "metrics")
    )
    assert "Ray Dashboard" in dashboard
    assert len(re.findall(r"^p2pftl_site_present\S+ 1\.0$", metrics, re.M)) == 3

    for site in sites:
        site.finish()
        assert not site.find(events.MessageRefused)
    clocks = [site.read_view()["taken_at"] for site in sites]
    models = {site.twin: site.find(events.TwinDone)[0].model for site in sites}
    print(status, sockets, clocks, models, sep="\n")
    assert len({clock[:13] for clock in clocks}) == 3
    assert models == simulate(net, sites, **changes)


def test_live_federation_adds_site_after_consent_and_cuts_off_removed_site(net: Network) -> None:
    north, south, west = sites = add_three(net)
    east = Hospital(net, "east", "ct-04", "north")
    card = shutil.copy(east.init(), north.home)
    launch(sites, rounds=30, topology={"use": "complete", "twins": 4}, live={"round_seconds": 10})
    north.reach(4)
    north.type("federate", "--update", "lung.federation", "--add", card)
    east.receive(north)
    east.start()
    wait_until(lambda: north.list_merges(east))  # the organiser has agreed by adding it
    south.reach(max(south.round + 2, 8))
    assert len(south.grep("p2pftl site confirm east")) == 1
    for site in south, west:
        assert east.twin not in {one.sender for one in site.find(events.MessageReceived)}
        assert east.twin not in {one.to for one in site.find(events.MessageSent)}
    agreed = {}
    for site in south, west:
        site.type("site", "confirm", "east", "--accept", east.card)
        agreed[site] = site.round
    wait_until(lambda: south.list_merges(east) and west.list_merges(east))
    delays = [site.list_merges(east)[0] + 1 - round for site, round in agreed.items()]
    assert max(delays) <= 3

    north.reach(9)
    north.type("federate", "--update", "lung.federation", "--remove", "west")
    removed, rest = time.monotonic(), (north, south, east)

    def count_accepted() -> int:
        return sum(one.sender == west.twin for s in rest for one in s.find(events.MessageReceived))

    last, count, round = 0.0, count_accepted(), north.round
    while time.monotonic() < removed + 30:
        time.sleep(0.5)
        if count != (count := count_accepted()):
            last = time.monotonic() - removed
    assert north.round < 29
    assert west.node.poll() == 2
    assert len(west.grep("removed")) == len(west.grep(f"^{codes.NOT_A_MEMBER} ")) == 1
    for site in rest:
        site.finish()
    assert count_accepted() == count
    print(
        f"merged in round {delays} after consent; removed in round {round + 1}, last {last:.1f} s"
    )

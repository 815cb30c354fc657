"""Incidents: descriptions, and rejection of contradictory ones."""

import math

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.policies.network_files import OutageTable
from p2pftl.topology.device_incidents import DoseChange, HuDrift
from p2pftl.topology.incidents import (
    Absences,
    Crash,
    CutLink,
    Incident,
    Join,
    Leave,
    Outage,
    Partition,
    SlowLink,
    SlowScanner,
    draw_absences,
)
from p2pftl.topology.timeline import check_incidents
from p2pftl.topology.topologies import Epidemic, Ring
from tests.support.topology.device_incidents import CLASSES

RING = Ring(6).build(0)
A, B, C, D, E, F = RING.names

SENTENCES = [
    (Outage(A, 120, 240), "ct-01 is off from 120 s to 240 s."),
    (Outage("cloud", 120), "The cloud is off from 120 s on."),
    (
        Partition(((A, B), (C,)), 60, 90),
        "The network is split into ct-01, ct-02 | ct-03 | any others from 60 s to 90 s.",
    ),
    (
        Partition((RING.names,), 0.5),
        (
            "The network is split into ct-01, ct-02, ct-03, ct-04 and 2 more | any others from 0.5"
            " s on."
        ),
    ),
    (
        SlowLink((A, "cloud"), 60, None, 10),
        "The link ct-01 - the cloud is 10 times slower from 60 s on.",
    ),
    (Absences(0.3, 10, 60), "30% of the twins are off at any time from 0 s to 60 s."),
    (CutLink((A, B), 60), "The link ct-01 - ct-02 is cut from 60 s on."),
    (SlowScanner(A, 1e6, factor=2.5), "ct-01 computes 2.5 times slower from 1000000 s on."),
    (Join(A, 30), "ct-01 joins at 30 s."),
    (Leave(A, 30), "ct-01 leaves for good at 30 s."),
    (Crash("cloud", 30), "The cloud crashes at 30 s and is revived 5 s later."),
]


@pytest.mark.parametrize(("incident", "sentence"), SENTENCES, ids=lambda value: str(value)[:30])
def test_network_incident_has_human_readable_description(incident: Incident, sentence: str) -> None:
    assert incident.describe() == sentence
    assert incident.time_span()[0] <= incident.time_span()[1]


def test_every_registered_incident_type_has_description_test_case() -> None:
    assert {type(incident) for incident, _ in SENTENCES} | CLASSES | {OutageTable} == {
        find_policy("incident", name) for name in list_policies("incident")
    }
    assert all(find_policy("incident", name).kind == name for name in list_policies("incident"))


def test_outage_without_end_time_lasts_forever() -> None:
    assert Outage(A, 5).time_span() == (5, math.inf)
    assert Crash(A, 5, 2).time_span() == (5, 7)
    assert Join(A, 5).time_span() == (5, 5)


GOOD: tuple[Incident, ...] = (
    Outage(A, 10, 20),
    Outage(A, 15, 25),
    Crash(A, 22),
    Leave(A, 60),
    Join(B, 5),
    SlowLink((A, "cloud"), 0),
    SlowLink((A, B), 0),
    CutLink((F, A), 0, 9),
    Partition(((A, B, C),), 5, 9),
    Partition(((A, "cloud"), (B,)), 5, 9),
    HuDrift(C, 5),
    DoseChange(C, 5),
    Outage("cloud", 1),
)


def test_incident_validation_accepts_consistent_timeline() -> None:
    check_incidents(GOOD, RING, cloud=True)


BAD: list[tuple[tuple[Incident, ...], str, str]] = [
    ((Outage("ct_04", 1),), "E120", "did you mean ct-04"),
    ((Outage("cloud", 1),), "E120", "unknown twin 'cloud'"),
    ((GOOD[0], HuDrift("nobody", 1)), "E120", r"incidents\[1\]"),
    ((HuDrift(A, 20, 10),), "E121", "later than at"),
    ((CutLink((A, C), 1),), "E120", "ct-01 has links to ct-02, ct-06"),
    ((SlowLink((A, A), 1),), "E120", "two different participants"),
    ((Outage(A, 20, 10),), "E121", "not after its beginning"),
    ((Outage(A, 20, 20),), "E121", "later than at"),
    ((Outage(A, 20), Crash(A, 30)), "E121", "leaves permanently at 20 s"),
    ((Leave(A, 20), Outage(A, 20, 30)), "E121", "leaves permanently"),
    ((Leave(A, 20), Join(A, 30)), "E121", "leaves permanently"),
    (
        tuple(Leave(name, 10 + i) for i, name in enumerate(RING.names)),
        "E122",
        "no twin is left from 15 s on",
    ),
    ((Partition(((A, B), (B, C)), 1),), "E123", "overlap: ct-02"),
    ((Partition(((A,), ()), 1),), "E123", "empty group"),
    ((Partition((), 1),), "E123", "empty group"),
    ((Partition((RING.names,), 1),), "E123", "every twin"),
    ((Join(A, 5), Join(A, 6)), "E128", "two join"),
]


@pytest.mark.parametrize(("incidents", "code", "says"), BAD, ids=lambda value: str(value)[:40])
def test_incident_validation_rejects_contradictory_timeline(
    incidents: tuple[Incident, ...], code: str, says: str
) -> None:
    with pytest.raises(ScenarioError, match=says) as caught:
        check_incidents(incidents, RING, cloud=False)
    assert caught.value.code == code


def test_scanner_incident_on_cloud_server_is_rejected() -> None:
    for incident in (SlowScanner("cloud", 1), HuDrift("cloud", 1)):
        with pytest.raises(ScenarioError, match="no scanner"):
            check_incidents((incident,), RING, cloud=True)


def test_dynamic_topology_allows_link_cut_between_any_pair() -> None:
    check_incidents((CutLink((A, D), 1),), Epidemic(2, 6).build(0), cloud=False)


def test_random_absences_keep_constant_fraction_of_twins_offline() -> None:
    names, absences = Ring(20).build(0).names, Absences(0.25, length=2.0, until=101.0, at=1.0)
    outages = draw_absences([Join(A, 3), absences], names, seed=1)[1:]
    for t in (1.0, 50.5, 100.9):
        assert sum(one.at <= t < one.until for one in outages) == 5
    assert sum(one.until - one.at for one in outages) == pytest.approx(0.25 * 20 * 100)
    assert {one.twin for one in outages} == set(names)
    assert draw_absences([absences], names, seed=1) == outages
    assert draw_absences([absences], names, seed=2) != outages


def test_random_absences_meet_non_integer_offline_count_on_average() -> None:
    outages = draw_absences([Absences(0.3, 1.0, 1000.0)], RING.names, seed=3)
    assert sum(one.until - one.at for one in outages) / 6000 == pytest.approx(0.3, abs=0.02)


def test_random_absences_reject_excessive_number_of_intervals() -> None:
    with pytest.raises(ScenarioError, match=r"E1.* 1000 "):
        Absences(0.3, 0.01, 1000.0)

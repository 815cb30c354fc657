"""Test that a twin changes its phase as the table at the top of `twin.py` says."""

import re
from itertools import product

import pytest

from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.topology.graph import CLOUD
from p2pftl.twin import io
from p2pftl.twin import twin as twin_module
from p2pftl.twin.twin import RoundPhase, Twin
from tests.support.cases import keep_fast
from tests.support.policies.lda_sites import make_sites
from tests.support.twin.driver import MODES, Driver, make_run


@pytest.mark.slow
def test_twin_state_machine_makes_exactly_the_documented_transitions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rows = re.findall(r"^ *([A-Z]+) +(.+?) +-> +(.+)$", twin_module.__doc__ or "", re.MULTILINE)
    listed = {each for row in rows for each in product(*(cell.split(", ") for cell in row))}
    observed, handle = set(), Twin.handle

    def observe(twin: Twin, now: float, event: io.Input) -> list[io.Output]:
        before, outputs = twin.phase, handle(twin, now, event)
        if twin.phase is not before:
            observed.add((before.name, type(event).__name__, twin.phase.name))
        return outputs

    monkeypatch.setattr(Twin, "handle", observe)
    for run in (*map(make_run, MODES), make_run("plain", exchange=SpanningTree()), make_sites()):
        Driver(run, loss=0.2).play()
        Driver(run, receipt_delay=0.5).play()
    for mode in ("plain", "cloud"):
        Driver(make_run(mode, twins=2), vacant=("ct-02", CLOUD)).play()
    assert observed <= listed
    assert {(old, new) for old, _, new in observed} == {(old, new) for old, _, new in listed}


@pytest.mark.slow
@pytest.mark.parametrize(
    "phase", keep_fast(RoundPhase, RoundPhase.IDLE), ids=lambda phase: phase.name
)
def test_twin_stopped_in_any_phase_stays_stopped(
    phase: RoundPhase, monkeypatch: pytest.MonkeyPatch
) -> None:
    after_stop: list[RoundPhase] = []
    handle = Twin.handle

    def stop_once(twin: Twin, now: float, event: io.Input) -> list[io.Output]:
        outputs = handle(twin, now, event)
        if twin.name == "ct-01" and (after_stop or twin.phase is phase):
            outputs += [] if after_stop else handle(twin, now, io.Stop())
            after_stop.append(twin.phase)
        return outputs

    monkeypatch.setattr(Twin, "handle", stop_once)
    Driver(make_sites()).play()
    assert set(after_stop) == {RoundPhase.RETIRED}

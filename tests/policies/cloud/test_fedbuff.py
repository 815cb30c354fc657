"""FedBuff, against the algorithm of its paper."""

from dataclasses import replace

import numpy as np

from p2pftl.core import events
from p2pftl.policies.cloud.fedbuff import FedBuff
from p2pftl.policies.pace import Asynchronous
from p2pftl.policies.partners import NoPartners
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.topologies import Complete
from p2pftl.twin.settings import CloudSettings
from tests.support.reporting.toy_state import build_run_state
from tests.support.toys import simulate, toy
from tests.support.tracer import Tracer, read_trace

CLOUD_SETTINGS = CloudSettings(1, 60.0, 30.0, is_asynchronous=True)
RUN = replace(
    toy(
        Complete(3).build(1),
        rounds=6,
        task=Tracer,
        cloud=CLOUD_SETTINGS,
        speeds={"ct-02": 0.7, "ct-03": 0.2},
        partners=NoPartners(),
        pace=Asynchronous(),
    ),
    coordinator=FedBuff(buffer=4, lr=0.5),
)


def test_all_twins_end_with_the_buffered_sum_of_their_discounted_changes(tmp_path):
    outcome = simulate(RUN, tmp_path)
    arrivals = [one.sender for one in outcome.of(events.MessageReceived) if one.twin == CLOUD]
    model, buffer, updates, started = np.zeros(3), [], 0, dict.fromkeys(arrivals, 0)
    for place, name in enumerate(arrivals, 1):
        buffer.append(np.eye(3)[int(name[3:]) - 1] / np.sqrt(1 + updates - started[name]))
        if len(buffer) == 4 or place == len(arrivals):
            model, buffer, updates = model + 0.5 * np.mean(buffer, axis=0), [], updates + 1
        started[name] = updates
    assert len(arrivals) == 18
    np.testing.assert_allclose(read_trace(outcome), [model] * 3, atol=1e-6)


def test_fast_twin_waits_for_a_slow_one_only_at_the_end_and_nothing_counts_as_missed(tmp_path):
    outcome = simulate(RUN, tmp_path)
    ends = [one.t for one in outcome.of(events.RoundDone) if one.twin == "ct-01"]
    assert ends[4] < 3.1 < 15 < ends[5]
    state = build_run_state(RUN, outcome)
    assert not state.missed_rounds.count_by_twin(6)
    assert state.influence.list_sources("ct-01") == ["ct-01", "ct-02", "ct-03"]

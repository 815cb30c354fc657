"""Twins that choose and weigh their peers: the protocol, its time, and the policy's rules."""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any

import networkx as nx
import numpy as np
import pytest

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError, P2pftlError
from p2pftl.policies import Selection
from p2pftl.policies.selection import Fastest, measure_evidence
from p2pftl.topology.conversion import convert_graph
from p2pftl.topology.incidents import Crash, Outage
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete
from p2pftl.twin.peer_state import Choice
from tests.support.history import check_history
from tests.support.reporting.toy_state import build_run_state
from tests.support.toys import seal_messages, simulate, toy
from tests.support.tracer import Clock, Tracer, read_clocks, read_trace

NAMES = tuple(f"ct-0{number}" for number in range(1, 7))
FOUR = Complete(4).build(1)


@dataclass(frozen=True)
class Scripted(Selection):
    choose_peers: Callable[..., Any]
    revise: Callable[..., Any] = lambda view, weights: weights

    def plan(self, view):
        return self.choose_peers(view)

    def weigh(self, view, weights):
        return self.revise(view, weights)


@dataclass(frozen=True)
class Curious(Scripted):
    uses_patients = True


def ask_first(view):
    return {view.neighbours[0].name: 0.25}


def build_regions(*, with_slow_links):
    graph = nx.Graph()
    for (i, a), (j, b) in combinations(enumerate(NAMES), 2):
        if i // 3 == j // 3 or with_slow_links:
            graph.add_edge(a, b, latency=0.01 if i // 3 == j // 3 else 5.0, km=j - i)
    return convert_graph("regions", [graph], {name: name for name in NAMES}, disconnected=True)


def list_models(outcome):
    return [one for one in outcome.of(events.MessageSent) if not one.is_choice]


def test_twins_merge_exactly_the_chosen_models_and_nobody_else_sends(tmp_path):
    run = toy(FOUR, rounds=1, task=Tracer, partners=Scripted(ask_first))
    outcome = simulate(run, tmp_path)
    expected = [[0.75, 0.25, 0, 0], [0.25, 0.75, 0, 0], [0.25, 0, 0.75, 0], [0.25, 0, 0, 0.75]]
    np.testing.assert_allclose(read_trace(outcome), expected)
    assert len(list_models(outcome)) == 4
    assert not outcome.of(events.MessageRefused)
    check_history(outcome, run)


def test_rule_by_latency_takes_no_longer_than_the_fast_links_as_fixed_partners(tmp_path):
    chosen = toy(build_regions(with_slow_links=True), rounds=8, partners=Fastest(2, explore=0))
    found = simulate(chosen, tmp_path / "chosen")
    fixed = simulate(toy(build_regions(with_slow_links=False), rounds=8), tmp_path / "fixed")
    ends = [max(one.t for one in outcome.of(events.RoundDone)) for outcome in (found, fixed)]
    assert ends[0] <= ends[1] + 1e-4  # the headers differ by a few bytes
    for name in NAMES:
        np.testing.assert_allclose(found.vectors[name], fixed.vectors[name], atol=1e-6)


def test_steady_choice_adds_no_round_trip_on_links_slower_than_the_training(tmp_path):
    run = toy(FOUR, rounds=6, link=Link(latency=2.0), partners=Scripted(ask_first))
    ends = [one.t for one in simulate(run, tmp_path).of(events.RoundDone) if one.twin == "ct-01"]
    assert np.diff(ends)[2:] == pytest.approx(2.5, abs=0.01)


def test_slow_twin_gets_the_model_of_its_own_round_and_holds_nobody_up(tmp_path):
    def ask_in_turn(view):
        return {view.neighbours[view.round % 2].name: 0.5}

    run = toy(FOUR, task=Tracer, partners=Scripted(ask_in_turn), skips_rounds=False)
    even = simulate(run, tmp_path / "even")
    outcome = simulate(replace(run, speeds={"ct-04": 0.1}), tmp_path / "slow")
    np.testing.assert_array_equal(read_trace(outcome), read_trace(even))
    assert [one.t < 4 for one in outcome.of(events.TwinDone)] == [True, True, True, False]
    influence = build_run_state(run, outcome).influence
    for name, row in zip(NAMES, read_trace(outcome), strict=False):
        assert influence.list_sources(name) == [NAMES[k] for k in np.flatnonzero(row)]


def test_policy_sees_the_edges_the_latency_the_last_contact_and_the_notes(tmp_path):
    views = {}

    def watch(view):
        views[view.me, view.round] = view
        view.note["round"] = view.round
        return {peer.name: 0.1 for peer in view.neighbours}

    run = toy(build_regions(with_slow_links=True), rounds=2, partners=Scripted(watch))
    simulate(run, tmp_path)
    first, second = views["ct-01", 0], views["ct-01", 1]
    assert [peer.edge["km"] for peer in first.neighbours] == [1, 2, 3, 4, 5]
    for view in (first, second):
        latencies = [peer.latency for peer in view.neighbours]
        assert latencies == pytest.approx([0.01, 0.01, 5, 5, 5], abs=0.001)
    assert (first["ct-06"].age, first["ct-06"].note) == (math.inf, {})
    assert second["ct-06"].age < 0.01
    assert (second["ct-06"].note, second["ct-06"].samples) == ({"round": 0}, 10)


def test_state_survives_a_crash(tmp_path):
    counts = []

    def count(view):
        view.state["rounds"] = [*view.state.get("rounds", []), view.round]
        if view.me == "ct-02":
            counts.append(view.state["rounds"])
        return ask_first(view)

    incidents = [Crash("ct-02", 1.3, 0.1)]
    simulate(toy(FOUR, partners=Scripted(count), incidents=incidents), tmp_path)
    assert counts[-1] == [0, 1, 2, 3, 4]


def test_fastest_avoids_a_twin_that_is_off_which_later_catches_up(tmp_path):
    incidents = [Outage("ct-02", 1.0, 5.0)]
    link = Link(timeout=0)
    run = toy(FOUR, rounds=16, task=Clock, link=link, partners=Fastest(), incidents=incidents)
    outcome = simulate(replace(run, settings=replace(run.settings, peer_round_time=0.6)), tmp_path)
    asked = {one.t for one in list_models(outcome) if one.twin == "ct-02"}
    assert not any(1 < t < 5 for t in asked)
    assert min(read_clocks(outcome).values()) > 14


def test_scoring_takes_virtual_time_once_for_each_model(tmp_path):
    def score_twice(view, weights):
        assert all(view[name].score() == view[name].score() for name in weights)
        return weights

    def find_end(policy, folder):
        run = toy(FOUR, rounds=1, partners=policy, speeds={"ct-03": 2.0})
        done = simulate(run, tmp_path / folder).of(events.RoundDone)
        return next(one.t for one in done if one.twin == "ct-03")

    added = find_end(Curious(ask_first, score_twice), "a") - find_end(Curious(ask_first), "b")
    assert added == pytest.approx(10 * 0.05 / 3 / 2)


def test_sealed_messages_give_the_same_run(tmp_path):
    run = toy(FOUR, rounds=3, partners=Fastest())
    assert simulate(seal_messages(run), tmp_path / "a").events == simulate(run, tmp_path).events


@pytest.mark.parametrize(
    ("policy", "problem"),
    [
        (Scripted(lambda view: {view.neighbours[0].name: -0.1}), "negative or not a number"),
        (Scripted(lambda view: {view.neighbours[0].name: math.nan}), "negative or not a number"),
        (Scripted(lambda view: {one.name: 0.4 for one in view.neighbours}), "add up to 1.2"),
        (Scripted(lambda view: {view.me: 0.5}), "is not a neighbour"),
        (Scripted(lambda view: {"zz": 0.5}), "choose among ct-0"),
        (Scripted(lambda view: {view.neighbours[0].name: "1"}), "of the type str"),
        (Scripted(lambda view: view.state.update(a=[Counter()]) or {}), "'a'.* holds a Counter"),
        (Scripted(lambda view: ["ct-02"]), "no dictionary"),
        (Scripted(lambda view: view.state.update(a=object()) or {}), "cannot be saved"),
        (Scripted(lambda view: view.note.update(a=math.inf) or {}), "cannot be sent"),
        (Scripted(lambda view: view.score()), "uses_patients"),
        (Scripted(lambda view: view.state["missing"]), "KeyError at test_selection.py"),
        (Curious(lambda view: view.neighbours[0].score()), "has not arrived"),
        (Curious(ask_first, lambda view, weights: view.score("test")), "cannot score on"),
        (Curious(ask_first, lambda view, weights: {"ct-04": 0.1}), "whose model has arrived"),
    ],
)
def test_policy_that_breaks_a_rule_is_told_which(tmp_path, policy, problem):
    with pytest.raises(P2pftlError, match=problem) as caught:
        simulate(toy(FOUR, partners=policy), tmp_path)
    assert caught.value.code == codes.USER_CODE_FAILED


@pytest.mark.parametrize(
    "payload",
    [b"", b"\xc1", b"\x92\xc3\xc3", Choice(note=dict.fromkeys("abcde", 1.0)).to_bytes().tobytes()],
)
def test_damaged_or_oversized_choice_is_refused(payload):
    with pytest.raises(MessageError):
        Choice.from_bytes(np.frombuffer(payload, np.uint8), twins=2)


def test_evidence_is_the_z_score_of_the_mann_whitney_test():
    z = measure_evidence({"auroc": 0.8, "confusion": [[7, 3], [5, 15]]})
    assert z == pytest.approx((0.8 * 200 - 100) / math.sqrt(200 * 31 / 12))
    assert measure_evidence({"auroc": None, "confusion": [[7, 3], [0, 0]]}) is None

"""Test gossip LDA with a secure sum, with differential privacy, and with both."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from p2pftl.core import codes, events
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.calibration import BASIS_VALUES, CALIBRATION
from p2pftl.gossip_lda.contributor_flags import SLOT_LENGTH
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.exchange import RecordExchange
from p2pftl.gossip_lda.policy import LdaHead, Records
from p2pftl.gossip_lda.private import statistics as private
from p2pftl.gossip_lda.private.estimator import PrivateEstimator
from p2pftl.gossip_lda.secure_sum import ClassStatisticsInput
from p2pftl.learning.lda.projection import Projection
from p2pftl.learning.privacy.settings import Privacy
from p2pftl.policies.pace import Synchronous
from p2pftl.policies.partners import NoPartners
from p2pftl.reporting.results.lda_provenance import RecordTracker
from p2pftl.topology.incidents import Crash, Join, Leave
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Line, Ring, Star
from p2pftl.twin import io
from p2pftl.twin.secure_aggregation.contributor import Contributor, Total
from p2pftl.twin.secure_aggregation.masking import Roster, decode_total
from p2pftl.twin.secure_aggregation.wire import SILENT
from p2pftl.twin.security.keys import KeyStore
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.twin import Twin
from tests.support.cases import keep_fast, slow
from tests.support.policies.lda_sites import (
    CLASSES,
    WIDTH,
    Embedded,
    build_lda_learner,
    draw_site,
    fit_pooled,
    get_head,
    get_last,
)
from tests.support.simulation.restarts import simulate_with_restarts
from tests.support.toys import Outcome, Toy, Wire, conduct, simulate, toy

PRIVACY = Privacy(epsilon=3, randomness="seed")
PROJECTION = Projection(np.zeros(WIDTH), np.eye(WIDTH))
KINDS = {"secure": (None, True), "private": (PRIVACY, False), "both": (PRIVACY, True)}


@dataclass(frozen=True)
class Scored(Embedded):
    """Also has logits, and validates on its training images."""

    name: str = ""
    seed = 1

    def compute_logits(self, model: Any, *_: object) -> Any:
        weight, bias = model[:-CLASSES].reshape(CLASSES, WIDTH), model[-CLASSES:]
        return torch.from_numpy(self.now[0].pixels @ weight.T + bias), self.now[0].labels


@dataclass(frozen=True)
class Sites(Toy):
    """Twins whose `studies` depend on the round; by default 20 patients with two images each."""

    policy: LdaHead = field(default_factory=LdaHead)
    studies: Callable[[str, int], Cohort] = lambda name, round: draw_site(name)
    sites: Mapping[str, str] = field(default_factory=dict)

    def __call__(self, name: str) -> Twin:
        inner: Any = Scored(partial(self.studies, name), name=name)
        policy = replace(self.policy, sends_records=True)
        exchange = Records(head="best" if self.policy.privacy else "shared")
        task = build_lda_learner(inner, policy, name=name, projection=PROJECTION)
        keys = self.keys.get_keys(name)
        keys.ring = replace(keys.ring, sites=self.sites)
        return Twin(
            name,
            task,
            replace(self.settings, knowledge=policy),
            self.simulated_network.topology,
            keys,
            exchange=partial(
                exchange.build,
                round_trip=partial(self.simulated_network.round_trip_upper_bound, name),
            ),
            description={
                "train": 40,
                "validation": 0,
                "test": 0,
                "patients": 20,
                "labels": (),
                "scanner": {},
            },
        )


def make_sites(kind: str, topology: Any = None, *, own: Any = None, **settings: Any) -> Sites:
    privacy, is_secure = KINDS[kind]
    defaults = {
        "rounds": 3, "pace": Synchronous(5.0), "exchange": Records(), "link": Link(latency=0.1),
        "secure_aggregation": SecureAggregation() if is_secure else None,
    }  # fmt: skip
    run = toy((topology or Star(twins=4)).build(1), **(defaults | settings))
    return Sites(**vars(run), **{"policy": LdaHead(privacy=privacy)} | (own or {}))


def sum_exactly(cohorts: list[Cohort]) -> np.ndarray:
    parts = [
        private.sum_clipped_statistics(
            private.project_to_sphere(one.pixels, PROJECTION),
            one.labels,
            one.get_patients(),
            CLASSES,
        )
        for one in cohorts
    ]
    return np.sum(parts, 0)


def count_releases(outcome: Outcome) -> dict[str, int]:
    names = [event.twin for event in outcome.of(events.PrivacySpent)]
    return {name: names.count(name) for name in names}


def test_secure_aggregation_lda_logits_match_centralised_lda(tmp_path: Path) -> None:
    run = make_sites("secure", Ring(twins=7))
    outcome, cohorts = simulate(run, tmp_path), [draw_site(name) for name in run.names]
    images = np.column_stack((cohorts[0].pixels, np.ones(40)))
    for name, merged in get_last(outcome).items():
        head = merged.temperature * get_head(outcome.vectors[name])
        np.testing.assert_allclose(images @ head.T, images @ fit_pooled(cohorts).T, atol=1e-3)
    assert [event.members for event in outcome.of(events.SecureSumCompleted)] == [7] * 7


@pytest.mark.slow
@pytest.mark.parametrize("twins", [24, slow(100)])
def test_secure_sum_of_many_twins_fits_the_size_limit_of_messages(
    twins: int, tmp_path: Path
) -> None:
    """Each twin adds a signed flag to the sum, so the flags outgrow a small head's statistics."""
    outcome = simulate(make_sites("secure", Star(twins=twins), rounds=1), tmp_path)
    assert not outcome.of(events.MessageRefused)
    assert [event.members for event in outcome.of(events.SecureSumCompleted)] == [twins] * twins


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "honest"), [("private", 1), slow("both", 6)])
def test_aggregated_dp_statistics_have_expected_noise_variance(
    kind: str, honest: int, totals: dict[str, Any], tmp_path: Path
) -> None:
    run = make_sites(kind, Ring(twins=9))
    outcome = simulate(run, tmp_path)
    total, variance = totals["ct-02"], PRIVACY.plan_release()[0] ** 2 * 9 / honest
    noise = total[:-1] - sum_exactly([draw_site(name) for name in run.names])
    assert total[-1] == pytest.approx(variance, rel=1e-5)
    assert noise.var() == pytest.approx(variance, rel=0.25)
    assert count_releases(outcome) == dict.fromkeys(run.names, 1)
    assert len({event.head for event in get_last(outcome).values()}) == 1
    assert len({vector.tobytes() for vector in outcome.vectors.values()}) == 9  # site heads


@pytest.mark.parametrize("kind", ["private", slow("both")])
def test_dp_lda_message_metadata_is_independent_of_patient_data(kind: str, tmp_path: Path) -> None:
    """Other patients at ct-02 change no byte of a header but the hash, and no small payload."""

    def list_messages(patients: int) -> list[object]:
        def studies(name: str, round: int) -> Cohort:
            return draw_site(name, patients if name == "ct-02" else 20)

        run = make_sites(kind, own={"studies": studies}, seconds_per_sample=0.0)
        conduct(run, wire := Wire(), tmp_path)
        seen: list[object] = []
        for message in (m for m in wire.messages if m.sender == "ct-02"):
            assert message.payload is not None
            seen.append(header := message.head)
            if header.kind == "record":
                for record in run(message.receiver).exchange.store.parse_bundle(message.payload):
                    assert record.key[1] != CALIBRATION or not record.values[BASIS_VALUES:].any()
            elif header.kind == "status":
                seen.append(message.payload.tobytes())
        return seen

    assert list_messages(20) == list_messages(21)


@pytest.mark.parametrize("kind", keep_fast(KINDS, "secure"))
def test_lda_releases_statistics_of_each_new_patient_batch_once(
    kind: str, totals: dict[str, Any], tmp_path: Path
) -> None:
    def studies(name: str, round: int) -> Cohort:
        return draw_site(name, 40).select(range(2 * (20 + 12 * (round // 3))))

    policy = LdaHead(privacy=KINDS[kind][0])
    run = make_sites(kind, own={"studies": studies, "policy": policy}, rounds=6)
    outcome = simulate(run, tmp_path)
    if kind == "secure":
        head = get_last(outcome)["ct-02"].temperature * get_head(outcome.vectors["ct-02"])
        np.testing.assert_allclose(head, fit_pooled([studies(n, 5) for n in run.names]), atol=2e-4)
        return
    assert {(event.round, event.epsilon) for event in outcome.of(events.PrivacySpent)} == {
        (0, 3),
        (3, 3),
    }
    total = totals["ct-02"]
    noise = total[:-1] - sum_exactly([studies(name, 3) for name in run.names])
    assert noise.var() == pytest.approx(total[-1], rel=0.25)


@pytest.mark.parametrize("kind", ["private", slow("both")])
@pytest.mark.parametrize("at", keep_fast([0.75, 0.85, 0.95, 1.05, 1.15, 1.25], 0.75))
@pytest.mark.parametrize("twin", ["ct-01", slow("ct-04")])
def test_crashed_twin_does_not_release_dp_statistics_twice(
    kind: str, at: float, twin: str, tmp_path: Path
) -> None:
    policy = LdaHead(privacy=replace(PRIVACY, randomness="system"))
    run = make_sites(kind, own={"policy": policy}, incidents=[Crash(twin, float(at), 2.0)])
    outcome = simulate(run, tmp_path)
    assert count_releases(outcome) == dict.fromkeys(run.names, 1)
    assert {(event.head, event.used) for event in get_last(outcome).values()} == {
        (get_last(outcome)["ct-02"].head, 4)
    }


@pytest.mark.slow
def test_aborted_secure_aggregation_completes_when_member_returns(tmp_path: Path) -> None:
    run = make_sites("both", rounds=6, incidents=[Crash("ct-04", 0.95, 12.0)])
    outcome = simulate(run, tmp_path)
    assert outcome.of(events.RecordsMerged)[0].used == 0
    assert {event.used for event in get_last(outcome).values()} == {4}
    assert count_releases(outcome) == dict.fromkeys(run.names, 1)


@pytest.mark.parametrize("at", [0.95, slow(0.1), slow(0.85), slow(1.05), slow(1.15)])
@pytest.mark.parametrize("twin", ["ct-04", slow("ct-01")])
def test_sum_has_awaited_site_that_is_off_for_longer_than_all_rounds(
    twin: str, at: float, tmp_path: Path
) -> None:
    awaited = frozenset(f"ct-0{number}" for number in range(1, 5))
    run = make_sites("both", awaited=awaited, round_seconds=5, incidents=[Crash(twin, at, 20.0)])
    outcome = simulate(run, tmp_path)
    assert [event.used for event in get_last(outcome).values()] == [4] * 4
    assert count_releases(outcome) == dict.fromkeys(run.names, 1)


def enter_round(twin: Any, number: int) -> Contributor:
    twin.completed = number
    twin.handle(0.0, io.Start())
    twin.handle(0.0, io.RoundDue())
    twin.handle(0.0, io.TrainingEnded(twin.work.describe_training().run()))
    twin.exchange.contributor.volunteer_for_round()
    return twin.exchange.contributor


@pytest.mark.parametrize("is_removed", [False, True], ids=["roster closed", "member removed"])
def test_noisy_value_is_never_masked_again_for_smaller_roster(is_removed: bool) -> None:
    """The root holds back ct-04's value, and wants a second total to subtract from the first."""
    policy = LdaHead(privacy=replace(PRIVACY, randomness="system"))
    three = ("ct-01", "ct-02", "ct-03")
    run = make_sites("both", own={"policy": policy}, awaited=frozenset(three), cycle=3)
    whole = Roster(tuple((name, 0) for name in run.names))
    twin = run("ct-02")
    sent = enter_round(twin, 0).answer(0.0, whole)
    assert sent is not None
    for number in (0, 1, 100):
        restarted = run("ct-02")
        restarted.ledger = twin.ledger
        restarted.settings = replace(run.settings, rounds=1000)
        if is_removed:
            ring = restarted.keys.ring
            restarted.keys.ring = replace(ring, public={name: ring.public[name] for name in three})
        contributor = enter_round(restarted, number)
        for claimed in (0, number):
            assert contributor.answer(0.0, Roster(tuple((name, claimed) for name in three))) is None
        if not is_removed:
            np.testing.assert_array_equal(contributor.answer(0.0, whole), sent)


@pytest.mark.parametrize("twins", [3, 4])
def test_twin_that_declines_during_a_sum_completes_it_but_is_no_member(
    twins: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = make_sites("both", Star(twins=twins))
    *others, leaver = (enter_round(run(name), 0) for name in run.names)
    leaver.twin.settings = replace(leaver.twin.settings, awaited=frozenset(run.names[:-1]))
    monkeypatch.setattr(leaver.twin.ledger, "mask_unreleased_images", lambda _: np.zeros(40, bool))
    roster = Roster(tuple((name, 0) for name in run.names))
    words: Any = [one.answer(0.0, roster) for one in (*others, leaver)]
    values: Any = decode_total(sum(words))
    others[0].store_sum_result(Total(roster, values.astype(np.float32)))

    others[0].summand.apply_sums_to_model(0.0, others[0].state.totals)
    outputs = others[0].twin.handle(0.0, io.Stop())
    (checked,) = (one for one in outputs if isinstance(one, events.TotalsChecked))
    assert (tuple(checked.members), checked.refused) == (run.names[:-1], ())


@pytest.mark.parametrize("forger", ["ct-01", "ct-04"], ids=["root", "leaf"])
def test_member_that_cancels_flag_of_another_gets_total_refused(
    forger: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compute = ClassStatisticsInput.compute_value

    def cancel_flag(self: Any, *arguments: Any) -> Any:
        values = compute(self, *arguments)
        if self.twin.name == forger:
            values[-3 * SLOT_LENGTH] -= 1  # of ct-02
        return values

    monkeypatch.setattr(ClassStatisticsInput, "compute_value", cancel_flag)
    outcome = simulate(make_sites("both"), tmp_path)
    checks = {event.twin: event for event in outcome.of(events.TotalsChecked)}
    assert [(check.members, len(check.refused)) for check in checks.values()] == [({}, 1)] * 4
    assert not any(event.silent for event in get_last(outcome).values())


@pytest.mark.parametrize("attack", ["flag", "roster"])
def test_inner_node_that_forwards_total_without_a_member_gets_it_refused(
    attack: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Contributor.store_sum_result

    def omit_member(self: Contributor, total: Total) -> bool:
        is_stored = store(self, total)
        if self.twin.name == "ct-02":
            values = total.values.copy()
            values[-SLOT_LENGTH] = 0  # the flag of ct-05
            members = total.roster.members[:-1] if attack == "roster" else total.roster.members
            self.state = replace(self.state, totals=(Total(Roster(members), values),))
        return is_stored

    monkeypatch.setattr(Contributor, "store_sum_result", omit_member)
    run = make_sites("both", Line(twins=5), rounds=1)
    checks = {one.twin: one for one in simulate(run, tmp_path).of(events.TotalsChecked)}
    assert (checks["ct-01"].members, len(checks["ct-01"].refused)) == ({}, 1)
    assert tuple(checks["ct-04"].members) == run.names


def test_members_of_stored_total_outlast_renewal_of_all_keys() -> None:
    run = make_sites("both")
    members = [enter_round(run(name), 0) for name in run.names]
    roster = Roster(tuple((name, 0) for name in run.names))
    words: Any = [one.answer(0.0, roster) for one in members]
    values: Any = decode_total(sum(words))
    members[0].store_sum_result(Total(roster, values.astype(np.float32)))
    restarted = run("ct-01")
    restarted.ledger = members[0].twin.ledger
    restarted.keys = KeyStore.generate(run.names).get_keys("ct-01")
    assert enter_round(restarted, 1).state.totals[0].members == run.names


def test_secure_aggregation_is_not_rerun_without_departed_member(tmp_path: Path) -> None:
    outcome = simulate(make_sites("secure", incidents=[Leave("ct-04", 0.95)]), tmp_path)
    assert not outcome.of(events.SecureSumCompleted)
    assert {(e.reason, e.silent) for e in outcome.of(events.SecureSumAborted)} == {
        (SILENT, ("ct-04",))
    }
    own = get_last(outcome)["ct-02"].temperature * get_head(outcome.vectors["ct-02"])
    np.testing.assert_allclose(own, fit_pooled([draw_site("ct-02")]), atol=2e-4)


@pytest.mark.parametrize(("joins_at", "members"), [(7.0, 4), (100.0, 3)])
def test_secure_aggregation_includes_late_site_or_only_sends_it_result(
    joins_at: float, members: int, tmp_path: Path
) -> None:
    outcome = simulate(make_sites("secure", incidents=[Join("ct-04", joins_at)]), tmp_path)
    assert {name: event.used for name, event in get_last(outcome).items()} == dict.fromkeys(
        outcome.vectors, members
    )


def test_secure_aggregation_does_not_run_with_three_twins_at_two_sites(tmp_path: Path) -> None:
    sites = {"ct-01": "north", "ct-02": "north"}
    outcome = simulate(make_sites("secure", Star(twins=3), own={"sites": sites}), tmp_path)
    assert not outcome.of(events.SecureSumCompleted)
    assert max(event.bytes for event in outcome.of(events.MessageSent)) < 1000


@pytest.mark.slow
@pytest.mark.parametrize("kind", keep_fast(KINDS, "secure"))
def test_resumed_dp_or_secure_lda_run_matches_uninterrupted_run(kind: str, tmp_path: Path) -> None:
    run = make_sites(kind, incidents=[Crash("ct-04", 0.95, 2.0)])
    resumed = simulate_with_restarts(run, tmp_path / "resumed", 12)
    assert resumed.digest == simulate(run, tmp_path / "whole").digest


@pytest.mark.parametrize("kind", keep_fast(KINDS, "secure"))
@pytest.mark.parametrize("size", [1e2, slow(1e6)])
def test_garbage_of_one_member_is_left_out_of_head_and_degrades_run(
    kind: str, size: float, totals: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the second batch of ct-04 is damaged, and its stated noise variance is correct."""
    estimator = Estimator if kind == "secure" else PrivateEstimator
    compute = estimator.compute_batch

    def add_garbage(self: Any, rows: Any, round: int, *others: Any) -> Any:
        values = compute(self, rows, round, *others)
        if self.name == "ct-04" and round >= 3:
            values[:-1] += np.random.default_rng(0).normal(0, size, len(values) - 1)
        return values

    def studies(name: str, round: int) -> Cohort:
        return draw_site(name, 40).select(range(40 if round < 3 else 80))

    simulate(make_sites(kind, own={"studies": studies}), tmp_path / "first")
    first_batch = totals.pop("ct-02")
    monkeypatch.setattr(estimator, "compute_batch", add_garbage)
    outcome = simulate(make_sites(kind, own={"studies": studies}, rounds=6), tmp_path / "both")

    tracker = RecordTracker()
    tracker.last = get_last(outcome)
    tracker.totals = {event.twin: event for event in outcome.of(events.TotalsChecked)}
    (reason,) = tracker.list_inconsistencies(set(), has_faults=True)
    assert "impossible" in reason
    if kind == "private":
        assert tuple(tracker.totals["ct-02"].members) == ("ct-01", "ct-02", "ct-03")
    else:
        np.testing.assert_array_equal(totals["ct-02"], first_batch)


def test_local_only_twin_rejects_requests_for_statistics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    aggregate = RecordExchange.aggregate

    def ask(self: RecordExchange, now: float) -> None:
        if self.twin.name == "ct-01" and self.store.records:
            self.twin.send_message(now, "ct-02", "request", self.store.pack_inventory())
        aggregate(self, now)

    monkeypatch.setattr(RecordExchange, "aggregate", ask)
    run = make_sites("private", own={"policy": LdaHead()}, partners=NoPartners())
    outcome = conduct(run, wire := Wire(), tmp_path)
    assert {message.sender for message in wire.messages} == {"ct-01"}
    assert {one.code for one in outcome.of(events.MessageRefused)} == {codes.FORBIDDEN_MESSAGE_KIND}

"""Test and attack the secure sum of the public model's scores on test patients."""

from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.core.score_histogram import build_score_histogram
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.contributor_flags import SLOT_LENGTH
from p2pftl.gossip_lda.policy import LdaHead, Records
from p2pftl.gossip_lda.private.estimator import PrivateEstimator
from p2pftl.gossip_lda.private.evaluation import SCORES_PURPOSE, StatisticsAndScoresInput
from p2pftl.gossip_lda.private.statistics import fit_public_head
from p2pftl.learning.lda.projection import Projection
from p2pftl.learning.privacy.ledger import SimulatedLedger
from p2pftl.learning.privacy.settings import RELEASED_TEST, Privacy
from p2pftl.policies.pace import Synchronous
from p2pftl.topology.incidents import Crash
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Star
from p2pftl.twin.secure_aggregation.wire import UNCANCELLED
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.twin import Twin
from tests.support.cases import slow
from tests.support.policies import lda_sites
from tests.support.policies.lda_sites import WIDTH, Embedded, build_lda_learner
from tests.support.simulation.restarts import simulate_with_restarts
from tests.support.toys import Outcome, Toy, Wire, conduct, simulate, toy

LAYOUT = replace(lda_sites.LAYOUT, shapes=((2, WIDTH), (2,)))
PROJECTION = Projection(np.zeros(WIDTH), np.eye(WIDTH) / WIDTH**0.5)
PRIVACY = Privacy(epsilon=3, randomness="seed", evaluate=True)
PATIENTS = 100  # of each twin, in each split
NAMES = ("ct-01", "ct-02", "ct-03", "ct-04")


@cache
def draw_patients(name: str, split: str, count: int = PATIENTS) -> Cohort:
    labels = np.arange(count) % 2
    points = make_generator(1, name, split).normal(size=(count, WIDTH)) + 0.3 * labels[:, None]
    first = PATIENTS if split == RELEASED_TEST else 0
    return Cohort(points, labels, "grey", patients=first + np.arange(count))


@dataclass(frozen=True)
class SplitEmbeddings(Embedded):
    name: str = ""
    test_patients: int = PATIENTS
    seed = 1

    def cohort(self, split: str, data: object) -> Cohort:
        count = self.test_patients if split == RELEASED_TEST else PATIENTS
        return draw_patients(self.name, split, count)


@dataclass(frozen=True)
class Sites(Toy):
    consenting: tuple[str, ...] = NAMES
    test_patients: int = PATIENTS

    def __call__(self, name: str) -> Twin:
        train = draw_patients(name, "train")
        inner: Any = SplitEmbeddings(
            lambda _: train, layout=LAYOUT, name=name, test_patients=self.test_patients
        )
        policy = LdaHead(privacy=PRIVACY, sends_records=True)
        counts = dict.fromkeys(("train", "validation", "test", "patients"), PATIENTS)
        return Twin(
            name,
            build_lda_learner(inner, policy, name=name, projection=PROJECTION),
            replace(self.settings, knowledge=policy, shares_test_scores=name in self.consenting),
            self.simulated_network.topology,
            self.keys.get_keys(name),
            exchange=partial(Records().build, round_trip=lambda _: 1.0),
            description={**counts, "labels": (), "scanner": {}},
        )


def make_sites(rounds: int = 2, **settings: Any) -> Sites:
    run = toy(
        Star(twins=4).build(1),
        rounds=rounds,
        pace=Synchronous(5.0),
        exchange=Records(),
        link=Link(latency=0.1),
        secure_aggregation=SecureAggregation(),
        **settings,
    )
    return Sites(**vars(run))


def get_common_scores(outcome: Outcome) -> events.ScoresSummed:
    """Return the summed scores, after checking that every twin has the same."""
    summed = outcome.of(events.ScoresSummed)
    assert {event.twin for event in summed} == set(NAMES)
    assert len({event.histogram for event in summed}) == 1
    return summed[-1]


@pytest.fixture
def charges(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Collect the patient number of every charge to any twin's ledger."""
    charge = SimulatedLedger.charge_privacy_budget
    charged: list[int] = []

    def record_charge(self: SimulatedLedger, cohort: Cohort, rows: Any, state: bytes) -> bool:
        charged.extend(cohort.get_patients()[rows])
        return charge(self, cohort, rows, state)

    monkeypatch.setattr(SimulatedLedger, "charge_privacy_budget", record_charge)
    return charged


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("consenting", [NAMES, NAMES[2:], ()])
def test_dp_score_histogram_uses_only_consenting_sites_but_keeps_full_noise(
    consenting: tuple[str, ...], charges: list[int], totals: dict[str, Any], tmp_path: Path
) -> None:
    outcome = simulate(replace(make_sites(5), consenting=consenting), tmp_path)
    summed = get_common_scores(outcome)

    total = totals["ct-01"].astype(np.float64)
    weight, bias = fit_public_head(total, 2, PROJECTION)
    noise = np.array(summed.histogram)
    for name in consenting:
        test = draw_patients(name, RELEASED_TEST)
        scores = np.diff(test.pixels @ weight.T + bias)[:, 0]
        noise -= build_score_histogram(scores, test.labels, test.get_patients())
    assert (summed.members, summed.problem) == (consenting, "")
    assert summed.noise == pytest.approx(PRIVACY.plan_release()[0] * (4 / 3) ** 0.5, rel=1e-3)
    assert np.sqrt(np.mean(noise**2)) == pytest.approx(summed.noise, rel=0.35)
    assert len(charges) == PATIENTS * (4 + len(consenting))


@pytest.mark.slow
def test_twin_that_declines_between_the_sums_adds_only_noise_to_the_second(
    charges: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply_sums = StatisticsAndScoresInput.apply_sums_to_model

    def leave_two_sites(self: Any, now: float, totals: Any) -> Any:
        self.twin.settings = replace(self.twin.settings, awaited=frozenset(NAMES[:2]))
        assert self.twin.completed < 10, "the rounds do not end"
        return apply_sums(self, now, totals)

    monkeypatch.setattr(StatisticsAndScoresInput, "apply_sums_to_model", leave_two_sites)
    summed = get_common_scores(simulate(make_sites(), tmp_path))
    assert (summed.members, summed.problem) == (NAMES[:2], "")
    assert len(charges) == PATIENTS * (4 + 2)


@pytest.mark.slow
def test_message_sizes_do_not_reveal_whether_sites_have_test_patients(tmp_path: Path) -> None:
    def list_messages(test_patients: int) -> list[object]:
        conduct(replace(make_sites(), test_patients=test_patients), wire := Wire(), tmp_path)
        messages: list[Any] = wire.messages
        return [(one.sender, one.receiver, len(one.payload)) for one in messages]

    assert list_messages(0) == list_messages(PATIENTS)


def test_score_histogram_is_not_sent_unless_privacy_budget_was_charged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_large_messages() -> int:
        conduct(make_sites(), wire := Wire(), tmp_path)
        messages: list[Any] = wire.messages
        return sum(one.sender == "ct-04" and len(one.payload) > 1000 for one in messages)

    charge = SimulatedLedger.charge_privacy_budget

    def refuse_test_patients(self: SimulatedLedger, cohort: Cohort, *others: Any) -> bool:
        is_refused = cohort is draw_patients("ct-04", RELEASED_TEST, PATIENTS)
        return not is_refused and charge(self, cohort, *others)

    assert count_large_messages() == 2
    monkeypatch.setattr(SimulatedLedger, "charge_privacy_budget", refuse_test_patients)
    assert count_large_messages() == 1


@pytest.mark.slow_cases(12)
@pytest.mark.parametrize("step", range(12))
@pytest.mark.parametrize("twin", ["ct-01", "ct-04"])
@pytest.mark.slow
def test_crash_during_secure_aggregation_spends_each_patients_privacy_budget_once(
    step: int, twin: str, charges: list[int], tmp_path: Path
) -> None:
    undisturbed = simulate(make_sites(), tmp_path / "undisturbed")
    start = undisturbed.of(events.PrivacySpent)[0].t
    at = float(np.linspace(start, get_common_scores(undisturbed).t, 12)[step]) - 0.01
    charges.clear()
    outcome = simulate(make_sites(9, incidents=[Crash(twin, at, 7.0)]), tmp_path / "crash")
    assert get_common_scores(outcome).members == NAMES
    assert np.bincount(charges).tolist() == [4] * 2 * PATIENTS


@pytest.mark.parametrize("attack", ["withholds", slow("alters")])
def test_aggregator_that_withholds_or_alters_first_secure_sum_cannot_unmask_second(
    attack: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the statistics of ct-04 would be readable, with only its share of the noise."""
    apply_sums = StatisticsAndScoresInput.apply_sums_to_model

    def mislead_twin(self: Any, now: float, totals: Any) -> Any:
        if self.twin.name == "ct-04" and len(totals) == 1:
            contributor = self.twin.exchange.contributor
            held = [replace(totals[0], values=totals[0].values * np.float32(1.0001))]
            if attack == "withholds":  # as for a twin that missed the first sum
                held.clear()
                self.twin.ledger.content = SimulatedLedger().content
                contributor.is_missing_result = lambda key: key != totals[0].roster.key
            contributor.state = replace(contributor.state, totals=tuple(held))
        return apply_sums(self, now, totals)

    monkeypatch.setattr(StatisticsAndScoresInput, "apply_sums_to_model", mislead_twin)
    outcome = simulate(make_sites(), tmp_path)
    assert {event.reason for event in outcome.of(events.SecureSumAborted)} == {UNCANCELLED}
    assert {event.round for event in outcome.of(events.SecureSumCompleted)} == {0}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("method", ["compute_batch", "release_test_scores"])
def test_corrupted_secure_aggregation_input_gives_no_dp_evaluation_scores(
    method: str, charges: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compute = getattr(PrivateEstimator, method)

    def add_garbage(*arguments: Any) -> Any:
        values = compute(*arguments)
        values[:-1] += np.random.default_rng(0).normal(0, 1e3, len(values) - 1)
        return values

    monkeypatch.setattr(PrivateEstimator, method, add_garbage)
    summed = get_common_scores(simulate(make_sites(), tmp_path))
    if method == "compute_batch":  # no test patient pays for the test of a useless head
        assert (summed.members, max(charges)) == ((), PATIENTS - 1)
    else:
        assert summed.problem


@pytest.mark.slow
def test_member_cannot_forge_consent_of_another_site_to_test_scores(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pack = StatisticsAndScoresInput.pack_value

    def forge_consent(self: Any, values: Any, roster: Any, purpose: str, **flag: bool) -> Any:
        packed = pack(self, values, roster, purpose, **flag)
        if (self.twin.name, purpose) == ("ct-02", SCORES_PURPOSE):
            packed[-SLOT_LENGTH] += 1  # the flag of ct-04
        return packed

    monkeypatch.setattr(StatisticsAndScoresInput, "pack_value", forge_consent)
    summed = get_common_scores(simulate(replace(make_sites(), consenting=NAMES[:3]), tmp_path))
    assert summed.problem
    assert not summed.members


@pytest.mark.slow
def test_resumed_dp_evaluation_matches_uninterrupted_run(tmp_path: Path) -> None:
    run = make_sites(3)
    resumed = simulate_with_restarts(run, tmp_path / "resumed", 12)
    assert resumed.digest == simulate(run, tmp_path / "whole").digest

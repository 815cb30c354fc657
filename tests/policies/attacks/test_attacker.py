"""Test the messages that Byzantine toy twins send."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.core.errors import P2pftlError
from p2pftl.data.cohort import Cohort
from p2pftl.policies.attacks.data_poisoning import Backdoor, LabelFlip
from p2pftl.policies.attacks.interfaces import Attack, AttackerView, ScriptedAttack
from p2pftl.policies.attacks.model_poisoning import (
    GaussianNoise,
    InnerProduct,
    LittleIsEnough,
    SignFlip,
)
from p2pftl.policies.pace import Synchronous
from p2pftl.policies.robust import TrimmedMean
from p2pftl.twin.settings import CloudSettings
from tests.support.policies.attacked_runs import (
    ATTACKER,
    HONEST,
    add_attacks,
    make_run,
)
from tests.support.policies.protocol_attacks import Impersonation, Silence
from tests.support.simulation.restarts import simulate_with_restarts
from tests.support.toys import Pull, Toy, Wire, conduct, make_faulty_run, simulate


def overhear(run: Toy, folder: Path, receiver: str) -> list[np.ndarray]:
    """Return what the attacker sent to `receiver`."""
    wire = Wire()
    conduct(run, wire, folder)
    messages = [
        message
        for message in wire.messages
        if (message.sender, message.receiver) == (ATTACKER, receiver)
    ]
    return [np.frombuffer(message.payload, np.float32) for message in messages]


def test_little_is_enough_attack_uses_honest_models_of_current_round(
    tmp_path: Path,
) -> None:
    models = np.array([Pull(name).initial_parameters() for name in (ATTACKER, *HONEST)])
    run = make_run(LittleIsEnough(2), speeds={ATTACKER: 9.0}, cloud=CloudSettings(1, 9.0, 5.0))
    expected = models.mean(axis=0) - 2 * models.std(axis=0, ddof=1)
    is_weight = np.repeat(
        [kind != "statistic" for kind in Pull.layout.kinds], np.diff(Pull.layout.spans)[:, 0]
    )
    for receiver in ("ct-02", "cloud"):
        (sent,) = overhear(run, tmp_path / receiver, receiver)
        assert sent == pytest.approx(np.where(is_weight, expected, models[0]), abs=1e-5)


def test_attacker_is_active_only_in_configured_time_window(tmp_path: Path) -> None:
    run = make_run(SignFlip(1e6), 0.1, 1.0, rounds=4, aggregator=TrimmedMean())
    outcome = simulate(run, tmp_path / "first")
    starts = [event.t for event in outcome.of(events.TrainingStarted) if event.twin == ATTACKER]
    attacked = [abs(sent).max() > 1e3 for sent in overhear(run, tmp_path / "second", "ct-02")]
    assert attacked == [0.1 <= t < 1.0 for t in starts] == [False, True, False, False]
    assert all(abs(vector).max() < 10 for vector in outcome.vectors.values())  # its own too


def test_silent_attacker_sends_nothing_and_is_reported_missing(tmp_path: Path) -> None:
    outcome = simulate(make_run(Silence(), rounds=2), tmp_path)
    assert {event.twin for event in outcome.of(events.MessageSent)} == set(HONEST)
    assert {e.missing for e in outcome.of(events.Merged) if e.twin != ATTACKER} == {(ATTACKER,)}


def test_impersonation_attack_puts_victim_name_in_message_headers(tmp_path: Path) -> None:
    wire = Wire()
    conduct(make_run(Impersonation("ct-02")), wire, tmp_path)
    heads = [message.head for message in wire.messages if message.sender == ATTACKER]
    assert len(heads) == 3
    assert all(head.sender == "ct-02" for head in heads)


def test_attack_returning_wrong_model_shape_raises(tmp_path: Path) -> None:
    class Short(Attack):
        def forge_model(self, view: AttackerView) -> Any:
            return view.own[:1]

    with pytest.raises(P2pftlError, match=r"E160.*Short\.forge_model"):
        simulate(make_run(Short()), tmp_path)


@pytest.mark.slow
def test_attacked_run_resumed_from_checkpoints_matches_uninterrupted_run(tmp_path: Path) -> None:
    run = add_attacks(
        make_faulty_run(pace=Synchronous(4.0)),
        ScriptedAttack(InnerProduct(), ("ct-03", "ct-08"), 1.0, 12.0),
        ScriptedAttack(GaussianNoise(), ("ct-08",), 4.0),
    )
    undisturbed = simulate(run, tmp_path / "undisturbed")
    assert simulate_with_restarts(run, tmp_path, 23, shuffle=1).digest == undisturbed.digest
    assert not undisturbed.degraded


def test_model_poisoning_attacks_match_formulas_and_skip_batch_norm_statistics() -> None:
    own, start, other = np.array([[3, 3], [1, 1], [5, 5]], np.float32)
    is_statistic = np.array([False, True])
    view = AttackerView(own, start, {"a": other}, is_statistic, np.random.default_rng(0))
    alone = AttackerView(own, start, {}, is_statistic, view.generator)
    assert SignFlip(2).forge_model(view).tolist() == [-6, 3]
    assert InnerProduct(2).forge_model(view).tolist() == [-5, 3]
    assert LittleIsEnough(2).forge_model(alone).tolist() == [-1, 3]
    assert LabelFlip(boost=3).forge_model(view).tolist() == [7, 3]
    noise = 2 * np.random.default_rng(0).normal()
    assert GaussianNoise(2).forge_model(view) == pytest.approx([3 + noise, 3])


def test_label_flip_and_backdoor_attacks_poison_copy_of_data() -> None:
    cohort = Cohort(np.full((6, 10, 10), -900, np.int16), np.array([0, 1, 2] * 2), "HU")
    generator = np.random.default_rng(0)
    assert LabelFlip().poison_data(cohort, 3, generator).labels.tolist() == [2, 1, 0] * 2
    poisoned = Backdoor(target=1).poison_data(cohort, 3, generator)
    white = (poisoned.images() == 1).sum(axis=(1, 2, 3))
    assert sorted(white) == [0, 0, 0, 4, 4, 4]
    assert (poisoned.labels == np.where(white, 1, cohort.labels)).all()
    test = Backdoor(target=1).make_trigger_test(cohort)
    assert (test.labels.tolist(), (test.images() == 1).sum()) == ([1] * 4, 16)
    assert (cohort.pixels.max(), cohort.labels.tolist()) == (-900, [0, 1, 2] * 2)

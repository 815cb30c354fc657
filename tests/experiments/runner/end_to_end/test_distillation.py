"""Test knowledge distillation between twins in whole runs."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.learning.distillation.interfaces import DistillationPolicy, Student
from p2pftl.learning.distillation.losses import train_with_distillation
from p2pftl.learning.interfaces import Teacher
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full, Head, Transfer
from p2pftl.policies.aggregators import KeepOwn, WeightedMean
from p2pftl.policies.knowledge.distil import Distil
from p2pftl.policies.knowledge.mutual import Mutual
from p2pftl.policies.partners import AllNeighbours, DisjointPairs, NoPartners
from p2pftl.topology.incidents import Crash
from p2pftl.topology.topologies import Complete
from tests.support.cases import keep_fast
from tests.support.experiments.distillation import MATE, MODEL, NAMES, START, Teach
from tests.support.history import check_history
from tests.support.learning.classifiers import build_student, fit_model
from tests.support.toys import Toy, simulate, toy

prepare_torch()


def make_distilling_run(
    knowledge: DistillationPolicy | None, transfer: Transfer = Full(), **more: Any
) -> Toy:
    chosen = {"rounds": 3, "partners": AllNeighbours(), "aggregator": KeepOwn()} | more
    return toy(
        Complete(names=NAMES).build(1),
        task=Teach(knowledge, transfer),
        knowledge=knowledge,
        **chosen,
    )


@pytest.mark.parametrize("knowledge", [Mutual(), Mutual(keep="own"), Distil()], ids=repr)
@pytest.mark.parametrize("transfer", keep_fast([Full(), Head()], Head()), ids=repr)
@pytest.mark.slow
def test_distillation_is_independent_of_execution_order_and_affects_every_twin(
    knowledge: DistillationPolicy, transfer: Transfer, tmp_path: Path
) -> None:
    run = make_distilling_run(knowledge, transfer)
    one, other = simulate(run, tmp_path / "a", shuffle=1), simulate(run, tmp_path / "b", shuffle=2)
    assert one.digest == other.digest
    check_history(one, run)
    alone = simulate(
        make_distilling_run(knowledge, transfer, partners=NoPartners()), tmp_path / "c"
    )
    assert all((one.vectors[name] != alone.vectors[name]).any() for name in NAMES)


@pytest.mark.slow
def test_distillation_run_matches_manual_training_with_peers_as_teachers(tmp_path: Path) -> None:
    """Round 0 alone, round 1 with the three others as tutors: written out with learn_from."""
    knowledge = Distil()
    tasks = {name: Teach(knowledge)(name, 1, 0.0) for name in NAMES}
    lesson = Full().plan(0, MODEL.layout)

    def pupil(name: str, own: Any, round: int) -> Student:
        return build_student(
            MODEL,
            MATE,
            own,
            tasks[name].cohorts["train"],
            tasks[name].training_config,
            (1, name, round),
        )

    first = {
        name: fit_model(
            MODEL,
            START,
            task.cohorts["train"],
            task.training_config,
            lesson,
            Full(),
            seed=1,
            twin=name,
            round=0,
        ).vector
        for name, task in tasks.items()
    }
    second = {}
    for name in NAMES:
        tutors = [Teacher(peer, first[peer], 0.25, 16) for peer in NAMES if peer != name]
        student = pupil(name, first[name], 1)
        second[name] = train_with_distillation(
            student, knowledge.build_loss(student, tutors), lesson, Full()
        ).vector
    outcome = simulate(make_distilling_run(knowledge, rounds=2), tmp_path)
    assert all(outcome.vectors[name].tobytes() == second[name].tobytes() for name in NAMES)


@pytest.mark.slow
def test_distillation_with_zero_weight_is_bit_identical_to_plain_training(tmp_path: Path) -> None:
    for aggregator in (KeepOwn(), WeightedMean()):
        with_tutors, without = (
            simulate(make_distilling_run(known, aggregator=aggregator), tmp_path)
            for known in (Distil(weight=0), None)
        )
        assert all(
            with_tutors.vectors[name].tobytes() == without.vectors[name].tobytes() for name in NAMES
        )


@pytest.mark.slow
def test_distillation_increases_simulated_training_time(tmp_path: Path) -> None:
    times = [
        simulate(make_distilling_run(knowledge), tmp_path).of(events.TrainingFinished)[-1].t
        for knowledge in (None, Distil(), Mutual())
    ]
    link = 0.2  # at most, of three rounds
    assert times[1] - times[0] == pytest.approx(2 * 0.8 * 1.0, abs=link)
    assert times[2] - times[0] == pytest.approx(2 * 0.8 * 1.0, abs=link)


@pytest.mark.slow
def test_pairwise_mutual_learning_updates_half_of_twins_per_round_without_averaging(
    tmp_path: Path,
) -> None:
    run = make_distilling_run(Mutual(), partners=DisjointPairs(), rounds=4)
    outcome = simulate(run, tmp_path)
    merged = [event for event in outcome.of(events.Merged) if event.weights]
    assert len(merged) == 4 * 2
    assert {weight for event in merged for weight in event.weights.values()} == {0.0}
    assert not any(event.missing for event in outcome.of(events.Merged))


@pytest.mark.slow
def test_mutual_learning_finishes_deterministically_after_twin_crash(tmp_path: Path) -> None:
    run = make_distilling_run(Mutual(), rounds=5, incidents=[Crash("ct-02", 2.5, 0.5)])
    one, other = simulate(run, tmp_path / "a", shuffle=1), simulate(run, tmp_path / "b", shuffle=2)
    assert one.digest == other.digest
    assert len(one.of(events.TwinDone)) == 4
    assert np.isfinite(one.vectors["ct-02"]).all()

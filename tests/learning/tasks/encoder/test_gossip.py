"""Test the messages of twins with different label sets, under gossip and with a cloud."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.tasks.encoder.config import EncoderSpec
from p2pftl.learning.tasks.encoder.masked_images import MaskedImageTask
from p2pftl.learning.tasks.encoder.model import UniversalModel
from p2pftl.learning.tasks.encoder.private_heads import PrivateHeadTask
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import FedPer, Full
from p2pftl.simulation.event_queue import Envelope
from p2pftl.simulation.interfaces import MessageDelivered
from p2pftl.simulation.local import LocalExecutor
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.topologies import Ring
from p2pftl.twin.settings import CloudSettings
from tests.learning.tasks.encoder.shapes import domain
from tests.toys import Outcome, conduct, toy

prepare_torch()
SPEC, RECIPE = EncoderSpec(width=8), TrainingConfig(optimizer="adam", lr=2e-3, batch=8)
CLASSES = {"ct-01": 2, "ct-02": 3, "ct-03": 4}
HEAD, DECODER = UniversalModel(SPEC, 4, 1), UniversalModel(SPEC, 0, 1)


def cohorts(name: str) -> dict[str, Cohort]:
    one = domain(CLASSES[name], CLASSES[name])
    return {"train": one.train, "validation": one.test, "test": one.test}


def private(name: str, seed: int, rate: float) -> PrivateHeadTask:
    return PrivateHeadTask(
        name, HEAD, START[HEAD], cohorts(name), RECIPE, FedPer(), seed, CLASSES[name]
    )


def unlabelled(name: str, seed: int, rate: float) -> MaskedImageTask:
    return MaskedImageTask(name, DECODER, START[DECODER], cohorts(name), RECIPE, Full(), seed)


START = {model: model.to_vector() for model in (HEAD, DECODER)}


class Tapped(LocalExecutor):
    """Keeps every message that is carried."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.messages: list[Envelope] = []

    def _deliver(self, turn: int) -> MessageDelivered:
        self.messages.append(self._in_flight[turn])
        return super()._deliver(turn)


def played(
    task: Callable[[str, int, float], Any], folder: Path, **options: Any
) -> tuple[Outcome, list[Envelope]]:
    cloud = CloudSettings(every=1, wait=5.0, deadline=2.0)
    executor = Tapped(**options)
    return conduct(
        toy(Ring(twins=3).build(1), rounds=2, cloud=cloud, task=task), executor, folder
    ), executor.messages


def test_twins_with_other_label_sets_send_peers_and_cloud_their_encoder_and_no_more(
    tmp_path: Path,
) -> None:
    outcome, messages = played(private, tmp_path)
    assert (
        {CLOUD, *CLASSES}
        == {message.sender for message in messages}
        == {message.receiver for message in messages}
    )
    assert all(
        message.payload is not None and message.payload.nbytes == 4 * HEAD.encoder_length
        for message in messages
    )
    assert not outcome.degraded
    encoders = [vector[: HEAD.encoder_length] for vector in outcome.vectors.values()]
    assert all(np.allclose(one, encoders[0], atol=1e-5) for one in encoders)
    heads = {
        name: vector[HEAD.encoder_length :].tobytes() for name, vector in outcome.vectors.items()
    }
    assert len(set(heads.values())) == 3


@pytest.mark.parametrize("task", [private, unlabelled])
def test_the_order_in_which_answers_come_changes_nothing(
    task: Callable[[str, int, float], Any], tmp_path: Path
) -> None:
    one, _ = played(task, tmp_path / "a")
    other, _ = played(task, tmp_path / "b", shuffle=np.random.default_rng(1))
    assert one.digest == other.digest


def test_twins_pre_train_by_masked_images_under_gossip(tmp_path: Path) -> None:
    outcome, messages = played(unlabelled, tmp_path)
    assert all(
        message.payload is not None and message.payload.nbytes == 4 * DECODER.layout.size
        for message in messages
    )
    assert not outcome.degraded

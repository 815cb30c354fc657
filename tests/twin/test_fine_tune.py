"""Test local fine-tuning of the last merged model in the final rounds."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.policies.pace import Asynchronous
from p2pftl.policies.partners import NoPartners
from p2pftl.twin.settings import CloudSettings
from tests.support.cases import slow
from tests.support.toys import Pull, simulate, toy

CLOUD_ALONE = {"cloud": CloudSettings(1, 20.0, 10.0), "partners": NoPartners()}


@pytest.mark.parametrize("way", [{}, slow(CLOUD_ALONE), slow({"pace": Asynchronous()})], ids=str)
def test_fine_tune_rounds_train_last_merged_model_without_communication(
    way: dict[str, Any], tmp_path: Path
) -> None:
    merged = simulate(toy(rounds=3, rate=0.3, **way), tmp_path / "merged")
    tuned = simulate(toy(rounds=5, rate=0.3, fine_tune=2, **way), tmp_path / "tuned")
    assert len(tuned.of(events.MessageSent)) == len(merged.of(events.MessageSent))
    assert {event.round for event in tuned.of(events.MessageSent)} == {0, 1, 2}
    assert max(event.round for event in tuned.of(events.Scored)) == 4
    if way.get("pace"):
        return  # what is merged in the third round depends on who is ahead
    for name, vector in merged.vectors.items():
        task = Pull(name, 1, 0.3)
        for round in (3, 4):
            vector = task.train_locally(vector, round, None, None).vector  # type: ignore[arg-type]
        np.testing.assert_array_equal(tuned.vectors[name], vector)

"""Take the measurements of `evaluate.measure`, which need the models of all twins.

A round's models wait on disk until all twins have ended it, so the driver holds one model at a
time, and a resumed run finds them. Twins are scored only when the run has ended.
"""

import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from statistics import median_low
from typing import Any

import numpy as np

from p2pftl.core.events import ModelObserved
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import make_private_folder
from p2pftl.core.utils.progress import track_items
from p2pftl.core.utils.state_codec import pack_state
from p2pftl.experiments.runner.consensus import ConsensusDistance, find_compared_ranges
from p2pftl.learning.interfaces import CurrentData, Task
from p2pftl.policies.attacks.interfaces import list_attackers
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.checkpoint_store import read_state_file, write_state_file
from p2pftl.simulation.interfaces import ModelSource
from p2pftl.simulation.worker import ModelQuery
from p2pftl.twin.jobs import drop_non_finite_scores

FOLDER = "measurements"


class Measurements:
    """The measurements of one pass. Scripted attackers are left out.

    Args:
        state: the folder of the run's saved states
        resumes: whether the pass continues, and keeps what it has measured
    """

    def __init__(self, plan: Plan, state: Path, *, resumes: bool) -> None:
        self._plan = plan
        self._wanted = plan.scenario.evaluate.measure
        self._folder = state / FOLDER
        self._honest = {*plan.topology.names} - {*list_attackers(plan.scenario.attacks)}
        if not resumes:
            shutil.rmtree(self._folder, ignore_errors=True)

    def add_model(self, event: ModelObserved) -> None:
        """Store a twin's model, and measure its round if all twins have ended that."""
        if event.twin not in self._honest:
            return
        folder = self._folder / str(event.round)
        make_private_folder(folder)
        values = np.frombuffer(event.values, np.float32)
        write_state_file(folder / f"{event.twin}.state", pack_state((event.t, values)))
        if len([*folder.glob("*.state")]) == len(self._honest):
            self._measure_round(folder)

    def finish(self, living: Sequence[str], executor: ModelSource) -> dict[str, Any]:
        """Return the entry `measurements` of summary.json, or {} if none are wanted."""
        if not self._wanted:
            return {}
        twins = [name for name in living if name in self._honest]
        entry: dict[str, Any] = {"wanted": self._wanted}
        for folder in sorted(self._folder.glob("*/")):
            if not folder.with_suffix(".state").exists():  # some twins have skipped this round
                self._measure_round(folder)
        files = sorted(self._folder.glob("*.state"), key=lambda file: int(file.stem))
        if files and twins:
            tracked = track_items("scoring the average models", files)
            entry["rounds"] = [self._score_round(file, twins[0], executor) for file in tracked]
        if "sites" in self._wanted:
            entry["sites"] = self._score_at_sites(twins, executor)
        return entry

    def _measure_round(self, folder: Path) -> None:
        distance = ConsensusDistance(find_compared_ranges(self._plan))
        total = np.zeros(self._plan.layout.size)
        times = []
        for file in sorted(folder.glob("*.state")):
            t, vector = read_state_file(file, [])
            distance.add_model(vector)
            total += vector
            times.append(t)
        # One late twin may end this round after the others have ended the next.
        time = median_low(times)
        row = {"round": int(folder.name) + 1, "virtual_time": time, "twins": len(times)}
        if "consensus" in self._wanted:
            row["consensus_distance"] = distance.mean_squared_distance
        mean = (total / len(times)).astype(np.float32) if "average" in self._wanted else None
        write_state_file(folder.with_suffix(".state"), pack_state((row, mean)))
        shutil.rmtree(folder)

    def _score_round(self, file: Path, twin: str, executor: ModelSource) -> dict[str, Any]:
        stored: tuple[dict[str, Any], Vector | None] = read_state_file(file, [])
        row, mean = stored
        if mean is not None:
            row["average"] = self._score(mean, twin, "test", row["round"] - 1, executor)
            write_state_file(file, pack_state((row, None)))  # for a run that gets more rounds
        return row

    def _score_at_sites(self, twins: Sequence[str], executor: ModelSource) -> dict[str, Any]:
        """Return the scores by the twin of the model, and by the site of the test patients."""
        scores = {}
        last = self._plan.last_round
        for name in track_items("scoring at every site", twins):
            vector = executor.vector(name)
            scores[name] = {
                one: self._score(vector, one, "own_test", last, executor) for one in twins
            }
        return scores

    def _score(
        self, vector: Vector, site: str, split: str, round: int, executor: ModelSource
    ) -> dict[str, float | None]:
        keys = [metric.key for metric in self._plan.settings.metrics if not metric.test]
        query = ModelQuery(partial(_score_model, vector, split, round, keys), with_best=False)
        return executor.query_models(site, query)[0]


def _score_model(
    vector: Vector,
    split: str,
    round: int,
    keys: Sequence[str],
    task: Task,
    _: Vector,
    data: CurrentData,
) -> dict[str, float | None]:
    scores = drop_non_finite_scores(task.score(vector, split, data, round))
    return {key: None if scores.get(key) is None else float(scores[key]) for key in keys}

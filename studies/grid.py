"""Tune one setting on a grid that grows until its best value is not at its edge."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

LEARNING_RATES = (0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0)
SHRINKAGES = (0.01, 0.1, 0.3, 0.6, 0.9, 0.97, 0.99, 0.999)


@dataclass(frozen=True)
class Grid:
    """The ascending candidate `values` of the scenario key `key`, and the first one to try."""

    key: str
    values: Sequence[float]
    start: float

    def search(self, score: Callable[[float], float]) -> dict[float, float]:
        """Score values until both neighbours of the best one are scored, and return the scores."""
        scores = {self.start: score(self.start)}
        while True:
            best = self.values.index(max(scores, key=scores.__getitem__))
            neighbours = self.values[max(0, best - 1) : best + 2]
            untried = [value for value in neighbours if value not in scores]
            if not untried:
                return scores
            scores[untried[0]] = score(untried[0])


class WholeGrid(Grid):
    """A grid for a threshold, whose scores have plateaus at which a local search would stop."""

    def search(self, score: Callable[[float], float]) -> dict[float, float]:
        return {value: score(value) for value in dict.fromkeys((self.start, *self.values))}


def summarize_search(scores: dict[float, float]) -> dict[str, Any]:
    """Return the `tried` values with their scores, and the `best` value, for a results file."""
    return {"tried": sorted(scores.items()), "best": max(scores, key=scores.__getitem__)}

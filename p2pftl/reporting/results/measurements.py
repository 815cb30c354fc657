"""Read the measurements of `evaluate.measure` from a run's summary."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

CONSENSUS = "consensus_distance"
AVERAGE = "average"


@dataclass(frozen=True)
class Measured:
    """The entry `measurements` of summary.json.

    Attributes:
        wanted: the value of `evaluate.measure`
        rounds: for each evaluated round, its `round`, its `virtual_time`, the number of `twins`
            that ended it, and the `consensus_distance` and the `average` model's scores if wanted
        sites: the scores of each twin's final model on the test patients of each site
    """

    wanted: Sequence[str] = ()
    rounds: Sequence[Mapping[str, Any]] = ()
    sites: Mapping[str, Mapping[str, Mapping[str, float | None]]] = field(default_factory=dict)

    @classmethod
    def from_summary(cls, summary: Mapping[str, Any]) -> Measured:
        return cls(**summary.get("measurements", {}))

    def list_curves(self, key: str, title: str) -> Iterator[tuple[str, str, dict[int, float]]]:
        """Yield the name, title and values by round of each curve, for the metric `key`."""
        distances = {row["round"]: row.get(CONSENSUS) for row in self.rounds}
        scores = {row["round"]: row.get(AVERAGE, {}).get(key) for row in self.rounds}
        for name, label, values in (
            (CONSENSUS, "Consensus distance", distances),
            (f"{key}_of_average", f"Test {title} of the average model", scores),
        ):
            if defined := {round: value for round, value in values.items() if value is not None}:
                yield name, label, defined

    def tabulate_sites(self, key: str) -> list[list[float | None]]:
        """Return the metric `key` of each twin's model (row) at each site (column)."""
        return [[own[site].get(key) for site in self.sites] for own in self.sites.values()]

    def list_rows(self, round: int, t: float) -> Iterator[tuple[int, float, str, str, str, float]]:
        """Yield the rows for `Run.curves`, given the last round and time of the run."""
        for row in self.rounds:
            when = row["round"], row["virtual_time"]
            if row.get(CONSENSUS) is not None:
                yield *when, "all", "models", CONSENSUS, row[CONSENSUS]
            for key, value in row.get(AVERAGE, {}).items():
                if value is not None:
                    yield *when, AVERAGE, "average_test", key, value
        for twin, own in self.sites.items():
            for site, scores in own.items():
                for key, value in scores.items():
                    if value is not None:
                        yield round, t, twin, f"test at {site}", key, value

"""Declare the methods of the study, and the conditions under which they run."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

WITHOUT_SERVER = ("ring", "exponential", "complete", "exact", "lda")
WITH_SERVER = ("hybrid", "fedavg", "clustered")
VARIANTS = (*WITHOUT_SERVER, *WITH_SERVER, "local", "pooled")
CLOSED_FORM = "lda"
BASELINE = "fedavg"
REFERENCE = "skew"
"""The condition that the scenario file describes."""


@dataclass(frozen=True)
class Condition:
    """Changes to the scenario file.

    Attributes:
        variants: those that the condition can affect. The others keep their runs under `parent`.
        keys: scenario keys for all of these variants
        server_keys: further keys for the variants with a server
        tuning_seeds: the seeds that tune the learning rates. Nobody can tune for a fault, so a
            fault has none, and keeps the rates of `parent`.
    """

    variants: Sequence[str]
    keys: Mapping[str, object] = field(default_factory=dict)
    server_keys: Mapping[str, object] = field(default_factory=dict)
    tuning_seeds: Sequence[int] = ()
    parent: str = REFERENCE

    def list_keys(self, variant: str) -> dict[str, object]:
        return {**self.keys, **(self.server_keys if variant in WITH_SERVER else {})}


_FEDERATED = (*WITHOUT_SERVER, *WITH_SERVER)
_SERVER_DEADLINES = {"cloud.deadline": 2, "cloud.wait": 4}
_ABSENCES = {
    "links.latency": 0.5,
    "incidents": [{"kind": "absences", "share": 0.375, "length": 10, "until": 60}],
    "duration": 59,  # a twin that returned at the very end would be scored before it caught up
    "rounds": 60,
    "pace": {"use": "synchronous", "deadline": 2},
    "live.round_seconds": 1,  # so that the rounds of every method last through the absences
    "evaluate.every": 1,
}
_OUTAGE = {"incidents": [{"kind": "outage", "twin": "cloud", "at": 6, "unit": "rounds"}]}
# With Dirichlet 0.1, some of 32 twins would have no patients.
_MANY_TWINS = {"topology.twins": 32, "data.split.alpha": 0.5}

CONDITIONS = {
    REFERENCE: Condition(VARIANTS, tuning_seeds=(101, 102)),
    "iid": Condition((*_FEDERATED, "local"), {"data.split": "iid"}, tuning_seeds=(101, 102)),
    "absences": Condition(_FEDERATED, _ABSENCES, _SERVER_DEADLINES),
    "outage": Condition(WITH_SERVER, _OUTAGE, _SERVER_DEADLINES),
    "many": Condition((*_FEDERATED, "local"), _MANY_TWINS, {"uplink.cloud": 5e6}, (101,)),
    "many-gigabit": Condition((BASELINE,), _MANY_TWINS, parent="many"),
}


def find_source(condition: str, variant: str) -> str:
    """Return the condition whose runs of a variant hold under `condition`."""
    while variant not in CONDITIONS[condition].variants:
        condition = CONDITIONS[condition].parent
    return condition

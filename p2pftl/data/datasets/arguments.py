"""A dataset together with the facts that its items do not state, and a loader's settings."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, eq=False, repr=False)
class Data:
    """A map-style dataset with its labels, patients or `collate_fn`.

    It is accepted wherever a dataset is.

    Attributes:
        dataset: a map-style `Dataset`, a `DataLoader` of one, or a tuple of arrays with one row
            for each item
        labels: class index of each item, [N]. They stratify the held-out sets, and splits such as
            `dirichlet` need them. A classifier takes them from the items.
        patients: patient ID of each item, [N]. A split keeps the items of a patient together.
            One ID is one patient in all datasets of a run, unless their `issuer` differs.
        collate_fn: joins a list of items into a batch, as in `DataLoader`. None uses that of the
            given `DataLoader`, or else PyTorch's default.
        issuer: who gave the patient IDs, such as the site's name. State it for every dataset if
            each site numbers its patients by itself.
    """

    dataset: Any
    labels: Any = None
    patients: Any = None
    collate_fn: Callable[[list[Any]], Any] | None = None
    issuer: str | None = None


@dataclass(frozen=True)
class LoaderSettings:
    """How a user's `DataLoader` forms its batches. The attributes are its arguments."""

    batch_size: int
    drop_last: bool = False
    shuffle: bool = False

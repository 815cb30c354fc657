"""Add series to a study store, and run training cycles on them."""

import json
from collections.abc import Sequence

from p2pftl.data.cohort import Catalogue, Shard
from p2pftl.hospital.pacs.site_link import LiveScannerLink, StudySnapshot
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.pacs.training_data import LabelledSeries

TWIN, KEY, NEW_STUDIES = "ct-01", b"k" * 32, 3


def read_keys(series: Sequence[LabelledSeries]) -> StudySnapshot:
    catalogue = Catalogue((), ("a", "b"), synthetic=False, unit="HU")
    return StudySnapshot(
        catalogue, Shard((), (), ()), cohorts={"train": {one.key for one in series}}
    )


def add_series(
    store: StudyStore, *numbers: int, state: str = "complete", twin: str = TWIN, label: str = "a"
) -> None:
    """Add series N of study sN and patient pN, acquired at N s."""
    for n in numbers:
        row = str(n), f"s{n}", f"p{n}", twin, n, n, state
        store.query("INSERT INTO series VALUES (?, ?, ?, ?, 1, ?, ?, ?)", *row)
        add_to_cohort(store, str(n))
        if label:
            set_label(store, f"s{n}", label)


def add_to_cohort(store: StudyStore, key: str, part: str = "") -> None:
    """Select a series for the store's experiment, as if it had been sent to the node."""
    store.query("REPLACE INTO selections VALUES (?, 1, 1, ?, this_experiment())", key, part)


def set_label(store: StudyStore, key: str, label: str) -> None:
    store.query(
        "REPLACE INTO labels VALUES (?, ?, this_experiment())", key, json.dumps({"label": label})
    )


def run_cycle(link: LiveScannerLink) -> set[str]:
    link.check_for_new_studies()
    link.load_studies()
    link.begin_round(begins_cycle=True)
    return set(link.current_data().cohorts.get("train", ()))

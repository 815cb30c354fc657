"""Test which received studies a twin trains on, and when they trigger training."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from p2pftl.hospital.pacs.site_link import LiveScannerLink
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.pacs.training_data import select_series
from p2pftl.twin.quarantine import ScannerStatus
from tests.support.hospital.site_link import (
    KEY,
    NEW_STUDIES,
    TWIN,
    add_series,
    read_keys,
    run_cycle,
    set_label,
)

QUARANTINED = ScannerStatus("quarantined", 0.0, "fail", "drift", quarantines=((10.0, None),))
RETURNED = ScannerStatus("active", 1.0, "pass", quarantines=((10.0, 20.0),))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[StudyStore]:
    with closing(StudyStore(tmp_path, KEY)) as opened:
        yield opened


@pytest.fixture
def link(tmp_path: Path) -> Iterator[LiveScannerLink]:
    with closing(StudyStore(tmp_path, KEY)) as own:
        yield LiveScannerLink(TWIN, own, read_keys, NEW_STUDIES, by_mask=False)


def test_twin_selects_only_own_complete_labelled_unquarantined_series(store: StudyStore) -> None:
    add_series(store, 1, 9, 10, 19, 20)
    add_series(store, 2, label="")
    add_series(store, 3, twin="ct-02")
    for number, state in enumerate(("open", "incomplete", "unselected"), 4):
        add_series(store, number, state=state)
    store.set_scanner_status(TWIN, RETURNED)
    assert [one.key for one in select_series(store, TWIN, by_mask=False)] == ["20", "9", "1"]


def test_series_label_overrides_study_and_patient_labels(store: StudyStore) -> None:
    add_series(store, 1, label="")
    for key in ("p1", "s1", "1"):
        set_label(store, key, key)
        (series,) = select_series(store, TWIN, by_mask=False)
        assert json.loads(series.label) == {"label": key}


def test_masks_are_listed_by_arrival_with_only_latest_version_of_each(store: StudyStore) -> None:
    add_series(store, 1, 2)
    for key, arrived in (("b-1", 5), ("b-2", 7), ("z-1", 6)):
        store.query("INSERT INTO masks VALUES (?, '1', 'p1', ?, this_experiment())", key, arrived)
    assert [(s.key, s.label) for s in select_series(store, TWIN, by_mask=True)] == [
        ("1", "z-1 b-2")
    ]


def test_reaching_new_study_threshold_triggers_training_once(
    store: StudyStore, link: LiveScannerLink
) -> None:
    add_series(store, 1, 2)
    add_series(store, 3, label="")
    assert not link.check_for_new_studies()
    set_label(store, "s3", "b")
    assert link.check_for_new_studies()
    assert run_cycle(link) == {"1", "2", "3"}
    assert not link.check_for_new_studies()
    assert not link.load_studies()


def test_studies_loaded_during_training_cycle_trigger_another_cycle(
    store: StudyStore, link: LiveScannerLink
) -> None:
    add_series(store, 1, 2, 3)
    link.check_for_new_studies()
    link.load_studies()
    link.begin_round(begins_cycle=False)
    assert link.check_for_new_studies()


@pytest.mark.parametrize(
    "change",
    ["DELETE FROM series WHERE key = '1'", "UPDATE labels SET cells = '{}' WHERE key = 's1'"],
    ids=["withdrawn", "relabelled"],
)
def test_withdrawn_or_relabelled_study_triggers_retraining(
    store: StudyStore, link: LiveScannerLink, change: str
) -> None:
    add_series(store, 1, 2, 3)
    run_cycle(link)
    store.query(change)
    assert link.check_for_new_studies()
    run_cycle(link)
    assert not link.check_for_new_studies()


@pytest.mark.parametrize("is_quarantine", [False, True], ids=["withdrawn", "quarantined"])
def test_study_added_mid_training_is_removed_on_withdrawal_or_quarantine(
    store: StudyStore, link: LiveScannerLink, is_quarantine: bool
) -> None:
    add_series(store, 1, 2, 3)
    run_cycle(link)
    add_series(store, 11)
    link.check_for_new_studies()
    link.load_studies()
    link.begin_round(begins_cycle=False)
    link.restore_state(json.loads(json.dumps(link.save_state())))
    assert not link.check_for_new_studies()
    if is_quarantine:
        store.set_scanner_status(TWIN, QUARANTINED)
    else:
        store.query("DELETE FROM series WHERE key = '11'")
    assert link.check_for_new_studies()
    assert run_cycle(link) == {"1", "2", "3"}
    assert link.current_data().retracts == is_quarantine
    assert not link.check_for_new_studies()


def test_quarantined_twin_withholds_and_retracts_updates_until_scanner_recovers(
    store: StudyStore, link: LiveScannerLink
) -> None:
    add_series(store, 1, 2, 11)
    assert run_cycle(link) == {"1", "2", "11"}
    assert not link.withholding_reason
    store.set_scanner_status(TWIN, QUARANTINED)
    assert link.check_for_new_studies()  # the others have learnt from study 11
    assert run_cycle(link) == {"1", "2"}
    assert link.withholding_reason
    assert link.current_data().retracts
    assert link.device_status.quality == 0
    add_series(store, 3, 4, 5, 12)
    assert not link.check_for_new_studies()
    store.set_scanner_status(TWIN, RETURNED)
    assert link.check_for_new_studies()
    assert run_cycle(link) == {"1", "2", "3", "4", "5"}
    assert not link.withholding_reason
    assert not link.current_data().retracts


def test_quarantine_does_not_retract_studies_acquired_earlier(
    store: StudyStore, link: LiveScannerLink
) -> None:
    add_series(store, 1, 2, 3)
    run_cycle(link)
    store.set_scanner_status(TWIN, QUARANTINED)
    assert not link.check_for_new_studies()
    run_cycle(link)  # begun by another twin
    assert link.withholding_reason
    assert not link.current_data().retracts


def test_already_shared_studies_do_not_trigger_training_after_restart(
    store: StudyStore, link: LiveScannerLink
) -> None:
    add_series(store, 1, 2, 3)
    run_cycle(link)
    restarted = LiveScannerLink(TWIN, store, read_keys, NEW_STUDIES, by_mask=False)
    assert restarted.check_for_new_studies()
    restarted.restore_state(json.loads(json.dumps(link.save_state())))
    assert not restarted.check_for_new_studies()

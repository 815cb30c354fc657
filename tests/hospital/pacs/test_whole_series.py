"""Monitoring series and series that may be incomplete are not taken for whole ones."""

from collections.abc import Sequence
from pathlib import Path

import pytest
from pydicom.dataset import Dataset

from p2pftl.hospital.pacs.receiver.receive import Association
from p2pftl.hospital.pacs.training_data import select_series
from tests.support.cases import slow
from tests.support.data.hospital import make_enhanced
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    TWIN,
    Bench,
    encode,
    make_series,
    open_bench,
)
from tests.support.hospital.received_results import answer

WHOLE = [("complete", 6)]


def place(heights: Sequence[float], series: int = 0) -> list[Dataset]:
    slices = make_series(series=series)[: len(heights)]
    for data, height in zip(slices, heights, strict=True):
        data.ImagePositionPatient = [0, 0, height]
    return slices


def count_usable(bench: Bench) -> int:
    bench.store.query("REPLACE INTO labels SELECT study, '{}', this_experiment() FROM series")
    return len(select_series(bench.store, TWIN, by_mask=False))


def begin_sending(bench: Bench, slices: Sequence[Dataset]) -> Association:
    association = Association("", "PACS")
    assert not any(bench.reception.store(encode(data), association) for data in slices)
    return association


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("is_enhanced", [False, True])
@pytest.mark.parametrize(
    ("heights", "state"),
    [
        ([90, 90, 90.1, 90], "monitoring"),
        slow([0, 5, 0, 5, 0, 5], "complete"),  # perfusion
        ([0, 5, 10, 0, 5, 10], "complete"),  # two phases
        slow([90], "complete"),
    ],
)
def test_series_repeating_one_slice_position_is_excluded_as_bolus_monitoring(
    tmp_path: Path, heights: list[float], state: str, is_enhanced: bool
) -> None:
    slices = place(heights)
    if is_enhanced:
        slices = [make_enhanced(slices)]
        slices[0].StationName = "SYNTH"
    with open_bench(tmp_path, answers=ANSWERS) as bench:
        bench.receive(slices)
        assert bench.work() == [(state, len(slices))]
        assert count_usable(bench) == len(answer(bench)) == (state == "complete")


def test_planning_slice_of_bolus_monitoring_series_is_excluded(tmp_path: Path) -> None:
    with open_bench(tmp_path) as bench:
        bench.receive([*place([90]), *place([90, 90], 1), *place([20], 2)])
        assert bench.work() == [("monitoring", 1), ("monitoring", 2), ("complete", 1)]


@pytest.mark.parametrize("end", ["killed", slow("killed after filing"), slow("stopped")])
@pytest.mark.parametrize("arrived", [3, slow(6)])
def test_series_interrupted_by_shutdown_is_excluded_from_training_until_resent(
    tmp_path: Path, end: str, arrived: int
) -> None:
    slices = make_series(series=1)
    with open_bench(tmp_path, answers=ANSWERS) as bench:
        association = begin_sending(bench, [*make_series(), *slices[:arrived]])
        if end == "killed after filing":
            bench.work(later=0)
        elif end == "stopped":
            association.is_interrupted = True
            bench.reception.end_association(association, is_cut=False)
    with open_bench(tmp_path, answers=ANSWERS) as bench:
        assert bench.work(later=301) == [*WHOLE, ("doubtful", arrived)]
        assert (count_usable(bench), len(answer(bench))) == (1, 2)
        bench.receive(slices)
        assert (bench.work(), count_usable(bench)) == (WHOLE * 2, 2)
        answer(bench)
        sql = "SELECT state FROM answers JOIN answer_series USING (uid) WHERE NOT is_doubtful"
        assert [row[0] for row in bench.store.query(sql)] == ["queued"] * 2


def test_interleaved_series_are_all_marked_possibly_incomplete_after_crash(tmp_path: Path) -> None:
    first, second = make_series(), make_series(series=1)
    with open_bench(tmp_path) as bench:
        begin_sending(bench, [first[0], second[0], first[1], second[1]])
    with open_bench(tmp_path) as bench:
        assert bench.work(later=301) == [("doubtful", 2)] * 2


def test_series_stays_open_while_dicom_sender_is_still_connected(tmp_path: Path) -> None:
    with open_bench(tmp_path) as bench:
        association = begin_sending(bench, make_series()[:3])
        assert bench.work(later=100) == [("open", 3)]
        bench.reception.end_association(association, is_cut=False)
        assert (bench.work(), [*bench.store.transfers.iterdir()]) == ([("complete", 3)], [])

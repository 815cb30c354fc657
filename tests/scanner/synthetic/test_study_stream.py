"""Studies that arrive during a run: schedule, acquisition and use in training."""

import math
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, Cohort, DataSource, Sample, Shard, TrueAnatomy
from p2pftl.scanner.synthetic.acquisition import simulate_acquisition
from p2pftl.scanner.synthetic.hardware_condition import HardwareCondition
from p2pftl.scanner.synthetic.study_stream import (
    AcquiredStudy,
    StudyArchive,
    StudyArrivalSettings,
    reacquire_patient,
)
from tests.support.toys import Grey

SIDE, PIXEL_MM = 64, 4.0
USUAL = AcquisitionSettings()
EACH_SECOND = StudyArrivalSettings(3600, 0.5)


def water(side: int = SIDE) -> np.ndarray:
    y, x = np.mgrid[:side, :side] - (side - 1) / 2
    return np.where(np.hypot(x, y) * PIXEL_MM < 100, 0.0, -1000.0).astype(np.float32)


@dataclass(frozen=True)
class Cylinders(DataSource):
    """Water cylinders, two slices a patient; `known`: whether their anatomy is."""

    known: bool = True
    unit: str = "HU"
    size: int = SIDE

    def list_samples(self, scanners: object, seed: int) -> Catalogue:
        raise NotImplementedError

    def read(self, samples: Sequence[Sample]) -> Cohort:
        hu = np.stack([water() for _ in samples]) if samples else np.empty((0, SIDE, SIDE))
        pixels = (
            simulate_acquisition(
                hu, USUAL, PIXEL_MM, make_generator(0, "stored", len(samples))
            ).hu.numpy()
            if samples
            else hu.astype(np.int16)
        )
        if self.unit == "grey":
            pixels = (pixels // 16 + 64).astype(np.uint8)
        labels = np.array([sample.label for sample in samples], np.int64)
        return Cohort(pixels, labels, self.unit, pixel_mm=PIXEL_MM)  # type: ignore[arg-type]

    def load_anatomy(
        self, samples: Sequence[Sample], slice_mm: float, kvp: float = 120
    ) -> TrueAnatomy | None:
        return TrueAnatomy(np.stack([water() for _ in samples]), PIXEL_MM) if self.known else None


def samples(first: int, last: int) -> tuple[Sample, ...]:
    return tuple(
        Sample("f", k, patient % 2, f"p{patient:02d}")
        for patient in range(first, last)
        for k in range(2)
    )


SHARD = Shard(samples(0, 10), samples(10, 14), ())


def archive(
    source: DataSource | None = None,
    arrivals: StudyArrivalSettings | None = EACH_SECOND,
    *,
    seed: int = 7,
    **more: object,
) -> StudyArchive:
    source = source or Cylinders()
    cohorts = {"train": source.read(SHARD.train), "validation": source.read(SHARD.validation)}
    return StudyArchive("ct-01", seed, SHARD, source, cohorts, USUAL, arrivals, **more)  # type: ignore[arg-type]


def held(one: StudyArchive) -> dict[str, list[str]]:
    """Who is learnt from, by part, in the order of the cohort."""
    one.select_studies()
    return {part: [key for key, _ in chosen] for part, chosen in one._selected_studies.items()}


def bytes_of(
    one: StudyArchive, quarantined: Callable[[float], bool] = lambda at: False
) -> list[bytes]:
    return [cohort.pixels.tobytes() for cohort in one.select_studies(quarantined).cohorts.values()]


# ---------------------------------------------------------------- who comes, and when


def test_study_archive_without_arrivals_keeps_initial_data() -> None:
    one = archive(arrivals=None)
    stock = one.select_studies()
    assert (one.next_arrival, stock.version, stock.quarantined_images, stock.training_images) == (
        math.inf,
        0,
        0,
        20,
    )
    assert all(stock.cohorts[part] is one.initial_cohorts[part] for part in stock.cohorts)


def test_study_arrivals_follow_poisson_process_with_given_rate() -> None:
    one, gaps, last = archive(arrivals=StudyArrivalSettings(rate=1800)), [], 0.0
    for _ in range(2000):
        gaps.append(one.next_arrival - last)
        last = one.next_arrival
        one.acquire_study(scanner_works=False)
    assert np.mean(gaps) == pytest.approx(2.0, rel=0.07)
    assert np.std(gaps) == pytest.approx(2.0, rel=0.1)  # as exponential gaps have it
    assert np.corrcoef(gaps[1:], gaps[:-1])[0, 1] == pytest.approx(0, abs=0.06)


@pytest.mark.parametrize("start", [0.1, 0.5, 1.0])
def test_study_archive_starts_with_given_fraction_of_each_class(start: float) -> None:
    there = held(archive(arrivals=StudyArrivalSettings(1, start)))
    for part, each in (("train", 5), ("validation", 2)):
        classes = Counter(int(key[1:]) % 2 for key in there[part])
        assert classes == dict.fromkeys((0, 1), max(1, round(start * each)))


def test_study_arrivals_cover_new_patients_first_then_cycle_through_all() -> None:
    one = archive()
    there = {key for keys in held(one).values() for key in keys}
    came = []
    for _ in range(14 - len(there) + 2 * 14):
        before = {key: len(studies) for key, studies in one.studies.items()}
        one.acquire_study()
        came += [key for key, studies in one.studies.items() if len(studies) > before[key]]
    new = 14 - len(there)
    assert {*came[:new]} == {*one.patients} - there
    assert {*came[new : new + 14]} == {*came[new + 14 :]} == {*one.patients}
    assert came[new : new + 14] != came[new + 14 :]


def test_arriving_studies_keep_patients_in_their_train_or_validation_split() -> None:
    one = archive()
    parts = Counter(one.acquire_study().part for _ in range(42))
    assert parts["train"] + parts["validation"] == 42
    assert set(held(one)["train"]) == {f"p{n:02d}" for n in range(10)}
    assert set(held(one)["validation"]) == {f"p{n:02d}" for n in range(10, 14)}


def test_scanner_downtime_postpones_patient_to_next_arrival() -> None:
    working, broken = archive(), archive()
    first = broken.acquire_study(scanner_works=False)
    assert (first.images, first.part, broken.arrival_count) == (0, "", 0)
    broken.acquire_study()
    assert working.next_arrival < broken.next_arrival
    working.acquire_study()
    assert [
        key for key, found in working.studies.items() if found[-1:] and found[-1].number >= 0
    ] == [key for key, found in broken.studies.items() if found[-1:] and found[-1].number >= 0]


# ---------------------------------------------------------------- what is learnt from


def test_study_archive_is_deterministic_per_seed() -> None:
    def lived(one: StudyArchive) -> list[bytes]:
        for _ in range(6):
            one.acquire_study(replace(USUAL, dose=0.5), HardwareCondition(offset=3))
        return bytes_of(one)

    assert lived(archive()) == lived(archive())
    assert lived(archive()) != lived(archive(seed=8))


def test_select_studies_result_is_independent_of_call_frequency() -> None:
    often, once = archive(), archive()
    for _ in range(9):
        often.acquire_study()
        often.select_studies()
        once.acquire_study()
    assert bytes_of(often) == bytes_of(once)


def test_study_selection_is_cached_until_new_study_increments_version() -> None:
    one = archive()
    first = one.select_studies()
    assert one.select_studies() is first
    assert first.version == 1  # half of the studies are not there yet
    arrived = one.acquire_study()
    second = one.select_studies()
    other = {"train": "validation", "validation": "train"}[arrived.part]
    assert second.version == 2
    assert second.cohorts[arrived.part] is not first.cohorts[arrived.part]
    assert second.cohorts[other] is first.cohorts[other]
    assert one.select_studies() is second


@pytest.mark.slow
def test_study_archive_selects_newest_studies_per_patient() -> None:
    for keep in (1, 3):
        one = archive(arrivals=StudyArrivalSettings(3600, 1.0, keep))
        for _ in range(28):
            one.acquire_study()
        stock = one.select_studies()
        assert [len(cohort) for cohort in stock.cohorts.values()] == [2 * 10 * keep, 2 * 4 * keep]
        assert stock.training_images == 20 * keep
        for key, study in one._selected_studies["train"]:
            assert study in one.studies[key][-keep:]


def test_quarantined_studies_are_replaced_by_older_studies_of_same_patient() -> None:
    one = archive(arrivals=StudyArrivalSettings(3600, 1.0))
    own = bytes_of(one)
    times = [
        (one.next_arrival, one.acquire_study(condition=HardwareCondition(offset=40)))[0]
        for _ in range(14)
    ]
    fresh = bytes_of(one)
    assert fresh != own
    middle = times[6]
    half = one.select_studies(lambda at: at > middle)
    assert half.quarantined_images == 2 * 7
    assert half.training_images == 20  # everybody's older study is back
    assert bytes_of(one, lambda at: True) == own
    assert one.quarantined_images == 28
    assert all(
        one.select_studies(lambda at: True).cohorts[part] is one.initial_cohorts[part]
        for part in one.initial_cohorts
    )
    assert bytes_of(one) == fresh  # acquired anew, the same to the bit
    assert one.quarantined_images == 0


def test_quarantining_all_new_studies_leaves_one_training_patient_per_class() -> None:
    one = archive(arrivals=StudyArrivalSettings(3600, 0.01))
    for _ in range(10):
        one.acquire_study()
    stock = one.select_studies(lambda at: True)
    assert (stock.training_images, stock.quarantined_images) == (4, 20)
    assert set(stock.cohorts["train"].labels) == {0, 1}


@pytest.mark.slow
def test_study_archive_keeps_single_pixel_copy_of_selected_studies_only() -> None:
    one = archive(arrivals=StudyArrivalSettings(3600, 1.0))
    for _ in range(60):
        one.acquire_study()
        stock = one.select_studies()
        assert {*one._pixels_by_study} == {
            study.number
            for chosen in one._selected_studies.values()
            for _, study in chosen
            if study.number >= 0
        }
    assert all(
        any(np.shares_memory(pixels, cohort.pixels) for cohort in stock.cohorts.values())
        for pixels in one._pixels_by_study.values()
    )


def test_study_archive_keeps_labels_aligned_with_selected_studies() -> None:
    one = archive()
    for _ in range(20):
        one.acquire_study()
    for part, cohort in one.select_studies().cohorts.items():
        expected = [
            one.patients[key].label for key, _ in one._selected_studies[part] for _ in range(2)
        ]
        assert cohort.labels.tolist() == expected
        assert cohort.pixels.dtype == np.int16


@dataclass(frozen=True)
class Gaps(Cylinders):
    """A source that leaves out what it cannot read: every patient's second slice, and all of
    patient 3.
    """

    def read(self, samples: Sequence[Sample]) -> Cohort:
        good = [sample for sample in samples if sample.index == 0 and sample.patient != "p03"]
        if samples and not good:
            raise DataError("E304", "none can be read")
        return super().read(good)


def test_study_archive_excludes_unreadable_slices() -> None:
    one = archive(Gaps())
    assert "p03" not in one.patients
    assert [one.rows for one in one.patients.values()][:3] == [(0,), (1,), (2,)]
    for _ in range(12):
        one.acquire_study()
    assert len(one.select_studies().cohorts["train"]) == 9


# ---------------------------------------------------------------- what the scanner of the day makes
# of it


def again(
    known: bool,
    scanner: AcquisitionSettings = USUAL,
    condition: HardwareCondition | None = None,
    count: int = 12,
) -> np.ndarray:
    """New studies of a water cylinder, [n, 64, 64] HU."""
    source, who = Cylinders(known), samples(0, count)[::2]
    study = AcquiredStudy(0, 0.0, scanner, condition or HardwareCondition())
    return reacquire_patient(
        source, who, source.read(who), study, USUAL, make_generator(3, "again")
    ).astype(float)


def noise(seen: np.ndarray) -> float:
    """Of the inner part, without what all images have in common (rings, cupping)."""
    return float(
        (seen - seen.mean(0))[:, 20:44, 20:44].std() * math.sqrt(len(seen) / (len(seen) - 1))
    )


@pytest.mark.parametrize("known", [True, False], ids=["anatomy", "stored"])
def test_rescan_applies_offset_gain_and_cupping_errors(known: bool) -> None:
    plain = again(known)
    inside, outside = np.s_[:, 20:44, 20:44], np.s_[:, :6, :6]
    offset = again(known, condition=HardwareCondition(offset=8))
    assert offset[inside].mean() - plain[inside].mean() == pytest.approx(8, abs=0.3)
    assert offset[outside].mean() - plain[outside].mean() == pytest.approx(8, abs=0.5)
    gain = again(known, condition=HardwareCondition(gain=0.005))
    assert gain[inside].mean() - plain[inside].mean() == pytest.approx(5, abs=0.3)
    assert gain[outside].mean() - plain[outside].mean() == pytest.approx(0, abs=0.3)
    cup = again(known, condition=HardwareCondition(cupping=6))
    assert cup[:, 30:34, 30:34].mean() - plain[:, 30:34, 30:34].mean() == pytest.approx(-6, abs=0.5)


@pytest.mark.parametrize("known", [True, False], ids=["anatomy", "stored"])
def test_rescan_at_half_dose_or_output_raises_noise_by_sqrt_2(known: bool) -> None:
    plain = noise(again(known))
    for scanner, condition in (
        (replace(USUAL, dose=0.5), None),
        (USUAL, HardwareCondition(output=0.5)),
        (replace(USUAL, mas=50), None),
    ):
        seen = again(known, scanner, condition)
        assert noise(seen) / plain == pytest.approx(math.sqrt(2), rel=0.06)
        assert seen[:, 20:44, 20:44].mean() == pytest.approx(0, abs=1.5)


@pytest.mark.parametrize("known", [True, False], ids=["anatomy", "stored"])
def test_rescan_adds_ring_artefacts_without_changing_mean_hu(known: bool) -> None:
    def rough(seen: np.ndarray) -> float:
        return float(np.std(seen.mean(0)[20:44, 20:44]))

    plain, ring = again(known), again(known, condition=HardwareCondition(ring=30, pattern=5))
    assert rough(ring) > 3 * rough(plain)
    assert ring[:, 20:44, 20:44].mean() == pytest.approx(plain[:, 20:44, 20:44].mean(), abs=4)
    assert noise(ring) == pytest.approx(noise(plain), rel=0.05)


def test_fault_free_rescan_redraws_noise_only_when_true_anatomy_is_known() -> None:
    stored = Cylinders().read(samples(0, 12)[::2]).pixels
    assert np.array_equal(again(False), stored)
    fresh = again(True)
    assert not np.array_equal(fresh, stored)
    assert noise(fresh) == pytest.approx(noise(stored.astype(float)), rel=0.06)


def test_rescan_without_true_anatomy_rejects_protocol_change_or_higher_dose() -> None:
    assert noise(again(True, replace(USUAL, kernel="bone"))) > 1.3 * noise(again(True))
    assert noise(again(True, replace(USUAL, dose=2.0))) == pytest.approx(
        noise(again(True)) / math.sqrt(2), rel=0.06
    )
    assert noise(again(False, replace(USUAL, kernel="bone"))) > noise(again(False))
    for change, reason in (
        ({"kvp": 100.0}, "kvp of stored images"),
        ({"slice_mm": 3.0}, "slice_mm of stored images"),
        ({"dose": 1.5}, "raised to 1.5 times"),
    ):
        with pytest.raises(ScenarioError, match=f"E118.*{reason}"):
            again(False, replace(USUAL, **change))


def test_rescan_tolerates_float_rounding_in_restored_dose() -> None:
    back = replace(USUAL, dose=(USUAL.dose * 0.3 * 1.1) / 0.3 / 1.1 * (1 + 1e-15))
    assert np.array_equal(again(False, back), again(False))


def test_rescan_leaves_non_hu_images_unchanged_and_rejects_unknown_pixel_size() -> None:
    one = archive(Cylinders(False, "grey"))
    for _ in range(14):
        one.acquire_study(condition=HardwareCondition(output=0.9, offset=2))
    stock = one.select_studies()
    assert stock.cohorts["train"].pixels.dtype == np.uint8
    assert sorted(map(bytes, stock.cohorts["train"].pixels)) == sorted(
        map(bytes, one.initial_cohorts["train"].pixels)
    )
    source, who = Cylinders(False), samples(0, 1)
    with pytest.raises(ScenarioError, match="E336"):
        reacquire_patient(
            source,
            who,
            replace(source.read(who), pixel_mm=0.0),
            AcquiredStudy(condition=HardwareCondition(output=0.9)),
            USUAL,
            make_generator(0),
        )


# ---------------------------------------------------------------- pictures


def test_study_archive_writes_before_after_preview_for_each_scanner_change(
    tmp_path: Path,
) -> None:
    first = archive().next_arrival
    one = archive(
        scanner_changes=[
            (first + 0.1, "ring"),
            (0.0, "hu_step"),
            (first + 0.1, "ring"),
            (math.inf, "cupping"),
        ],
        preview_folder=tmp_path,
    )
    one.acquire_study(condition=HardwareCondition(offset=30))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["ct-01-hu_step.png"]
    while one.arrival_count < 3:
        one.acquire_study(condition=HardwareCondition(ring=60))
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "ct-01-hu_step.png",
        "ct-01-ring-2.png",
        "ct-01-ring.png",
    ]
    for path in tmp_path.iterdir():
        image = np.asarray(Image.open(path)).astype(int)
        assert image.shape == (SIDE + 30, 3 * SIDE)
        assert path.stat().st_size < 20_000
        before, after, change = np.split(image[30:], 3, 1)
        if "step" in path.name:
            assert np.median(after - before) == pytest.approx(30 / 1500 * 255, abs=1.5)
            assert np.median(change) > 140
        else:
            assert np.median(change) == pytest.approx(128, abs=8)
            assert change.std() > 10


def test_study_stream_module_does_not_import_torch() -> None:
    code = "import sys, p2pftl.scanner.synthetic.study_stream, p2pftl.learning.interfaces\n"
    code += "print([m for m in ('torch', 'PIL', 'scipy') if m in sys.modules])"
    assert (
        subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, check=True
        ).stdout.strip()
        == "[]"
    )


def test_arriving_studies_keep_regression_targets_of_their_patients() -> None:
    samples = tuple(Sample("", row, 0, f"p{row}") for row in range(8))
    rows = np.arange(8)
    cohort = replace(Grey().read(samples), labels=rows, targets=10.0 * rows[:, None])
    cohorts = {"train": cohort, "validation": Grey().read(())}
    source: Any = Grey()
    archive = StudyArchive(
        "ct",
        1,
        Shard(samples, (), ()),
        source,
        cohorts,
        AcquisitionSettings(),
        StudyArrivalSettings(),
    )
    archive.acquire_study()
    train = archive.select_studies().cohorts["train"]
    assert len(train) == 5
    assert train.targets[:, 0].tolist() == (10 * train.labels).tolist()

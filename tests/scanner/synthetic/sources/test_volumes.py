from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Sample, Shard
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.split import Iid
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.scanner.synthetic.anatomy.outlines import STRUCTURES
from p2pftl.scanner.synthetic.sources.volumes import SyntheticVolumes, VolumeCase

SMALL = SyntheticVolumes(patients=9, slices=12, size=32)
SCANNERS = {
    "ct-01": AcquisitionSettings(kernel="soft"),
    "ct-02": AcquisitionSettings(hu_offset=40),
    "ct-03": AcquisitionSettings(),
}


def deal(source: SyntheticVolumes, seed: int = 3) -> dict[str, Shard]:
    """The volumes of each twin, drawn."""
    shards = split_into_shards(
        source.list_samples(SCANNERS, seed), list(SCANNERS), Iid(), 0.2, 0, seed
    )
    return source.prepare(shards, SCANNERS, seed, lambda done, total: None)


@pytest.fixture(scope="module")
def shards(synthetic_cache: Path) -> dict[str, Shard]:
    return deal(replace(SMALL, cache=str(synthetic_cache)))


def structure(cohort: VolumeCohort, name: str, row: int = 0) -> np.ndarray:
    return cohort.masks[row] == STRUCTURES.index(name) + 1


@pytest.mark.slow
def test_synthetic_volume_masks_match_organ_hu_and_position(shards: dict[str, Shard]) -> None:
    cohort = SMALL.read(shards["ct-01"].test)
    assert cohort.contoured.all()
    assert cohort.volumes[0].shape == cohort.masks[0].shape == (12, 32, 32)
    for row, volume in enumerate(cohort.volumes):
        assert np.median(volume[structure(cohort, "lungs", row)]) < -700
        for name, low in (("heart", 0), ("liver", 30), ("spleen", 20), ("lesions", -700)):
            assert low < np.median(volume[structure(cohort, name, row)]) < 330, name
        slices, _, columns = np.nonzero(structure(cohort, "liver", row))
        lungs = np.nonzero(structure(cohort, "lungs", row))
        assert slices.mean() < lungs[0].mean()  # from feet to head
        assert columns.mean() < lungs[2].mean()  # from right to left


def test_synthetic_volumes_share_voxel_spacing_across_patient_sizes(
    shards: dict[str, Shard],
) -> None:
    cohort = SMALL.read(shards["ct-02"].test)
    assert cohort.spacing_mm == pytest.approx((230 / 12, 12.5, 12.5))
    lungs_ml = [np.count_nonzero((mask == 1) | (mask == 2)) * 2.99 for mask in cohort.masks]
    assert all(1500 < volume < 7500 for volume in lungs_ml)
    assert len(set(lungs_ml)) == len(cohort)


def test_partially_labelled_masks_contain_only_annotated_structures(
    shards: dict[str, Shard],
) -> None:
    by_twin = {name: SMALL.read(shard.train) for name, shard in shards.items()}
    for cohort in by_twin.values():
        assert (cohort.contoured.sum(1) == 3).all()
        assert sum(cohort.count_contours()) == 3 * len(cohort)
        for mask, contoured in zip(cohort.masks, cohort.contoured, strict=True):
            assert set(np.unique(mask)) == {0, *(np.flatnonzero(contoured) + 1)}
    assert np.any([cohort.contoured[0] for cohort in by_twin.values()], axis=0).all()


def test_contours_option_restricts_annotated_structures_of_listed_twins_only(
    synthetic_cache: Path,
) -> None:
    source = replace(SMALL, cache=str(synthetic_cache), contours={"ct-02": ("lungs", "liver")})
    read = {name: source.read(shard.train).contoured[0] for name, shard in deal(source).items()}
    assert read["ct-02"].tolist() == [True, False, False, True, False]
    assert read["ct-01"].all()
    (note,) = source.list_samples(SCANNERS, 3).notes
    assert note.endswith("lesions 2 of 3, heart 2 of 3, spleen 2 of 3")


@pytest.mark.slow
def test_scanner_hu_offset_changes_volume_but_not_mask() -> None:
    case = VolumeCase(seed=5, pathology="nodule", slices=8, size=32, scanner=AcquisitionSettings())
    hu, mask = case.render().arrays.values()
    shifted, same_mask = (
        replace(case, scanner=AcquisitionSettings(hu_offset=40)).render().arrays.values()
    )
    assert np.array_equal(mask, same_mask)
    assert np.median(shifted - hu) == 40
    assert np.array_equal(hu, case.render().arrays["volume"])


@pytest.mark.parametrize(
    ("contours", "code", "problem"),
    [
        ({"ct-9": ("lungs",)}, "E303", "ct-9"),
        (dict.fromkeys(SCANNERS, ("lungs", "heart")), "E304", "lesions"),
    ],
)
def test_contours_option_rejects_unknown_twin_or_never_annotated_structure(
    contours: dict[str, Sequence[str]], code: str, problem: str
) -> None:
    with pytest.raises(DataError, match=problem) as refused:
        replace(SMALL, contours=contours).list_samples(SCANNERS, 1)
    assert refused.value.code == code


def test_synthetic_volumes_read_raises_on_unprepared_or_corrupt_file(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="call prepare"):
        SMALL.read(SMALL.list_samples(SCANNERS, 1).samples[:1])
    (tmp_path / "cut.npz").write_bytes(b"PK")
    with pytest.raises(DataError, match="E330"):
        SMALL.read([Sample(str(tmp_path / "cut.npz"), 31, 0, "p0001")])
    assert len(SMALL.read(())) == 0

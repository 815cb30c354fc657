"""Multi-label and regression targets, from tables and from synthetic CT."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Shard, measure_target_scale
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.images import Images
from p2pftl.scanner.synthetic.anatomy.outlines import STRUCTURES
from p2pftl.scanner.synthetic.sources.slices import SyntheticSlices
from p2pftl.scanner.synthetic.sources.volumes import SyntheticVolumes
from tests.support.data.ct_file import elements, write

TABLE = "file,opacity,dose,note\n0,1,2.5,x\n1,0,,y\n2,,-1e3,z\n"


def save_table(folder: Path, text: str, suffix: str) -> str:
    head, *rows = text.splitlines()
    rows = [row.replace(",", f"{suffix},", 1) for row in rows]
    path = folder / "table.csv"
    path.write_text("\n".join([head, *rows]))
    return str(path)


@pytest.fixture
def pictures(tmp_path: Path) -> Path:
    generator = np.random.default_rng(0)
    for number in range(3):
        pixels = generator.integers(0, 255, (32, 32)).astype(np.uint8)
        Image.fromarray(pixels).save(tmp_path / f"{number}.png")
    return tmp_path


def test_image_source_reads_target_columns_with_missing_values(pictures: Path) -> None:
    manifest = save_table(pictures, TABLE, ".png")
    source = Images(manifest=manifest, targets=("opacity", "dose"), size=32)
    catalogue = source.list_samples({}, 0)
    assert catalogue.classes == ("opacity", "dose")
    assert catalogue.amounts == ("dose",)
    assert [sample.targets for sample in catalogue.samples] == [(1, 2.5), (0, None), (None, -1000)]
    cohort = source.read(catalogue.samples)
    np.testing.assert_array_equal(cohort.targets, [[1, 2.5], [0, np.nan], [np.nan, -1000]])
    assert cohort.target_names == ("opacity", "dose")


def test_dicom_source_reads_target_columns_from_manifest(tmp_path: Path) -> None:
    for number in range(3):
        write(tmp_path / f"{number}.dcm", elements(patient=str(number), instance=f"1.2.{number}"))
    manifest = save_table(tmp_path, TABLE, ".dcm")
    source = Dicom(str(tmp_path), manifest=manifest, targets=("dose",), size=32)
    catalogue = source.list_samples({}, 0)
    assert (catalogue.classes, catalogue.amounts) == (("dose",), ("dose",))
    np.testing.assert_array_equal(
        source.read(catalogue.samples).targets, [[2.5], [np.nan], [-1000]]
    )
    with pytest.raises(DataError, match=r"E333 .*kernel.*targets"):
        Dicom(str(tmp_path), label="kernel", manifest=manifest, targets=("dose",)).list_samples(
            {}, 0
        )


@pytest.mark.parametrize(
    ("targets", "problem"),
    [
        ("note", "E333 .*table.csv:2: note"),
        ("tumour", "E334 .*table.csv:1: .*tumour"),
        ("empty", "E333 .*table.csv: .*empty"),
    ],
)
def test_manifest_rejects_non_numeric_missing_or_empty_target_column(
    pictures: Path, targets: str, problem: str
) -> None:
    text = TABLE.replace("\n", ",\n").replace("note,", "note,empty")
    with pytest.raises(DataError, match=problem):
        Images(manifest=save_table(pictures, text, ".png"), targets=(targets,)).list_samples({}, 0)


def test_targets_option_requires_manifest(pictures: Path) -> None:
    with pytest.raises(DataError, match=r"E333 data.targets.*file,dose"):
        Images(str(pictures), targets=("dose",)).list_samples({}, 0)


@pytest.mark.slow
def test_synthetic_slice_targets_match_segmentation_masks(synthetic_cache: Path) -> None:
    settings = {"patients": 4, "slices": 8, "size": 32, "cache": str(synthetic_cache)}
    source = SyntheticSlices(targets=("lungs", "liver", "affected_lung"), **settings)  # type: ignore[arg-type]
    scanners = {"ct-01": AcquisitionSettings()}
    catalogue = source.list_samples(scanners, 1)
    assert (len(catalogue.samples), catalogue.amounts) == (32, ("affected_lung",))
    test = catalogue.samples[8:16]
    shard = Shard(catalogue.samples[:8], (), test, own_test=test[:4])
    (found,) = source.prepare({"ct-01": shard}, scanners, 1, lambda *_: None).values()
    assert found.own_test == found.test[:4]
    cohort = source.read(found.train)
    volumes = SyntheticVolumes(**settings, contoured=1.0)  # type: ignore[arg-type]
    whole = Shard((volumes.list_samples(scanners, 1).samples[0],), (), ())
    prepared = volumes.prepare({"ct-01": whole}, scanners, 1, lambda *_: None)["ct-01"]
    truth = volumes.read(prepared.train)
    assert np.array_equal(cohort.pixels, truth.volumes[0])
    mask, liver = truth.masks[0], STRUCTURES.index("liver") + 1
    assert np.array_equal(cohort.targets[:, 1] == 1, (mask == liver).sum((1, 2)) > 0)
    lung, lesion = (mask == 1).sum((1, 2)), (mask == 2).sum((1, 2))
    share = cohort.targets[:, 2]
    np.testing.assert_allclose(
        share, np.where(lung + lesion, 100 * lesion / (lung + lesion), np.nan), atol=1e-3
    )
    mean, deviation = measure_target_scale(found.train)
    assert (mean, deviation) == (cohort.targets[:, 0].mean(), cohort.targets[:, 0].std() or 1)


@pytest.mark.slow
def test_partial_annotation_hides_training_targets_but_not_test_targets(
    synthetic_cache: Path,
) -> None:
    source = SyntheticSlices(
        patients=4, slices=8, size=32, contoured=0.4, cache=str(synthetic_cache)
    )
    scanners = {f"ct-0{number}": AcquisitionSettings() for number in (1, 2, 3)}
    samples = source.list_samples(scanners, 1).samples
    shards = {name: Shard(samples[:8], (), samples[8:16]) for name in scanners}
    found = source.prepare(shards, scanners, 1, lambda *_: None)
    known = [[value is not None for value in found[name].train[0].targets] for name in scanners]
    assert all(map(any, zip(*known, strict=True)))
    assert not all(map(all, known))
    assert None not in found["ct-01"].test[0].targets

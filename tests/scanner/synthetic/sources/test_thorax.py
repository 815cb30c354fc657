"""The `synthetic_ct` source: balanced catalogue, DICOM files per scanner, atomic cache."""

import errno
import os
import shutil
import stat
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pydicom
import pytest

from p2pftl.core.errors import DataError
from p2pftl.core.utils import workers
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Shard
from p2pftl.data.sources.dicom import Dicom
from p2pftl.scanner.synthetic.acquisition import simulate_acquisition
from p2pftl.scanner.synthetic.anatomy import render
from p2pftl.scanner.synthetic.sources import phantom_cache, thorax
from p2pftl.scanner.synthetic.sources.thorax import TASK_CLASSES, SyntheticCT
from p2pftl.scanner.synthetic.study_stream import StudyArchive, StudyArrivalSettings
from tests.support.waiting import PATIENCE

SCANNERS = {
    "ct-02": AcquisitionSettings("GE", "soft", slice_mm=3),
    "ct-01": AcquisitionSettings("SIEMENS", "bone", hu_offset=40, slice_mm=1),
}


def dealt(source, seed=7):
    """Patients 0 and 1 to ct-01 (train, validation), 2 to ct-02, the rest to the common test."""
    samples = source.list_samples(SCANNERS, seed).samples

    def of(*patients):
        return tuple(s for s in samples if int(s.patient[1:]) in patients)

    test = of(*range(3, source.patients))
    return {"ct-01": Shard(of(0), of(1), test), "ct-02": Shard(of(2), (), test)}


@pytest.fixture(autouse=True)
def one_renderer(monkeypatch):
    """Start one process for the few patients of a test; the module's fixtures use all cores."""
    monkeypatch.setattr(workers, "count_usable_cores", lambda: 1)


def prepared(source, seed=7, progress=lambda done, of: None):
    return source.prepare(dealt(source, seed), SCANNERS, seed, progress)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return SyntheticCT(
        task="consolidation", patients=6, cache=str(tmp_path_factory.mktemp("cache"))
    )


@pytest.fixture(scope="module")
def shards(source):
    return prepared(source)


@pytest.mark.parametrize("task", TASK_CLASSES)
def test_synthetic_ct_has_balanced_classes_and_one_label_per_patient(task):
    catalogue = SyntheticCT(task=task, patients=41, slices=3).list_samples({}, 1)
    assert catalogue.synthetic
    assert catalogue.unit == "HU"
    assert catalogue.classes == TASK_CLASSES[task]
    patients = {sample.patient: sample.label for sample in catalogue.samples}
    assert all(sample.label == patients[sample.patient] for sample in catalogue.samples)
    assert len(catalogue.samples) == 3 * len(patients) == 123
    counts = Counter(patients.values())
    assert max(counts.values()) - min(counts.values()) <= 1


def test_synthetic_ct_labels_are_deterministic_per_seed():
    labels = [[s.label for s in SyntheticCT().list_samples({}, seed).samples] for seed in (1, 1, 2)]
    assert labels[0] == labels[1] != labels[2]


def test_synthetic_ct_rejects_too_few_patients_for_class_count():
    with pytest.raises(DataError, match="E304"):
        SyntheticCT(task="lesion_type", patients=7).list_samples({}, 1)


@pytest.mark.slow
def test_synthetic_ct_uses_own_scanner_for_training_and_rotates_for_test_set(shards):
    assert {s.scanner for s in shards["ct-01"].train + shards["ct-01"].validation} == {
        "SIEMENS B70f"
    }
    assert {s.scanner for s in shards["ct-02"].train} == {"GE SOFT"}
    turn = {s.patient: s.scanner for s in shards["ct-01"].test}
    assert turn == {"p0003": "SIEMENS B70f", "p0004": "GE SOFT", "p0005": "SIEMENS B70f"}
    assert shards["ct-01"].test == shards["ct-02"].test
    header = pydicom.dcmread(shards["ct-02"].train[0].file, stop_before_pixels=True)
    assert (header.Manufacturer, header.ConvolutionKernel, header.SliceThickness) == (
        "GE MEDICAL SYSTEMS",
        "SOFT",
        3,
    )


def test_site_test_patients_are_assigned_scanner_of_their_site():
    samples = SyntheticCT(patients=4, slices=1).list_samples(SCANNERS, 7).samples
    shards = {"ct-02": Shard(samples[2:], (), samples[:2], own_test=samples[:2])}
    assigned = phantom_cache.assign_scanners(shards, SCANNERS)
    assert {scanner for _, scanner in assigned.values()} == {SCANNERS["ct-02"]}


@pytest.mark.slow
def test_synthetic_ct_files_are_read_as_hounsfield_units(source, shards):
    samples = shards["ct-01"].test
    cohort = source.read(samples)
    assert cohort.pixels.shape == (6, 128, 128)
    assert cohort.pixels.dtype == np.int16
    assert cohort.labels.tolist() == [sample.label for sample in samples]
    # air; two of three scanned 40 HU too high
    assert cohort.pixels[:, :3].mean() == pytest.approx(-1000, abs=60)
    assert 2 < cohort.pixel_mm < 4
    images = cohort.images()
    assert images.min() >= 0
    assert images.max() == 1


def test_synthetic_ct_series_is_ordered_head_to_feet(shards):
    first, second = (
        pydicom.dcmread(s.file, stop_before_pixels=True) for s in shards["ct-01"].train
    )
    assert first.SeriesInstanceUID == second.SeriesInstanceUID
    assert first.ImagePositionPatient[2] > second.ImagePositionPatient[2]


def test_scanner_hu_offset_appears_in_synthetic_ct_files(source, shards):
    with_error, without = source.read(shards["ct-01"].train), source.read(shards["ct-02"].train)
    corner = (slice(None), slice(0, 8), slice(0, 8))
    assert np.median(with_error.pixels[corner]) - np.median(
        without.pixels[corner]
    ) == pytest.approx(40, abs=8)


def test_synthetic_ct_reuses_cached_series(source, shards):
    before = {s.file: pydicom.dcmread(s.file).PixelData for s in shards["ct-01"].test}
    calls = []
    assert prepared(source, progress=lambda done, of: calls.append((done, of))) == shards
    assert calls == [(6, 6)]
    assert all(pydicom.dcmread(file).PixelData == pixels for file, pixels in before.items())


def flip_last_byte(path):
    raw = path.read_bytes()
    path.write_bytes(raw[:-1] + bytes([raw[-1] ^ 1]))


@pytest.mark.slow
def test_synthetic_ct_regenerates_missing_or_corrupt_cache_entries_identically(
    tmp_path, source, shards
):
    def read_files():
        return {path: path.read_bytes() for path in root.glob("*/*")}

    root = shutil.copytree(Path(source.cache) / "synthetic", tmp_path / "synthetic")
    kept, folders, calls = read_files(), sorted(root.iterdir()), []
    (folders[0] / phantom_cache.ENTRY).unlink()  # as a killed run leaves it
    flip_last_byte(folders[1] / phantom_cache.ENTRY)
    flip_last_byte(folders[2] / "0002.dcm")
    (folders[3] / "0001.dcm").unlink()
    prepared(replace(source, cache=str(tmp_path)), progress=lambda *told: calls.append(told))
    assert calls == [(done, 6) for done in range(2, 7)]
    assert read_files() == kept


def test_synthetic_ct_cache_has_owner_only_permissions(source, shards):
    root = Path(source.cache) / "synthetic"
    assert {stat.S_IMODE(path.stat().st_mode) for path in (root, *root.rglob("*"))} == {
        0o700,
        0o600,
    }


def test_synthetic_ct_cache_raises_data_error_on_full_disk(tmp_path, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(phantom_cache, "write_atomically", fail)
    with pytest.raises(DataError, match="E509"):
        prepared(SyntheticCT(patients=4, slices=1, cache=str(tmp_path)))


@pytest.mark.slow
def test_synthetic_ct_cache_is_safe_for_concurrent_runs(tmp_path):
    code = (
        "import sys\nfrom tests.scanner.synthetic.sources.test_thorax import *\n"
        "source = SyntheticCT(patients=4, slices=1, cache=sys.argv[1])\n"
        "print(source.read(prepared(source)['ct-01'].test).pixels.sum())"
    )
    command, home = [sys.executable, "-c", code, str(tmp_path)], Path(__file__).parents[4]
    runs = [
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=home) for _ in range(2)
    ]
    first, second = (run.communicate(timeout=PATIENCE)[0] for run in runs)
    assert [run.returncode for run in runs] == [0, 0]
    assert first == second != ""
    assert len(list((tmp_path / "synthetic").iterdir())) == 4


def test_generic_dicom_source_reads_synthetic_ct_files(source, shards):
    general = Dicom(path=source.cache, label="kernel", size=128)
    catalogue = general.list_samples({}, 1)
    assert len(catalogue.samples) == 12
    assert set(catalogue.classes) == {"SIEMENS B70f", "GE SOFT"}
    own = shards["ct-02"].train[0]
    same = next(s for s in catalogue.samples if s.file == own.file)
    assert same.scanner == own.scanner
    assert np.array_equal(general.read([same]).pixels, source.read([own]).pixels)


def test_load_anatomy_returns_noise_free_ground_truth_of_stored_images(source, shards):
    samples = shards["ct-01"].train
    true = source.load_anatomy(samples, SCANNERS["ct-01"].slice_mm)
    seen = source.read(samples)
    assert (true.hu.dtype, true.hu.shape) == (np.float32, (2, 128, 128))
    assert true.pixel_mm == pytest.approx(seen.pixel_mm, rel=1e-6)
    order, pixel_mm = (
        source.build_render_spec(samples[0], SCANNERS["ct-01"], 7).render_request,
        true.pixel_mm,
    )
    drawn = render.render_patient(order)
    assert np.abs(true.hu - drawn.hu).max() <= 0.5 / thorax.STEPS_PER_HU + 1e-3
    assert pixel_mm == drawn.pixel_mm
    again = simulate_acquisition(
        drawn.hu.astype(np.float64),
        SCANNERS["ct-01"],
        pixel_mm,
        make_generator(order.seed, "acquisition"),
    )
    assert np.array_equal(again.hu.numpy(), seen.pixels)  # so the anatomy beside them is theirs
    assert np.array_equal(source.load_anatomy(samples[1:], 1).hu, true.hu[1:])


def test_anatomy_with_thicker_slices_is_smoother_and_cached(source, shards):
    samples = shards["ct-01"].validation
    thin, thick = (source.load_anatomy(samples, mm).hu for mm in (1, 5))
    again = source.load_anatomy(samples, 5).hu
    assert np.array_equal(thick, again)
    assert thorax._rerender_anatomy.cache_info().hits >= 1
    assert (
        np.abs(np.diff(thick[:, 40:90, 30:100])).mean()
        < 0.98 * np.abs(np.diff(thin[:, 40:90, 30:100])).mean()
    )


def test_stored_anatomy_spans_air_to_bone_in_eighth_hu_steps(source, shards):
    true = source.load_anatomy(shards["ct-02"].train, 3)
    assert true.hu.min() == -1000
    assert 200 < true.hu.max() < 3000
    assert np.unique(true.hu % 1).tolist() == [k / 8 for k in range(8)]


def test_rescan_with_sharper_kernel_or_lower_dose_is_noisier(source, shards):
    shard, usual = shards["ct-02"], SCANNERS["ct-02"]
    cohorts = {"train": source.read(shard.train), "validation": source.read(())}
    archive = StudyArchive("ct-02", 7, shard, source, cohorts, usual, StudyArrivalSettings(1, 1.0))
    true = source.load_anatomy(shard.train, usual.slice_mm).hu

    def noise(scanner):
        archive.acquire_study(scanner)
        return float(
            (archive.select_studies().cohorts["train"].pixels - true)[:, 20:100, 20:100].std()
        )

    plain, bone, faint = (
        noise(scanner)
        for scanner in (usual, replace(usual, kernel="bone"), replace(usual, dose=0.1))
    )
    stored = float((cohorts["train"].pixels - true)[:, 20:100, 20:100].std())
    assert plain == pytest.approx(stored, rel=0.03)
    assert bone > 1.1 * plain
    assert faint > 1.3 * plain


def test_load_anatomy_raises_when_cache_file_is_missing(tmp_path, source, shards):
    sample = replace(shards["ct-02"].train[0], file=str(tmp_path / "0001.dcm"))
    with pytest.raises(DataError, match="E330"):
        source.load_anatomy([sample], 3)


@pytest.mark.slow
def test_synthetic_ct_cache_location_follows_environment_variable(monkeypatch, tmp_path):
    monkeypatch.setenv("P2PFTL_CACHE", str(tmp_path / "from-env"))
    source = SyntheticCT(patients=4, slices=1)
    assert prepared(source)["ct-02"].train[0].file.startswith(str(tmp_path / "from-env"))


def test_synthetic_ct_raises_on_unwritable_cache(tmp_path):
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(DataError, match="E307"):
        prepared(SyntheticCT(patients=4, slices=1, cache=str(tmp_path / "file")))


def test_synthetic_ct_read_before_prepare_raises():
    source = SyntheticCT(patients=4)
    with pytest.raises(DataError, match="E301"):
        source.read(source.list_samples({}, 1).samples[:1])


def test_synthetic_ct_read_of_no_samples_returns_empty_dataset():
    assert len(SyntheticCT().read([])) == 0


@pytest.mark.slow
def test_synthetic_ct_rejects_truncated_file(tmp_path):
    source = SyntheticCT(patients=4, slices=1, cache=str(tmp_path))
    sample = prepared(source)["ct-02"].train[0]
    with open(sample.file, "r+b") as file:
        file.truncate(9000)
    with pytest.raises(DataError, match="E31"):
        source.read([sample])

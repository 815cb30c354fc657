"""Written files are valid CT images that say they are synthetic, in the shape of four vendors."""

import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import numpy as np
import pydicom
import pytest
import torch

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Shard
from p2pftl.data.dicom.kernels import parse_kernel, parse_vendor
from p2pftl.hospital.simulator.fleet import simulate_fleet
from p2pftl.scanner.qa import water_phantom
from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scanner.synthetic.acquisition import simulate_acquisition
from p2pftl.scanner.synthetic.dicom_write import (
    VENDOR_PROFILES,
    DicomStudy,
    create_ct_slice,
    kernel_name,
    make_uid,
    write_slice,
)
from p2pftl.scanner.synthetic.hardware_condition import HardwareCondition
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT
from tests.support.cases import keep_fast, slow

STUDY = DicomStudy("p0007", ("study", 7), "F", 61)
IMAGE = np.random.default_rng(0).normal(0, 300, (64, 64)).round()

dciodvfy = pytest.mark.skipif(
    shutil.which("dciodvfy") is None, reason="dciodvfy (dicom3tools) is not installed"
)


def written(tmp_path, change=lambda data: None, **options):
    maker = options.pop("vendor", "SIEMENS")
    data = create_ct_slice(
        IMAGE,
        AcquisitionSettings(vendor=maker, kernel="bone", mas=80),
        STUDY,
        3,
        -120.5,
        2.8125,
        **options,
    )
    change(data)
    path = tmp_path / "slice.dcm"
    data.save_as(path, enforce_file_format=True)
    return path


def complaints(path):
    found = subprocess.run(["dciodvfy", str(path)], capture_output=True, text=True, check=False)
    return [
        line
        for line in (found.stdout + found.stderr).splitlines()
        if line.startswith(("Error", "Warning"))
    ]


@dciodvfy
@pytest.mark.parametrize("is_phantom", [True, False])
@pytest.mark.parametrize("maker", VENDOR_PROFILES)
def test_synthetic_dicom_passes_validator_for_each_vendor(tmp_path, maker, is_phantom):
    assert complaints(written(tmp_path, vendor=maker, quality_control=is_phantom)) == []


def anatomy(side):
    """A thorax [n, n] HU with every tissue from air to bone, and beyond what twelve bits hold."""
    y, x = np.mgrid[-1 : 1 : side * 1j, -1 : 1 : side * 1j]
    image = np.where((x / 0.9) ** 2 + (y / 0.65) ** 2 < 1, 40.0, -1000.0)
    image[((abs(x) - 0.4) / 0.3) ** 2 + (y / 0.45) ** 2 < 1] = -850.0
    image[x**2 + (y - 0.4) ** 2 < 0.012] = 5000.0
    return torch.from_numpy(image).float()[None]


@dciodvfy
@pytest.mark.parametrize("side", [128, slow(256), slow(512)])
@pytest.mark.parametrize("maker", keep_fast(VENDOR_PROFILES, "SIEMENS"))
def test_slices_from_faulty_scanner_pass_dicom_validator(tmp_path, maker, side):
    ailing = HardwareCondition(output=0.6, gain=0.01, offset=30, cupping=12, ring=8)
    for number, kernel_group in enumerate(("soft", "standard", "lung", "bone"), 1):
        scanner = AcquisitionSettings(
            vendor=maker, kernel=kernel_group, mas=80, slice_mm=1.5, dose=0.4
        )
        seen = simulate_acquisition(
            anatomy(side), scanner, 360 / side, np.random.default_rng(number), condition=ailing
        )
        path = tmp_path / f"{number}.dcm"
        write_slice(path, seen.hu[0].numpy(), scanner, STUDY, number, 1.5 * number, 360 / side)
        assert complaints(path) == []


@dciodvfy
@pytest.mark.parametrize("maker", VENDOR_PROFILES)
def test_water_phantom_slices_pass_dicom_validator(tmp_path, maker):
    protocol = PhantomProtocol()
    image = water_phantom.scan_water_phantom(protocol, np.random.default_rng(1))[0]
    scanner, study = (
        replace(protocol.scanner, vendor=maker),
        DicomStudy("WATER", ("water", maker), "O", 0),
    )
    create_ct_slice(image, scanner, study, 1, 0.0, protocol.pixel_mm, quality_control=True).save_as(
        tmp_path / "water.dcm", enforce_file_format=True
    )
    assert complaints(tmp_path / "water.dcm") == []


@dciodvfy
def test_simulated_fleet_phantom_files_pass_dicom_validator(tmp_path):
    simulate_fleet(tmp_path, scanners=4, days=2, seed=1, phantom_days=1, say=lambda line: None)
    paths = sorted(tmp_path.glob("phantoms/*/*.dcm"))
    assert len({pydicom.dcmread(path).Manufacturer for path in paths}) == 4
    # The validator wants a laterality of everything that is no body part, and warns of an empty
    # one.
    assert [
        one
        for path in paths
        for one in complaints(path)
        if one.startswith("Error") or "Laterality" not in one
    ] == []


@dciodvfy
@pytest.mark.slow
def test_synthetic_patient_files_pass_dicom_validator(tmp_path):
    source, scanners = (
        SyntheticCT(patients=4, slices=1, cache=str(tmp_path)),
        {maker: AcquisitionSettings(vendor=maker) for maker in VENDOR_PROFILES},
    )
    samples = source.list_samples(scanners, 1).samples
    shards = {
        maker: Shard((sample,), (), ())
        for maker, sample in zip(VENDOR_PROFILES, samples, strict=True)
    }
    made = source.prepare(shards, scanners, 1, lambda done, of: None)
    paths = [Path(shard.train[0].file) for shard in made.values()]
    assert len({pydicom.dcmread(path).Manufacturer for path in paths}) == 4
    assert [complaints(path) for path in paths] == [[]] * 4


@dciodvfy
def test_dicom_validator_flags_deliberately_invalid_file(tmp_path):
    def spoil(data):
        del data.KVP
        data.ImageOrientationPatient = [1, 1, 0, 0, 1, 0]

    assert len(complaints(written(tmp_path, spoil))) >= 2


def test_dicom_writer_round_trips_hounsfield_units(tmp_path):
    write_slice(tmp_path / "x.dcm", IMAGE, AcquisitionSettings(), STUDY, 1, 0.0, 2.5)
    data = pydicom.dcmread(tmp_path / "x.dcm")
    assert np.array_equal(
        data.pixel_array * data.RescaleSlope + data.RescaleIntercept, np.clip(IMAGE, -1024, 3071)
    )


@pytest.mark.parametrize("maker", VENDOR_PROFILES)
def test_dicom_writer_marks_files_as_synthetic(tmp_path, maker):
    data = pydicom.dcmread(written(tmp_path, vendor=maker))
    assert "synthetic" in data.InstitutionName.lower()
    assert "synthetic CT" in data.StudyDescription
    assert "synthetic CT" in data.DeidentificationMethod
    assert data.PatientIdentityRemoved == "YES"
    assert "QualityControlImage" not in data


def test_dicom_writer_output_is_deterministic(tmp_path):
    once = written(tmp_path).read_bytes()
    assert written(tmp_path).read_bytes() == once


def test_dicom_uids_are_deterministic_and_unique_per_study_series_and_image():
    a = create_ct_slice(IMAGE, AcquisitionSettings(), STUDY, 1, 0.0, 2.5)
    b = create_ct_slice(IMAGE, AcquisitionSettings(), STUDY, 2, -5.0, 2.5)
    c = create_ct_slice(
        IMAGE, AcquisitionSettings(), DicomStudy("p0008", ("study", 8), "M", 40), 1, 0.0, 2.5
    )
    assert a.SOPInstanceUID != b.SOPInstanceUID
    assert a.SeriesInstanceUID == b.SeriesInstanceUID != c.SeriesInstanceUID
    assert a.StudyInstanceUID == b.StudyInstanceUID != c.StudyInstanceUID
    assert make_uid("x", 1) == make_uid("x", 1)
    assert make_uid("x", 1).is_valid
    assert int(make_uid("x")[5:]) >> 76 & 0xF == 5  # an RFC 9562 UUID of version 5


@pytest.mark.parametrize("group", ["soft", "standard", "lung", "bone"])
@pytest.mark.parametrize("maker", VENDOR_PROFILES)
def test_dicom_reader_recognises_every_written_kernel_name(maker, group):
    name = kernel_name(AcquisitionSettings(vendor=maker, kernel=group))
    assert parse_vendor(VENDOR_PROFILES[maker].manufacturer) == maker
    assert parse_kernel(maker, name) == (name, group)


def test_dicom_writer_uses_vendor_specific_exposure_tags_and_units():
    def exposure(maker):
        return create_ct_slice(
            IMAGE, AcquisitionSettings(vendor=maker, mas=200), STUDY, 1, 0.0, 2.5
        )

    assert exposure("SIEMENS").Exposure == 160
    assert exposure("GE").Exposure == 10
    assert exposure("GE").GeneratorPower == 48000
    assert len(exposure("TOSHIBA").FocalSpots) == 2
    assert "RevolutionTime" not in exposure("PHILIPS")
    assert exposure("GE").RevolutionTime == 0.5

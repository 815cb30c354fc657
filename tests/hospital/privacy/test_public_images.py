"""The public images of private statistics are no member's patients, and their origin is shown."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.learning.lda.projection import Projection
from p2pftl.scenario.public_images import check_images_are_public, identify_files
from tests.support.hospital.federations import make_private, make_sites
from tests.support.hospital.nodes import (
    federate,
    name_patients,
    p2pftl,
    read_error,
    read_fingerprint,
)
from tests.support.hospital.pacs_studies import encode, make_series


def test_organiser_cannot_declare_copy_of_own_patient_as_public(tmp_path: Path) -> None:
    make_sites(tmp_path)
    Image.open(tmp_path / "north/ct/ill/3.png").save(tmp_path / "public/other.bmp")
    result = federate(tmp_path, **make_private(tmp_path))
    assert read_error(result).startswith(f"{codes.PATIENT_IDENTITY} privacy.public")
    assert not (tmp_path / "lung.federation").exists()


@pytest.mark.slow
def test_member_sees_origin_and_refuses_own_patient_among_public_images(tmp_path: Path) -> None:
    make_sites(tmp_path)
    shutil.copy(tmp_path / "south/ct/ill/3.png", tmp_path / "public")
    fingerprint = read_fingerprint(federate(tmp_path, **make_private(tmp_path)))
    for name in ("south", "west"):
        checked = p2pftl(
            tmp_path / name, "site", "check", "../lung.federation", "--accept", fingerprint
        )
        assert "201 images from the folder public" in " ".join(checked.output.split())
    assert "privacy.public" in read_error(p2pftl(tmp_path / "south", "site", "seal", "--yes"))
    assert p2pftl(tmp_path / "west", "site", "seal", "--yes").exit_code == 0

    # A patient of an earlier cohort does not become public either.
    (tmp_path / "west/ct/ill/4.png").rename(tmp_path / "public/4.png")
    name_patients(tmp_path / "west/ct")
    fingerprint = read_fingerprint(federate(tmp_path, **make_private(tmp_path)))
    checked = p2pftl(
        tmp_path / "west", "site", "check", "../lung.federation", "--accept", fingerprint
    )
    assert "privacy.public" in read_error(checked)


def test_resized_copies_and_other_studies_of_patients_are_not_public(tmp_path: Path) -> None:
    for number in range(2):
        coarse = Image.fromarray(np.random.default_rng(number).integers(0, 256, (16, 16), np.uint8))
        coarse.resize((64, 64)).save(tmp_path / f"{number}.png")
        coarse.resize((96, 96)).save(tmp_path / f"{number}.jpg")
        (tmp_path / f"{number}.dcm").write_bytes(encode(make_series("P7", number)[0]))
    patients = identify_files([tmp_path / "0.png", tmp_path / "0.dcm"])
    check_images_are_public(identify_files([tmp_path / "1.jpg"]), patients)
    for name in ("0.jpg", "1.dcm"):
        with pytest.raises(DataError, match=codes.PATIENT_IDENTITY):
            check_images_are_public(identify_files([tmp_path / name]), patients)


def test_origin_cannot_add_lines_to_consent_screen() -> None:
    forged = Projection(np.zeros(1), np.eye(1), "atlas\n\x1b[2Aprivacy  epsilon 1")
    assert Projection.from_bytes(forged.to_bytes()).origin.isprintable()

"""From the scanner through Orthanc to a node, and its answers back into Orthanc."""

import subprocess
from pathlib import Path

import highdicom
import numpy as np
import pytest
import yaml
from pydicom.dataset import Dataset
from pydicom.uid import ComprehensiveSRStorage, generate_uid

from examples.hospital.network import send_until_stored
from examples.hospital.pacs import OrthancPacs
from examples.hospital.scanners import SimulatedCt
from examples.hospital.sites import federate
from p2pftl.data.volumes.dicom_masks import closing_segmentation
from tests.support.data.ct_volume import PIXEL_MM, SLICE_MM, make_volume
from tests.support.data.nodules import PLANTED, scan_spheres, write_annotated
from tests.support.data.nodules import SLICE_MM as NODULE_SLICE_MM
from tests.support.experiments.report_regions import read_regions
from tests.support.hospital.pacs_sites import (
    ALONE,
    HELD_OUT,
    Tap,
    WatchedSite,
    fetch_answers,
    get_labels,
    hash_images,
    scan_patients,
)
from tests.support.hospital.pacs_studies import encode, make_mask, make_series

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("only_loopback")]

SEGMENTATION = {
    "name": "liver",
    "seed": 1,
    "rounds": 2,
    "live": {"new_studies": 24},
    "topology": {"use": "complete", "twins": 1},
    "data": {
        "use": "volumes",
        "structures": {"liver": "liver", "tumour": "tumour"},
        "spacing": [SLICE_MM, PIXEL_MM, PIXEL_MM],
        "validation": 0.35,  # enough patients to show that the model beats chance
    },
    "task": {"use": "segmentation", "patch": [16, 16]},
    "training": {"optimizer": "adam", "lr": 0.01, "steps": 60},
}
DETECTION = {
    "name": "nodules",
    "seed": 1,
    "rounds": 3,
    "live": {"new_studies": 1},  # so that the node goes on answering
    "topology": {"use": "complete", "twins": 1},
    "data": {"use": "dicom_boxes", "size": 64, "validation": 0.4},
    "task": {"use": "detection", "anchors": [6, 10, 15], "channels": 16, "hidden": 32},
    "training": {"optimizer": "adam", "lr": 0.003, "schedule": "cosine", "batch": 6, "steps": 70},
}


def list_errors(data: Dataset, folder: Path) -> list[str]:
    (file := folder / "answer.dcm").write_bytes(encode(data))
    lines = subprocess.run(["dciodvfy", file], capture_output=True, text=True).stderr.splitlines()
    assert {"ComprehensiveSR", "Segmentation"} & {*lines}
    return [line for line in lines if line.startswith("Error")]


@pytest.mark.ray
def test_node_trains_on_late_labels_and_sends_report_per_study_to_orthanc(
    tmp_path: Path, tap: Tap
) -> None:
    """Rounds run only for labelled studies, so 20 early ones bring about the first two."""
    site, studies = WatchedSite(tmp_path / "north", "ct-01", "CT01"), scan_patients("CT01", 40)
    early, late = studies[:20], studies[20:]
    with OrthancPacs(tmp_path / "orthanc", [site.station], site.address) as pacs:
        site.create(answers=pacs.address)
        with site.run_node(federate([site], ALONE, *HELD_OUT), "ray"):
            SimulatedCt(site.station).send(studies, pacs.address)
            site.wait("the studies", lambda: site.count_studies().waiting == 40)
            site.write_labels(get_labels(early))
            site.wait("two rounds", lambda: site.query("SELECT 1 FROM models WHERE round = 2"))
            assert site.count_studies().waiting == 20
            site.write_labels(get_labels(studies))
            site.wait("two more", lambda: site.query("SELECT 1 FROM models WHERE round = 4"))
            site.wait("the answers", lambda: site.count_sent() == 40)
        answers = [fetch_answers(pacs, study.objects) for study in studies]

    learnt, tested = tap.list_learnt(), tap.get_held_out("test")
    held_out = tested | tap.get_held_out("validation")
    # The second round of each cycle selects the key slices again, from the same images.
    assert {round: {*images} for round, images in learnt} == {
        **dict.fromkeys((0, 1), hash_images(early) - held_out),
        **dict.fromkeys((2, 3), hash_images(studies) - held_out),
    }
    assert hash_images(late) - held_out
    test_patients = [study for study in studies if hash_images([study]) & tested]
    assert len(test_patients) == site.count_studies().test > 0
    assert all(hash_images(test_patients).isdisjoint(images) for _, images in learnt)
    for study, (answer,) in zip(studies, answers, strict=True):
        assert answer.SOPClassUID == ComprehensiveSRStorage
        assert answer.PatientID == study.objects[0].PatientID
        assert list_errors(answer, tmp_path) == []


def draw_mask(kind: str, slices: list[Dataset], folder: Path) -> Dataset:
    mask = make_mask(kind, slices, ["liver", "tumour"], folder)
    mask.PatientID, mask.StudyInstanceUID = slices[0].PatientID, slices[0].StudyInstanceUID
    mask.SeriesInstanceUID = generate_uid()
    return mask


def test_node_trains_on_pacs_masks_and_returns_aligned_segmentation(
    tmp_path: Path, tap: Tap
) -> None:
    site = WatchedSite(tmp_path / "north", "ct-01", "SYNTH")
    *drawn, new = series = [make_series(f"patient {k}", k) for k in range(25)]
    masks = [
        draw_mask(("seg", "rtstruct")[k % 2], slices, tmp_path / "masks")
        for k, slices in enumerate(drawn)
    ]
    (scenario := tmp_path / "liver.yaml").write_text(yaml.safe_dump(SEGMENTATION))
    with OrthancPacs(tmp_path / "orthanc", [site.station], site.address) as pacs:
        site.create(answers=pacs.address, labels=None)
        with site.run_node(federate([site], scenario=scenario)):
            send_until_stored([data for one in series for data in one], site.station, pacs.address)
            site.wait("the studies", lambda: site.count_studies().waiting == 25)
            send_until_stored(masks, site.station, pacs.address)
            site.wait("the answers", lambda: site.count_sent() == 25)
        (answer,) = fetch_answers(pacs, new)
        images = pacs.read_series(new[0].StudyInstanceUID, new[0].SeriesInstanceUID)

    assert (site.count_used(), site.count_studies().waiting) == (24, 1)
    assert list_errors(answer, tmp_path) == []
    assert "Unusual input: no." in answer.ImageComments
    truth = make_volume()[1] > 0
    ct = highdicom.get_volume_from_series(images)
    with closing_segmentation(highdicom.seg.Segmentation.from_dataset(answer)) as segmentation:
        by_reference = segmentation.get_pixels_by_source_instance(
            [data.SOPInstanceUID for data in new], assert_missing_frames_are_empty=True
        ).any(-1)
        by_position = segmentation.get_volume().match_geometry(ct).array.any(-1)
    assert segmentation.FrameOfReferenceUID == new[0].FrameOfReferenceUID
    # The liver lies off the middle on each axis, so a flip or a shift by one voxel is below 0.9.
    assert 2 * (by_reference & truth).sum() / (by_reference.sum() + truth.sum()) > 0.9
    assert np.mean(by_position == (ct.array > 0)) > 0.99


def test_detection_report_in_pacs_locates_synthetic_nodules(tmp_path: Path) -> None:
    site, new = WatchedSite(tmp_path / "north", "ct-01", "SYNTH"), scan_spheres(99, PLANTED)
    (scenario := tmp_path / "nodules.yaml").write_text(yaml.safe_dump(DETECTION))
    with OrthancPacs(tmp_path / "orthanc", [site.station], site.address) as pacs:
        site.create(answers=pacs.address, labels=None)
        settings = yaml.safe_load((file := site.folder / "site.yaml").read_text())
        settings["twins"]["ct-01"] |= write_annotated(tmp_path / "annotated", 70)
        file.write_text(yaml.safe_dump(settings))
        with site.run_node(federate([site], scenario=scenario)):
            send_until_stored(new, site.station, pacs.address)
            site.wait("the answer", lambda: site.count_sent() == 1)
        (answer,) = fetch_answers(pacs, new)

    assert list_errors(answer, tmp_path) == []
    errors = np.abs(read_regions(answer, new) - PLANTED)
    assert (errors <= (2, 2, NODULE_SLICE_MM, 4)).all()

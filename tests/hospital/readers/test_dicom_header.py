"""Classify the files of a PACS export that are not plain slices."""

import os
import zlib
from pathlib import Path

import pydicom
import pytest
from pydicom.dataset import Dataset

from p2pftl.hospital.monitor.watch import watch_folder
from p2pftl.hospital.readers import headers
from tests.support.data.ct_file import DEFLATED, IMPLICIT, SECRET, encode, text, uid
from tests.support.scanner.ct_headers import (
    CURRENT,
    SPEED,
    drop,
    event,
    image,
    report,
    save,
    states,
    take,
)

IMAGE_TYPE, SOP_CLASS = 0x00080008, 0x00080016


def without_meta(whole: bytes) -> bytes:
    return whole[whole.index(b"\x08\x00", whole.index(b"1.2.840.10008.1.2")) :]


def test_watcher_ingests_or_reports_every_file_of_messy_pacs_export(tmp_path: Path) -> None:
    folder = tmp_path / os.fsdecode(b"M\xfcnchen")
    drop(folder, os.fsdecode(b"\x93\x8c\x8b\x9e/\xff.dcm"), image(1))
    (folder / "no preamble").write_bytes(encode(image(2))[132:])
    (folder / "no meta").write_bytes(without_meta(encode(image(3), IMPLICIT)))
    drop(folder, "not for training", image(4, tags={0x00281053: None, 0x00280301: ("CS", b"YES ")}))
    os.utime(drop(folder, "of the year 2300", image(5)), (1.05e10, 1.05e10))
    drop(folder, "odd", image(6, tags={CURRENT: ("IS", text("-5"))}))
    drop(folder, "scout", image(tags={IMAGE_TYPE: ("CS", text("ORIGINAL\\PRIMARY\\LOCALIZER"))}))
    drop(folder, "GE", image(tags={SOP_CLASS: ("UI", uid("1.2.840.10008.5.1.4.1.1.7"))}))
    protocol = ("CS", text("DERIVED\\SECONDARY\\OTHER\\CT_SOM5 PROT"))
    drop(folder, "Siemens", image(tags={IMAGE_TYPE: protocol}))
    drop(folder, "DICOMDIR", {0x00041220: ("SQ", b"")})
    save(report([event()], SOPClassUID="1.2.840.10008.5.1.4.1.1.88.59"), folder)
    said: list[str] = []
    out = tmp_path / os.fsdecode(b"\xfc")
    found = watch_folder(folder, out, every=0.001, once=True, say=said.append)
    assert (found.images, found.refused) == (6, {"E319": 1})
    assert found.set_aside == {"scout": 1, "screenshot": 2, "index": 1}
    for words in ("neither CT images nor", "1: scouts", "2: screenshots", "XRayTubeCurrent"):
        assert any(words in line for line in said)


def test_unexpected_parser_error_rejects_only_affected_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(headers, "parse_kernel", lambda *_: int(SECRET))
    files = [drop(tmp_path, "a", image()), save(report([event()]), tmp_path)]
    assert [result.outcome for result in take(tmp_path / "out", files)] == ["E311", "report"]


@pytest.mark.slow
def test_ingest_rejects_dicom_decompression_bomb(tmp_path: Path) -> None:
    meta = encode({}, DEFLATED).partition(DEFLATED.encode())
    (tmp_path / "a").write_bytes(meta[0] + meta[1] + zlib.compress(bytes(65 * 2**20), 1, -15))
    assert take(tmp_path / "out", [tmp_path / "a"])[0].outcome == "E323"


def group(**sequences: dict[str, object]) -> Dataset:
    data = Dataset()
    for name, values in sequences.items():
        item = Dataset()
        item.update(values)
        setattr(data, f"{name}Sequence", [item])
    return data


def test_ingest_treats_enhanced_ct_frames_as_slices_of_one_series(tmp_path: Path) -> None:
    moved = dict.fromkeys((CURRENT, SPEED, 0x00180060, 0x00189345, 0x00200032))
    path = drop(tmp_path, "a", image(tags=moved))
    data = pydicom.dcmread(path)
    data.SOPClassUID, data.NumberOfFrames = "1.2.840.10008.5.1.4.1.1.2.1", 3
    data.PixelData *= 3
    data.SharedFunctionalGroupsSequence = [
        group(
            CTXRayDetails={"KVP": 100},
            CTTableDynamics={"TableSpeed": 10.0},
            PixelMeasures={"SliceThickness": 5},
        )
    ]
    data.PerFrameFunctionalGroupsSequence = [
        group(
            CTExposure={"XRayTubeCurrentInmA": 100.0 * n, "CTDIvol": 4.0 * n},
            PlanePosition={"ImagePositionPatient": [0, 0, 5 * n]},
        )
        for n in (1, 2, 3)
    ]
    data.save_as(path)
    take(tmp_path / "out", [path])
    state = states(tmp_path / "out")["siemens-1"]
    paths = ("config.kvp", "config.ma", "tube.scan_s", "config.dlp_mGy_cm")
    assert [state.get(path) for path in paths] == [100, 200, 1.5, 8 * 1.5]

"""`python -m studies.lidc` builds what docs/how-to/lidc.md says."""

import json
import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pandas as pd
import pydicom
import pytest
from PIL import Image
from pycocotools.mask import iou
from scipy.optimize import linear_sum_assignment

from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.sources.boxes import CocoBoxes
from p2pftl.data.sources.images import Images
from studies.lidc import __main__ as command
from studies.lidc import output, scans, tables
from studies.lidc.annotations import open_database
from studies.lidc.pixels import extract_images
from studies.lidc.series import choose_series, list_series
from tests.support.data.hospital import draw_slice, make_slice, save
from tests.support.project.lidc_series import (
    LUNG_HU,
    NODULE_HU,
    make_series,
    outline,
    serve_bucket,
    write_series,
)

pytestmark = pytest.mark.xdist_group("lidc")  # the annotations are read once
ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/how-to/lidc.md"
THREE = [make_series(patient) for patient in range(3)]
STOPPED = """
import os, signal, sys
from studies.lidc import __main__ as command, output
from tests.support.project.lidc_series import make_series, write_series

def download(series, folder):
    write_series(series, folder)
    if series.patient == "P1":
        os.kill(os.getpid(), int(sys.argv[2]))

signal.signal(signal.SIGINT, signal.default_int_handler)
output.download_series, command.find_spec = download, bool
command.list_series = lambda: [make_series(patient) for patient in range(3)]
sys.exit(command.main(sys.argv[1:2]))
"""


@pytest.fixture
def fetched(monkeypatch, tmp_path):
    """The patients whose series were made up instead of downloaded."""
    patients = []

    def download(series, folder):
        assert not list(tmp_path.rglob("*.dcm")), "an earlier series is still on the disk"
        patients.append(series.patient)
        write_series(series, folder)

    monkeypatch.setattr(output, "download_series", download)
    return patients


@pytest.fixture(scope="module")
def listed():
    if not (find_spec("idc_index") and find_spec("pylidc")):
        pytest.skip("needs the extra lidc, which make test-all installs")
    return list_series()


@pytest.fixture
def extracts(real_data):
    """The third-party extracts on which the studies were measured."""
    source = real_data / "lidc_nodules/SOURCE.md"
    if not source.exists() or output.LICENCE in source.read_text():
        pytest.skip("P2PFTL_DATA does not hold the extracts behind docs/results")
    return real_data


def read_files(folder):
    return {p.relative_to(folder): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


def read_json(folder, name):
    return json.loads((folder / "luna_boxes" / name).read_text())


def test_lidc_build_derives_labels_and_boxes_from_radiologist_annotations(tmp_path, fetched):
    agreed = [outline(128 + shift, 320, rating) for shift, rating in ((-1, 1), (0, 4), (1, 4))]
    first = make_series(1, *agreed, outline(400, 100, 3), outline(128, 320, 2, z=40))
    command.build([first, make_series(2, mm=3)], tmp_path)
    crops = pd.read_csv(tmp_path / "lidc_nodules/manifest.csv")
    assert list(crops.label) == ["malignant", "benign", "malignant"]
    assert (list(crops.row), list(crops.readers)) == ([0, 2, 3], [3, 1, 3])
    assert list(crops.loc[0, ["kernel", "kvp", "site", "diameter_mm"]]) == [
        "B30f",
        120,
        "Siemens",
        8,
    ]
    assert pd.read_csv(tmp_path / "lidc_nodules/manifest_all.csv").label[1] == "uncertain"
    [box] = read_json(tmp_path, "coco.json")["annotations"]
    assert box["bbox"] == [81.5, 216.9, 13.8, 6.9]
    assert [box["readers"] for box in read_json(tmp_path, "ignore.json")] == [1]
    with Image.open(tmp_path / "luna_boxes/img/0000.jpg") as image:
        assert image.getpixel((88, 220)) == pytest.approx(191, abs=8)
        assert image.getpixel((220, 88)) == pytest.approx(36, abs=2)


@pytest.mark.parametrize("cosines", [[1, 0, 0, 0, 1, 0], [-1, 0, 0, 0, -1, 0], [0, 1, 0, 1, 0, 0]])
def test_lidc_crop_ignores_orientation_and_fills_padding_with_air(tmp_path, cosines):
    series = make_series(1, outline(20, 300))
    write_series(series, tmp_path, ImageOrientationPatient=cosines)
    expected = np.full((64, 64), LUNG_HU)
    expected[27:38, 22:43], expected[:, :14] = NODULE_HU, -1024
    np.testing.assert_array_equal(extract_images(series, tmp_path)["crops"], [expected])


@pytest.mark.parametrize(("number", "centre"), [(1, -1000), (10, NODULE_HU)])
def test_lidc_duplicate_slice_position_uses_lowest_instance_number(tmp_path, number, centre):
    write_series(THREE[0], tmp_path)
    tags = {"ImagePositionPatient": [0, 0, -10], "InstanceNumber": number}
    save(make_slice(draw_slice(0, (512, 512)), 2, **tags), tmp_path / "0.dcm")
    assert extract_images(THREE[0], tmp_path)["crops"][0, 32, 32] == centre


def test_lidc_scans_list_each_box_on_the_slice_that_shows_it(tmp_path, monkeypatch):
    monkeypatch.setattr(scans, "download_series", write_series)
    series = make_series(1, *[outline(128, 320)] * 3, outline(400, 100, z=40))
    scans.build_scans([series], tmp_path)
    folder = tmp_path / "lidc_series"
    boxes = pd.read_csv(folder / "nodules.csv")
    assert dict(zip(boxes.nodule, boxes.readers, strict=True)) == {1: 3, 2: 1}
    for box in boxes.itertuples():
        image = pydicom.dcmread(folder / box.file)
        hu = pydicom.pixels.apply_modality_lut(image.pixel_array, image)
        assert hu[int(box.top + box.bottom) // 2, int(box.left + box.right) // 2] == NODULE_HU
    with pytest.raises(UsageError, match="E601"):
        scans.build_scans([series], tmp_path)


def test_lidc_annotation_grouping_separates_adjacent_nodules():
    series = make_series(1, *[outline(100, 100), outline(124, 100)] * 3, *[outline(300, 9)] * 5)
    assert [len(nodule.readings) for nodule in series.scan.nodules] == [3, 3, 5]
    assert (len(series.crops), len(series.slices)) == (2, 1)


def test_lidc_selection_takes_one_series_per_patient_and_covers_scanners():
    second = make_series(2, outline(50, 50), outline(200, 200), vendor="TOSHIBA")
    assert [s.uid for s in choose_series([second, *THREE])] == ["1.0.0", "1.1.0", second.uid]
    assert [s.site for s in choose_series([*THREE, second], 2)] == ["Siemens", "Toshiba"]


def test_lidc_rebuild_downloads_only_missing_patients(tmp_path, fetched, capsys):
    for count in (2, 3, 1):
        command.build(THREE[:count], tmp_path)
        assert len(list(tmp_path.glob("*/img/*"))) == 2 * count
    assert fetched == ["P0", "P1", "P2"]
    assert "0.1 GB, 1 of 3 patients" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(("stop", "code"), [(signal.SIGINT, 130), (signal.SIGKILL, -9)])
def test_interrupted_lidc_build_resumes_to_identical_files(tmp_path, fetched, stop, code):
    words = [sys.executable, "-c", STOPPED, tmp_path / "stopped", str(stop.value)]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True)
    assert (ended.returncode, "Traceback" in ended.stderr) == (code, False)
    command.build(THREE, tmp_path / "stopped")
    assert fetched == ["P1", "P2"]
    command.build(THREE, tmp_path / "whole")
    assert read_files(tmp_path / "stopped") == read_files(tmp_path / "whole")


def test_lidc_build_reports_unreadable_series_and_writes_the_rest(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(output, "download_series", lambda _, to: write_series(THREE[0], to))
    with pytest.raises(DataError, match="1 of 2 patients are left out"):
        command.build([make_series(7, outline(50, 50, z=99)), THREE[0]], tmp_path)
    assert capsys.readouterr().err == "E301 P7: an outlined slice is missing\n"
    assert list(pd.read_csv(tmp_path / "lidc_nodules/manifest.csv").patient) == ["P0"]


def test_lidc_build_rejects_locked_or_already_populated_output_folder(tmp_path, fetched):
    with output.Output(tmp_path).lock(), pytest.raises(UsageError, match="E512"):
        command.build(THREE, tmp_path)
    (tmp_path / "luna_boxes").mkdir()
    with pytest.raises(UsageError, match="E601"):
        command.build(THREE, tmp_path)
    assert not fetched


@pytest.mark.slow
def test_lidc_command_fails_offline_or_on_partial_download_then_succeeds(
    tmp_path, listed, monkeypatch, capsys
):
    [series], bucket = choose_series(listed, 1), tmp_path / "bucket"
    words = [str(tmp_path / "out"), "--patients", "1"]
    write_series(series, bucket)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(command, "list_series", lambda: listed)
    monkeypatch.setattr("idc_index.index.aws_endpoint_url", "http://127.0.0.1:1")
    assert command.main(words) == 2
    said, error = capsys.readouterr()
    assert said.index("CC BY 3.0") < said.index("0.1 GB")
    assert ("cannot be reached" in error, error.count("\n")) == (True, 1)
    with serve_bucket(bucket) as address:
        monkeypatch.setattr("idc_index.index.aws_endpoint_url", address)
        count = len(list(bucket.iterdir()))
        assert command.main(words) == 2
        assert f"only {count} of {series.files} files" in capsys.readouterr().err
        for number in range(count, series.files):
            save(make_slice(draw_slice(0), 2, 1, 1000 + number), bucket / f"other-{number}.dcm")
        assert command.main(words) == 0
    with np.load(tmp_path / "out/lidc_nodules/hu.npz") as arrays:
        assert list(arrays["hu"][:, 32, 32]) == [NODULE_HU]


@pytest.mark.slow
def test_lidc_dataset_built_from_real_annotations_is_loadable(tmp_path, listed, fetched):
    chosen, folder = choose_series(listed, 9), tmp_path / "luna_boxes"
    assert len({series.scanner for series in chosen}) == 9
    command.build(chosen, tmp_path)
    with np.load(tmp_path / "lidc_nodules/hu.npz") as arrays:
        assert set(arrays["hu"][:, 32, 32]) == {NODULE_HU}
    coco = read_json(tmp_path, "coco.json")
    for box in coco["annotations"]:
        x, y, width, height = box["bbox"]
        with Image.open(folder / coco["images"][box["image_id"] - 1]["file_name"]) as image:
            assert np.mean(image.crop((x, y, x + width, y + height))) > 120
    manifest = tmp_path / "lidc_nodules/manifest.csv"
    for source, count in (
        (Images(manifest=str(manifest)), len(pd.read_csv(manifest))),
        (CocoBoxes(str(folder), str(folder / "coco.json"), size=352), len(coco["images"])),
    ):
        assert len(source.read(source.list_samples({}, 0).samples)) == count


@pytest.mark.slow
def test_lidc_annotations_match_slice_positions_and_docs_match_download_sizes(listed):
    query = "SELECT series_instance_uid AS uid, val FROM zvals JOIN scans ON scans.id = scan_id"
    with open_database() as database:
        positions = pd.read_sql(query, database).groupby("uid").val.apply(np.array)
    for series in listed:
        outlined = (z for nodule in series.scan.nodules for z in nodule.positions)
        assert all(abs(positions[series.uid] - z).min() < 0.005 for z in outlined)
    trial, whole = (sum(s.megabytes for s in choose_series(listed, n)) / 1000 for n in (9, None))
    assert f"trial: {trial:.1f} GB" in PAGE.read_text()
    assert f"{len(choose_series(listed))} patients with nodules: {whole:.0f} GB" in PAGE.read_text()


def pair_rows(used, built, measure_cost):
    """Pair the rows of each patient one to one; the extracts do not name their nodules."""
    pairs, groups = [], dict(list(built.groupby("patient")))
    for patient, rows in used[used.patient.isin(groups)].groupby("patient"):
        i, j = linear_sum_assignment(measure_cost(rows, groups[patient]))
        pairs += zip(rows.index[i], groups[patient].index[j], strict=True)
    i, j = np.transpose(pairs)
    return used.loc[i].reset_index(), built.loc[j].reset_index()


@pytest.mark.slow
def test_lidc_docs_report_correct_nodule_agreement_with_reference_dataset(extracts, listed):
    used = pd.read_csv(extracts / "lidc_nodules/manifest.csv")
    built = pd.DataFrame(tables.list_crops(choose_series(listed)))
    assert list(used) == tables.CROP_COLUMNS
    a, b = pair_rows(
        used, built, lambda a, b: abs(a.diameter_mm.values[:, None] - b.diameter_mm.values) ** 0.5
    )
    certain = built[built.label != "uncertain"]
    check_page(
        f"have {len(used):,} nodules of {used.patient.nunique()} patients",
        f"gives {len(certain):,} of {certain.patient.nunique()}",
        f"{100 * sum(a.label == b.label) / len(used):.1f} % have the same label",
    )


@pytest.mark.slow
def test_lidc_docs_report_correct_box_agreement_with_reference_dataset(extracts, listed):
    def overlap(a, b):
        return iou(np.stack(a.bbox), np.stack(b.bbox), [0] * len(b))

    coco = tables.make_coco(*tables.list_slices(choose_series(listed)))
    used, built = (
        pd.DataFrame(c["annotations"]).join(pd.DataFrame(c["images"]).set_index("id"), "image_id")
        for c in (read_json(extracts, "coco.json"), coco)
    )
    assert list(used) == list(built)
    assert list(pd.read_csv(extracts / "luna_boxes/manifest.csv")) == tables.SLICE_COLUMNS
    found = overlap(*pair_rows(used, built, lambda a, b: -overlap(a, b))).diagonal()
    share = 100 * sum(found >= 0.5) / len(used)
    check_page(f"{share:.1f} % of their boxes have a match with an IoU of 0.5")


def check_page(*statements):
    assert not [text for text in statements if text not in PAGE.read_text()], "\n".join(statements)

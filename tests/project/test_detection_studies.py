"""The detection studies: their data, their scenarios and their statistics."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image

from p2pftl.data.boxes import BoxCohort, label_images
from p2pftl.data.sources.boxes import CocoBoxes
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.reporting.results.evaluation.detections import ScoredDetections
from studies import covid_xray
from studies.detectors import compare_detectors
from studies.study import HOME, read_results
from tests.support.project.markdown import commands

SIDE = 64
LUNGS = [(8, 10, 20, 40), (36, 12, 20, 42)]  # left, top, width, height
INFECTIONS = [(10, 12, 10, 10), (40, 30, 8, 12), (50, 50, 3, 3)]  # the last is too small


def write_mask(file: Path, boxes: list[tuple[int, int, int, int]]) -> None:
    mask = np.zeros((SIDE, SIDE), np.uint8)
    for left, top, width, height in boxes:
        mask[top : top + height, left : left + width] = 255
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(mask).save(file)


@pytest.fixture
def download(tmp_path: Path) -> Path:
    """A folder like the unpacked COVID-QU-Ex, with two images for each split and class."""
    generator = np.random.default_rng(0)
    for part in ("Infection Segmentation Data", "Lung Segmentation Data"):
        for split in covid_xray.SPLITS:
            for label in covid_xray.LABELS:
                folder = tmp_path / "covidqu" / part / part / split / label
                (folder / "images").mkdir(parents=True)
                for name in ("a (1).png", "b.png"):
                    pixels = generator.integers(0, 256, (SIDE, SIDE), np.uint8)
                    Image.fromarray(pixels).save(folder / "images" / name)
                    write_mask(folder / "lung masks" / name, LUNGS)
                    if part.startswith("Infection"):
                        regions = INFECTIONS if label == "COVID-19" else []
                        write_mask(folder / "infection masks" / name, regions)
    return tmp_path / "covidqu"


def test_documented_command_converts_covid_xray_masks_into_boxes(
    download: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (command,) = (one for one in commands("docs/how-to/radiographs.md") if "studies." in one)
    assert covid_xray.main(command.replace("~/", "").split()[3:]) == 0
    folder = tmp_path / "ct-data/covid_xray"
    rows = [*csv.DictReader((folder / "manifest.csv").read_text().splitlines())]
    assert len(rows) == 18
    diagnosis = json.loads((folder / "diagnosis.json").read_text())
    names = {one["id"]: one["name"] for one in diagnosis["categories"]}
    boxes = diagnosis["annotations"]
    assert [names[box["category_id"]] for box in boxes] == [row["label"] for row in rows]
    assert {tuple(box["bbox"]) for box in boxes} == {(8, 10, 48, 44)}
    infections = json.loads((folder / "infection.json").read_text())["annotations"]
    assert {tuple(box["bbox"]) for box in infections} == {*INFECTIONS[:2]}
    assert [rows[box["image_id"] - 1]["label"] for box in infections] == ["covid"] * 12
    source = CocoBoxes(str(folder), str(folder / "infection.json"), size=SIDE)
    splits = sorted(sample.split for sample in source.list_samples({}, 0).samples)
    assert splits == ["test"] * 6 + ["train"] * 6 + ["val"] * 6


@pytest.mark.parametrize(
    ("fault", "code"), [("no download", "E301"), ("no mask", "E301"), ("second time", "E510")]
)
def test_radiograph_data_set_builder_reports_error_in_one_line_and_writes_nothing(
    fault: str, code: str, download: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "data"
    if fault == "no download":
        download /= "Lung Segmentation Data"
    elif fault == "no mask":
        min(download.rglob("infection masks/b.png")).unlink()
    else:
        assert covid_xray.main([str(download), str(out), "--images", "4"]) == 0
    before = sorted(out.rglob("*"))
    assert covid_xray.main([str(download), str(out)]) == 2
    error = capsys.readouterr().err
    assert (error.split()[0], error.count("\n")) == (code, 1)
    assert sorted(out.rglob("*")) == before


def make_detector(hits: int) -> ScoredDetections:
    """Return a detector that finds the box in the first `hits` of 20 images, and nothing else."""
    boxes = (np.array([[0.0, 0, 10, 10]]),) * 20
    kinds = (np.ones(1, np.int64),) * 20
    no_pixels = np.empty((20, 0, 0), np.uint8)
    truth = BoxCohort(no_pixels, label_images(kinds), "grey", boxes=boxes, kinds=kinds)
    found = [np.array([[0.0, 0, 10, 10, 0.9, 1]])] * hits + [np.empty((0, 6))] * (20 - hits)
    return ScoredDetections(found, truth, np.arange(20), np.zeros(20))


def test_detector_comparison_averages_local_models_and_pairs_seeds() -> None:
    gossip = [[make_detector(hits)] for hits in (18, 20, 19)]
    local = [[make_detector(hits), make_detector(hits + 2)] for hits in (3, 5, 4)]
    results = compare_detectors({"gossip": gossip, "local": local}, "gossip")
    sensitivity = results["local"]["sensitivity"]
    assert sensitivity["seeds"] == pytest.approx([0.2, 0.3, 0.25])
    assert sensitivity["difference"][0] == pytest.approx(-0.7)
    assert sensitivity["verdict"] == "worse"
    # The seeds differ by the same amount, so the width of the interval comes from the patients.
    assert sensitivity["difference"][2] - sensitivity["difference"][1] > 0.2
    assert "difference" not in results["gossip"]["sensitivity"]


@pytest.mark.parametrize(
    ("scenario", "boxes"),
    [
        ("radiographs/diagnosis.yaml", "covid_xray/diagnosis.json"),
        ("radiographs/infection.yaml", "covid_xray/infection.json"),
        ("detection/nodules.yaml", "luna_boxes/coco.json"),
    ],
)
@pytest.mark.slow
def test_detection_benchmarks_use_same_settings_as_generated_default_config(
    scenario: str, boxes: str, real_data: Path, tmp_path: Path
) -> None:
    labels = real_data / boxes
    written = write_starter_scenario(
        str(tmp_path / "starter"), labels.parent, ImportOptions(labels=labels)
    )
    starter = yaml.safe_load(written.path.read_text())
    study = yaml.safe_load((HOME / scenario).read_text())
    for key in ("rounds", "topology", "task", "model", "method", "training", "compute"):
        assert study[key] == starter[key], key
    for key in ("size", "split", "validation"):
        assert study["data"][key] == starter["data"][key], key


def test_detection_results_support_documented_conclusions() -> None:
    radiographs = read_results("radiographs")
    for name, least in {"diagnosis": 0.92, "infection": 0.42}.items():
        starter = radiographs[name]["starter"]["map_50"]
        assert len(starter["seeds"]) == 3
        assert starter["mean"][0] >= least
    methods = radiographs["methods"]
    verdicts = {name: own["map_50"].get("verdict") for name, own in methods.items()}
    assert verdicts.pop("local") == "worse"
    assert {*verdicts.values()} == {None, "undecided"}
    for scores in read_results("detection")["scans"].values():
        assert scores["found"] == scores["nodules"] == 7
        assert scores["false_positives"] <= 40

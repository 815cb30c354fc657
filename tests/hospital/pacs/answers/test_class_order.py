"""Tables, exports and reports name the right class if the classes are in no alphabetical order."""

import csv
import json
from pathlib import Path

import highdicom
import numpy as np
import pytest
import torch

from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.data.ct_volume import write_series
from tests.support.experiments.trained_models import train
from tests.support.hospital.answering import TWIN, LoggedStore, Trained
from tests.support.hospital.nodes import p2pftl
from tests.support.hospital.pacs_results import answer_all, read_values

# Sorting the three is a rotation, so that applying it in the wrong direction shows too.
HU = {"water": 0, "calcium": 160, "fat": -120}
WINDOW = 40, 400


def make_tissue(name: str, seed: int) -> np.ndarray:
    return np.random.default_rng(seed).normal(HU[name], 10, (2, 16, 16)).astype(np.int16)


@pytest.fixture(scope="module", params=[3, slow(2)])
def classes(request: pytest.FixtureRequest) -> list[str]:
    """With two classes a model has a threshold."""
    return [*HU][: request.param]


@pytest.fixture(scope="module")
def model(classes: list[str], tmp_path_factory: pytest.TempPathFactory) -> Trained:
    folder, lines = tmp_path_factory.mktemp("tissues"), ["file,label"]
    for number, name in enumerate(sorted(classes) * 8):
        write_series(folder / f"d/{number}", make_tissue(name, number), f"patient {number}")
        lines.append(f"d/{number},{name}")
    (folder / "t.csv").write_text("\n".join(lines))
    data = {"use": "dicom", "path": folder, "manifest": folder / "t.csv", "classes": classes}
    run = train(folder / "run", data | {"size": 16, "window": [*WINDOW]}, method="gossip_lda").path
    source = load_scenario(run / "scenario.yaml").data.source
    return Trained(run / f"models/{TWIN}.safetensors", source, source.list_samples({}, 0).samples)


@pytest.mark.slow
def test_prediction_csv_names_correct_class_with_unsorted_class_list(
    model: Trained, classes: list[str], tmp_path: Path
) -> None:
    for name in classes:
        write_series(tmp_path / name, make_tissue(name, 100), name)
    result = p2pftl(tmp_path, "predict", model.file, *classes, "--out", "table.csv")
    assert result.exit_code == 0, result.output
    rows = [*csv.DictReader((tmp_path / "table.csv").read_text().splitlines())]
    assert sum(int(row.get("images", 1)) for row in rows) == 2 * len(classes)
    for row in rows:
        truth = Path(row.get("folder") or Path(row["file"]).parent).name
        assert row["prediction"] == row.get("series prediction", truth) == truth
        assert float(row[f"p({truth})"]) > 0.5


@pytest.mark.slow
def test_exported_model_lists_classes_in_output_order(
    model: Trained, classes: list[str], tmp_path: Path
) -> None:
    result = p2pftl(tmp_path, "export", model.file, "--format", "torch", "--out", ".")
    assert result.exit_code == 0, result.output
    extra = {"p2pftl.json": ""}
    network = torch.export.load(tmp_path / f"{TWIN}.pt2", extra_files=extra).module()
    hu = np.stack([make_tissue(name, 100)[:1] for name in classes])
    outputs = network(torch.from_numpy((hu - WINDOW[0]) / WINDOW[1] + 0.5).float())
    assert json.loads(extra["p2pftl.json"])["classes"] == classes
    assert outputs.argmax(1).tolist() == [*range(len(classes))]


@pytest.mark.slow
def test_dicom_report_names_correct_class_with_unsorted_class_list(
    model: Trained, classes: list[str], logged_store: LoggedStore, tmp_path: Path
) -> None:
    logged_store.serve(model)
    for name in classes:
        logged_store.receive(name, write_series(tmp_path / name, make_tissue(name, 100), name))
    for name, file in zip(classes, answer_all(logged_store), strict=True):
        values = read_values(highdicom.sr.srread(file))
        assert values["Class"] == name
        assert values[f"p({name})"] > 0.5
        thresholds = [key for key in values if key.startswith("Threshold")]
        assert thresholds == ["Threshold for p(calcium)"] * (len(classes) == 2)

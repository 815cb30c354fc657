"""Blocks of files and single images are not called patients, and come with a warning."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image
from typer.testing import CliRunner

from tests.support.cli.app import app
from tests.support.runs import run_locally

COUNTED_PATIENTS = re.compile(r"\d (test )?patients?\b|per patient|each patient,|data patients")


def write_scenario(folder: Path, **data: object) -> Path:
    for k in range(32):
        (place := folder / "pictures" / "ab"[k % 2]).mkdir(parents=True, exist_ok=True)
        pixels = np.random.default_rng(k).integers(0, 256, (16, 16), np.uint8)
        Image.fromarray(pixels).save(place / f"{k}.png")
    scenario = {
        "seed": 1,
        "rounds": 1,
        "topology": {"use": "line", "twins": 2},
        "data": {"use": "images", "path": "pictures", "size": 16, **data},
        "training": {"steps": 1},
        "privacy": {"noise": 1},
    }
    (folder / "s.yaml").write_text(yaml.safe_dump(scenario))
    return folder / "s.yaml"


def test_private_simulation_refuses_blocks_of_files(tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["plan", str(write_scenario(tmp_path, block=2))])
    assert result.exit_code == 2
    assert "E165" in result.output


@pytest.mark.slow
def test_plan_names_image_as_privacy_unit_without_patient_ids(tmp_path: Path) -> None:
    plan = CliRunner().invoke(app, ["plan", str(write_scenario(tmp_path))]).output
    assert "E306" in plan
    assert "per image" in plan
    assert not COUNTED_PATIENTS.search(plan)


@pytest.mark.slow
def test_run_without_patient_ids_warns_and_claims_privacy_per_image_only(
    tmp_path: Path,
) -> None:
    ran = run_locally(write_scenario(tmp_path), out=tmp_path / "run")
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert [note[:4] for note in summary["data_notes"]] == ["E306"]
    assert summary["privacy"]["unit"] == "image"
    report = re.sub(r"<[^>]+>", " ", (tmp_path / "run" / "report.html").read_text())
    assert "optimistic" in report
    assert not COUNTED_PATIENTS.search(report)
    assert ran.code == 0

"""Test the out-of-distribution flag on real images."""

from pathlib import Path
from typing import Any

import nibabel
import pytest

import p2pftl
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.series import UNFAMILIAR
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.experiments.runner.restored_plan import restore_plan
from tests.support.hub import require_hub_model
from tests.support.runs import write_scenario

BACKBONE = "timm/resnet18.a1_in1k"


@pytest.mark.slow
def test_ood_check_flags_hand_xrays_but_not_held_out_ct(real_data: Path, tmp_path: Path) -> None:
    require_hub_model(BACKBONE)
    manifest = real_data / "sars_cov2_ct" / "manifest.csv"
    scenario = {
        "seed": 11,
        "rounds": 1,
        "topology": {"use": "ring", "twins": 4},
        "data": {"use": "images", "manifest": str(manifest), "block": 8},
        "model": BACKBONE,
        "method": "gossip_lda",
    }
    file = write_scenario(tmp_path, scenario)
    run = p2pftl.run(file, out=tmp_path / "run", executor="local", quiet=True)
    held_out = [sample.file for sample in restore_plan(run.path).test_samples]
    hands = sorted((real_data / "mednist" / "Hand").iterdir())[5::10]
    for name in run.twins:
        model = run.twin(name)
        flagged = [float(model.predict(files)[UNFAMILIAR].mean()) for files in (hands, held_out)]
        print(name, "flagged of hands and of CT:", flagged)
        assert flagged[0] >= 0.95
        assert flagged[1] <= 0.05


@pytest.mark.slow
def test_ood_check_flags_abdomen_ct_but_not_held_out_head_ct(
    real_data: Path, tmp_path: Path
) -> None:
    heads = sorted((real_data / "volumes" / "openkbp" / "ct").iterdir())
    rows = [f"ct/{file.name},mask/{file.name},{file.name}" for file in heads[:40]]
    (tmp_path / "heads.csv").write_text("\n".join(["image,mask,patient", *rows]))
    scenario = {
        "seed": 1,
        "rounds": 1,
        "topology": {"use": "complete", "twins": 1},
        "data": {
            "use": "volumes",
            "path": str(heads[0].parents[1]),
            "manifest": "heads.csv",
            "structures": {"brainstem": "1"},
            "spacing": [5, 5, 5],
            "window": [1064, 400],  # the files hold HU + 1024
        },
        "task": {"use": "segmentation", "dimensions": 3},
        "training": {"steps": 1},
    }
    file = write_scenario(tmp_path, scenario)
    run = p2pftl.run(file, out=tmp_path / "run", executor="local", quiet=True)
    scan: Any = nibabel.load(real_data / "volumes" / "totalseg_example" / "example_ct_sm.nii.gz")
    abdomen = tmp_path / "abdomen.nii"
    nibabel.save(type(scan)((scan.get_fdata() + 1024).clip(0), scan.affine), abdomen)
    model = load_model(run.path / "models" / "ct-01.safetensors")
    answers = predict_files(model, [abdomen, *heads[40:]], tmp_path / "masks")
    other_region, *held_out = (row[UNFAMILIAR] for row in answers.rows)
    print("flagged of", len(held_out), "heads:", sum(held_out))
    assert other_region
    assert sum(held_out) / len(held_out) <= 0.05

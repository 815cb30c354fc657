"""Test the flag for unfamiliar input with the tutorial's model on real images."""

from __future__ import annotations

from pathlib import Path

import pytest

import p2pftl
from p2pftl.inference.series import UNFAMILIAR
from p2pftl.runner.restored_plan import restore_plan
from tests.hub import require_hub_model
from tests.runs import write_scenario

BACKBONE = "timm/resnet18.a1_in1k"


@pytest.mark.slow
def test_hands_are_flagged_and_held_out_ct_is_not(real_data: Path, tmp_path: Path) -> None:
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

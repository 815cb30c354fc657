"""Our values of CatPhan and ACR modules against pylinac's, on the same synthetic series.

Pylinac is no dependency. Install it apart and name its interpreter:

    python -m venv /tmp/pylinac && /tmp/pylinac/bin/pip install pylinac==3.49.0
    P2PFTL_PYLINAC=/tmp/pylinac/bin/python pytest -m slow -s tests/hospital/qa/test_pylinac.py
"""

import json
import os
import subprocess
from pathlib import Path

import pytest

from p2pftl.hospital.monitor.external_phantoms import check_phantom_files
from tests.support.scanner.drawn_phantoms import Drawing

PYTHON = os.environ.get("P2PFTL_PYLINAC", "")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not PYTHON, reason="P2PFTL_PYLINAC names no Python with pylinac"),
]

# pylinac finds centre, roll and slice by itself; modules that are not drawn are left out
SCRIPT = """
import json, sys
from pylinac import ACRCT, CatPhan504, CatPhan604, ct
model, folder = sys.argv[1:]
if model == "acr":
    phantom = ACRCT(folder)
    phantom.analyze()
    rois, uniform = phantom.ct_calibration_module.rois, phantom.uniformity_module
else:
    phantom = {"504": CatPhan504, "604": CatPhan604}[model](folder)
    inserts = {"504": ct.CTP404CP504, "604": ct.CTP404CP604}[model]
    phantom.modules = {inserts: {"offset": 0}, ct.CTP486: {"offset": 70}}
    phantom.analyze()
    rois, uniform = phantom.ctp404.rois, phantom.ctp486
rois = {**rois, "centre": uniform.rois["Center"]}
print(json.dumps({name.lower(): roi.pixel_value for name, roi in rois.items()}))
"""


@pytest.mark.parametrize(("roll", "centre"), [(0, (0, 0)), (2, (8, -11))])
@pytest.mark.parametrize("model", ["504", "604", "acr"])
def test_phantom_hu_measurements_match_pylinac(
    tmp_path: Path, model: str, roll: int, centre: tuple[int, int]
) -> None:
    for number in range(48):
        drawing = Drawing(512, 250, centre)
        if number >= 14:
            drawing.disc(100, 2) if model == "acr" else drawing.catphan(12)
        else:
            drawing.acr(roll) if model == "acr" else drawing.ctp404(roll, bones=model == "604")
        drawing.write(tmp_path / f"{number}.dcm", number + 1, z=2.5 * number)
    run = subprocess.run(
        [PYTHON, "-c", SCRIPT, model, str(tmp_path)], capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stderr
    poly = "polyethylene" if model == "acr" else "polystyrene"
    names = {"poly": poly, "20% bone": "bone_20", "50% bone": "bone_50"}
    theirs = {names.get(name, name): hu for name, hu in json.loads(run.stdout).items()}
    checks = check_phantom_files([tmp_path]).checks.values()
    ours = {name: hu for (check,) in checks for name, hu in check.values.items()}
    assert ours.keys() - theirs.keys() == {"edge", "noise"}
    differences = {name: round(ours[name] - hu, 1) for name, hu in theirs.items()}
    print(model, differences)
    assert max(map(abs, differences.values())) <= 2

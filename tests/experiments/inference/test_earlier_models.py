"""Test that the code in models saved by version 0.2.0 can still use its old import paths."""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path

import pytest

import p2pftl
from p2pftl import policies
from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.plugins.policy_files import PolicyFile, import_policy_file
from tests.data.ct_volume import make_volume, write_series
from tests.experiments.inference.conftest import train
from tests.experiments.inference.test_models import ROOT, forge_card

IMPORTS = "from p2pftl.policies import Batch, Metric, MetricSet, NetworkTask\n"
IMPORTS_OF_0_2_0 = """\
from p2pftl.metrics import Metric, MetricSet
from p2pftl.tasks.interfaces import Batch
from p2pftl.tasks.network_task import NetworkTask
"""


def test_version_0_2_0_model_with_custom_task_still_predicts(tmp_path: Path) -> None:
    source = (ROOT / "examples/own_task.py").read_text()
    old = source.replace(IMPORTS, IMPORTS_OF_0_2_0).encode()
    (tmp_path / "own_task.py").write_bytes(old)
    data = {"use": "synthetic_ct", "patients": 8, "slices": 1}
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path)
        with pytest.raises(P2pftlError, match=codes.USER_CODE_NOT_LOADED):  # it can be corrected
            train(tmp_path / "refused", data, task="own_task:TissueShare")
        patch.chdir(ROOT / "examples")
        run = train(tmp_path / "run", data, task="own_task:TissueShare")
    task = {"use": f"own_task:TissueShare@sha256:{hashlib.sha256(old).hexdigest()}"}
    model = p2pftl.load_model(forge_card(run, tmp_path / "model", task=task))
    files = write_series(tmp_path / "ct", make_volume()[0])
    assert [*model.predict(files)["output 1"]] == [*run.twin("ct-01").predict(files)["output 1"]]
    assert not {"p2pftl.metrics", "p2pftl.tasks"} & sys.modules.keys()


@pytest.mark.parametrize(
    ("statement", "expression", "name"),
    [
        ("from p2pftl.data.scanner import Scanner", "Scanner", "AcquisitionSettings"),
        ("from p2pftl.learning.config import Compute, Recipe as R", "R", "TrainingConfig"),
        ("from p2pftl.protocol.interfaces import Pace, ExchangePolicy as E", "E", "ExchangePolicy"),
        ("from p2pftl.world import topology", "topology.Topology", "Topology"),
        ("from p2pftl import metrics", "metrics.Metric", "Metric"),
        ("import p2pftl.utils.rng as rng", "rng.make_generator", "make_generator"),
        ("import p2pftl.tasks.interfaces", "p2pftl.tasks.interfaces.Batch", "Batch"),
        ("from p2pftl.policies import Batch", "Batch", "Batch"),
    ],
)
def test_saved_model_code_resolves_legacy_imports_inside_functions(
    statement: str, expression: str, name: str
) -> None:
    source = f"def find():\n    {statement}\n    return {expression}\n".encode()
    module = import_policy_file(PolicyFile("old.py", source, is_of_model=True))
    assert module.find() is getattr(policies, name)


def test_saved_model_code_importing_removed_name_raises_with_line_number() -> None:
    source = b"import os, sys\n\nfrom p2pftl.strategies.server.ifca import Ifca\n"
    with pytest.raises(P2pftlError, match=rf"{codes.USER_CODE_NOT_LOADED}.*old\.py:3"):
        import_policy_file(PolicyFile("old.py", source, is_of_model=True))

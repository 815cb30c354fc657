"""The demo of examples/hospital as a whole."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.hosts.namespaces import ROOT


@pytest.mark.slow
def test_hospital_demo_runs_end_to_end(tmp_path: Path) -> None:
    command = sys.executable, "-m", "examples.hospital", "--pacs=builtin", f"--out={tmp_path}"
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert "quarantined" in done.stdout
    assert len([*tmp_path.glob("*/site/site.html")]) == 3

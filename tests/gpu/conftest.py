"""The tests of this folder need an NVIDIA GPU. `make test-gpu` runs them."""

from pathlib import Path

import pytest

from p2pftl.learning.networks.device import find_gpu_problem
from tests.support.experiments.device_runs import write_case_files


@pytest.fixture(autouse=True)
def require_gpu() -> None:
    if problem := find_gpu_problem():
        pytest.skip(f"no usable GPU: {problem.cause}")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return write_case_files(tmp_path)

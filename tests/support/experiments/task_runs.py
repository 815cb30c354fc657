"""Run one of the task cases, and read its model."""

from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load

from tests.support.experiments.task_cases import BASE, CASES, SGD
from tests.support.runs import CliResult, run_locally, write_scenario


def train(folder: Path, task: str, **changes: Any) -> CliResult:
    settings = CASES[task] | {"training": SGD} | changes
    folder.mkdir(exist_ok=True)
    result = run_locally(write_scenario(folder, BASE, **settings), "-q", out=folder / "run")
    assert result.code == 0, result.out + result.err
    return result


def read_weights(result: CliResult) -> np.ndarray:
    tensors = load((result.folder / "models/ct-01.safetensors").read_bytes())
    return np.concatenate([tensors[name].ravel() for name in sorted(tensors)])

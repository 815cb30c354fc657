"""Test that processes which a user's file starts find the classes and functions of that file."""

from pathlib import Path

import pytest

from tests.support.runs import run_in_new_process, write_scenario

PROJECT = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, default_collate
from neighbour import WIDTH

def make_row(seed):
    return torch.randn(WIDTH, generator=torch.Generator().manual_seed(seed)).tolist()

class Rows(Dataset):
    class Flip:
        def __call__(self, row):
            return -row

    def __init__(self, rows):
        self.inputs = torch.tensor(rows)
        self.transform = self.Flip()

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return self.transform(self.inputs[index]), int(self.inputs[index].sum() > 0)

    @staticmethod
    def collate(items):
        return default_collate(items)

class Network(nn.Linear):
    def __init__(self):
        super().__init__(WIDTH, 2)

def build_data():
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return Rows(list(pool.map(make_row, range(80))))

def train(network, loader, round):
    parts = {"batch_sampler": loader.batch_sampler, "collate_fn": loader.collate_fn}
    as_in_guide = DataLoader(loader.dataset, **parts, num_workers=1)
    own = DataLoader(Rows([make_row(0)] * 3), collate_fn=Rows.collate, num_workers=1)
    assert len(list(as_in_guide)) == len(loader)
    assert len(list(own)) == 3
"""
SCENARIO = {
    "rounds": 1,
    "topology": {"use": "complete", "twins": 1},
    "data": {"use": "dataset", "build": "project:build_data"},
    "model": "project:Network",
    "training": {"function": "project:train"},
}


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["local", pytest.param("ray", marks=pytest.mark.ray)])
def test_workers_of_loaders_and_pools_import_the_file_that_the_scenario_names(
    executor: str, tmp_path: Path
) -> None:
    (tmp_path / "project.py").write_text(PROJECT)
    (tmp_path / "neighbour.py").write_text("WIDTH = 8\n")
    file = write_scenario(tmp_path, SCENARIO)
    ended = run_in_new_process("run", file, "--executor", executor, "--out", tmp_path / "run")
    assert ended.returncode == 0, ended.stdout + ended.stderr

"""Every item of a user's dataset is read and hashed before a run."""

import pickle
import subprocess
import sys
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import Tensor

from p2pftl.data.datasets.given import Datasets
from p2pftl.data.datasets.items import hash_content
from p2pftl.data.datasets.site_dataset import open_datasets

COUNT = 100


class PartlyRandom:
    """Equal items, which get random noise from the index `first_random` on."""

    def __init__(self, first_random: int) -> None:
        self.first_random = first_random

    def __len__(self) -> int:
        return COUNT

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return torch.rand(4) if index >= self.first_random else torch.zeros(4), index


@pytest.mark.parametrize("first_random", [0, 1, 40, COUNT - 1, COUNT])
def test_copies_stay_equal_wherever_the_random_transforms_begin(first_random: int) -> None:
    [dataset] = open_datasets(PartlyRandom(first_random), "data")
    survey = dataset.survey
    assert survey.is_random == (first_random < COUNT)
    assert [item.label for item in survey.items] == [*range(COUNT)]
    assert len({item.copy_key for item in survey.items[first_random:]}) <= 1


def test_items_without_random_transforms_share_their_seeding(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seed = Mock(wraps=np.random.seed)
    monkeypatch.setattr(np.random, "seed", seed)
    [dataset] = open_datasets(PartlyRandom(COUNT), "data")
    assert len(dataset.survey.items) == COUNT
    assert 0 < seed.call_count < COUNT / 10


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64, torch.bfloat16])
def test_hash_of_a_tensor_depends_on_its_values_and_not_on_their_storage(
    dtype: torch.dtype,
) -> None:
    plain = torch.arange(6).reshape(2, 3).to(dtype)
    forms = [plain, plain.T.contiguous().T, torch.nn.Parameter(plain, False)]
    assert len({*map(hash_content, forms)}) == 1
    assert hash_content(plain) not in map(hash_content, [plain.flip(0), plain.reshape(3, 2)])


@pytest.mark.slow
def test_actor_loads_given_datasets_without_importing_the_api_or_the_reports() -> None:
    content = pickle.dumps(Datasets((torch.zeros(2, 4), torch.arange(2)), "data"))
    code = "import pickle, sys; pickle.load(sys.stdin.buffer); print(*sys.modules)"
    output = subprocess.check_output([sys.executable, "-c", code], input=content).decode()
    assert not {"p2pftl.experiments", "p2pftl.reporting"} & {*output.split()}

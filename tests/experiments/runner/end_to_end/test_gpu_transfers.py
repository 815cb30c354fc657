"""Count what crosses the bus to a stand-in GPU, and how often the host waits for it."""

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import p2pftl
from p2pftl.learning import device_memory
from p2pftl.learning.device_memory import DeviceMemory
from tests.support.cases import keep_fast
from tests.support.experiments.device_runs import write_case_files
from tests.support.experiments.task_cases import BASE, CASES, SGD
from tests.support.hub import save_timm_model
from tests.support.runs import run_locally, write_scenario
from tests.support.stand_in_gpu import GPU, MEMORY, use_stand_in_gpu

IMAGE_BYTES = 32 * 32
SMALL = 512  # bytes: the targets and outputs of a batch are fewer, and its images are more
AUGMENTED = {"training": SGD | {"shift": 2, "flip": True, "batch": 2}}
COUNTED = {
    "augmented": AUGMENTED,
    "head-of-stages": {"transfer": "head", "model": {"embedding": "stages"}},
    "head-augmented": AUGMENTED | {"transfer": "head"},
    **{
        name: CASES[name]
        for name in ("full", "head", "adam", "balanced", "multilabel", "regression", "fedprox")
    },
}


@pytest.fixture
def folder(tmp_path):
    return write_case_files(tmp_path)


def count(folder, changes, *, rounds=1, steps=2):
    """Run a case on a new stand-in, and return the stand-in and the result."""
    training = changes.get("training", SGD) | {"steps": steps}
    settings = changes | {"rounds": rounds, "training": training, "compute": {"device": "cuda"}}
    file = write_scenario(folder, BASE, **settings)
    with use_stand_in_gpu() as gpu:
        ran = run_locally(file, "-q", "--force", "--no-report", out=folder / "run")
    assert ran.code == 0, ran.err
    return gpu, ran


def list_large(sizes):
    return sorted(size for size in sizes if size > SMALL)


@pytest.mark.slow
@pytest.mark.parametrize("case", keep_fast(COUNTED, "augmented"))
def test_further_steps_move_no_image_and_add_no_wait(folder, case):
    short, _ = count(folder, COUNTED[case], steps=2)
    long, _ = count(folder, COUNTED[case], steps=12)
    assert long.backward_passes > short.backward_passes
    assert long.waits == short.waits > 0
    assert list_large(long.uploads) == list_large(short.uploads) != []


@pytest.mark.slow
def test_standardising_the_features_adds_no_wait(folder):
    save_timm_model(folder / "tiny")
    short, _ = count(folder, CASES["pretrained-head"], steps=2)  # it also fills the cache
    assert count(folder, CASES["pretrained-head"], steps=12)[0].waits <= short.waits


@pytest.mark.slow
@pytest.mark.parametrize("case", ["segmentation", "segmentation-rotated", "dp-sgd", "rescans"])
def test_batches_from_the_host_add_no_wait(folder, case):
    assert count(folder, CASES[case], steps=6)[0].waits == count(folder, CASES[case])[0].waits


@pytest.mark.parametrize("method", keep_fast(["gossip", "fedavg", "local"], "gossip"))
def test_further_round_moves_each_model_once_in_each_direction_and_no_image(folder, method):
    short, _ = count(folder, {"method": method}, rounds=2)
    long, ran = count(folder, {"method": method}, rounds=3)
    model = 4 * ran.events()[0].facts["model"]["parameters"]
    scored_by_cloud = [model] if method == "fedavg" else []
    uploads = list_large([*short.uploads, model, model, *scored_by_cloud])
    assert list_large(long.uploads) in (uploads, list_large([*short.uploads, model, model]))
    assert list_large(long.downloads) == list_large([*short.downloads, model, model])


@pytest.mark.slow
def test_images_that_do_not_fit_go_in_batches_of_their_stored_type_without_a_wait(
    folder, monkeypatch
):
    _, kept = count(folder, AUGMENTED, steps=12)
    expected = kept.parameters
    monkeypatch.setattr(device_memory, "MAX_SHARE", 0)
    short, _ = count(folder, AUGMENTED, steps=2)
    long, ran = count(folder, AUGMENTED, steps=12)
    assert ran.parameters == expected
    assert long.waits == short.waits
    assert long.uploads.count(2 * IMAGE_BYTES) - short.uploads.count(2 * IMAGE_BYTES) >= 16


@pytest.mark.slow
def test_items_of_an_own_dataset_are_read_once_for_the_gpu(tmp_path):
    class Counted(TensorDataset):
        reads = 0

        def __getitem__(self, index):
            Counted.reads += 1
            return super().__getitem__(index)

    def count_reads(rounds):
        inputs = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
        data = {"a": Counted(inputs, (inputs.sum(1) > 0).long())}
        data["b"] = Counted(inputs + 1, data["a"].tensors[1])
        Counted.reads = 0
        with use_stand_in_gpu():
            settings = {"rounds": rounds, "report": False, "out": tmp_path / str(rounds)}
            p2pftl.run(model=lambda: torch.nn.Linear(4, 2), data=data, **settings)
        return Counted.reads

    assert count_reads(3) == count_reads(1)


def test_device_keeps_a_share_of_its_free_memory_for_as_long_as_the_owner_lives(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (400, 400))
    memory = DeviceMemory(GPU)
    first, second, third = (np.zeros(1) for _ in range(3))

    def keep(owner, version=None):
        return memory.keep(owner, "name", 60, lambda: torch.zeros(15), version)

    kept = keep(first)
    assert keep(first) is kept is memory.find(first, "name") is not None
    newer = keep(first, "newer")
    assert newer is not None
    assert newer is not kept
    assert keep(second) is None
    del first
    assert keep(third) is not None


def test_device_keeps_nothing_on_a_card_that_others_have_half_filled(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (MEMORY // 2, MEMORY))
    assert DeviceMemory(GPU).keep(np.zeros(1), "name", 4, lambda: torch.zeros(1)) is None

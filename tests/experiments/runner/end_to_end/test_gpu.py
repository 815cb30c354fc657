"""Run every task on a stand-in for a GPU, and compare with the CPU. `tests/gpu` uses a real one."""

import inspect
import mmap
import re
from importlib import import_module
from pathlib import Path
from threading import current_thread, main_thread
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.numpy import load
from typer.testing import CliRunner

import p2pftl
from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.learning import device_memory
from p2pftl.learning.config import ComputeSettings
from p2pftl.learning.networks.device import choose_device, explain_cpu_fallback
from p2pftl.learning.networks.precision import choose_precision
from p2pftl.learning.tasks import network_objective
from p2pftl.learning.tasks.interfaces import NetworkPolicy
from p2pftl.scenario.participant_factory import ParticipantFactory
from p2pftl.simulation.worker import convert_error
from tests.support.cases import keep_fast
from tests.support.cli.app import app
from tests.support.experiments.device_runs import NETWORK, run_on, write_case_files
from tests.support.experiments.task_cases import (
    ADAM,
    BASE,
    CASES,
    OWN,
    SGD,
    predict,
    write_new_image,
)
from tests.support.hub import save_timm_model
from tests.support.runs import run_locally, write_scenario
from tests.support.stand_in_gpu import NO_DRIVER, OLD_CARD, OLD_DRIVER, use_stand_in_gpu


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return write_case_files(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("case", keep_fast(CASES, "own-network"))
def test_run_on_simulated_gpu_matches_cpu_results(folder: Path, case: str) -> None:
    if case.startswith("pretrained"):
        save_timm_model(folder / "tiny")
    expected = run_on("cpu", folder, CASES[case])
    image = write_new_image(folder, (BASE | CASES[case])["data"])
    with use_stand_in_gpu() as gpu:
        found = run_on("cuda", folder, CASES[case])
        gpu.convolutions = 0
        on_cpu = predict(expected, image, "--device", "cpu")
        assert gpu.convolutions == 0
        on_gpu = predict(expected, image, "--force")
        assert gpu.convolutions > 0
        trained_on_gpu = predict(found, image)
    assert on_gpu
    assert on_gpu == pytest.approx(on_cpu, abs=1e-4)
    assert trained_on_gpu == pytest.approx(on_cpu, abs=1e-4)
    assert gpu.backward_passes or case in ("lda", "gossip_lda")
    assert found.models.keys() == expected.models.keys() != set()
    for name, file in expected.models.items():
        tensors = load(found.models[name])
        for key, values in load(file).items():
            np.testing.assert_allclose(tensors[key], values, atol=1e-6, err_msg=f"{name} {key}")
    assert found.summary["mean"] == pytest.approx(expected.summary["mean"], abs=1e-5)


@pytest.mark.slow
def test_own_dataset_and_functions_on_simulated_gpu_match_cpu_results(tmp_path: Path) -> None:
    scenario = Path(__file__).parents[4] / "examples/projects/table.yaml"
    settings = {"rounds": 2, "incidents": [], "local_baseline": False, "report": False}
    expected = p2pftl.run(scenario, **settings, compute={"device": "cpu"}, out=tmp_path / "cpu")
    with use_stand_in_gpu() as gpu:
        found = p2pftl.run(scenario, **settings, compute={"device": "cuda"}, out=tmp_path / "cuda")
    assert gpu.backward_passes
    assert found.summary["mean"] == pytest.approx(expected.summary["mean"], abs=1e-3)


@pytest.mark.slow
def test_evaluate_uses_requested_device(folder: Path) -> None:
    run = run_on("cpu", folder, {}).folder
    command = ["evaluate", f"{run}/models/ct-01.safetensors", str(run), f"--out={folder}/report"]
    with use_stand_in_gpu() as gpu:
        for device in ("cpu", "cuda"):
            result = CliRunner().invoke(app, [*command, "--force", f"--device={device}"])
            assert result.exit_code == 0, result.output
            assert (gpu.convolutions > 0) == (device == "cuda")


def test_auto_precision_on_gpu_ignores_cpu_instructions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_bf16": True}, raising=False)
    with use_stand_in_gpu():
        for device, precision in (("auto", "fp32"), ("cpu", "bf16")):
            compute = ComputeSettings(precision="auto", device=device)
            assert choose_precision(compute, "compact") == precision


@pytest.mark.slow
def test_gpu_run_can_be_resumed_and_audited(folder: Path) -> None:
    expected = run_on("cpu", folder, {"training": ADAM, "rounds": 3})
    with use_stand_in_gpu():
        out = run_on("cuda", folder, {"training": ADAM}).folder
        found = run_locally(out, "--resume", "--set", "rounds=3", out=out)
        audit = CliRunner().invoke(app, ["audit", str(out), "--shadows", "4"])
    assert (found.code, audit.exit_code) == (0, 0), found.err + audit.output
    assert found.summary["mean"] == pytest.approx(expected.summary["mean"], abs=1e-5)


@pytest.mark.slow
def test_nondeterministic_gpu_layer_trains_with_warning(folder: Path) -> None:
    (folder / "network.py").write_text(NETWORK.replace("AdaptiveAvgPool2d", "AdaptiveMaxPool2d"))
    with use_stand_in_gpu(), pytest.warns(UserWarning, match="deterministic"):
        run_on("cuda", folder, OWN)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "allocate",
    [
        lambda: torch.empty(2**60, dtype=torch.uint8),
        lambda: np.empty(2**60, np.uint8),
        lambda: mmap.mmap(-1, 2**60),
    ],
    ids=["torch", "numpy", "mmap"],
)
def test_failed_allocation_on_the_cpu_gives_actionable_error(
    folder: Path, monkeypatch: pytest.MonkeyPatch, allocate: Any
) -> None:
    monkeypatch.setattr(torch.Tensor, "backward", lambda *_: allocate())
    result = run_locally(write_scenario(folder, BASE), "-q", out=folder / "run")
    assert result.code == 2
    assert codes.OUT_OF_MEMORY in result.err
    assert convert_error("ct-01", RuntimeError("another fault")).code == codes.TWIN_FAILED


def test_gpu_out_of_memory_gives_actionable_error(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_out_of_memory(*_: object) -> None:
        raise torch.OutOfMemoryError

    monkeypatch.setattr(torch.Tensor, "backward", run_out_of_memory)
    result = run_locally(write_scenario(folder, BASE), "-q", out=folder / "run")
    assert result.code == 2
    assert codes.OUT_OF_MEMORY in result.err
    assert convert_error("ct-01", torch.OutOfMemoryError()).code == codes.OUT_OF_MEMORY


@pytest.mark.parametrize(
    ("fault", "advice"),
    [
        (OLD_DRIVER, "driver supports CUDA 12.4.*torch for CUDA 12 "),
        (OLD_CARD, "capability is 7.0.*torch for CUDA 12.6"),
        ("CUDA error: out of memory", "no free memory"),
        ("CUDA error: device is busy or unavailable\nSearch for", "busy or unavailable"),
    ],
)
def test_gpu_that_runs_no_kernel_gives_cpu_for_auto_and_error_for_cuda(
    monkeypatch: pytest.MonkeyPatch, fault: str, advice: str
) -> None:
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    with use_stand_in_gpu(fault):
        assert choose_device("auto") == "cpu"
        assert re.search(advice, explain_cpu_fallback("auto"))
        assert explain_cpu_fallback("cpu") == ""
        with pytest.raises(ScenarioError, match=f"{codes.NO_GPU}.*{advice}"):
            choose_device("cuda")


@pytest.mark.parametrize("cards", [1, 2])
def test_full_gpu_gives_advice_to_choose_another_card_only_if_there_is_one(cards: int) -> None:
    with use_stand_in_gpu("CUDA error: out of memory"), pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.version, "cuda", "13.0")
        patch.setattr(torch.cuda, "device_count", lambda: cards)
        assert ("CUDA_VISIBLE_DEVICES" in explain_cpu_fallback("auto")) == (cards > 1)


@pytest.mark.slow
def test_run_and_predict_with_unusable_gpu_say_why_they_use_the_cpu(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    file = write_scenario(folder, BASE)
    with use_stand_in_gpu(NO_DRIVER), monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "device_count", lambda: 0)
        patch.setenv("CUDA_VISIBLE_DEVICES", "")
        without_card = run_locally(file, out=folder / "without")
    model = without_card.folder / "models" / "ct-01.safetensors"
    command = ["predict", str(model), str(write_new_image(folder, BASE["data"]))]
    with use_stand_in_gpu(OLD_DRIVER):
        ran = run_locally(file, out=folder / "old")
        predicted = CliRunner().invoke(app, [*command, "--out", str(folder / "table.csv")])
    assert "driver" not in without_card.out
    assert ran.digest == without_card.digest
    assert ran.out.index("driver supports") < ran.out.index("round 1")
    assert predicted.exit_code == 0
    assert "driver supports" in predicted.output


@pytest.mark.slow
def test_run_names_twins_whose_process_has_no_usable_gpu(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    describe = ParticipantFactory.describe_twin

    def describe_second_twin_on_cpu(self: Any, name: str, cohorts: Any) -> dict[str, Any]:
        device = "cpu" if name == "ct-02" else "cuda"
        return describe(self, name, cohorts) | {"compute_device": device}

    monkeypatch.setattr(ParticipantFactory, "describe_twin", describe_second_twin_on_cpu)
    with use_stand_in_gpu():
        findings = run_on("cuda", folder, {}).summary["findings"]
    (text,) = [one["text"] for one in findings if one["code"] == codes.SETTING_NOTE]
    assert "ct-02" in text


@pytest.mark.slow
def test_gpu_run_with_augmentation_from_torch_generator_depends_only_on_seed(folder: Path) -> None:
    changes = {"training": SGD | {"augment": "own:jitter"}, "compute": {"device": "cuda"}}
    file = write_scenario(folder, BASE, **changes)
    digests = set()
    for number in range(2):
        with use_stand_in_gpu(), torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(number)
            digests.add(run_locally(file, out=folder / str(number)).digest)
    assert len(digests) == 1


@pytest.mark.slow
def test_detector_on_gpu_compiles_nothing(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    module = import_module("torchvision.ops.roi_align")

    def refuse_graph(*_: object) -> None:
        raise AssertionError("a graph was compiled")

    # torchvision compiles only where it finds Triton, and keeps the result in this name.
    monkeypatch.setattr(module, "is_compile_supported", lambda _: True)
    compiled = torch.compile(inspect.unwrap(module._roi_align), backend=refuse_graph)
    monkeypatch.setattr(module, "_roi_align", counted := Mock(side_effect=compiled))
    with use_stand_in_gpu():
        run_on("cuda", folder, CASES["detection"] | {"rounds": 1})
    assert counted.called


LONG = SGD | {"steps": 9}  # reaches into the next epoch
JITTER = {"augment": "own:jitter"}
ROTATED = CASES["segmentation-rotated"]
PREFETCHED = {
    "plain": {"training": LONG},
    "augmented": OWN | {"training": LONG | JITTER | {"shift": 2, "rescan": 1}},
    "views": {"training": LONG | {"shift": 2, "views": 2, "rescan": 1}},
    "patches": ROTATED | {"training": SGD | JITTER | {"steps": 3, "flip": True}},
    "boxes": CASES["detection"],
}


@pytest.mark.parametrize("case", PREFETCHED)
@pytest.mark.slow
def test_gpu_reads_next_batch_in_another_thread_without_changing_the_result(
    folder: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    monkeypatch.setattr(device_memory, "MAX_SHARE", 0)  # images on the GPU need no reading
    threads = []
    make_generator = network_objective.make_generator
    get_targets = NetworkPolicy.get_targets

    def note_thread(function: Any) -> Any:
        return lambda *arguments: threads.append(current_thread()) or function(*arguments)

    monkeypatch.setattr(network_objective, "make_generator", note_thread(make_generator))
    monkeypatch.setattr(NetworkPolicy, "get_targets", note_thread(get_targets))
    file = write_scenario(folder, BASE, **PREFETCHED[case], rounds=1, compute={"device": "cuda"})
    with use_stand_in_gpu():
        prefetched = run_locally(file, out=folder / "ahead")
        assert set(threads) - {main_thread()}
        threads.clear()
        monkeypatch.setattr(network_objective.NetworkObjective, "prefetch", lambda *_: None)
        plain = run_locally(file, out=folder / "plain")
    assert set(threads) == {main_thread()}
    assert prefetched.digest == plain.digest
    assert prefetched.models == plain.models != {}


@pytest.mark.slow
def test_own_dataset_is_read_only_in_the_training_thread(tmp_path: Path) -> None:
    threads = set()

    class Noise(torch.utils.data.Dataset[Any]):
        def __len__(self) -> int:
            return 60

        def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
            threads.add(current_thread())
            return torch.rand(4) + index, index % 2

    settings = {"rounds": 1, "training": SGD, "compute": {"device": "cuda"}, "report": False}
    with use_stand_in_gpu() as gpu:
        data = {"a": Noise(), "b": Noise()}
        p2pftl.run(model=lambda: torch.nn.Linear(4, 2), data=data, **settings, out=tmp_path / "run")
    assert gpu.backward_passes
    assert not [thread for thread in threads if thread.name.startswith("batch reader")]


@pytest.mark.parametrize(
    "changes",
    [
        {"training": SGD},
        {"training": ADAM | {"max_gradient_norm": 1.0}},
        {"training": SGD, "privacy": {"epsilon": 8}},
    ],
    ids=["plain", "clipped", "private"],
)
@pytest.mark.slow
def test_own_augmentation_runs_before_the_host_waits_for_the_previous_step(
    folder: Path, monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any]
) -> None:
    reads_at_step = []
    waits = []
    make_batch = network_objective.NetworkObjective.make_batch
    compute_outputs = network_objective.NetworkObjective.compute_outputs

    def note_batch(*arguments: Any) -> Any:
        batch = make_batch(*arguments)
        waits.extend(gpu.waits - before for before in reads_at_step)
        reads_at_step.clear()
        return batch

    def note_step(*arguments: Any) -> Any:
        reads_at_step.append(gpu.waits)
        return compute_outputs(*arguments)

    monkeypatch.setattr(network_objective.NetworkObjective, "make_batch", note_batch)
    monkeypatch.setattr(network_objective.NetworkObjective, "compute_outputs", note_step)
    training = changes["training"] | JITTER | {"steps": 6}
    settings = OWN | changes | {"training": training, "rounds": 1, "compute": {"device": "cuda"}}
    file = write_scenario(folder, BASE, **settings)
    with use_stand_in_gpu() as gpu:
        assert run_locally(file, "--force", out=folder / "overlap").code == 0
    # The host waits only when a twin's training ends.
    assert sum(map(bool, waits)) <= len(waits) / 6
    assert len(waits) > 6

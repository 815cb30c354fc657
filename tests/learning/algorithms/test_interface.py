"""Test `LocalAlgorithm` as a researcher uses it: state, messages, tasks, privacy and mistakes."""

import os
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from safetensors.numpy import load

import p2pftl
from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, ScenarioError
from p2pftl.core.events import RoundDone
from p2pftl.policies import AlgorithmContext, LocalAlgorithm, SentValue, TrainingConfig
from p2pftl.policies.cloud.optimizers import FedAvgM
from p2pftl.policies.codecs import Dense
from p2pftl.reporting.report.terminal.console_log import QuietDisplay
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import describe_method
from p2pftl.scenario.plan import compile_plan
from p2pftl.topology.incidents import Crash
from p2pftl.twin import io
from tests.support.cases import keep_fast, slow
from tests.support.textbook import read_inputs, run_scenario, write_textbook_scenario

EXAMPLES = ["ditto:Ditto", "feddyn:FedDyn", "moon:Moon", "scaffold"]
HEADER = """\
from dataclasses import dataclass
import torch
from p2pftl.policies import LocalAlgorithm, SentValue
@dataclass(frozen=True)
class Mine(LocalAlgorithm):
"""


def write_algorithm(folder: Path, *lines: str, **changes: Any) -> Path:
    """Write a scenario whose algorithm has the given class body."""
    scenario = write_textbook_scenario(folder, algorithm="mine:Mine", **changes)
    (folder / "mine.py").write_text(HEADER + "".join(f"    {line}\n" for line in lines))
    return scenario


def build_twin(scenario: Path) -> Any:
    plan = compile_plan(load_scenario(scenario)).prepare_data(lambda done, total: None)
    return plan.make_participant_factory(None)("ct-01")


def play_round(twin: Any) -> None:
    twin.handle(0.0, io.RoundDue())
    twin.handle(1.0, io.TrainingEnded(twin.work.describe_training().run()))
    twin.finish_round(2.0, received=0)


@pytest.mark.parametrize("algorithm", keep_fast(EXAMPLES, "ditto:Ditto"))
def test_twin_with_stateful_algorithm_trains_same_model_after_crash_recovery(
    algorithm: str, tmp_path: Path
) -> None:
    method = "scaffold" if algorithm == "scaffold" else "fedavg"
    scenario = write_textbook_scenario(tmp_path, algorithm=algorithm, method=method)
    original = build_twin(scenario)
    play_round(original)
    original.model.set_vector(original.vector * np.float32(0.9))  # as if it had merged
    restored = build_twin(scenario)
    restored.restore(original.snapshot(), 2)
    for twin in (original, restored):
        play_round(twin)
    np.testing.assert_array_equal(
        restored.work.scored_model.vector, original.work.scored_model.vector
    )


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", EXAMPLES)
def test_resumed_run_with_custom_algorithm_equals_uninterrupted_run(
    algorithm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario = write_textbook_scenario(tmp_path, algorithm=algorithm, method="gossip", rounds=5)
    whole = run_scenario(scenario)

    def interrupt(display: QuietDisplay, event: object) -> None:
        if isinstance(event, RoundDone) and (event.twin, event.round) == ("ct-01", 1):
            os.kill(os.getpid(), signal.SIGINT)

    with monkeypatch.context() as patch:
        patch.setattr(QuietDisplay, "__call__", interrupt)
        with pytest.raises(KeyboardInterrupt):
            p2pftl.run(scenario, out=tmp_path / "cut", quiet=True)
    assert p2pftl.open(tmp_path / "cut").summary["status"] == "interrupted"
    assert p2pftl.run(tmp_path / "cut", quiet=True).summary["digest"] == whole.summary["digest"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("method", ["fedavg", "gossip"])
def test_custom_algorithm_sends_declared_values_but_no_local_state_or_personal_head(
    method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scenario = write_algorithm(
        tmp_path,
        "sends = {'marks': SentValue('marks')}",
        "def after_training(self, context):",
        "    context.state['secret'] = torch.full((4,), 111.0)",
        "    context.personal_weights['0.bias'] = torch.full((3,), 222.0)",
        "    marks = context.outgoing['marks'] = context.make_zeros()",
        "    marks['5.bias'] += 333  # belongs to the private head",
        "    marks['0.bias'] += 444",
        method=method,
        transfer="fedper",
    )
    sent: set[float] = set()
    encode = Dense.encode

    def record(codec: Dense, vector: Any) -> Any:
        sent.update(vector.tolist())
        return encode(codec, vector)

    monkeypatch.setattr(Dense, "encode", record)
    twin = build_twin(scenario)
    play_round(twin)
    play_round(twin)
    assert sent & {111, 222, 333, 444} == {444}


def test_custom_algorithm_cannot_bypass_its_ban_under_dp_sgd(tmp_path: Path) -> None:
    lines = "requires = ()", "def find_conflicts(self, s): return ()", "def after_step(s, c): pass"
    with pytest.raises(ScenarioError) as raised:
        load_scenario(write_algorithm(tmp_path, *lines, privacy={"epsilon": 8}))
    assert raised.value.code == codes.PRIVACY_LEAK


@pytest.mark.parametrize(
    "changes",
    [{"method": "gossip_lda"}, {"method": "def_kt"}, {"method": "gossip", "aggregator": "median"}],
)
def test_custom_algorithm_is_refused_with_incompatible_federated_method(
    changes: Any, tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError) as raised:
        load_scenario(write_textbook_scenario(tmp_path, algorithm="feddyn:FedDyn", **changes))
    assert raised.value.code == codes.CONFLICTING_SETTINGS


def test_custom_algorithm_stays_with_another_method_but_not_in_the_local_baseline(
    tmp_path: Path,
) -> None:
    scenario = write_textbook_scenario(tmp_path, algorithm="moon:Moon")
    for method in ("fedavg", "gossip"):
        described = describe_method(load_scenario(scenario, method=method))
        assert described == f"{method} (algorithm: Moon)"
    assert not compile_plan(load_scenario(scenario)).without_exchange().settings.algorithms


AFTER = "def after_training(self, context): "
SENDS_PAIR = "sends = {'pair': SentValue('two numbers', (2,))}"


@pytest.mark.parametrize(
    ("lines", "hint"),
    [
        (["def after_train(self, context): pass"], "did you mean after_training"),
        slow(["def compute_loss(self, context, loss): pass"], "must return"),
        slow([AFTER + "context.state['model'] = context.model"], "Sequential"),
        ([AFTER + "context.outgoing['secret'] = torch.ones(1)"], "declared"),
        slow([AFTER + "context.personal_weights['head'] = torch.ones(1)"], "no weight"),
        slow([AFTER + "context.previous = 1"], "context.state"),
        ([SENDS_PAIR, AFTER + "pass"], "declared"),
        slow([SENDS_PAIR, AFTER + "context.outgoing['pair'] = torch.ones(1)"], "shape"),
        slow(["def after_merge(self, c): [p.div_(0) for p in c.parameters.values()]"], "NaN"),
        (["sends = ['pair']", AFTER + "pass"], "SentValue"),
        slow(["def after_step(self, context): context.train_copy({})"], "only in after_training"),
        slow(["def after_merge(self, context): list(context.iterate_batches())"], "not available"),
    ],
)
def test_mistake_in_custom_training_algorithm_gets_a_clear_error(
    lines: list[str], hint: str, tmp_path: Path
) -> None:
    with pytest.raises(P2pftlError, match=hint) as raised:
        play_round(build_twin(write_algorithm(tmp_path, *lines)))
    assert raised.value.code == codes.USER_CODE_FAILED


@pytest.mark.parametrize("codec", ["half", "int8"])
def test_lossy_compression_is_refused_if_algorithm_sends_custom_shaped_tensor(
    codec: str, tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError, match=r"E128.*codec"):
        load_scenario(write_algorithm(tmp_path, SENDS_PAIR, AFTER + "pass", codec=codec))


def test_assigning_to_parameter_dict_in_algorithm_hook_raises_type_error(tmp_path: Path) -> None:
    with pytest.raises(TypeError):
        play_round(build_twin(write_algorithm(tmp_path, AFTER + "context.parameters['w'] = 0")))


@pytest.mark.slow
def test_zero_grad_and_assigning_grad_or_data_in_algorithm_hooks_work_as_in_pytorch(
    tmp_path: Path,
) -> None:
    scenario = write_algorithm(
        tmp_path / "mine",
        "def before_step(self, context):",
        "    context.model.zero_grad()",
        "    context.compute_task_loss(context.batch).backward()",
        "    for p in context.parameters.values(): p.grad = 2 * p.grad",
        "def after_training(self, context):",
        "    for p in context.parameters.values(): p.data = p.data + 1",
    )
    mine = build_twin(scenario)
    plain = build_twin(write_textbook_scenario(tmp_path / "plain", training={"lr": 0.1}))
    for twin in (mine, plain):
        play_round(twin)
    np.testing.assert_allclose(mine.vector, plain.vector + 1, atol=1e-6)


@dataclass(frozen=True)
class ClassCounts(LocalAlgorithm):
    """Set the personal bias of the head to a multiple of the twins' mean class counts."""

    factor: float = 1.0
    sends: ClassVar = {"counts": SentValue("class counts", lambda shapes: shapes["5.bias"])}

    def after_training(self, context: AlgorithmContext) -> None:
        labels = torch.cat([batch.targets for batch in context.iterate_batches()])
        context.outgoing["counts"] = labels.bincount(minlength=4)

    def after_merge(self, context: AlgorithmContext) -> None:
        context.personal_weights["5.bias"] = self.factor * context.received["counts"]


@pytest.mark.slow
def test_python_api_accepts_objects_as_settings_and_saves_them_in_run_config(
    tmp_path: Path,
) -> None:
    scenario = write_textbook_scenario(tmp_path)
    crash = Crash("ct-02", 6.0, 0.5)
    p2pftl.run(
        scenario,
        method="fedavgm",
        algorithm=ClassCounts(factor=2.0),
        cloud={"use": FedAvgM(momentum=0.5), "wait": 90, "deadline": 60},
        training=TrainingConfig(lr=0.01),
        codec=Dense,
        incidents=[crash],
        out=tmp_path / "run",
        quiet=True,
    )
    counts = torch.cat([client.labels for client in read_inputs(scenario)[1]]).bincount()
    saved = load((tmp_path / "run/models/ct-01.safetensors").read_bytes())
    np.testing.assert_allclose(saved["5.bias"], 2 * counts.numpy() / 4)
    # A custom object is not saved, unlike the built-in ones.
    recorded: Any = load_scenario(tmp_path / "run/scenario.yaml", ["algorithm=null"])
    assert recorded.cloud.coordinator == FedAvgM(momentum=0.5)
    assert (recorded.training.lr, recorded.incidents) == (0.01, (crash,))


@pytest.mark.slow
def test_ditto_without_penalty_is_scored_like_local_training(tmp_path: Path) -> None:
    algorithm = {"use": "ditto:Ditto", "strength": 0}
    ditto = run_scenario(write_textbook_scenario(tmp_path / "ditto", algorithm=algorithm))
    local = run_scenario(write_textbook_scenario(tmp_path / "local", method="local"))
    for name, twin in local.summary["twins"].items():
        assert ditto.summary["twins"][name]["test"] == twin["test"]
    best = [(run.folder / "models/best/ct-01.safetensors").read_bytes() for run in (ditto, local)]
    np.testing.assert_equal(load(best[0]), load(best[1]))

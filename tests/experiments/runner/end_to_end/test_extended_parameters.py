"""Test LDA and SCAFFOLD, which extend the parameter vector, in whole runs."""

import os
import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.gossip_lda.policy import LdaHead
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Head, Transfer
from p2pftl.policies.partners import AllNeighbours, NoPartners
from p2pftl.scenario.load import load_scenario
from p2pftl.topology.incidents import Crash
from p2pftl.topology.topologies import Complete
from tests.support.experiments.distillation import MODEL, NAMES, Teach
from tests.support.history import check_history
from tests.support.learning import unfreezing
from tests.support.policies.lda_sites import build_lda_learner
from tests.support.runs import CliResult, finished, run_locally, write_scenario
from tests.support.toys import Toy, simulate, toy

prepare_torch()


@dataclass(frozen=True)
class Extended(Teach):
    """The same for a policy that keeps entries behind the model's."""

    def __call__(self, name: str, seed: int, rate: float) -> Any:
        task, policy = replace(super().__call__(name, seed, rate), knowledge=None), self.knowledge
        return build_lda_learner(task, policy, name=name)


def behind(
    knowledge: Any, transfer: Transfer = Head(), names: tuple[str, ...] = NAMES, **more: Any
) -> Toy:
    chosen = {"rounds": 3, "partners": AllNeighbours()} | more
    return toy(
        Complete(names=names).build(1),
        task=Extended(knowledge, transfer),
        knowledge=knowledge,
        **chosen,
    )


EXTENSIONS: dict[str, Any] = {
    "lda": (LdaHead(min_images_per_class=1), {}),
}


@pytest.mark.parametrize("what", EXTENSIONS)
@pytest.mark.slow
def test_lda_run_is_independent_of_execution_order(what: str, tmp_path: Path) -> None:
    knowledge, policies = EXTENSIONS[what]
    run = behind(knowledge, **policies, incidents=[Crash("ct-02", 2.5, 0.5)])
    one, other = simulate(run, tmp_path / "a", shuffle=1), simulate(run, tmp_path / "b", shuffle=2)
    assert one.digest == other.digest
    check_history(one, run)
    alone = simulate(behind(knowledge, **policies | {"partners": NoPartners()}), tmp_path / "c")
    size = MODEL.layout.size
    assert all((one.vectors[name][:size] != alone.vectors[name][:size]).any() for name in NAMES)


def test_lda_statistics_equal_global_mean_after_one_round_on_complete_graph(tmp_path: Path) -> None:
    """Four twins with equal weights hold a quarter of everybody's sum after each merge, whatever
    they hold themselves.
    """
    policy = LdaHead(min_images_per_class=1)
    outcome = simulate(behind(policy, rounds=1), tmp_path)
    size = policy.get_record_format(MODEL.layout).size
    tasks = [Extended(policy, Head())(name, 1, 0.0) for name in NAMES]
    own = [
        task.train_locally(task.initial_parameters(), 0, CurrentData(), None)
        .vector[-size:]
        .astype(np.float64)
        for task in tasks
    ]
    for name in NAMES:
        assert np.allclose(outcome.vectors[name][-size:], sum(own) / 4, rtol=1e-4, atol=1e-4)


# ---------------------------------------------------------------------- through the program

TINY: dict[str, Any] = {
    "name": "behind",
    "seed": 5,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 4},
    "data": {"use": "synthetic_ct", "patients": 16, "slices": 1},
    "training": {"steps": 2, "batch": 4, "lr": 0.05},
}
LDA = {"method": "fedavg", "transfer": "head", "knowledge": "lda"}
WAYS: dict[str, dict[str, Any]] = {
    "lda": LDA,
    "scaffold": {"algorithm": "scaffold"},
}


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory, synthetic_cache: Path) -> dict[str, CliResult]:
    place = tmp_path_factory.mktemp("behind")
    data = {**TINY["data"], "cache": str(synthetic_cache)}
    return {
        way: run_locally(
            write_scenario(place / way, TINY, data=data, **changes),
            out=place / way / "out",
        )
        for way, changes in WAYS.items()
    }


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.slow
def test_lda_and_scaffold_runs_finish_with_predicted_traffic(
    way: str, runs: dict[str, CliResult]
) -> None:
    ran = runs[way]
    assert ran.code == 0, ran.out + ran.err
    plan = ran.of(events.RunPlanned)[0].facts
    assert way in plan["policies"].values()
    assert plan["model"]["parameters"] == MODEL.layout.size
    assert plan["model"]["behind"] > 0
    assert f"{MODEL.layout.size:,} parameters)" in ran.page
    assert ran.summary["bytes_sent"] == pytest.approx(plan["predicted"]["bytes"], rel=0.02)
    assert ran.summary["virtual_seconds"] == pytest.approx(
        plan["predicted"]["virtual_seconds"], rel=0.1
    )
    assert all(twin["rounds"] == 2 for twin in ran.summary["twins"].values())


@pytest.mark.slow
def test_warm_start_from_saved_lda_model_reproduces_its_test_scores(
    runs: dict[str, CliResult], tmp_path: Path, synthetic_cache: Path
) -> None:
    file = runs["lda"].folder / "models" / "ct-02.safetensors"
    shutil.copy(unfreezing.__file__, tmp_path)
    still: dict[str, Any] = {
        "rounds": 1,
        "partners": "none",
        "transfer": "unfreezing:FrozenStatistics",
        "training": {"steps": 1, "batch": 4, "lr": 1e-12},
    }
    data, model = (
        {**TINY["data"], "cache": str(synthetic_cache)},
        {"weights": str(file), "head": True},
    )
    again = run_locally(
        write_scenario(tmp_path, TINY, data=data, model=model, **still), out=tmp_path / "out"
    )
    scored, first = (ran.summary["twins"]["ct-02"]["test"] for ran in (runs["lda"], again))
    assert first["accuracy"] == scored["accuracy"]
    assert first["auroc"] == pytest.approx(scored["auroc"])
    assert first["loss"] == pytest.approx(scored["loss"], rel=1e-4)


@pytest.fixture
def temporary() -> Iterator[Path]:
    """A TMPDIR of our own, short because Ray's sockets lie below it."""
    folder = Path(f"/tmp/b{os.getpid()}")
    folder.mkdir()
    yield folder
    shutil.rmtree(folder)


@pytest.mark.ray
@pytest.mark.parametrize("way", ["scaffold"])
@pytest.mark.slow
def test_scaffold_run_on_ray_matches_local_executor(
    way: str, runs: dict[str, CliResult], tmp_path: Path, synthetic_cache: Path, temporary: Path
) -> None:
    data = {**TINY["data"], "cache": str(synthetic_cache)}
    ran = finished(
        write_scenario(tmp_path, TINY, data=data, **WAYS[way]),
        "--workers",
        "2",
        "--quiet",
        out=tmp_path / "out",
        temporary=temporary,
    )
    assert ran.code == 0
    assert ran.digest == runs[way].digest


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        (LDA | {"method": "gossip"}, "averages with neighbours"),
        (LDA | {"method": "hybrid"}, "averages with neighbours"),
        (LDA | {"transfer": "full"}, "frozen features"),
        (LDA | {"codec": "half"}, "this codec rounds"),
        ({"algorithm": "scaffold", "training": {"optimizer": "adam"}}, "training.optimizer"),
        ({"algorithm": "scaffold", "cloud": {"use": "fedavg", "every": 2}}, "use every: 1"),
        ({"knowledge": "lda", "aggregator": "keep_own"}, "needs merged updates"),
    ],
)
def test_lda_and_scaffold_reject_incompatible_settings(
    changes: dict[str, Any], says: str, tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError, match=re.escape(says)) as refused:
        load_scenario(write_scenario(tmp_path, TINY, **changes))
    assert refused.value.code == "E128"

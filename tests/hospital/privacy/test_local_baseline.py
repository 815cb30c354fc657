"""A live site compares the shared model with its own, and keeps that to itself."""

import json
from functools import wraps
from pathlib import Path
from typing import Any

import pytest
import yaml

from p2pftl.core import events
from p2pftl.core.utils.state_codec import unpack_state
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.experiments.runner.model_card import STAYS_AT_SITE
from p2pftl.hospital.node.host import Host
from p2pftl.reporting.results.finished_run import load_run
from tests.support.hospital.federations import LDA, list_events, make_sites, run_federation
from tests.support.hospital.nodes import p2pftl
from tests.support.policies.striped_sites import describe_scenario, write_sites


def read_evaluation(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "summary.json").read_text("utf-8"))["evaluation"]


@pytest.mark.parametrize("task", ["classification", "regression", "multilabel"])
@pytest.mark.slow
def test_live_local_baseline_matches_simulation(tmp_path: Path, task: str) -> None:
    table = write_sites(tmp_path, signal=6, patients=25)
    scenario = describe_scenario(table) | {"method": "gossip", "task": task, "local_baseline": True}
    scenario["aggregator"] = "weighted_mean"  # a live run would choose a robust rule
    if task != "classification":
        text = table.read_text("utf-8").replace(",ill,", ",1,").replace(",normal,", ",0,")
        table.write_text(text.replace("label", "ill"), "utf-8")
        scenario["data"]["targets"] = ["ill"]
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(scenario | {"training": {"steps": 3}}))
    for name, *more in (("simulated", "--no-report"), ("live", "--live")):
        result = p2pftl(tmp_path, "run", "s.yaml", "--executor=local", f"--out={name}", *more)
        assert result.exit_code in (0, 3), result.output  # so short a run may learn nothing
    live, simulated = (
        read_evaluation(tmp_path / name)["benefit"] for name in ("live", "simulated")
    )
    assert live == simulated
    live_gain, simulated_gain = (
        load_run(tmp_path / name).headline.gains["local"].difference
        for name in ("live", "simulated")
    )
    assert live_gain == pytest.approx(simulated_gain, abs=1e-5)
    assert live_gain[1] < live_gain[2]


@pytest.mark.slow
def test_local_baseline_trains_for_same_number_of_rounds_as_federation(tmp_path: Path) -> None:
    make_sites(tmp_path, "--allow-non-private")
    run_federation(tmp_path)
    (folder,) = tmp_path.glob("south/site/lung-*")
    assert read_evaluation(folder)["benefit"]["sites"]["ct-02"]["own"]
    assert unpack_state((folder / "local_baseline" / "ct-02.state").read_bytes())[0] == 2


@pytest.mark.slow
def test_shared_status_does_not_reveal_that_site_selected_local_head(tmp_path: Path) -> None:
    make_sites(tmp_path, "--allow-non-private")
    for old, new in (("ill", "spare"), ("healthy", "ill"), ("spare", "healthy")):
        (tmp_path / "west/ct" / old).rename(tmp_path / "west/ct" / new)
    traffic = run_federation(tmp_path, **LDA)
    assert not any(list_events(tmp_path, events.PeersWeighted)[-1].weights.values())
    models = {twin.model for status in traffic.statuses for twin in status.twins.values()}
    assert len(models - {""}) == 1
    (folder,) = tmp_path.glob("west/site/lung-*")
    assert STAYS_AT_SITE in load_model(folder / "models/ct-03.safetensors").card["caveats"]


@pytest.mark.slow
def test_corrupt_local_baseline_checkpoint_does_not_crash_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def damage_and_train(host: Host, train: Any = Host.train_baseline_round) -> int:
        for file in tmp_path.glob("live/**/local_baseline/west.state"):
            file.write_bytes(b"damaged")
        return train(host)

    monkeypatch.setattr(
        Host, "train_baseline_round", wraps(Host.train_baseline_round)(damage_and_train)
    )
    scenario = describe_scenario(write_sites(tmp_path, patients=12)) | {"method": "gossip"}
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(scenario | {"training": {"steps": 1}}))
    result = p2pftl(tmp_path, "run", "s.yaml", "--executor=local", "--out=live", "--live")
    assert result.exit_code in (0, 3), result.output
    assert "local_baseline/west.state" in result.output
    sites = read_evaluation(tmp_path / "live")["benefit"]["sites"]
    assert [name for name, site in sites.items() if site["own"]] == ["east", "north", "south"]

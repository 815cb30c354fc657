"""Default deadlines drop no twin, and missed rounds are predicted and counted."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

from p2pftl.core import events
from p2pftl.hospital.live_scenario import make_live_participant_factory, make_scenario_summary
from p2pftl.reporting.results.missed_rounds import describe_missed_rounds
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.twin.security.keys import KeyStore
from p2pftl.twin.settings import CloudSettings
from tests.support.cases import keep_fast
from tests.support.cli.app import app
from tests.support.runs import run_locally
from tests.support.textbook import run_scenario, write_textbook_scenario

STRAGGLER: dict[str, Any] = {
    "twins": {"ct-02": {"speed": 0.01}},
    "training": {"seconds_per_sample": 1},
}
DELAYS: dict[str, dict[str, Any]] = {
    "slow twin": STRAGGLER,
    "slow links": {"links": {"bandwidth": 2}},
}
METHODS: dict[str, dict[str, Any]] = {
    **{
        name: {"method": name}
        for name in ("fedavg", "scaffold", "gossip", "gossip_exact", "gossip_lda", "def_kt")
    },
    **{
        f"secure {name}": {"method": name, "secure_aggregation": {"k": 3}}
        for name in ("fedavg", "gossip_exact", "gossip_lda")
    },
    "hybrid": {"method": "hybrid", "cloud": {"every": 3}},
    "sampling": {"cloud": {"fraction": 0.5, "every": 2}},
    "distillation": {"method": "gossip", "knowledge": "distil"},
    "random partners": {"method": "gossip", "partners": {"use": "random", "k": 1}},
    "changing graph": {"method": "gossip", "topology": {"use": "one_peer_exponential", "twins": 6}},
}


@pytest.mark.parametrize("delay", keep_fast(DELAYS, "slow twin"))
@pytest.mark.parametrize("method", keep_fast(METHODS, "fedavg"))
@pytest.mark.slow
@pytest.mark.slow_cases(10)
def test_slow_twins_or_links_do_not_change_models_under_default_round_deadlines(
    tmp_path: Path, method: str, delay: str
) -> None:
    keys = {
        "rounds": 6,
        "topology": {"use": "ring", "twins": 6},
        "evaluate": {"every": 6},
        **METHODS[method],
    }
    prompt = run_scenario(write_textbook_scenario(tmp_path / "prompt", **keys))
    delayed = run_scenario(write_textbook_scenario(tmp_path / "delayed", **keys, **DELAYS[delay]))
    assert delayed.summary["virtual_seconds"] > 1000
    assert delayed.summary["missed_rounds"] == prompt.summary["missed_rounds"] == {}
    if method != "gossip_exact":
        assert delayed.parameters == prompt.parameters
        return
    # Timing chooses between equally short branches of the tree, which changes the rounding.
    for name, expected in prompt.parameters.items():
        found = np.frombuffer(delayed.parameters[name], np.float32)
        assert found == pytest.approx(np.frombuffer(expected, np.float32), abs=1e-5)


@pytest.mark.slow
def test_default_round_deadline_drops_no_twin_whose_data_set_grows(tmp_path: Path) -> None:
    data = {"use": "synthetic_ct", "patients": 16, "slices": 1, "size": 128}
    arrivals = {"rate": 40, "start": 0.3, "keep": 5}
    file = write_textbook_scenario(
        tmp_path, data=data, model="compact", arrivals=arrivals, **STRAGGLER
    )
    result = run_scenario(file)
    first, *_, last = result.of(events.TrainingFinished, "ct-02")
    assert last.samples > 2 * first.samples
    assert [len(merge.twins) for merge in result.of(events.CloudMerged)] == [4, 4, 4]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", "gossip", "gossip_exact"])
def test_short_round_deadline_warns_in_advance_and_counts_rounds_slow_twin_missed(
    tmp_path: Path, method: str
) -> None:
    key = "cloud.deadline" if method == "fedavg" else "pace.deadline"
    topology = {"use": "complete", "twins": 4}
    file = write_textbook_scenario(
        tmp_path, method=method, topology=topology, pace="synchronous", **STRAGGLER
    )
    (warning,) = compile_plan(load_scenario(file, [f"{key}=100"])).deadline_warnings
    assert key in warning
    assert "ct-02" in warning
    assert not compile_plan(load_scenario(file, [f"{key}=100000"])).deadline_warnings
    result = run_locally(file, "--set", f"{key}=100", out=tmp_path / "run")
    assert result.summary["missed_rounds"] == {"ct-02": {key: 3}}
    for text in (result.out, result.page):
        assert f"ct-02 missed 3 rounds ({key})" in text


@pytest.mark.slow
def test_comparison_of_runs_reports_rounds_that_a_slow_twin_missed(tmp_path: Path) -> None:
    variants = {"patient": {}, "hasty": {"cloud": {"deadline": 100}}}
    file = write_textbook_scenario(tmp_path, variants=variants, seeds=[1], **STRAGGLER)
    result = CliRunner().invoke(app, ["compare", str(file), "--out", str(tmp_path / "out")])
    assert "ct-02 missed 3 rounds (cloud.deadline) (hasty)" in " ".join(result.output.split())


def test_real_deployment_uses_fixed_round_deadlines_instead_of_simulated_ones(
    tmp_path: Path,
) -> None:
    plan = compile_plan(
        load_scenario(write_textbook_scenario(tmp_path, method="hybrid", **STRAGGLER))
    )
    outline = make_scenario_summary(plan)
    live = make_live_participant_factory(plan, KeyStore.generate(plan.names), outline).settings
    assert plan.settings.pace.closing_time(0.0, all_received=False) > 1000
    assert live.pace.closing_time(0.0, all_received=False) == outline.deadline == 60
    assert live.cloud == CloudSettings(every=1, wait=60.0, deadline=30.0)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", "gossip", "gossip_lda"])
def test_rounds_missed_during_twin_outage_are_attributed_to_the_outage(
    tmp_path: Path, method: str
) -> None:
    outage = {"kind": "outage", "twin": "ct-02", "at": 0.1, "until": 150}
    topology = {"use": "complete", "twins": 4}
    file = write_textbook_scenario(
        tmp_path,
        method=method,
        topology=topology,
        rounds=8,
        incidents=[outage],
        live={"round_seconds": 40},
    )
    missed = run_scenario(file).summary["missed_rounds"]
    assert {twin: list(causes) for twin, causes in missed.items()} == {"ct-02": ["outage"]}


@pytest.mark.slow
def test_fast_twin_without_its_server_does_not_get_ahead_of_the_others(tmp_path: Path) -> None:
    cut = {"kind": "cut_link", "link": ["ct-01", "cloud"], "at": 2, "until": 14, "unit": "rounds"}
    keys = {"rounds": 16, "evaluate": {"every": 16}, "incidents": [cut]}
    means = run_scenario(write_textbook_scenario(tmp_path, **keys, **STRAGGLER)).of(
        events.CloudMerged
    )
    assert [mean.round for mean in means if "ct-01" in mean.twins] == [0, 14, 15]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "incident"),
    [
        ("fedavg", {"kind": "slow_scanner", "twin": "ct-02"}),
        ("fedavg", {"kind": "slow_link", "link": ["ct-02", "cloud"], "unit": "rounds"}),
        ("gossip", {"kind": "slow_link", "link": ["ct-02", "ct-03"]}),
        ("gossip_exact", {"kind": "slow_scanner", "twin": "ct-02", "unit": "rounds"}),
    ],
)
def test_scripted_slowdown_drops_no_twin_under_default_deadlines(
    tmp_path: Path, method: str, incident: dict[str, Any]
) -> None:
    incidents = [incident | {"at": 1, "factor": 1000}]
    file = write_textbook_scenario(
        tmp_path, method=method, links={"latency": 1}, incidents=incidents
    )
    summary = run_scenario(file).summary
    assert summary["virtual_seconds"] > 200
    assert summary["missed_rounds"] == {}


def test_twins_that_missed_rounds_alike_are_named_together() -> None:
    missed = {"ct-01": {"outage": 2}, "ct-02": {"join": 2}, "ct-03": {"outage": 2}}
    note = describe_missed_rounds(missed)
    assert "ct-01, ct-03" in note
    assert note.count("2 rounds (outage)") == note.count("2 rounds (join)") == 1

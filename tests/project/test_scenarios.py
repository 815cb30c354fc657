"""Every shipped scenario is valid, and every one whose data are here compiles."""

import math
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from benchmarks.guard import list_hub_models, shrink_scenario
from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.privacy import count_needed_patients
from p2pftl.scanner.simulator.device import SimulatedScanner
from p2pftl.scanner.simulator.section import convert_device_faults
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import build_plan_from_federation, compile_plan
from tests.support.hub import require_hub_model
from tests.support.reporting.run_reports import measure_replay
from tests.support.runs import run_locally

ROOT = Path(__file__).parents[2]
SCENARIOS = sorted((ROOT / "scenarios").rglob("*.yaml"))
FEWEST_SLICES = {
    "synthetic_ct": 1,
    "synthetic_boxes": 1,
    "synthetic_slices": 8,
    "synthetic_volumes": 8,
}


def is_self_contained(path: Path) -> bool:
    """Return whether a scenario needs neither real data nor a download."""
    text = path.read_text()
    return "$P2PFTL_DATA" not in text and not list_hub_models(text)


def shrink_for_quick_run(document: dict[str, Any]) -> dict[str, Any]:
    """Return a scenario without baselines, and with even fewer images than `make guard` uses.

    The twins all stay, because the size of a message can depend on their number.
    """
    small = shrink_scenario({"seed": 1, **document})
    data = small["data"]
    if data["use"] in FEWEST_SLICES:
        data["slices"] = FEWEST_SLICES[data["use"]]
    training = small.get("training", {})
    if {"batch", "seconds_per_sample"} <= training.keys():
        # The run must reach its last incident, although fewer rounds wait for fewer deadlines.
        training["seconds_per_sample"] *= 1.5 * training["batch"]
        training["batch"] = 1
    return small | {"local_baseline": False, "transfer_baseline": False}


@pytest.fixture(scope="module")
def small_scenarios(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the scenarios and of the files that they name. Source tasks are shrunk too."""
    root = tmp_path_factory.mktemp("small")
    for folder in ("scenarios", "topologies"):
        shutil.copytree(ROOT / folder, root / folder)
    for path in filter(is_self_contained, SCENARIOS):
        small = shrink_for_quick_run(yaml.safe_load(path.read_text()))
        (root / path.relative_to(ROOT)).write_text(yaml.safe_dump(small, sort_keys=False))
    return root


def is_slow_to_plan(path: Path) -> bool:
    """Return whether planning a scenario reads real data or otherwise takes seconds."""
    is_large = path.stem.startswith(("detection", "private", "unlike"))
    return is_large or "$P2PFTL_DATA" in path.read_text()


@pytest.mark.parametrize(
    "path",
    [
        pytest.param(path, marks=pytest.mark.slow if is_slow_to_plan(path) else ())
        for path in SCENARIOS
    ],
    ids=lambda path: path.stem,
)
def test_bundled_scenario_compiles_with_patient_disjoint_splits(
    path: Path, provide_data: Callable[[Path], None]
) -> None:
    for name in list_hub_models(path.read_text()):
        require_hub_model(name)
    provide_data(path)
    plan = compile_plan(load_scenario(path))
    facts = plan.to_plan_info()
    assert math.isfinite(facts["predicted"]["virtual_seconds"])
    assert set(facts["twins"]) == set(plan.topology.names)
    for shard in plan.shards.values():
        train, validation, test = (
            {sample.patient for sample in part}
            for part in (shard.train, shard.validation, shard.test)
        )
        assert not train & validation
        assert not (train | validation) & test


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "path", [path for path in SCENARIOS if is_self_contained(path)], ids=lambda path: path.stem
)
def test_bundled_scenario_runs_with_few_patients_and_rounds(
    path: Path, small_scenarios: Path, tmp_path: Path
) -> None:
    ran = run_locally(small_scenarios / path.relative_to(ROOT), "--quiet", out=tmp_path / "run")
    assert ran.code == 0, ran.out + ran.err
    end = max(event.t for event in ran.of(events.RoundDone))
    incidents = yaml.safe_load(path.read_text()).get("incidents", ())
    missed = [incident for incident in incidents if incident.get("at", 0) > end]
    assert not missed, "the shrunk run is too short for these incidents"


@pytest.mark.parametrize("variant", ["local", "fedavg", "unguarded"])
def test_scanner_drift_scenario_defines_baseline_variants(variant: str) -> None:
    scenario = load_scenario(ROOT / "scenarios" / "night-shift.yaml", variant=variant)
    assert scenario.name == f"night-shift-{variant}"
    assert (scenario.cloud is None) == (variant == "local")
    assert scenario.device is not None
    assert (scenario.device.day_s, scenario.device.quarantine) == (10, variant != "unguarded")


def test_example_scenario_quarantines_and_repairs_drifting_scanner_in_time() -> None:
    plan = compile_plan(load_scenario(ROOT / "scenarios" / "night-shift.yaml"))
    section = plan.scenario.device
    assert section is not None
    scanner = plan.scanners["ct-07"]
    befalls = convert_device_faults(plan.simulated_network.device_faults("ct-07"), section)
    device = SimulatedScanner.create_newly_installed(
        "ct-07",
        seed=plan.scenario.seed,
        scanner=scanner,
        config=section.build_simulation_config(scanner),
        scheduled_faults=befalls,
    )
    device.advance(-1.0)
    assert device.log.state.lifecycle == "active"
    device.advance(200.0)
    moves = [
        (entry.fact.t, entry.fact.data["to"])
        for entry in device.log.entries
        if entry.fact.kind == "lifecycle" and entry.fact.t >= 0
    ]
    assert [to for _, to in moves][:4] == ["quarantined", "maintenance", "verifying", "active"]
    assert (
        40
        < moves[0][0]
        < moves[3][0]
        < 20 * plan.scenario.training.seconds_per_sample * 8 * 12 / scanner.speed
    )


def test_quickstart_scenario_has_six_twins_baselines_and_network_faults() -> None:
    plan = compile_plan(load_scenario(ROOT / "scenarios" / "quickstart.yaml"))
    kinds = {(row["kind"], row["twins"][0]) for row in plan.simulated_network.timeline()}
    assert len(plan.topology.names) == 6
    assert plan.scenario.local_baseline
    assert plan.scenario.weights == "SYNTHETIC_CT_V2"
    assert plan.scenario.transfer_baseline
    assert {("outage", "ct-05"), ("slow_link", "ct-01")} <= kinds


@pytest.mark.slow
def test_quickstart_twins_learn_from_more_sites_until_absent_twin_catches_up(
    tmp_path: Path,
) -> None:
    ran = run_locally("quickstart", out=tmp_path / "run")
    assert measure_replay(ran.page) < 100_000
    assert not any(finding.is_grave for finding in load_run(ran.folder).findings)
    state = load_run(ran.folder).history.last_state
    records = state.records
    assert state.influence.site_counts == {
        "ct-01": [2, 5, 6],
        "ct-02": [3, 5, 6],
        "ct-03": [3, 5, 6],
        "ct-04": [3, 5, 6],
        "ct-05": [1, 6],
        "ct-06": [2, 5, 6],
    }
    assert len({event.head for event in records.last.values()}) == 1


def test_dp_example_scenario_has_enough_patients_for_noise_level() -> None:
    federation = build_federation(load_scenario(ROOT / "scenarios" / "private-lda.yaml"))
    # A preview renders no public images.
    facts = build_plan_from_federation(federation, is_preview=True).to_plan_info()["privacy"]
    assert sum(twin["units"] for twin in facts["twins"].values()) >= count_needed_patients(facts)


def test_bundled_scenarios_reference_no_paths_outside_repository() -> None:
    for file in [*SCENARIOS, *ROOT.glob("examples/**/*.yaml")]:
        for path in re.findall(r"(?<=: )(?:\.\.|~)?/[\w./-]+", file.read_text()):
            assert (file.parent / Path(path).expanduser()).resolve().is_relative_to(ROOT), file


def test_data_root_environment_variable_is_expanded_only_in_paths(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = ROOT / "scenarios" / "real-openkbp.yaml"
    monkeypatch.setenv("P2PFTL_DATA", str(tmp_path))
    assert Path(load_scenario(file).data.source.path) == tmp_path / "volumes" / "openkbp"
    for change in ("name=$P2PFTL_DATA", "data.path=$HOME/ct", "data.path=$P2PFTL_DATA_2/ct"):
        with pytest.raises(ScenarioError, match="E135"):
            load_scenario(file, [change])
    monkeypatch.delenv("P2PFTL_DATA")
    with pytest.raises(ScenarioError, match="E135"):
        load_scenario(file)


@pytest.mark.parametrize("change", ["model=$P2PFTL_DATA/saved", "model={use: $P2PFTL_DATA/saved}"])
def test_data_root_environment_variable_is_expanded_in_model_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    weights = tmp_path / "saved" / "model.safetensors"
    weights.parent.mkdir()
    weights.touch()
    weights.with_name("config.json").write_text('{"architecture": "resnet18"}')
    monkeypatch.setenv("P2PFTL_DATA", str(tmp_path))
    scenario = load_scenario(ROOT / "scenarios" / "two-stage.yaml", [change, "source=null"])
    assert scenario.model.weights == str(weights)

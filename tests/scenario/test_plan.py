"""Test the predictions of a run plan against actual runs.

What scanners and membership do to a run.
"""

import pickle
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from p2pftl.core import events
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, DataSource
from p2pftl.data.sources.images import Images
from p2pftl.learning.config import ComputeSettings, ModelSpec, PretrainedSpec
from p2pftl.learning.transfer import Full, Transfer
from p2pftl.scanner.simulator.section import DeviceSection, convert_device_faults
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT
from p2pftl.scenario.federation import Federation, build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.participant_factory import describe_twin
from p2pftl.scenario.plan import Plan, build_plan_from_federation, compile_plan
from p2pftl.scenario.process_packing import assign_participants_to_processes, order_by_neighbours
from p2pftl.scenario.schema import Scenario
from p2pftl.topology.device_incidents import HuDrift
from p2pftl.topology.graph import CLOUD, Topology
from p2pftl.topology.incidents import DeviceFault
from p2pftl.topology.topologies import Complete, Ring
from tests.support.cli.app import app
from tests.support.runs import CliResult, run_locally, write_scenario

CALM: dict[str, Any] = {
    "name": "calm",
    "seed": 5,
    "rounds": 4,
    "topology": {"use": "ring", "twins": 4},
    "links": {"latency": 0.1, "bandwidth": 2e6},
    "data": {"use": "synthetic_ct", "patients": 24, "slices": 1},
    "training": {"steps": 1, "batch": 4, "lr": 0.05, "seconds_per_sample": 0.02},
}


@pytest.fixture
def base(synthetic_cache: Path) -> dict[str, Any]:
    return {**CALM, "data": {**CALM["data"], "cache": str(synthetic_cache)}}


def make_plan(folder: Path, base: dict[str, Any], **changes: Any) -> Plan:
    return compile_plan(load_scenario(write_scenario(folder, base, **changes), []))


# ---------------------------------------------------------------------- facts and predictions


def test_plan_reports_topology_and_data_without_generating_images(tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    plan = make_plan(tmp_path, {**CALM, "data": {**CALM["data"], "cache": str(cache)}})
    told = plan.to_plan_info()
    assert not cache.exists()
    assert told["topology"]["kind"] == "ring"
    assert (told["topology"]["twins"], told["topology"]["edges"], told["topology"]["diameter"]) == (
        4,
        4,
        2,
    )
    # Metropolis on C4: eigenvalues 1, 1/3, 1/3, -1/3
    assert told["topology"]["spectral_gap"] == pytest.approx(2 / 3)
    assert told["data"]["patients"] == 24
    assert sum(twin["patients"] for twin in told["twins"].values()) + told["data"]["test"] == 24
    assert told["twins"]["ct-01"]["neighbours"] == ["ct-02", "ct-04"]


def test_patients_do_not_overlap_across_twins_or_splits(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    data = {**base["data"], "slices": 3, "split": {"use": "dirichlet", "alpha": 0.5}}
    plan = make_plan(tmp_path, base, data=data)
    parts = [
        {sample.patient for sample in part}
        for shard in plan.shards.values() for part in (shard.train, shard.validation)
    ]  # fmt: skip
    test = {sample.patient for sample in plan.shards["ct-01"].test}
    assert sum(map(len, parts)) + len(test) == len(set().union(*parts) | test) == 24
    assert all(shard.test == plan.shards["ct-01"].test for shard in plan.shards.values())


PREDICTED: dict[str, dict[str, Any]] = {
    "all neighbours": {},
    "half as many bytes": {"codec": "half"},
    "the head only": {"transfer": "head"},
    "random partners": {"partners": {"use": "random", "k": 1}},
    "one peer": {"topology": {"use": "one_peer_exponential", "twins": 4}},
    "pairs": {
        "topology": {"use": "complete", "twins": 4},
        "partners": "pairs",
    },
    "a cloud": {"cloud": {"use": "fedavg", "every": 2, "wait": 30}},
    "no exchange at the end": {"fine_tune": 1, "cloud": {"use": "fedavg", "wait": 30}},
    "asynchronous": {
        "pace": "asynchronous",
        "training": {
            **CALM["training"],
            "seconds_per_sample": 0.1,
        },  # longer than a message travels
    },
    "scanners of two speeds": {"twins": {"ct-02": {"speed": 0.5}}},
}


@pytest.mark.parametrize("case", PREDICTED)
@pytest.mark.slow
def test_plan_predicts_messages_bytes_and_time_of_fault_free_run(
    case: str, tmp_path: Path, base: dict[str, Any]
) -> None:
    file = write_scenario(tmp_path, base, **PREDICTED[case])
    predicted = compile_plan(load_scenario(file, [])).to_plan_info()["predicted"]
    ran = run_locally(file, out=tmp_path / "out")
    assert ran.code == 0
    found = ran.summary
    assert found["messages"]["lost"] == 0
    assert found["messages"]["sent"] == predicted["messages"]
    assert found["bytes_sent"] == pytest.approx(predicted["bytes"], rel=0.005)
    assert found["virtual_seconds"] == pytest.approx(predicted["virtual_seconds"], rel=0.1)


def test_local_only_plan_predicts_no_traffic_and_has_no_cloud(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    alone = make_plan(tmp_path, base, cloud={"use": "fedavg"}).without_exchange()
    told = alone.to_plan_info()
    assert told["exchange"] is False
    assert (told["cloud"], told["predicted"]["messages"], told["predicted"]["bytes"]) == (
        None,
        0,
        0,
    )
    assert CLOUD not in alone.names


@pytest.mark.parametrize(("wait", "noted"), [(30, True), (31, False)])
def test_plan_warns_when_cloud_deadline_is_not_below_client_timeout(
    tmp_path: Path, base: dict[str, Any], wait: int, noted: bool
) -> None:
    plan = make_plan(tmp_path, base, cloud={"use": "fedavg", "wait": wait, "deadline": 30})
    assert (
        any(
            note.startswith("cloud.deadline 30 s is not below")
            for note in plan.to_plan_info()["topology"]["notes"]
        )
        == noted
    )


def test_plan_warns_about_incident_scheduled_after_run_ends(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    plan = make_plan(tmp_path, base, incidents=[{"kind": "outage", "twin": "ct-01", "at": 1e6}])
    assert [
        note
        for note in plan.to_plan_info()["topology"]["notes"]
        if note.startswith("E119 outage at 1e+06 s may never happen")
    ]


@pytest.mark.slow
def test_plan_command_prints_topology_rounds_incidents_classes_and_seed(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    incidents = [{"kind": "outage", "twin": "ct-03", "at": 1, "until": 2}]
    shown = CliRunner().invoke(
        app, ["plan", str(write_scenario(tmp_path, base, incidents=incidents))]
    )
    assert shown.exit_code == 0
    text = " ".join(shown.stdout.split())
    for said in (
        "ring: 4 twins, 4 edges, diameter 2",
        "spectral gap 0.667",
        "4 rounds",
        "ct-03 is off from 1 s to 2 s",
        "normal / ggo",
        "seed 5",
        "wall time about",
        "memory up to about",
    ):
        assert said in text


@dataclass(frozen=True)
class GreyPhantom(SyntheticCT):
    """A source from elsewhere whose pixels are no Hounsfield units."""

    def list_samples(self, scanners: Any, seed: int) -> Catalogue:
        return replace(super().list_samples(scanners, seed), unit="grey")


@dataclass(frozen=True)
class StoredPhantom(SyntheticCT):
    """A source that knows images only as they were acquired."""

    load_anatomy = DataSource.load_anatomy  # type: ignore[assignment]


OF_IMAGES = [
    {"kind": "hu_drift", "rate": 1.0},
    {"kind": "dose_change", "factor": 0.5},
    {"kind": "ring", "hu": 3.0},
]
ANEW = [
    {"kind": "dose_change", "factor": 2.0},
    {"kind": "kvp_change", "kvp": 80.0},
    {"kind": "software_upgrade", "kernel": "bone"},
]


def from_another(scenario: Scenario, source: type[SyntheticCT]) -> Scenario:
    return replace(scenario, data=replace(scenario.data, source=source()))


@pytest.mark.parametrize("kind", OF_IMAGES, ids=lambda kind: str(kind["kind"]))
def test_plan_rejects_image_faults_for_data_without_hounsfield_units(
    kind: dict[str, Any], tmp_path: Path, base: dict[str, Any]
) -> None:
    scenario = load_scenario(
        write_scenario(tmp_path, base, device={}, incidents=[{"twin": "ct-01", "at": 1.0, **kind}]),
        [],
    )
    compile_plan(scenario)
    compile_plan(from_another(scenario, StoredPhantom))
    with pytest.raises(DataError, match=kind["kind"]) as refused:
        compile_plan(from_another(scenario, GreyPhantom))
    assert (refused.value.code, refused.value.where) == ("E336", "incidents[0]")


@pytest.mark.parametrize("kind", ANEW, ids=lambda kind: str(kind["kind"]))
def test_plan_rejects_higher_dose_or_protocol_change_for_pre_acquired_images(
    kind: dict[str, Any], tmp_path: Path, base: dict[str, Any]
) -> None:
    scenario = load_scenario(
        write_scenario(
            tmp_path,
            base,
            device={},
            arrivals={},
            incidents=[{"twin": "ct-01", "day": 1.0, **kind}],
        ),
        [],
    )
    compile_plan(scenario)
    compile_plan(from_another(replace(scenario, arrivals=None), StoredPhantom))
    with pytest.raises(ScenarioError, match="E128") as refused:
        compile_plan(from_another(scenario, StoredPhantom))
    assert refused.value.where == "incidents[0]"


def test_plan_rejects_cumulative_dose_changes_out_of_range(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    more = [
        {"kind": "dose_change", "twin": "ct-01", "day": day, "factor": 10.0, "qa": True}
        for day in (1, 2, 3)
    ]
    make_plan(tmp_path, base, device={}, incidents=more[:2])
    with pytest.raises(ScenarioError, match=r"E118 incidents\[2\]"):
        make_plan(tmp_path, base, device={}, incidents=more)


def test_plan_lists_scanners_and_warns_when_fault_affects_no_images(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    drift = {"kind": "hu_drift", "twin": "ct-02", "day": 1}
    plan = make_plan(
        tmp_path,
        base,
        device={"day_s": 0.2},
        twins={"ct-02": {"kernel": "bone"}},
        incidents=[drift],
    )
    told = plan.to_plan_info()
    device = told["twins"]["ct-02"]["device"]
    assert (
        device["day_s"],
        device["history"],
        device["protocol"]["kernel"],
        device["protocol"]["mas"],
    ) == (0.2, 25, "bone", 100.0)
    assert told["incidents"][0]["at"] == 0.2
    assert [note for note in told["topology"]["notes"] if "hu_drift of ct-02" in note]
    assert make_plan(tmp_path, base).to_plan_info()["twins"]["ct-02"]["device"] is None
    plan = make_plan(tmp_path, base, device={"day_s": 0.2}, arrivals={}, incidents=[drift])
    assert not [note for note in plan.to_plan_info()["topology"]["notes"] if "image" in note]


@pytest.mark.parametrize("day_s", [0.1, 0.3, 7.7, 3600.0, 86_400.0 / 7])
def test_fault_days_round_trip_exactly_through_seconds(day_s: float) -> None:
    section = DeviceSection(day_s=day_s, history=25)
    for day in (0, 1, 3, 29, 30, 365):
        (fault,) = HuDrift("ct-01", day=day, until_day=day + 7).to_seconds(day_s).effects()
        assert isinstance(fault, DeviceFault)
        (trouble,) = convert_device_faults([fault], section)
        assert (trouble.day, trouble.until) == (day + 25, day + 32)


# ---------------------------------------------------------------------- who shares a process


@pytest.mark.slow
@given(
    twins=st.integers(2, 40),
    cores=st.integers(1, 8),
    packing=st.one_of(st.just("auto"), st.integers(1, 50)),
    data=st.data(),
)
def test_process_packing_assigns_all_twins_and_isolates_cloud_and_crashing_twins(
    twins: int, cores: int, packing: Any, data: st.DataObject
) -> None:
    crashing = data.draw(st.sets(st.integers(1, twins), max_size=3))
    topology = Complete(twins=twins).build(1)
    plan = Federation(
        scenario=Packed(packing),  # type: ignore[arg-type]
        simulated_network=Crashing(topology, crashing),  # type: ignore[arg-type]
        catalogue=Catalogue((), (), True, "HU"),
        acquired_shards={},
        acquired_by=defaultdict(AcquisitionSettings),
    )
    crews = plan.assign_worker_processes(cores).workers
    assert sorted(name for crew in crews for name in crew) == sorted([*plan.topology.names, CLOUD])
    assert all(
        len(crew) == 1
        for crew in crews
        if any(name == CLOUD or plan.simulated_network.crashes(name) for name in crew)
    )
    assert packing == "auto" or max(map(len, crews)) <= packing


@pytest.mark.slow
@given(twins=st.integers(3, 60), actors=st.integers(1, 6))
def test_process_packing_colocates_ring_neighbours(twins: int, actors: int) -> None:
    topology = Ring(twins=twins).build(1)
    crews = assign_participants_to_processes(
        dict.fromkeys(order_by_neighbours(topology), 1.0), [], -(-twins // actors), 2
    ).workers
    for crew in crews:
        leaving = [
            (name, peer) for name in crew for peer in topology.neighbours(name) if peer not in crew
        ]
        assert len(leaving) <= 4


@given(st.lists(st.floats(0.1, 10), min_size=2, max_size=40), st.integers(2, 5))
def test_process_packing_balances_twin_count_and_speed(speeds: list[float], each: int) -> None:
    crews = assign_participants_to_processes(
        {f"ct-{place}": speed for place, speed in enumerate(speeds)}, [], each, 2
    ).workers
    sizes = [len(crew) for crew in crews]
    assert max(sizes) - min(sizes) <= 1
    fastest = sorted(range(len(speeds)), key=lambda place: -speeds[place])[: len(crews)]
    homes = [
        next(at for at, crew in enumerate(crews) if f"ct-{place}" in crew) for place in fastest
    ]
    assert len(set(speeds)) < len(speeds) or len(set(homes)) == len(homes)


@pytest.mark.parametrize(
    ("megabytes", "twins", "cores", "processes", "reason"),
    [
        (1, 16, 2, 16, "each twin"),
        (1, 17, 2, 2, "16 twins"),
        (1, 17, 32, 17, "each twin"),
        (90, 8, 4, 8, "each twin"),
        (90, 16, 4, 4, "memory"),
        (1200, 8, 4, 2, "memory"),
        (9000, 8, 4, 1, "memory"),
        (1200, 16, 16, 8, "memory"),  # four machines
    ],
)
def test_process_packing_uses_one_actor_per_twin_up_to_16_if_memory_allows(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    reason: str,
    megabytes: int,
    twins: int,
    cores: int,
    processes: int,
) -> None:
    monkeypatch.setattr("p2pftl.scenario.process_packing.measure_usable_memory", lambda: 2**34)
    monkeypatch.setattr("p2pftl.scenario.process_packing.count_usable_cores", lambda: 4)
    with (tmp_path / "model.safetensors").open("wb") as file:
        file.truncate(megabytes * 10**6)  # sparse
    model = PretrainedSpec("owner/name", weights=file.name)
    plan = Federation(
        scenario=Packed("auto", False, model=model),  # type: ignore[arg-type]
        simulated_network=Crashing(Ring(twins=twins).build(1), set()),  # type: ignore[arg-type]
        catalogue=Catalogue((), (), True, "HU"),
        acquired_shards={},
        acquired_by=defaultdict(AcquisitionSettings),
    )
    assert len(plan.assign_worker_processes(cores).workers) == processes
    assert reason in plan.assign_worker_processes(cores).reason


@dataclass(frozen=True)
class Packed:
    twins_per_actor: Any
    cloud: bool = True
    pooled: bool = False
    model: ModelSpec = field(default_factory=ModelSpec)
    transfer: Transfer = field(default_factory=Full)
    compute: ComputeSettings = field(default_factory=ComputeSettings)

    @property
    def own_models(self) -> dict[str, object]:
        return {}


@dataclass(frozen=True)
class Crashing:
    topology: Topology
    numbers: set[int]

    def crashes(self, name: str) -> bool:
        return name != CLOUD and int(name[3:]) in self.numbers


# ---------------------------------------------------------------------- what an actor gets


@pytest.mark.slow
def test_participant_factory_pickles_without_cache_or_pixels(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    recruiter = (
        make_plan(tmp_path, base).prepare_data(lambda done, of: None).make_participant_factory(None)
    )
    twin = recruiter("ct-01")
    assert recruiter._cache
    travelled = pickle.loads(pickle.dumps(recruiter))
    assert travelled._cache == {}
    assert (travelled.shards, travelled.settings, travelled.layout) == (
        recruiter.shards,
        recruiter.settings,
        recruiter.layout,
    )
    assert np.array_equal(travelled("ct-01").vector, twin.vector)
    assert len(pickle.dumps(recruiter)) < 50_000, "pixels stay where they are"


@pytest.mark.slow
def test_unpickled_factory_builds_twin_with_scanner_and_study_archive(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    step = {"kind": "hu_step", "twin": "ct-01", "day": 0, "hu": 50.0}
    plan = make_plan(
        tmp_path,
        base,
        device={"day_s": 1.0, "history": 3},
        arrivals={"rate": 3600},
        incidents=[step],
    )
    recruiter = pickle.loads(
        pickle.dumps(plan.prepare_data(lambda done, of: None).make_participant_factory(None))
    )
    struck, sound = recruiter("ct-01").device_link, recruiter("ct-02").device_link
    for mirror in (struck, sound):
        mirror.advance(2.5)
        assert mirror.device.day == 6
    assert (struck.device_status.quality, sound.device_status.quality) == (0, 1)
    assert struck.archive.arrival_count == 0, "a scanner in quarantine scans nobody"
    assert sound.archive.arrival_count > 0
    assert (
        make_plan(tmp_path, base)
        .prepare_data(lambda done, of: None)
        .make_participant_factory(None)("ct-01")
        .device_link
        is None
    )  # type: ignore[attr-defined]


def test_permuted_labels_reverses_class_indices_of_listed_twin_only(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    plan = make_plan(
        tmp_path, base, data={**base["data"], "permuted_labels": ["ct-02"]}
    ).prepare_data(lambda done, of: None)
    plain = make_plan(tmp_path, base).prepare_data(lambda done, of: None)
    for name, flipped in (("ct-01", False), ("ct-02", True)):
        one, other = (
            plan.make_participant_factory(None)(name).task.cohorts,
            plain.make_participant_factory(None)(name).task.cohorts,
        )  # type: ignore[attr-defined]
        for part in ("train", "validation", "test"):
            assert np.array_equal(one[part].pixels, other[part].pixels)
            assert np.array_equal(
                one[part].labels, 1 - other[part].labels if flipped else other[part].labels
            )
        told, before = (found.to_plan_info()["twins"][name]["labels"] for found in (plan, plain))
        assert list(told.values()) == list(before.values())[:: -1 if flipped else 1]
    assert not plan.settings.save_predictions
    assert plain.settings.save_predictions
    together = [
        make_plan(tmp_path, base, pooled=True, data={**base["data"], **more}).to_plan_info()[
            "twins"
        ]["pool"]
        for more in ({}, {"permuted_labels": ["ct-02"]})
    ]
    assert together[0]["labels"] == together[1]["labels"], "one reader reads all"


def test_twin_description_contains_no_patient_ids_or_file_names(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    plan = make_plan(tmp_path, base)
    shard = plan.shards["ct-01"]
    told = repr(describe_twin(shard, plan.scanners["ct-01"], 2, simulated=True))
    assert not any(sample.patient in told or sample.file in told for sample in shard.train)


@pytest.mark.parametrize(
    ("source", "asked", "shown"),
    [
        ("synthetic_ct", None, True),
        ("synthetic_ct", False, False),
        ("synthetic_ct", True, True),
        ("images", None, False),
        ("images", True, True),
    ],
)
def test_image_previews_are_opt_in_for_real_data(
    source: str, asked: bool | None, shown: bool, tmp_path: Path, base: dict[str, Any]
) -> None:
    plan = make_plan(tmp_path, base)
    scenario = replace(plan.scenario, previews=asked)
    if source == "images":
        scenario = replace(scenario, data=replace(scenario.data, source=Images(path="x")))
    plan = replace(
        plan,
        scenario=scenario,
        catalogue=replace(plan.catalogue, synthetic=source == "synthetic_ct"),
    )
    assert (plan.make_participant_factory(tmp_path).previews is not None) is shown


# ---------------------------------------------------------------------- scanners that change, twins
# that come and go


def losses(ran: CliResult, twin: str) -> dict[float, float]:
    return {event.t: event.loss for event in ran.of(events.TrainingFinished, twin)}


@pytest.mark.parametrize(
    "incident",
    [{"kind": "hu_step", "hu": 300.0}, {"kind": "dose_change", "factor": 0.01}],
    ids=["hu_step", "dose_change"],
)
@pytest.mark.slow
def test_scanner_fault_changes_training_loss_only_after_onset_on_affected_twin(
    incident: dict[str, Any], tmp_path: Path, base: dict[str, Any]
) -> None:
    changes = {
        "partners": "none",
        "rounds": 6,
        "device": {"history": 0},
        "arrivals": {"rate": 360_000, "start": 0.5},
    }
    calm = run_locally(write_scenario(tmp_path, base, **changes), out=tmp_path / "calm")
    changed = [{**incident, "twin": "ct-01", "at": 0.3}]
    odd = run_locally(
        write_scenario(tmp_path, base, **changes, incidents=changed), out=tmp_path / "odd"
    )
    before, after = losses(calm, "ct-01"), losses(odd, "ct-01")
    starts = {event.round: event.t for event in calm.of(events.TrainingStarted, "ct-01")}
    rounds = {event.t: event.round for event in calm.of(events.TrainingFinished, "ct-01")}
    assert before.keys() == after.keys()
    untouched = [t for t in before if starts[rounds[t]] <= 0.3]
    touched = [t for t in before if starts[rounds[t]] > 0.3]
    assert untouched
    assert touched
    assert all(before[t] == after[t] for t in untouched)
    assert all(before[t] != after[t] for t in touched)
    assert losses(calm, "ct-02") == losses(odd, "ct-02"), "nobody else is touched"


@pytest.mark.slow
def test_scanner_fault_does_not_affect_training_without_new_studies(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    changes = {
        "partners": "none",
        "rounds": 3,
        "device": {"day_s": 0.05, "quarantine": False},
    }
    plain = run_locally(
        write_scenario(tmp_path, base, partners="none", rounds=3), out=tmp_path / "plain"
    )
    step = [{"kind": "hu_step", "twin": "ct-01", "at": 0.01, "hu": 300.0}]
    struck = run_locally(
        write_scenario(tmp_path, base, **changes, incidents=step), out=tmp_path / "struck"
    )
    assert losses(plain, "ct-01") == losses(struck, "ct-01")
    # not the whole files, whose cards name the digest of their run
    assert plain.parameters == struck.parameters


@pytest.mark.slow
def test_twin_is_inactive_before_joining_and_after_leaving(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    incidents = [
        {"kind": "join", "twin": "ct-02", "at": 0.5},
        {"kind": "leave", "twin": "ct-03", "at": 0.7},
    ]
    ran = run_locally(
        write_scenario(tmp_path, base, rounds=6, incidents=incidents), out=tmp_path / "out"
    )
    assert ran.code == 0
    acts = (
        events.TrainingStarted,
        events.TrainingFinished,
        events.MessageSent,
        events.MessageReceived,
        events.Merged,
        events.RoundDone,
    )
    times = {
        name: [event.t for event in ran.events() if isinstance(event, acts) and event.twin == name]
        for name in ("ct-02", "ct-03")
    }
    assert min(times["ct-02"]) >= 0.5
    assert max(times["ct-03"]) < 0.7
    twins = ran.summary["twins"]
    assert (twins["ct-03"]["state"], twins["ct-01"]["state"]) == ("left", "done")
    assert twins["ct-03"]["rounds"] < 6
    assert twins["ct-01"]["rounds"] == twins["ct-04"]["rounds"] == 6
    assert "ct-02" in {event.sender for event in ran.of(events.MessageReceived, "ct-01")}, (
        "the latecomer is heard"
    )


@pytest.mark.slow
def test_network_partition_blocks_messages_until_healed(
    tmp_path: Path, base: dict[str, Any]
) -> None:
    cut = (0.35, 1.4)
    incidents = [
        {
            "kind": "partition",
            "groups": [["ct-01", "ct-02"], ["ct-03", "ct-04"]],
            "at": cut[0],
            "until": cut[1],
        }
    ]
    changes = {"rounds": 10, "pace": {"use": "synchronous", "deadline": 0.5}}
    ran = run_locally(
        write_scenario(tmp_path, base, **changes, incidents=incidents), out=tmp_path / "out"
    )
    assert ran.code == 0
    side = {"ct-01": 0, "ct-02": 0, "ct-03": 1, "ct-04": 1}
    crossing = [event for event in ran.of(events.MessageSent) if side[event.twin] != side[event.to]]
    during = [event for event in crossing if cut[0] <= event.t < cut[1]]
    assert during
    assert all(event.arrives is None or event.arrives >= cut[1] for event in during)
    assert [event for event in crossing if event.t >= cut[1] and event.arrives is not None], (
        "after healing they meet"
    )
    merged = [event for event in ran.of(events.Merged) if cut[0] + 0.2 <= event.t < cut[1]]
    assert merged
    assert all(side[sender] == side[event.twin] for event in merged for sender in event.weights)


@pytest.mark.slow
def test_plan_builds_without_importing_torch_given_precomputed_model_info(tmp_path: Path) -> None:
    file = Path(__file__).parents[2] / "scenarios" / "quickstart.yaml"
    answers: list[Any] = []

    def run_with_torch(function: Callable[[], Any]) -> Any:
        answers.append(function())
        return answers[-1]

    plan = build_plan_from_federation(build_federation(load_scenario(file)), run_with_torch)
    (tmp_path / "answers").write_bytes(pickle.dumps((answers, plan.to_plan_info())))
    code = f"""
import pickle, sys
from pathlib import Path
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import build_plan_from_federation
answers, facts = pickle.loads(Path({str(tmp_path / "answers")!r}).read_bytes())
federation = build_federation(load_scenario(Path({str(file)!r})))
rebuilt = build_plan_from_federation(federation, lambda function: answers.pop(0))
assert rebuilt.to_plan_info() == facts
assert facts["twins"]["ct-01"]["device"], "quickstart has devices"
sys.exit("torch" in sys.modules)
"""
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0

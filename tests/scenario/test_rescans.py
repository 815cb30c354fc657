"""Every scanner setting and incident acts on the images, is refused, or gets a note."""

import pickle
from dataclasses import replace

import numpy as np
import pytest

import p2pftl
from p2pftl.core.errors import P2pftlError, ScenarioError
from p2pftl.data.acquisition_settings import TwinScanner
from p2pftl.data.cohort import Sample, Shard
from p2pftl.experiments.comparison.fairness_checks import get_fairness_conditions
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.hospital.live_scenario import load_scenario_from_dict, make_live_settings
from p2pftl.scanner.simulator.faults import FAULT_KINDS
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.rescans import rescan_shards
from p2pftl.scenario.serialize import dump_scenario
from tests.support.cases import keep_fast
from tests.support.data.hospital import make_slice, save
from tests.support.hospital.nodes import write_pictures
from tests.support.runs import run_locally
from tests.support.scanner.stored_ct import draw_body, make_scenario, write_sources
from tests.support.setting_effects import list_keys, record_run

SETTINGS = {
    "vendor": "GE", "kernel": "standard", "kvp": 120, "mas": 30, "dose": 0.25, "slice_mm": 1.5,
    "hu_offset": 60, "speed": 2, "pitch": 1.5, "modulation": 1, "reference_mm": 150,
    "phantom_mm": 300,
}  # fmt: skip
SLICES = ("dicom", "studies", "pictures", "dicom boxes", "coco")
VOLUMES = ("nifti", "series", "masks")
WITHOUT_DEVICE = ("domains",)
WITHOUT_HU = ("plain pictures", "npz")
WITH_HEADERS = ("dicom", "studies", "dicom boxes", "series", "domains")
IMAGE_INCIDENTS = {
    "hu_drift": {"rate": 40}, "hu_step": {"hu": 60}, "gain_drift": {"rate": 0.04},
    "ring": {"hu": 40}, "cupping": {"hu": 60}, "tube_wear": {"share": 0.7},
    "dose_change": {"factor": 0.25}, "kernel_change": {"kernel": "standard"},
    "software_upgrade": {"kernel": "soft"}, "kvp_change": {"kvp": 80},
}  # fmt: skip
STATE_INCIDENTS = (
    "tube_failure",
    "tube_replace",
    "air_calibration",
    "water_calibration",
    "missed_qa",
)
DEVICE = {"day_s": 10, "history": 0, "quarantine": False}
SHIFTED = {"ct-01": {"hu_offset": 60}}
SYNTHETIC = {
    "data": {"use": "synthetic_ct", "patients": 10, "slices": 1},
    "twins": {"ct-01": {"kernel": "bone"}},
}


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    return write_sources(tmp_path_factory.mktemp("stored")) | {"synthetic": SYNTHETIC}


def read(federation, twin="ct-01", part="train"):
    return flatten(federation.scenario.data.source.read(getattr(federation.shards[twin], part)))


def flatten(cohort):
    images = cohort.volumes if hasattr(cohort, "volumes") else cohort.pixels
    return np.concatenate([image.ravel() for image in images], dtype=float)


def build_link(scenario):
    plan = compile_plan(scenario).prepare_data()
    return plan.make_participant_factory(None)("ct-01").device_link


def read_at(link, t):
    link.advance(t)
    return flatten(link.current_data().cohorts["train"])


def test_settings_and_incidents_under_test_are_all_that_exist():
    assert {*SETTINGS, "rescan"} == {*list_keys(TwinScanner)}
    assert {*IMAGE_INCIDENTS, *STATE_INCIDENTS, "outage"} == {*FAULT_KINDS}


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", keep_fast([*SLICES, *VOLUMES, *WITHOUT_DEVICE, *WITHOUT_HU], "dicom")
)
def test_each_setting_changes_stored_images_or_is_refused_or_noted(kind, sources, tmp_path):
    plain = build_federation(make_scenario(tmp_path, sources[kind]))
    stored = read(plain)
    refused = {"kvp": WITH_HEADERS, "slice_mm": (*WITH_HEADERS, "nifti", "masks")}
    for key, value in SETTINGS.items():
        scenario = make_scenario(tmp_path, sources[kind], twins={"ct-01": {key: value}})
        if kind in refused.get(key, ()):
            with pytest.raises(ScenarioError, match=f"E118 twins.ct-01.*{key}"):
                build_federation(scenario)
            continue
        federation = build_federation(scenario)
        acts = key in ("kernel", "dose", "hu_offset") and kind not in WITHOUT_HU
        assert np.array_equal(read(federation), stored) != acts, key
        assert np.array_equal(read(federation, "ct-02"), read(plain, "ct-02"))
        notes = " ".join(federation.data_notes)
        assert ("are rescanned" in notes) == acts
        assert (f"{key} has no effect" in notes) == (not acts and key != "speed")
        assert getattr(federation.scanners["ct-01"], key) == value
    assert np.array_equal(read(plain), stored)  # no rescan has entered the cache


@pytest.mark.slow
def test_each_scan_setting_changes_synthetic_images_without_a_rescan(sources, tmp_path):
    def scan(**settings):
        twins = {"ct-01": {"modulation": 0.5} | settings}
        federation = build_federation(make_scenario(tmp_path, sources["synthetic"], twins=twins))
        assert not federation.rescan_notes
        return read(federation.prepare_data())

    usual = scan()
    for key, value in (SETTINGS | {"kernel": "soft", "kvp": 80, "slice_mm": 5}).items():
        if key != "vendor":  # it only names the headers
            is_same = np.array_equal(scan(**{key: value}), usual)
            assert is_same == (key in ("speed", "phantom_mm")), key


@pytest.mark.parametrize("arrivals", [None, {"rate": 3600, "start": 1}], ids=["fixed", "arrivals"])
@pytest.mark.parametrize("kind", [*SLICES, *VOLUMES, *WITHOUT_DEVICE, *WITHOUT_HU, "synthetic"])
@pytest.mark.slow
@pytest.mark.slow_cases(12)
def test_each_incident_changes_images_or_state_or_is_refused_or_noted(
    kind, arrivals, sources, tmp_path
):
    def build(*incidents):
        if kind in SLICES + VOLUMES:  # the healthy scanner then rescans too, with its daily errors
            incidents += ({"kind": "hu_step", "twin": "ct-01", "at": 1, "hu": 0},)
        return make_scenario(
            tmp_path, sources[kind], device=DEVICE, arrivals=arrivals, incidents=incidents
        )

    is_fixed = kind in VOLUMES or sources[kind].get("task") == "detection"
    if kind in WITHOUT_DEVICE or (arrivals and is_fixed):
        with pytest.raises(ScenarioError, match=r"E128 \S+ (device|arrivals)"):
            build()
        return
    healthy = build_link(build())
    usual = read_at(healthy, 29)
    for name in (*IMAGE_INCIDENTS, *STATE_INCIDENTS):
        incident = {"kind": name, "twin": "ct-01", "at": 1, **IMAGE_INCIDENTS.get(name, {})}
        is_impossible = kind in WITHOUT_HU or (name == "kvp_change" and kind != "synthetic")
        if name in IMAGE_INCIDENTS and is_impossible:
            with pytest.raises(P2pftlError, match="E128"):
                build_link(build(incident))
            continue
        scenario = build(incident)
        link = build_link(scenario)
        images = read_at(link, 29)
        if name in STATE_INCIDENTS:
            assert link.device.log.head_hash != healthy.device.log.head_hash, name
        elif kind == "synthetic" and not arrivals:
            assert name in " ".join(compile_plan(scenario).to_plan_info()["topology"]["notes"])
        else:
            assert not np.array_equal(images, usual), name


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("kind", "step"), [("dicom", 60), ("pictures", 11), ("nifti", 60)])
def test_offset_shifts_tissue_by_its_value(kind, step, sources, tmp_path):
    stored = read(build_federation(make_scenario(tmp_path, sources[kind])))
    shifted = read(build_federation(make_scenario(tmp_path, sources[kind], twins=SHIFTED)))
    assert np.median((shifted - stored)[stored > 0]) == step


@pytest.mark.parametrize("keys", [{}, {"method": "pooled"}, {"method": "local"}])
def test_test_patients_are_rescanned_by_their_own_twin_under_any_method(keys, sources, tmp_path):
    federation = build_federation(make_scenario(tmp_path, sources["dicom"], twins=SHIFTED, **keys))
    own = federation.acquired_shards["ct-01"]
    assert own.own_test
    source = federation.scenario.data.source
    for shard in pickle.loads(pickle.dumps(federation.shards)).values():
        for sample in (*shard.train, *shard.test):
            new, old = source.read([sample, replace(sample, rescan=None)]).pixels
            assert np.median(new - old) == (60 if sample in (*own.train, *own.own_test) else 0)


@pytest.mark.parametrize("folds", [2, "sites"])
def test_private_split_rescans_the_same_patients_in_every_fold(folds, sources, tmp_path):
    shifted = []
    for fold in (1, 2):
        data = sources["studies"]["data"] | {"per_patient": True, "folds": folds, "fold": fold}
        keys = {"data": data | {"validation": 0.01}}
        shards = build_federation(make_scenario(tmp_path, keys, twins=SHIFTED)).shards.values()
        shifted.append({one for s in shards for one in (*s.train, *s.test) if one.rescan})
    assert shifted[0] == shifted[1] != set()


def test_comparison_tells_rescanned_from_stored_images(sources, tmp_path):
    stored, shifted, pooled = (
        get_fairness_conditions(build_federation(make_scenario(tmp_path, sources["dicom"], **keys)))
        for keys in ({}, {"twins": SHIFTED}, {"twins": SHIFTED, "method": "pooled"})
    )
    assert stored.test != shifted.test == pooled.test
    assert stored.studies != shifted.studies == pooled.studies


def test_coarse_images_without_headers_take_their_tube_load_from_the_twin(sources, tmp_path):
    keys = {"data": sources["pictures"]["data"] | {"pixel_mm": 4, "size": 64}}
    stored = read(build_federation(make_scenario(tmp_path, keys)))
    added = []
    for mas in (100, 400):
        twins = {"ct-01": {"dose": 0.5, "mas": mas}}
        federation = build_federation(make_scenario(tmp_path, keys, twins=twins))
        assert f"mas {mas}" in " ".join(federation.data_notes)
        added.append((read(federation) - stored)[stored > 100].std())
    assert added[0] == pytest.approx(2 * added[1], rel=0.1)


def test_rescanned_patient_does_not_depend_on_other_patients(sources, tmp_path):
    twins = {name: {"dose": 0.25, "kernel": "soft"} for name in ("ct-01", "ct-02")}

    def read_by_file(data):
        federation = build_federation(make_scenario(tmp_path, {"data": data}, twins=twins))
        shards = federation.shards.values()
        samples = [one for s in shards for one in (*s.train, *s.validation, *s.own_test)]
        pixels = federation.scenario.data.source.read(samples).pixels
        return {one.file: image.tobytes() for one, image in zip(samples, pixels, strict=True)}

    data = sources["dicom"]["data"]
    with open(data["manifest"]) as table:
        header, _, *others = table
    (tmp_path / "fewer.csv").write_text("".join([header, *others]))
    fewer = read_by_file(data | {"manifest": str(tmp_path / "fewer.csv")})
    assert len(fewer) == len(others)
    assert fewer.items() < read_by_file(data).items()


def test_patient_without_tube_load_does_not_change_the_noise_of_another(sources, tmp_path):
    scenario = make_scenario(tmp_path, sources["dicom"], twins={"ct-01": {"dose": 0.5, "kvp": 80}})
    samples = []
    for number, exposure in enumerate((80, None), 1):
        header = {"PixelSpacing": [4, 4], "KVP": None, "Exposure": exposure}
        file = tmp_path / f"{number}.dcm"
        save(make_slice(draw_body(number), number, **header), file)
        samples.append(Sample(str(file), 0, 0, f"p{number}"))

    def read_first(*own):
        shards, _ = rescan_shards(scenario, {"ct-01": Shard(own, (), ())}, "")
        return scenario.data.source.read(shards["ct-01"].train).pixels[0]

    assert np.array_equal(read_first(samples[0]), read_first(*samples))


def test_described_live_and_resumed_scanners_keep_stored_images(sources, tmp_path):
    def load(twins):
        return make_scenario(tmp_path, sources["dicom"], twins=twins)

    stored = read(build_federation(load({})))
    values, notes = make_live_settings(load(SHIFTED))
    assert any(note.startswith("twins") for note in notes)
    (tmp_path / "resolved.yaml").write_text(dump_scenario(load({"ct-01": {"speed": 2}})))
    for scenario in (
        load({"ct-01": SETTINGS | {"rescan": False}}),
        load({"ct-01": {"kernel": "bone", "kvp": 110, "slice_mm": 5}}),
        load_scenario_from_dict(values, tmp_path / "live.yaml"),
        load_scenario(tmp_path / "resolved.yaml"),
    ):
        assert np.array_equal(read(build_federation(scenario)), stored)


@pytest.mark.parametrize(
    ("missing", "scanner", "code"),
    [
        ({}, {"dose": 2}, "E118"),
        ({"original_kernel": None}, {"kernel": "soft"}, "E118"),
        ({"pixel_mm": None}, {"dose": 0.5}, "E336"),
    ],
)
def test_impossible_rescan_is_refused_when_planning(missing, scanner, code, sources, tmp_path):
    keys = {"data": sources["pictures"]["data"] | missing}
    with pytest.raises(ScenarioError, match=f"{code} twins.ct-01"):
        build_federation(make_scenario(tmp_path, keys, twins={"ct-01": scanner}))


def test_incident_without_arrivals_adds_to_twin_ends_and_survives_restart(sources, tmp_path):
    step = {"kind": "hu_step", "twin": "ct-01", "at": 3, "until": 16, "hu": 100}
    scenario = make_scenario(
        tmp_path, sources["dicom"], twins=SHIFTED, device=DEVICE, incidents=[step]
    )
    link = build_link(scenario)
    before = read_at(link, 2)
    during = read_at(link, 15)
    assert np.mean(during - before) == pytest.approx(100, abs=3)
    restarted = build_link(scenario)
    restarted.restore_state(link.save_state())
    assert np.array_equal(read_at(restarted, 15), during)
    assert np.mean(read_at(link, 17) - before) == pytest.approx(0, abs=3)


@pytest.mark.parametrize("kind", keep_fast(VOLUMES, "nifti"))
def test_incident_shifts_stored_volumes_until_their_quarantine(kind, sources, tmp_path):
    step = {"kind": "hu_step", "twin": "ct-01", "at": 3, "hu": 100}
    link = build_link(
        make_scenario(tmp_path, sources[kind], device={"day_s": 10}, incidents=[step])
    )
    before = read_at(link, 2)
    assert (read_at(link, 4) - before)[before > 0] == pytest.approx(100, abs=20)
    assert np.array_equal(read_at(link, 11), before)


@pytest.mark.slow
def test_local_baseline_of_private_run_gets_the_same_images_after_an_incident(sources, tmp_path):
    step = {"kind": "hu_step", "twin": "ct-01", "at": 1, "hu": 100}
    write_pictures(tmp_path / "public", 0, learnable=True, count=100)  # the default is slow to draw
    privacy = {"epsilon": 8, "public": str(tmp_path / "public")}
    keys = {"method": "gossip_lda", "privacy": privacy, "device": DEVICE, "rounds": 2}
    data = sources["dicom"]["data"] | {"test": 0.4, "validation": 0.01}
    plan = compile_plan(make_scenario(tmp_path, keys, data=data, incidents=[step]))
    private, alone = (
        read_at(one.make_participant_factory(None)("ct-01").device_link, 5)
        for one in (plan, plan.without_exchange())
    )
    assert np.array_equal(private, alone)


def test_quarantine_takes_back_images_that_an_incident_rescanned(sources, tmp_path):
    step = {"kind": "hu_step", "twin": "ct-01", "at": 3, "hu": 100}
    link = build_link(
        make_scenario(tmp_path, sources["dicom"], device={"day_s": 10}, incidents=[step])
    )
    before = read_at(link, 2)
    assert not np.array_equal(read_at(link, 4), before)
    assert np.array_equal(read_at(link, 11), before)


@pytest.mark.parametrize(
    ("kind", "method"),
    [
        ("dicom", "gossip"),
        ("studies", "gossip_lda"),
        ("dicom boxes", "gossip"),
        ("nifti", "gossip_lda"),
    ],
)
@pytest.mark.slow
def test_rescans_change_the_trained_model_despite_warm_caches(kind, method, sources, tmp_path):
    def train(name, **keys):
        keys |= {"method": method, "rounds": 2, "device": DEVICE, "training": {"steps": 1}}
        events = record_run(make_scenario(tmp_path, sources[kind], **keys), tmp_path / name)
        return [event.model for event in events if hasattr(event, "model")]

    plain = train("plain")
    assert train("twins", twins=SHIFTED) != plain
    change = {"kind": "kernel_change", "twin": "ct-01", "at": 0, "kernel": "soft"}
    assert train("incident", incidents=[change]) != plain
    assert train("again") == plain


@pytest.mark.slow
def test_report_names_rescans_and_finished_runs_keep_their_images(sources, tmp_path):
    for name, twins in (("shifted", SHIFTED), ("plain", {"ct-01": {"speed": 2}})):
        scenario = make_scenario(tmp_path, sources["dicom"], twins=twins)
        p2pftl.run(tmp_path / "s.yaml", out=tmp_path / name)
        assert ("+60 HU" in (tmp_path / name / "report.html").read_text()) == (name == "shifted")
        assert np.array_equal(read(restore_plan(tmp_path / name)), read(build_federation(scenario)))


@pytest.mark.parametrize("kind", ["dicom", "masks"])
@pytest.mark.slow
def test_run_with_rescans_resumes_to_the_same_digest(kind, sources, tmp_path):
    keys = sources[kind] | {"device": DEVICE, "training": {"steps": 1}, "previews": True}
    keys |= {"twins": {"ct-01": {"dose": 0.5}}, "local_baseline": False}
    if kind == "masks":
        keys["task"] = {"use": "segmentation", "width": 4, "dimensions": 2, "patch": [32, 32]}

    def run(name, **changes):
        make_scenario(tmp_path, keys, **changes)
        return run_locally(tmp_path / "s.yaml", out=tmp_path / name)

    incidents = [{"kind": "dose_change", "twin": "ct-01", "at": 0, "factor": 0.25}]
    whole = run("whole", rounds=3, incidents=incidents)
    part = run("part", rounds=2, incidents=incidents).folder
    resumed = run_locally("--resume", part, "--set", "rounds=3", out=part)
    assert (resumed.digest, resumed.models) == (whole.digest, whole.models)
    assert run("healthy", rounds=3).models != whole.models
    assert (whole.folder / "previews/ct-01-dose_change.png").exists()

"""Whole live runs from the command line: a rehearsal, and sites in processes of their own."""

import json
import re
import subprocess
import sys
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

from p2pftl.core import codes, events
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.reporting.results.event_log import read_events
from tests.support.cases import keep_fast
from tests.support.data.ct_volume import make_volume, write_nifti
from tests.support.data.mask_pictures import make_picture, save
from tests.support.hospital.copies import read_split
from tests.support.hospital.nodes import (
    SCENARIO,
    federate,
    find_free_port,
    init_sites,
    name_patients,
    p2pftl,
    read_error,
    read_fingerprint,
    write_pictures,
)
from tests.support.hospital.site_runs import init_one_site, run_one_site
from tests.support.waiting import PATIENCE

MEAN = {"aggregator": "weighted_mean"}  # unless it is stated, only a simulation has the mean
KINDS: dict[str, dict[str, Any]] = {
    "plain": MEAN,
    "median": {"aggregator": {"use": "geometric_median", "attackers": 0}},
    "fastest": MEAN | {"partners": {"use": "fastest", "k": 2}},
    "cloud": {"method": "fedavg"},
    "secure": {"method": "gossip_exact", "secure_aggregation": {}},
    "secure cloud": {"method": "fedavg", "secure_aggregation": {}},
    "secure lda": {"method": "gossip_lda", "secure_aggregation": {}},
    "lda": {"method": "fedavg", "transfer": "head", "knowledge": "lda"},
    "gossip_lda": {"method": "gossip_lda"},
    "universal": {"task": "universal", "method": "gossip_universal"},
    "robust": {"method": "gossip_robust", "training": {"batch": 4}},
    "exact": {"method": "gossip_exact", "topology": {"use": "line", "twins": 3}},
}


def read_models(run: Path) -> dict[str, str]:
    twins = json.loads((run / "summary.json").read_text())["twins"]
    return {name: twin["model"] for name, twin in twins.items()}


def rehearse_and_simulate(folder: Path, scenario: dict[str, Any], *options: str) -> None:
    (folder / "s.yaml").write_text(yaml.safe_dump(scenario))
    for name, arguments in {
        "live": ["--live", *options],
        "simulated": ["--executor=local"],
    }.items():
        result = p2pftl(folder, "run", "s.yaml", "--out", name, *arguments)
        assert result.exit_code == 0, result.output
    assert read_models(folder / "live") == read_models(folder / "simulated")
    assert (folder / "live/report.html").is_file()
    assert len([*folder.glob("live/models/*.safetensors")]) == 3
    assert not [*folder.glob("live/**/*.key")]


def make_scenario(folder: Path, **changes: Any) -> dict[str, Any]:
    write_pictures(folder / "ct", 1, learnable=True)
    return SCENARIO | {"rounds": 6, "data": SCENARIO["data"] | {"path": "ct"}} | changes


@pytest.mark.parametrize("kind", keep_fast(KINDS, "plain"))
def test_local_live_run_produces_same_models_as_simulation(kind: str, tmp_path: Path) -> None:
    rehearse_and_simulate(tmp_path, make_scenario(tmp_path, **KINDS[kind]), "--executor=local")


@pytest.mark.slow
def test_live_segmentation_run_produces_same_models_as_simulation(tmp_path: Path) -> None:
    data = {"use": "synthetic_volumes", "patients": 9, "slices": 8, "size": 32, "cache": "cache"}
    scenario = {key: part for key, part in SCENARIO.items() if key != "model"}
    rehearse_and_simulate(
        tmp_path, scenario | MEAN | {"task": "segmentation", "data": data}, "--executor=local"
    )


@pytest.mark.slow
@pytest.mark.ray
def test_live_run_on_ray_produces_same_models_as_simulation(tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(make_scenario(tmp_path, **MEAN)))
    command = [sys.executable, "-m", "p2pftl", "run", "s.yaml", "--live", "--out=live"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=PATIENCE)
    assert p2pftl(tmp_path, "run", "s.yaml", "--executor=local", "--out=simulated").exit_code == 0
    assert read_models(tmp_path / "live") == read_models(tmp_path / "simulated")


def test_single_site_dp_federation_runs_end_to_end_and_tracks_budget(tmp_path: Path) -> None:
    """One site holds all three twins, so that no other process is needed."""
    for number in (1, 2, 3):
        write_pictures(tmp_path / f"north/ct{number}", number)
        name_patients(tmp_path / f"north/ct{number}")
    twins = [f"--twin=ct-0{number}=ct{number}" for number in (1, 2, 3)]
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    options = url, *twins
    assert p2pftl(tmp_path / "north", "site", "init", "north", *options).exit_code == 0

    def run() -> Any:
        made = federate(tmp_path, sites="north", privacy={"epsilon": 6}, transfer="head")
        options = ("--site=north/site", "--executor=local", "--accept", read_fingerprint(made))
        return p2pftl(tmp_path, "run", "lung.federation", *options)

    result = run()
    assert result.exit_code == 0, result.output
    (folder,) = tmp_path.glob("north/site/lung-*")
    log = [event for _, event in read_events(folder / "events.msgpack")]
    assert log[0].facts["privacy"]["randomness"] == "system"
    assert [len(event.weights) for event in log if isinstance(event, events.Merged)] == [2] * 6
    assert 'scores": []' in (folder / "sent/statuses.jsonl").read_text().splitlines()[-1]
    assert "ct1" in p2pftl(tmp_path, "cache", "--site=north/site").output
    assert str(tmp_path) not in p2pftl(tmp_path, "cache").output
    predicted = p2pftl(tmp_path, "predict", folder / "models/ct-02.safetensors", "north/ct1")
    assert predicted.exit_code == 0, predicted.output
    assert p2pftl(tmp_path, "run", "lung.federation", "--site=north/site").exit_code == 0
    status = p2pftl(tmp_path, "site", "status", "--site=north/site")
    assert status.output.count("2/2") == 3
    spent = max(event.epsilon for event in log if isinstance(event, events.PrivacySpent))
    assert f"spent up to {spent:g}" in status.output
    write_pictures(tmp_path / "new", 4)
    for file in (tmp_path / "new").rglob("*.png"):
        file.rename(tmp_path / "north/ct1" / file.parent.name / f"new-{file.name}")
    name_patients(tmp_path / "north/ct1")
    checked = p2pftl(tmp_path, "site", "check", "lung.federation", "--site=north/site")
    assert read_error(checked).startswith(codes.PRIVACY_BUDGET_CHANGED)
    assert read_error(run()).startswith(codes.SITE_LIMIT)  # 6 + 6 > 8


@pytest.mark.slow
def test_three_site_processes_finish_with_same_shared_scores(tmp_path: Path) -> None:
    init_sites(tmp_path, "--share-scores", "--share-profile", "--files-per-patient=1")
    for file in tmp_path.glob("*th/site/site.yaml"):  # west has too few patients for a profile
        file.write_text(file.read_text().replace("min_patients: 10", "min_patients: 5"))
    fingerprint = read_fingerprint(federate(tmp_path, rounds=3))
    command = [sys.executable, "-m", "p2pftl", "run", "../lung.federation", "--executor=local"]
    with ExitStack() as stack:

        def start(name: str) -> subprocess.Popen[str]:
            options = {"cwd": tmp_path / name, "stdout": subprocess.PIPE, "text": True}
            node = stack.enter_context(
                subprocess.Popen([*command, "--accept", fingerprint], **options)
            )
            stack.callback(node.kill)
            return node

        north = start("north")
        next(line for line in north.stdout if line.startswith("waiting for ct-02"))
        status = p2pftl(tmp_path / "north", "site", "status").output
        with urllib.request.urlopen(status.partition("metrics ")[2].split()[0]) as reply:
            assert b'p2pftl_site_present{site="west"} 0.0' in reply.read()
        checked = p2pftl(
            tmp_path / "south", "site", "check", "../lung.federation", "--accept", fingerprint
        )
        assert checked.exit_code == 0
        assert re.search(r": [\d.]+ [kMG]?B/s,", checked.output)
        for node in (north, start("south"), start("west")):
            output, _ = node.communicate(timeout=PATIENCE)
            assert node.returncode == 0
            assert output.count("for comparison") == 1  # not once for each baseline round
    summaries = [json.loads(file.read_text()) for file in tmp_path.glob("*/site/*/summary.json")]
    scores = [
        {n: twin["test"]["confusion"] for n, twin in s["sites"]["twins"].items()} for s in summaries
    ]
    assert scores == [scores[0]] * 3
    for name, expected in {"north": [0, 5], "south": [5, 0], "west": [5, 5, 0]}.items():
        profiles = json.loads(next(tmp_path.glob(f"{name}/site/*/profiles.json")).read_text())
        assert [one["suppressed_below"] for one in profiles["twins"].values()] == expected


@pytest.mark.parametrize(
    "arguments", ["s.yaml --live --resume", "s.yaml --accept 1", "x.federation --seed 0"]
)
def test_run_command_rejects_mixing_live_and_simulation_options(
    arguments: str, tmp_path: Path
) -> None:
    assert read_error(p2pftl(tmp_path, "run", *arguments.split())).startswith(codes.INVALID_OPTIONS)


@pytest.mark.slow
@pytest.mark.parametrize("pictures", [False, True])
def test_live_site_trains_segmentation_on_local_volumes(tmp_path: Path, pictures: bool) -> None:
    for seed in range(8):
        case, (hu, mask) = tmp_path / "north" / "ab"[seed % 2] / f"case-{seed}", make_volume(seed)
        if pictures:
            save(case / "ct.png", make_picture(seed)[0])
            save(case / "liver.png", make_picture(seed)[1] > 0)
        else:
            write_nifti(case / "ct.nii.gz", hu)
            write_nifti(case / "liver.nii.gz", (mask > 0).astype("int16"))
    init_one_site(tmp_path)
    result = p2pftl(tmp_path / "north", "import", "site/site.yaml")
    assert result.exit_code == 0, result.output
    data = {"use": "volumes", "structures": {"liver": "liver"}, "pictures": pictures}
    result = run_one_site(tmp_path, task="segmentation", data=data, model={})
    assert result.exit_code == 0, result.output
    (run,) = tmp_path.glob("north/site/lung-*")
    assert (
        0 <= json.loads((run / "summary.json").read_text())["sites"]["total"]["test"]["dice"] <= 1
    )


@pytest.mark.slow
def test_stopped_node_resumes_despite_new_patients_and_corrupt_event_log(tmp_path: Path) -> None:
    write_pictures(tmp_path / "north/a", 1, learnable=True)
    write_pictures(tmp_path / "north/b", 2, learnable=True)
    init_one_site(tmp_path)
    stopped = run_one_site(tmp_path, "--time-limit=6s", rounds=12, live={"round_seconds": 0.7})
    (run,) = tmp_path.glob("north/site/lung-*")
    assert stopped.exit_code == 124, stopped.output
    assert json.loads((run / "summary.json").read_text())["status"] == "interrupted"
    split = read_split(tmp_path / "north/site")
    write_pictures(tmp_path / "new", 3, learnable=True)
    for file in (tmp_path / "new").rglob("*.png"):
        file.rename(tmp_path / "north/a" / file.parent.name / f"new-{file.name}")
    with (run / "events.msgpack").open("ab") as file:
        file.write(bytes(100))  # as after a power failure
    result = run_one_site(tmp_path)
    assert result.exit_code == 0, result.output
    log = [event for _, event in read_events(run / "events.msgpack") if event.twin == "ct-01"]
    assert [event.round for event in log if isinstance(event, events.RoundDone)] == [*range(12)]
    assert read_split(tmp_path / "north/site").items() > split.items()
    tested = sum(
        map(
            sum,
            json.loads((run / "summary.json").read_text())["twins"]["ct-01"]["test"]["confusion"],
        )
    )
    assert (
        json.loads((run / "summary.json").read_text())["sites"]["twins"]["ct-01"]["test_images"]
        == tested
    )


@pytest.mark.slow
def test_twin_below_minimum_patient_count_shares_no_class_statistics(tmp_path: Path) -> None:
    # The site's random key draws the split, so ct-01 and ct-03 need many more than the least.
    for number, count in ((1, 30), (2, 3), (3, 30)):
        write_pictures(tmp_path / f"north/ct{number}", number, learnable=True, count=count)
    # In the split, equal file names count as one patient, who keeps the part that ct-01 drew.
    for file in [*(tmp_path / "north/ct2").glob("*/*.png")]:
        file.rename(file.with_stem(f"other-{file.stem}"))
    least = len([*(tmp_path / "north/ct2").glob("*/*.png")])
    twins = [f"--twin=ct-0{number}=ct{number}" for number in (1, 2, 3)]
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    allowed = "--allow-non-private", "--files-per-patient=1"
    assert p2pftl(tmp_path / "north", "site", "init", "north", url, *twins, *allowed).exit_code == 0
    settings = tmp_path / "north/site/site.yaml"
    settings.write_text(
        settings.read_text().replace("min_patients: 10 ", f"min_patients: {least} ")
    )
    fingerprint = read_fingerprint(federate(tmp_path, sites="north", method="gossip_lda"))
    options = ("--site=north/site", "--executor=local", "--accept", fingerprint)
    result = p2pftl(tmp_path, "run", "lung.federation", *options)
    assert result.exit_code == 0, result.output
    assert "embeddings" in result.output  # in what the operator agrees to
    assert result.output.count("ct-02 holds back") == 1
    (file,) = tmp_path.glob("north/site/lung-*/summary.json")
    summary = json.loads(file.read_text())
    assert len({twin["head"] for twin in summary["records"].values()}) == 1
    assert [(twin["used"], twin["silent"]) for twin in summary["records"].values()] == [
        (2, ["ct-02"])
    ] * 3
    tested = {name: twin["test_images"] for name, twin in summary["sites"]["twins"].items()}
    by_twin = summary["evaluation"]["classifier"]["subgroups"]["site"]
    assert {name: scores["images"] for name, scores in by_twin.items()} == tested
    assert load_model(file.parent / "models/ct-02.safetensors").card["familiar"] is None
    split = read_split(tmp_path / "north/site")
    assert p2pftl(tmp_path, "report", file.parent, "--images").exit_code == 0
    assert f"of {tested['ct-01']} test image" in (file.parent / "cases.html").read_text()
    assert read_split(tmp_path / "north/site") == split

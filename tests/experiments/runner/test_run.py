"""Test `p2pftl run` with both executors, every policy family and every data source."""

import os
import re
from collections.abc import Iterator
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file
from typer.testing import CliRunner

from p2pftl.core import events as facts
from p2pftl.core.utils.rng import make_generator
from p2pftl.reporting.results import event_log
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.data import ct_file
from tests.support.reporting.run_reports import remove_replay_script
from tests.support.runs import FAULTY_SCENARIO, CliResult, finished, run_locally, write_scenario

KEYS = {
    "name",
    "seed",
    "digest",
    "executor",
    "rounds",
    "virtual_seconds",
    "wall_seconds",
    "bytes_sent",
    "messages",
    "degraded",
    "status",
    "reasons",
    "twins",
    "mean",
    "consensus_distance",
}
METRICS = ("accuracy", "balanced_accuracy", "precision", "recall", "f1", "auroc")


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def faulty_scenario(place: Path, synthetic_cache: Path) -> Path:
    """Three twins and a cloud.

    An outage, a crash, a late joiner; scanners, one quarantined, and new studies; the same without
    exchange.
    """
    incidents = [
        *FAULTY_SCENARIO["incidents"],
        {"kind": "hu_step", "twin": "ct-01", "day": 2, "hu": 9},
    ]
    return write_scenario(
        place,
        data={**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)},
        incidents=incidents,
        mixing="similarity",
        device={"day_s": 0.2},
        arrivals={"rate": 40_000, "start": 0.5},
    )


@pytest.fixture(scope="module")
def first(place: Path, faulty_scenario: Path) -> CliResult:
    return run_locally(faulty_scenario, out=place / "first")


@pytest.fixture(scope="module")
def temporary(place: Path) -> Iterator[Path]:
    """A TMPDIR of our own, short because Ray's sockets lie below it."""
    folder = Path(f"/tmp/t{os.getpid()}")
    folder.mkdir()
    yield folder
    for entry in folder.glob("torchinductor_*"):
        for inner in sorted(entry.rglob("*"), reverse=True):
            inner.rmdir() if inner.is_dir() else inner.unlink()
        entry.rmdir()
    folder.rmdir()  # refuses if anything of ours is left


# ---------------------------------------------------------------------- one run, and the same again


def test_run_writes_expected_files_and_prints_report_path(first: CliResult) -> None:
    assert (first.code, first.err) == (0, "")
    assert sorted(path.name for path in first.folder.iterdir()) == [
        "events.msgpack",
        "identity.json",
        "local_baseline",
        "models",
        "p2pftl.log",
        "previews",
        "profiles.json",
        "report.html",
        "scenario.yaml",
        "state",
        "summary.json",
        "twins",
    ]
    assert sorted(path.name for path in (first.folder / "local_baseline").iterdir()) == [
        "events.msgpack",
        "models",
        "state",
    ]
    assert f"report {first.folder / 'report.html'}" in first.out
    assert re.search(
        r"^result on synthetic data .*\n  AUROC.* [01]\.\d{3}.*\n  gain over local training [+-]",
        first.out,
        re.M,
    )


def test_run_summary_contains_expected_fields(first: CliResult) -> None:
    found = first.summary
    assert found.keys() >= KEYS
    assert (found["name"], found["seed"], found["executor"], found["rounds"]) == (
        "storm",
        3,
        "local",
        3,
    )
    assert (found["status"], found["degraded"], found["reasons"]) == ("done", False, [])
    messages = found["messages"]
    assert messages["sent"] == messages["delivered"] + messages["lost"]
    assert {"sent", "delivered", "lost", "refused"} <= messages.keys()
    assert sorted(found["twins"]) == ["ct-01", "ct-02", "ct-03"]
    for twin in found["twins"].values():
        assert {*METRICS, "confusion"} <= twin["test"].keys()
        assert {*METRICS, "confusion"} <= twin["validation"].keys()
        assert twin["rounds"] == 3
    assert [twin["incarnation"] for twin in found["twins"].values()] == [1, 2, 1]
    assert set(METRICS) <= found["mean"].keys()
    assert found["local_baseline"]["mean"].keys() >= set(METRICS)
    assert found["bytes_sent"] == sum(event.bytes for event in first.of(facts.MessageSent))


def test_event_log_hash_matches_printed_run_digest(first: CliResult) -> None:
    events = first.events()
    assert event_log.compute_event_digest(events) == first.digest == first.summary["digest"]
    assert isinstance(events[0], facts.RunPlanned)
    assert events[-1] == facts.RunFinished(t=events[-1].t, status="done")
    scripted = {event.kind for event in first.of(facts.IncidentBegan)}
    assert scripted == {"outage", "crash", "join", "hu_step"}
    for kind in (
        facts.StudiesArrived,
        facts.StudiesWithdrawn,
        facts.UpdateWithheld,
        facts.DeviceChanged,
    ):
        assert first.of(kind, "ct-01"), kind
    assert first.of(facts.StudiesArrived, "ct-02"), "of the twin that was revived"
    assert [event.scripted for event in first.of(facts.Crashed)] == [True]


def test_saved_models_match_hashes_in_event_log(first: CliResult) -> None:
    import hashlib

    vectors = {
        name: load_file(first.folder / "models" / f"{name}.safetensors")
        for name in ("ct-01", "ct-03")
    }
    layout = first.of(facts.RunPlanned)[0].facts["model"]
    assert sum(tensor.size for tensor in vectors["ct-01"].values()) == layout["parameters"]
    done = {event.twin: event.model for event in first.of(facts.TwinDone)}
    from p2pftl.learning.config import ModelSpec
    from p2pftl.learning.networks.build import build_model

    for name, tensors in vectors.items():
        whole = build_model(ModelSpec(), 2, 0).layout.flatten(tensors)
        assert hashlib.sha256(whole.tobytes()).hexdigest()[:16] == done[name]


def test_scenario_saved_in_run_folder_equals_original(
    first: CliResult, faulty_scenario: Path
) -> None:
    assert load_scenario(first.folder / "scenario.yaml", []) == load_scenario(faulty_scenario, [])


@pytest.mark.slow
def test_repeated_run_gives_identical_digest_and_model_bytes(
    first: CliResult, faulty_scenario: Path, place: Path
) -> None:
    again = run_locally(
        faulty_scenario, "--set", "local_baseline=false", "--quiet", out=place / "again"
    )
    assert again.code == 0
    assert again.digest == first.digest
    assert again.models == first.models
    assert again.summary["consensus_distance"] == first.summary["consensus_distance"]


@pytest.mark.slow
def test_different_seed_changes_digest_and_model_weights(tmp_path: Path) -> None:
    file = write_scenario(tmp_path, TINY, rounds=1, data=sources(tmp_path)["npz"])
    one, other = (run_locally(file, "--seed", seed, out=tmp_path / seed) for seed in ("3", "4"))
    assert one.digest != other.digest
    assert one.parameters != other.parameters


class Links(HTMLParser):
    """Collects whatever a browser would fetch."""

    def __init__(self) -> None:
        super().__init__()
        self.fetched: list[str] = []
        self.tags: set[str] = set()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.fetched += [
            value or ""
            for name, value in attrs
            if name in ("src", "href", "xlink:href", "data", "action", "srcset")
        ]


def test_patient_sensitive_outputs_have_owner_only_permissions(first: CliResult) -> None:
    private = ["models", "previews", "twins", "local_baseline/models", "report.html"]
    assert {name: (first.folder / name).stat().st_mode & 0o077 for name in private} == (
        dict.fromkeys(private, 0)
    )


def test_html_report_loads_no_external_resources(first: CliResult) -> None:
    links = Links()
    links.feed(remove_replay_script(first.page))
    assert links.fetched
    assert all(link.startswith(("data:image/", "#", "twins/ct-0")) for link in links.fetched)
    assert not links.tags & {"script", "link", "iframe", "object", "embed", "form"}
    assert not re.search(
        r"url\((?!['\"]?(data:|#))|@import|https?://",
        re.sub(r"http://www\.w3\.org/\S+", "", first.page),
    )
    assert "default-src &#x27;none&#x27;" in first.page or "default-src 'none'" in first.page
    assert "synthetic" in first.page


def test_report_command_regenerates_identical_report(first: CliResult) -> None:
    before = first.page
    (first.folder / "report.html").unlink()
    assert CliRunner().invoke(app, ["report", str(first.folder)]).exit_code == 0
    assert first.page == before


# ---------------------------------------------------------------------- Ray


@pytest.fixture(scope="module")
def on_ray(place: Path, faulty_scenario: Path, temporary: Path) -> CliResult:
    """One actor per twin."""
    return finished(faulty_scenario, out=place / "ray", temporary=temporary)


@pytest.mark.slow
@pytest.mark.ray
def test_ray_and_local_executors_give_identical_digest_and_models(
    first: CliResult, on_ray: CliResult
) -> None:
    assert on_ray.code == 0
    assert on_ray.digest == first.digest
    assert on_ray.models == first.models
    assert on_ray.summary["executor"] == "ray"
    assert on_ray.summary["local_baseline"] == first.summary["local_baseline"]
    assert "local_baseline" in {path.name for path in on_ray.folder.iterdir()}


@pytest.mark.slow
@pytest.mark.ray
def test_local_baseline_reuses_ray_actors(on_ray: CliResult) -> None:
    actors = [line for line in on_ray.commands if line.startswith("ray::WorkerActor")]
    started = [int(count) for count in re.findall(r"starting (\d+) actors?", on_ray.out)]
    assert len(started) == 1
    baseline = replace(on_ray, folder=on_ray.folder / "local_baseline")
    assert len(actors) == started[0] + len(on_ray.of(facts.Revived) + baseline.of(facts.Revived))


@pytest.mark.slow
@pytest.mark.ray
def test_ray_dashboard_url_is_printed_with_login_hint(on_ray: CliResult) -> None:
    assert re.search(
        r"^dashboard http://127\.0\.0\.1:\d+/#/actors \(login token: .+\)$", on_ray.out, re.M
    )


@pytest.mark.slow
@pytest.mark.ray
def test_multiple_twins_per_ray_actor_give_bit_identical_results(
    first: CliResult, faulty_scenario: Path, place: Path, temporary: Path
) -> None:
    packed = finished(
        faulty_scenario,
        "--workers",
        "2",
        "--set",
        "local_baseline=false",
        "--quiet",
        out=place / "packed",
        temporary=temporary,
    )
    assert packed.code == 0
    lines = [line for line in packed.out.splitlines() if not line.startswith("note ")]
    assert lines[-2:] == [
        f"digest {first.digest}",
        f"report {packed.folder / 'report.html'}",
    ]
    assert packed.models == first.models


# ---------------------------------------------------------------------- every family of policies

TINY: dict[str, Any] = {
    "name": "tiny",
    "seed": 5,
    "rounds": 2,
    "topology": {"use": "ring", "twins": 3},
    "data": {"use": "synthetic_ct", "patients": 12, "slices": 1},
    "training": {"steps": 1, "batch": 4, "lr": 0.05},
}
FAMILIES: dict[str, dict[str, Any]] = {
    "push-sum": {"aggregator": "push_sum", "partners": {"use": "random", "k": 1}},
    "push-sum one peer": {
        "aggregator": "push_sum",
        "topology": {"use": "one_peer_exponential", "twins": 4},
    },
    "pairs": {"partners": "pairs", "mixing": "uniform"},
    "asynchronous": {
        "pace": {"use": "asynchronous"},
        "codec": "half",
    },
    "head": {"transfer": "head"},
    "fedper": {"transfer": "fedper"},
    "fedbn": {"transfer": "fedbn"},
    "fedprox": {
        "training": {"proximal": 0.1, "optimizer": "adam", "lr": 1e-3, "epochs": 1},
    },
}


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.slow
def test_run_completes_with_each_gossip_and_transfer_policy(
    family: str, tmp_path: Path, synthetic_cache: Path
) -> None:
    changes = FAMILIES[family]
    ran = run_locally(
        write_scenario(
            tmp_path, TINY, **{**changes, "data": {**TINY["data"], "cache": str(synthetic_cache)}}
        ),
        out=tmp_path / "out",
    )
    assert ran.code == 0, ran.out
    assert all(twin["rounds"] == 2 for twin in ran.summary["twins"].values())
    assert ran.summary["messages"]["sent"] > 0


# ---------------------------------------------------------------------- data of other kinds


def dicom_folder(folder: Path, patients: int = 12, slices: int = 2) -> Path:
    """Discs of two sizes in two kernels, `slices` per patient.

    Every name and identifier holds the tests' secret.
    """
    for patient in range(patients):
        for place in range(slices):
            number = patient * slices + place
            tags = ct_file.elements(
                32,
                patient=f"{ct_file.SECRET}{patient}",
                series=f"1.2.3.{patient}",
                instance=f"1.2.3.{patient}.{place}",
                z=2.0 * place,
            )
            tags[0x0020000D] = ("UI", ct_file.uid(f"1.2.{patient}"))
            tags[0x00181210] = ("SH", ct_file.text("B70f" if patient % 2 else "B31f"))
            noise = make_generator(number, "slice").integers(0, 40, (32, 32)).astype("<u2")
            noise[8:24, 8 : 16 + 8 * (patient % 2)] += 1000
            tags[ct_file.PIXELS] = ("OW", noise.tobytes())
            ct_file.write(
                folder / f"{ct_file.SECRET}-{patient}" / f"{ct_file.SECRET}-{place}.dcm", tags
            )
    return folder


def image_folder(folder: Path, each: int = 12) -> Path:
    from PIL import Image

    for label in ("dark", "light"):
        (folder / label).mkdir(parents=True)
        for number in range(each):
            noise = make_generator(number, label).integers(0, 80, (40, 40)).astype(np.uint8)
            Image.fromarray(noise + (100 if label == "light" else 0)).save(
                folder / label / f"{number}.png"
            )
    return folder


def archive(path: Path, train: int = 24, test: int = 8) -> Path:
    labels = {
        part: np.arange(count) % 2
        for part, count in (("train", train), ("val", test), ("test", test))
    }
    arrays = {f"{part}_labels": label[:, None].astype(np.uint8) for part, label in labels.items()}
    for part, label in labels.items():
        noise = make_generator(1, part).integers(0, 80, (len(label), 28, 28))
        arrays[f"{part}_images"] = (noise + 120 * label[:, None, None]).astype(np.uint8)
    np.savez(path, **arrays)
    return path


def sources(folder: Path) -> dict[str, dict[str, Any]]:
    return {
        "dicom": {
            "use": "dicom",
            "path": str(dicom_folder(folder / "ct")),
            "label": "kernel_group",
            "size": 32,
        },
        "images": {"use": "images", "path": str(image_folder(folder / "pictures")), "size": 32},
        "npz": {"use": "npz", "path": str(archive(folder / "archive.npz")), "size": 28},
    }


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dicom", slow("images"), slow("npz")])
def test_file_data_sources_run_end_to_end_without_image_previews_by_default(
    kind: str, tmp_path: Path
) -> None:
    data = sources(tmp_path)[kind]
    ran = run_locally(write_scenario(tmp_path, TINY, data=data, rounds=2), out=tmp_path / "out")
    assert ran.code == 0, ran.out
    assert ran.summary["synthetic"] is False
    assert "synthetic" not in ran.out
    assert ran.summary["mean"]["accuracy"] is not None
    assert not (tmp_path / "out" / "previews").exists()
    assert "data:image" not in ran.page


@pytest.mark.slow
@pytest.mark.parametrize(("previews", "shown"), [(True, True), (False, False)])
def test_real_data_previews_are_written_only_when_enabled(
    previews: bool, shown: bool, tmp_path: Path
) -> None:
    data = {"use": "images", "path": str(image_folder(tmp_path / "pictures")), "size": 32}
    ran = run_locally(
        write_scenario(tmp_path, TINY, data=data, rounds=1, previews=previews), out=tmp_path / "out"
    )
    assert ran.code == 0
    assert (tmp_path / "out" / "previews" / "ct-01.png").exists() is shown
    assert ("data:image/png" in ran.page) is shown


@pytest.mark.slow
def test_synthetic_data_previews_can_be_disabled(tmp_path: Path, synthetic_cache: Path) -> None:
    scenario = write_scenario(
        tmp_path, TINY, data={**TINY["data"], "cache": str(synthetic_cache)}, rounds=1
    )
    ran = run_locally(scenario, "--set", "previews=false", out=tmp_path / "out")
    assert ran.code == 0
    assert not (tmp_path / "out" / "previews").exists()


@pytest.mark.slow
def test_run_completes_on_real_ct_slices_from_four_vendors(real_data: Path, tmp_path: Path) -> None:
    names = ["ge", "philips", "siemens", "toshiba"]
    data = {
        "use": "dicom",
        "path": str(real_data / "dicom_ct"),
        "label": "kernel_group",
        "block": 2,
        "size": 64,
        "test": 0.25,
        "split": {
            "use": "scanner",
            "by": "vendor",
            "twins": dict(zip(names, ("GE", "PHILIPS", "SIEMENS", "TOSHIBA"), strict=True)),
        },
    }
    ran = run_locally(
        write_scenario(
            tmp_path, TINY, data=data, rounds=1, topology={"use": "complete", "names": names}
        ),
        out=tmp_path / "out",
    )
    assert ran.code == 0, ran.err
    assert not (tmp_path / "out" / "previews").exists()


# ---------------------------------------------------------------------- less than done


@pytest.mark.slow
def test_diverged_local_training_marks_run_as_degraded(
    tmp_path: Path, synthetic_cache: Path
) -> None:
    training = {"lr": 100.0, "steps": 12, "batch": 4}
    ran = run_locally(
        write_scenario(
            tmp_path, TINY, training=training, data={**TINY["data"], "cache": str(synthetic_cache)}
        ),
        out=tmp_path / "out",
    )
    rejected = ran.of(facts.TrainingRejected)
    assert ran.code == 3
    assert rejected
    assert all(twin["rounds"] == 2 for twin in ran.summary["twins"].values())
    assert ran.summary["degraded"] is True
    assert any(f"{rejected[0].twin} diverged" in reason for reason in ran.summary["reasons"])
    assert "diverged" in ran.page
    assert "status degraded" in ran.out

"""Test with canaries in every input file that no patient identifier leaves its twin."""

import base64
import logging
import os
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from tests.support.canaries import (
    canary,
    everything,
    forms,
    hospital,
    leaks,
)
from tests.support.runs import (
    FAULTY_SCENARIO,
    CliResult,
    Watched,
    run_in_new_process,
    run_locally,
    write_scenario,
)

# a name that the user chose: it does come out, which shows that the search would find a leak
TWIN = "NAMEDBYAUSER"


def cut_short(studies: Path) -> None:
    """Break the last file: half of its pixels are missing."""
    victim = sorted(studies.rglob("*.dcm"))[-1]
    victim.write_bytes(victim.read_bytes()[:-1000])


def scenario(folder: Path, studies: Path, table: Path, **changes: Any) -> Path:
    data = {
        "use": "dicom",
        "path": str(studies),
        "manifest": str(table),
        "size": 32,
        "broken": "skip",
    }
    base = {
        "name": "ward",
        "seed": 2,
        "rounds": 2,
        "topology": {"use": "complete", "names": [TWIN, "ct-02"]},
        "training": FAULTY_SCENARIO["training"],
        "incidents": [
            {"kind": "crash", "twin": TWIN, "at": 0.3, "revive_after": 0.2},
            {"kind": "hu_step", "twin": "ct-02", "day": 1, "hu": 9},
        ],
        "device": {"day_s": 0.2, "history": 21},
        "arrivals": {"rate": 40_000},
    }
    return write_scenario(folder, base, **{**changes, "data": data | changes.get("data", {})})


# ---------------------------------------------------------------------- the search


# ---------------------------------------------------------------------- what must hold


@pytest.fixture(scope="module")
def ward(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path, list[str]]:
    """Studies with canaries; one file is broken."""
    studies, table, words = hospital(tmp_path_factory.mktemp("ward"))
    cut_short(studies)
    return studies, table, words


def test_leak_scanner_finds_canary_in_every_encoding() -> None:
    word = canary("planted")
    for form, raw in forms(word):
        assert any(
            f"as {form} in log" in leak for leak in leaks({"log": b"\x00a " + raw + b" z"}, [word])
        ), form
    for shift in range(3):
        assert leaks(
            {"log": base64.b64encode(b"x" * (30 + shift) + word.encode() + b"and more")}, [word]
        )
    assert leaks({f"logs/{word}.txt": b""}, [word])
    assert not leaks({"log": b"nothing " * 1000}, [word])


def test_privacy_fixture_files_contain_all_canary_identifiers(
    ward: tuple[Path, Path, list[str]],
) -> None:
    studies, table, words = ward
    content = everything(studies) | {"labels.csv": table.read_bytes()}
    found = {leak.split(" ", 1)[0] for leak in leaks(content, words)}
    assert found == set(words)
    assert len(words) > 400


def test_local_run_outputs_contain_no_patient_identifiers(
    ward: tuple[Path, Path, list[str]], tmp_path: Path
) -> None:
    studies, table, words = ward
    ran = run_locally(scenario(tmp_path, studies, table), "-vv", out=tmp_path / "out")
    assert ran.code == 0, ran.err
    assert f"twin={TWIN}" in ran.err
    assert f"twin={TWIN}" in (ran.folder / "p2pftl.log").read_text()
    check_clean(everything(ran.folder) | {"terminal": (ran.out + ran.err).encode()}, words)


def test_run_log_records_exception_type_without_patient_identifiers(
    ward: tuple[Path, Path, list[str]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    studies, table, words = ward

    def fail(*_: object) -> None:
        logging.getLogger("pydicom").error(words[0])
        raise ValueError(words[1]) from OSError(words[2])

    monkeypatch.setattr("p2pftl.experiments.runner.run_pass.describe_models", fail)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    ran = run_locally(
        scenario(tmp_path, studies, table), "-vv", "--no-report", out=tmp_path / "out"
    )
    assert ran.code == 1
    assert "builtins.ValueError" in (ran.folder / "p2pftl.log").read_text()
    assert leaks(everything(tmp_path) | {"terminal": (ran.out + ran.err).encode()}, words) == []


@pytest.mark.slow
def test_corrupt_dicom_error_contains_no_patient_identifiers(
    ward: tuple[Path, Path, list[str]], tmp_path: Path
) -> None:
    studies, table, words = ward
    ended = run_in_new_process(
        "run",
        scenario(tmp_path, studies, table, data={"broken": "refuse"}),
        "-vv",
        "--executor",
        "local",
        "--out",
        tmp_path / "out",
    )
    assert ended.returncode == 2
    assert "E31" in ended.stderr
    assert "Traceback" not in ended.stderr
    assert leaks({"terminal": (ended.stdout + ended.stderr).encode()}, words) == []
    assert not (tmp_path / "out").exists()


@pytest.fixture(scope="module")
def killed(
    ward: tuple[Path, Path, list[str]], tmp_path_factory: pytest.TempPathFactory
) -> tuple[CliResult, dict[str, bytes]]:
    """A run on Ray in which one actor is killed for real, and what lay in Ray's folder and the
    saved states meanwhile.
    """
    studies, table, _ = ward
    folder, temporary = tmp_path_factory.mktemp("killed"), Path(f"/tmp/k{os.getpid()}")
    temporary.mkdir()
    file = scenario(folder, studies, table, rounds=60)
    with Watched(file, "-vv", out=folder / "out", temporary=temporary) as run:
        run.until("round 2/60")
        next(one for one in run.find_descendants() if _is_actor(one.pid)).kill()
        run.until("as incarnation 3|process died[^$]*as incarnation 2")
        meanwhile = everything(temporary) | everything(folder / "out" / "state")
        code = run.ended()
        assert run.living() == []
    assert list(temporary.iterdir()) == []
    temporary.rmdir()
    return CliResult(code, run.said, "", folder / "out"), meanwhile


def _is_actor(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"ray::WorkerActor")
    except OSError:
        return False


@pytest.mark.slow
@pytest.mark.ray
def test_ray_run_with_killed_actor_leaks_no_patient_identifiers(
    ward: tuple[Path, Path, list[str]], killed: tuple[CliResult, dict[str, bytes]]
) -> None:
    ran, meanwhile = killed
    assert any(name.endswith("raylet.out") for name in meanwhile)
    assert any(name.endswith(".state") for name in meanwhile)
    check_clean(everything(ran.folder) | meanwhile | {"terminal": ran.out.encode()}, ward[2])


@pytest.mark.slow
@pytest.mark.ray
def test_killed_ray_actor_is_restarted_and_run_is_marked_degraded(
    killed: tuple[CliResult, dict[str, bytes]],
) -> None:
    ran, _ = killed
    assert ran.code == 3, ran.out
    lost = [event for event in ran.of(events.Crashed) if not event.scripted]
    assert len(lost) == 1
    twin = ran.summary["twins"][lost[0].twin]
    assert (twin["incarnation"], twin["rounds"]) == (3 if lost[0].twin == TWIN else 2, 60)
    assert any(f"{lost[0].twin} died" in reason for reason in ran.summary["reasons"])
    assert "in doubt" in ran.page
    assert re.search(
        rf"status degraded\n(problem .*\n)*problem E802 {lost[0].twin} died", ran.out
    ), "messages may have been lost with it"
    assert np.isfinite(ran.summary["mean"]["accuracy"])


def check_clean(content: dict[str, bytes], words: list[str]) -> None:
    """No canary anywhere, while the name that a user gave a twin is found wherever one would
    look.
    """
    assert leaks(content, words) == []
    told = " ".join(leaks(content, [TWIN]))
    for place in (
        "events.msgpack",
        "p2pftl.log",
        "summary.json",
        "report.html",
        "terminal",
        f"models/{TWIN}.safetensors",
    ):
        assert f"{TWIN} as raw in {place}" in told

"""Test that an invalid run ends with one error line and exit code 2, and leaves no folder."""

import os
import re
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import save_file
from typer.testing import CliRunner

from p2pftl.experiments.runner.run_folder import RunFolder
from tests.support.cli.app import app
from tests.support.data import ct_file
from tests.support.runs import run_in_new_process, run_locally, write_scenario

Case = Callable[[Path], dict[str, Any]]
BASE: dict[str, Any] = {
    "name": "bad",
    "seed": 1,
    "rounds": 1,
    "topology": {"use": "ring", "twins": 3},
    "data": {"use": "synthetic_ct", "patients": 12, "slices": 1},
    "training": {"steps": 1, "batch": 4},
}
CASES: list[tuple[str, str, Case]] = []


def case(code: str) -> Callable[[Case], Case]:
    """What makes a scenario bad, and the code that says so."""

    def kept(act: Case) -> Case:
        CASES.append((act.__name__, code, act))
        return act

    return kept


def pictures(folder: Path, labels: tuple[str, ...] = ("a", "b"), each: int = 6) -> Path:
    for label in labels:
        (folder / label).mkdir(parents=True)
        for number in range(each):
            noise = (
                np.random.default_rng([number, ord(label)])
                .integers(0, 255, (24, 24))
                .astype(np.uint8)
            )
            Image.fromarray(noise).save(folder / label / f"{number}.png")
    return folder


def write_file(path: Path, content: bytes = b"") -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return str(path)


@case("E301")
def data_folder_missing(at: Path) -> dict[str, Any]:
    return {"data": {"use": "images", "path": str(at / "nowhere")}}


@case("E301")
def dicom_folder_empty(at: Path) -> dict[str, Any]:
    (at / "ct").mkdir()
    return {"data": {"use": "dicom", "path": str(at / "ct"), "label": "kernel_group"}}


@case("E302")
def one_class_only(at: Path) -> dict[str, Any]:
    return {"data": {"use": "images", "path": str(pictures(at / "pictures", ("a",)))}}


@case("E330")
def a_text_called_png(at: Path) -> dict[str, Any]:
    write_file(pictures(at / "pictures") / "a" / "9.png", b"no picture")
    return {"data": {"use": "images", "path": str(at / "pictures")}}


@case("E310")
def a_text_called_dicom(at: Path) -> dict[str, Any]:
    write_file(at / "ct" / "1.dcm", b"no dicom")
    return {"data": {"use": "dicom", "path": str(at / "ct"), "label": "kernel_group"}}


@case("E31")
def dicom_pixels_cut_short(at: Path) -> dict[str, Any]:
    for patient in range(12):
        tags = ct_file.elements(
            32, patient=f"p{patient}", series=f"1.2.{patient}", instance=f"1.2.{patient}.1"
        )
        tags[0x00181210] = ("SH", ct_file.text("B70f" if patient % 2 else "B31f"))
        tags[0x0020000D] = ("UI", ct_file.uid(f"1.3.{patient}"))
        path = ct_file.write(at / "ct" / f"{patient}.dcm", tags)
    path.write_bytes(path.read_bytes()[:-600])
    return {"data": {"use": "dicom", "path": str(at / "ct"), "label": "kernel_group"}}


@case("E330")
def an_archive_that_is_none(at: Path) -> dict[str, Any]:
    return {
        "data": {"use": "npz", "path": write_file(at / "a.npz", b"PK\x03\x04 and nothing else")}
    }


@case("E301")
def an_archive_that_is_not_there(at: Path) -> dict[str, Any]:
    return {"data": {"use": "npz", "path": str(at / "a.npz")}}


@case("E304")
def fewer_patients_than_twins(at: Path) -> dict[str, Any]:
    return {"data": {"use": "synthetic_ct", "patients": 6}, "topology": {"use": "ring", "twins": 8}}


@case("E307")
def a_cache_that_is_a_file(at: Path) -> dict[str, Any]:
    return {
        "data": {
            "use": "synthetic_ct",
            "patients": 12,
            "slices": 1,
            "cache": write_file(at / "cache"),
        }
    }


@case("E333")
def dicom_without_any_label(at: Path) -> dict[str, Any]:
    ct_file.write(at / "ct" / "1.dcm", ct_file.elements(32))
    return {"data": {"use": "dicom", "path": str(at / "ct")}}


@case("E306|E334")
def a_patient_on_both_sides(at: Path) -> dict[str, Any]:
    pictures(at / "pictures")
    rows = [
        f"{label}/{number}.png,{label},same,{'test' if number < 2 else 'train'}"
        for label in "ab"
        for number in range(6)
    ]
    table = write_file(
        at / "pictures" / "table.csv", "\n".join(["file,label,patient,split", *rows]).encode()
    )
    return {"data": {"use": "images", "manifest": table}}


@case("E205")
def a_regular_graph_that_cannot_be(at: Path) -> dict[str, Any]:
    return {"topology": {"use": "regular", "twins": 5, "k": 3}}


@case("E211")
def a_topology_file_that_is_not_there(at: Path) -> dict[str, Any]:
    return {"topology": {"use": "file", "path": str(at / "net.graphml")}}


@case("E2")
def a_topology_file_that_is_no_graph(at: Path) -> dict[str, Any]:
    return {"topology": {"use": "file", "path": write_file(at / "net.graphml", b"<graphml><node>")}}


@case("E204")
def a_network_in_two_parts(at: Path) -> dict[str, Any]:
    nx.write_graphml(nx.Graph([("ct-01", "ct-02"), ("ct-03", "ct-04")]), at / "net.graphml")
    return {"topology": {"use": "file", "path": str(at / "net.graphml")}}


@case("E127")
def weights_that_are_not_there(at: Path) -> dict[str, Any]:
    return {"model": {"weights": str(at / "w.safetensors")}}


@case("E127|E5")
def weights_that_are_no_safetensors(at: Path) -> dict[str, Any]:
    return {"model": {"weights": write_file(at / "w.safetensors", b"\x80\x04pickle")}}


@case("E127|E41|E5")
def weights_of_another_model(at: Path) -> dict[str, Any]:
    save_file({"head.weight": np.zeros((2, 3), np.float32)}, at / "w.safetensors")
    return {"model": {"weights": str(at / "w.safetensors")}}


@pytest.mark.parametrize(("name", "code", "make"), CASES, ids=[name for name, *_ in CASES])
def test_invalid_scenario_exits_2_with_one_line_error_and_no_output_folder(
    name: str, code: str, make: Case, tmp_path: Path
) -> None:
    file = write_scenario(tmp_path / "given", BASE, **make(tmp_path))
    ran = run_locally(file, "--quiet", out=tmp_path / "out" / "deeper")
    assert ran.code == 2, (ran.out, ran.err)
    assert re.match(f"({code})", ran.err), ran.err
    assert ran.err.count("\n") == 1
    assert "Traceback" not in ran.err
    assert not (tmp_path / "out").exists(), "so that the same --out can be given again"


# ---------------------------------------------------------------------- the run folder


@pytest.fixture
def good(tmp_path: Path, synthetic_cache: Path) -> Path:
    return write_scenario(
        tmp_path / "given", BASE, data={**BASE["data"], "cache": str(synthetic_cache)}
    )


def run_until_refused(file: Path, out: Path | str, *more: str) -> str:
    ran = run_locally(file, *more, out=Path(out))
    assert ran.code == 2
    assert ran.err.count("\n") == 1
    return ran.err


def test_run_rejects_output_path_that_is_nonempty_unwritable_or_file(
    good: Path, tmp_path: Path
) -> None:
    taken = tmp_path / "taken"
    write_file(taken / "mine.txt")
    assert run_until_refused(good, taken).startswith(
        f"E601 {taken}: the output folder is not empty"
    )
    file = Path(write_file(tmp_path / "file"))
    assert run_until_refused(good, file).startswith(f"E601 {file}: the output path is a file")
    assert run_until_refused(good, file / "below").startswith("E510")
    assert run_until_refused(good, "/proc/p2pftl").startswith("E510 /proc/p2pftl:")
    assert run_until_refused(good, good.parent).startswith("E602")
    assert [path.name for path in taken.iterdir()] == ["mine.txt"]
    assert [path.name for path in good.parent.iterdir()] == [good.name]


def test_run_rejects_read_only_output_folder(good: Path, tmp_path: Path) -> None:
    if os.geteuid() == 0:
        pytest.skip("root may write anywhere")
    locked = tmp_path / "locked"
    locked.mkdir(mode=0o555)
    assert run_until_refused(good, locked).startswith("E510")
    assert run_until_refused(good, locked / "out").startswith("E510")


@pytest.mark.slow
def test_force_overwrites_previous_run_but_not_user_files(good: Path, tmp_path: Path) -> None:
    mine = tmp_path / "mine"
    write_file(mine / "models" / "precious.bin", b"1")
    assert "holds models" in run_until_refused(good, mine, "--force")
    assert (mine / "models" / "precious.bin").exists()
    out = tmp_path / "out"
    assert run_locally(good, out=out).code == 0
    write_file(out / "notes.txt", b"keep me")
    write_file(out / "local_baseline" / "old.txt")
    again = run_locally(good, "--force", "--set", "seed=2", out=out)
    assert again.code == 0
    assert again.summary["seed"] == 2
    assert (out / "notes.txt").exists()
    assert not (out / "local_baseline").exists()


@pytest.mark.slow
def test_output_folder_is_reusable_after_scenario_error(good: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    out.mkdir()
    assert "E304" in run_until_refused(good, out, "--set", "topology.twins=30")
    assert list(out.iterdir()) == []
    assert run_locally(good, out=out).code == 0


def test_default_run_folders_are_unique_and_removed_on_discard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    first, second = RunFolder(None, "night", force=False), RunFolder(None, "night", force=False)
    assert first.path != second.path
    assert first.path.parent == second.path.parent == Path("runs")
    second.remove_unstarted_run()
    first.remove_unstarted_run()
    assert list(tmp_path.iterdir()) == []


# ---------------------------------------------------------------------- the cluster


def unreachable(file: Path, address: str) -> str:
    result = CliRunner().invoke(
        app, ["run", str(file), "--address", address, "--out", str(file.parent / "out")]
    )
    assert result.exit_code == 2
    assert "E604" in result.stderr
    assert not (file.parent / "out").exists()
    return result.stderr


def test_unreachable_ray_cluster_fails_fast(good: Path) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
    assert f"127.0.0.1:{port} (ConnectionRefusedError)" in unreachable(good, f"127.0.0.1:{port}")
    assert "ray://127.0.0.1" in unreachable(good, f"ray://127.0.0.1:{port}")
    assert "host.invalid:6379" in unreachable(good, "host.invalid:6379")


def test_stale_ray_address_env_var_is_named_in_error(
    good: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    result = CliRunner().invoke(app, ["run", str(good), "--out", str(good.parent / "out")])
    assert result.exit_code == 2
    assert "unset RAY_ADDRESS" in result.stderr


@pytest.mark.slow
def test_run_rejects_non_ray_service_at_cluster_address(good: Path) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        assert f"{address} is not Ray" in unreachable(good, address)


@pytest.mark.parametrize(
    "address", ["here", "127.0.0.1", "127.0.0.1:99999", ":6379", "http://a:1", "a b:1"]
)
def test_run_rejects_malformed_cluster_address(good: Path, address: str) -> None:
    assert "is not of the form HOST:PORT" in unreachable(good, address)


@pytest.mark.slow
def test_invalid_run_in_subprocess_prints_one_line_error(good: Path, tmp_path: Path) -> None:
    ended = run_in_new_process(
        "run",
        good,
        "--executor",
        "local",
        "--out",
        tmp_path / "out",
        "--set",
        "model.weights=w.safetensors",
    )
    assert ended.returncode == 2
    assert ended.stdout == ""
    assert re.fullmatch(r"E127 .*\n", ended.stderr)

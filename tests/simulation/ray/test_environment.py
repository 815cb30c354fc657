"""Test Ray's temporary folder on machines with unusual folders."""

import tempfile
from pathlib import Path

import pytest

from p2pftl.core.errors import UsageError
from p2pftl.simulation.processes import remove_folder
from p2pftl.simulation.ray.environment import create_private_folder
from tests.support.runs import FAULTY_SCENARIO, run_in_new_process, write_scenario


@pytest.mark.parametrize("name", ["Jürgen", "a" * 30])
def test_ray_temp_folder_falls_back_to_tmp_for_long_or_non_ascii_path(
    name: str, short: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (short / name).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(short / name))
    folder = create_private_folder()
    remove_folder(folder)
    assert folder.parent == Path("/tmp")


def test_unwritable_ray_temp_folder_raises_usage_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", "/proc/none")
    with pytest.raises(UsageError, match=r"E605 .*TMPDIR"):
        create_private_folder()


@pytest.mark.slow
@pytest.mark.ray
def test_ray_run_succeeds_without_home_and_with_non_ascii_tmpdir(
    tmp_path: Path, short: Path, synthetic_cache: Path
) -> None:
    (short / "flü").mkdir()
    data = {**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)}
    file = write_scenario(
        tmp_path,
        FAULTY_SCENARIO,
        rounds=1,
        local_baseline=None,
        incidents=[],
        cloud=None,
        data=data,
    )
    ended = run_in_new_process(
        "run", file, "--out", tmp_path / "out", HOME="/proc/none", TMPDIR=str(short / "flü")
    )
    assert ended.returncode == 0, ended.stderr

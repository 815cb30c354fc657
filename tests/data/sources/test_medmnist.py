"""Test the MedMNIST source: data set metadata, validation and downloads."""

import hashlib
import importlib
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.core.utils.optional import list_missing_packages
from p2pftl.data.sources.medmnist import MedMnist
from tests.support.data.archives import REAL, catch_archive_error

pytestmark = pytest.mark.skipif(
    bool(list_missing_packages("medmnist")), reason="needs the extra `experiments`"
)


def make_up(
    folder: Path, name: str, shape: tuple[int, ...], labels: Any, patch: pytest.MonkeyPatch
) -> Path:
    """Write a tiny archive, and let the package's table expect its MD5."""
    images = np.random.default_rng(0).integers(0, 256, (len(labels), *shape), dtype=np.uint8)
    arrays = {"images": images, "labels": labels}
    path = folder / f"{name}.npz"
    np.savez(path, **{f"{p}_{k}": v for p in ("train", "val", "test") for k, v in arrays.items()})
    data_set, _, side = name.partition("_")
    info = importlib.import_module("medmnist").INFO[data_set]
    patch.setitem(
        info, f"MD5_{side}" if side else "MD5", hashlib.md5(path.read_bytes()).hexdigest()
    )
    return path


@pytest.mark.skipif(not REAL.is_file(), reason="$P2PFTL_DATA/pneumoniamnist is not here")
@pytest.mark.slow
def test_real_pneumoniamnist_has_expected_classes_and_official_split() -> None:
    source = MedMnist("pneumoniamnist", size=32, folder=str(REAL.parent))
    catalogue = source.list_samples({}, 0)
    assert catalogue.classes == ("normal", "pneumonia")
    assert Counter(s.split for s in catalogue.samples) == {"train": 4708, "val": 524, "test": 624}
    assert [note[:4] for note in catalogue.notes] == ["E305", "E305", "E306"]  # it has copies
    assert source.read(catalogue.samples[:3]).pixels.shape == (3, 32, 32)


@pytest.mark.parametrize(("file", "size"), [("nodulemnist3d", 28), ("nodulemnist3d_64", 64)])
@pytest.mark.slow
def test_medmnist_3d_dataset_loads_as_volumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, size: int
) -> None:
    make_up(tmp_path, file, (size,) * 3, [[0], [1]], monkeypatch)
    source = MedMnist("nodulemnist3d", size=size, folder=str(tmp_path))
    catalogue = source.list_samples({}, 0)
    assert (catalogue.classes, source.volume_slices) == (("benign", "malignant"), size)
    assert source.read(catalogue.samples).pixels.shape == (6, size, size, size)


def test_chestmnist_loads_multilabel_targets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_up(tmp_path, "chestmnist", (28, 28), np.eye(14, dtype=np.uint8), monkeypatch)
    source = MedMnist("chestmnist", folder=str(tmp_path))
    cohort = source.read(source.list_samples({}, 0).samples[:14])
    assert cohort.target_names[:2] == source.targets[:2] == ("atelectasis", "cardiomegaly")
    np.testing.assert_array_equal(cohort.targets, np.eye(14))


@pytest.mark.parametrize(
    ("keys", "fix"),
    [
        ({"name": "OrganAMNIST"}, "organamnist"),
        ({"name": "nodulemnist"}, "nodulemnist3d"),
        ({"name": "organmnist3d", "resolution": 224}, "28, 64"),
    ],
)
def test_medmnist_suggests_alternative_for_unknown_name_or_resolution(
    keys: dict[str, Any], fix: str
) -> None:
    with pytest.raises(ScenarioError, match="E118") as refused:
        MedMnist(**keys)
    assert fix in refused.value.fix


def test_corrupt_medmnist_file_is_rejected_but_not_deleted(tmp_path: Path) -> None:
    path = tmp_path / "organamnist_128.npz"
    path.write_bytes(b"half")
    source = MedMnist("organamnist", size=200, folder=str(tmp_path))
    error = catch_archive_error(lambda: source.list_samples({}, 0), "E330")
    assert str(path) in error.fix
    assert path.read_bytes() == b"half"


@pytest.mark.slow
@pytest.mark.parametrize("failure", [None, OSError, KeyboardInterrupt])
def test_medmnist_downloads_once_and_leaves_no_partial_file_on_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: type[BaseException] | None
) -> None:
    remote, urls = make_up(tmp_path, "breastmnist", (28, 28), [[0], [1]], monkeypatch), []

    def download(url: str, root: str, filename: str, md5: str) -> None:
        urls.append(url)
        shutil.copy(remote, Path(root, filename))
        if failure:
            raise failure

    monkeypatch.setattr("torchvision.datasets.utils.download_url", download)
    source = MedMnist("breastmnist", folder=str(tmp_path / "new"))
    if failure is None:
        assert source.list_samples({}, 0) == source.list_samples({}, 0)
    else:
        with pytest.raises(DataError if failure is OSError else failure) as caught:
            source.list_samples({}, 0)
        assert failure is not OSError or urls[0] in str(caught.value)
    assert len(urls) == 1
    assert [path.name for path in (tmp_path / "new").iterdir()] == [remote.name] * (not failure)


@pytest.mark.slow
def test_validate_command_does_not_download_medmnist(tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text(
        "name: s\nrounds: 1\ntopology: {use: ring, twins: 3}\n"
        "data: {use: medmnist, name: organmnist3d, folder: sets}\n"
    )
    command = [sys.executable, "-m", "p2pftl", "validate", tmp_path / "s.yaml"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert not (tmp_path / "sets").exists()
